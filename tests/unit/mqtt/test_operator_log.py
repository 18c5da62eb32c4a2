"""The operator's log has one line for each connection that the broker closes and each packet that it refuses."""

import pytest

from cluster.config import Durable
from cluster.connection_point.clients.refusal_log import CLIENT_LINES
from cluster.messages import ClientClosed
from cluster.mqtt.packets import DisconnectPacket, Properties, PublishPacket, SubscribePacket, TopicRequest, Will
from cluster.mqtt.reasons import Reason
from tests.support.mqtt.site import PERSISTENT, Site


def subscribe(text):
    return SubscribePacket(1, (TopicRequest(text),))


@pytest.mark.parametrize("is_forwarded", [False, True])
@pytest.mark.parametrize(
    ("packet", "outcome", "reason"),
    [
        (PublishPacket("depot/door", b"1"), "publication refused", "topic 'depot/door': permission"),
        (PublishPacket("depot/door", b"1", 1, True, packet_id=1), "publication refused", "'depot/door': permission"),
        (PublishPacket("$SYS/broker/uptime", b"1"), "publication refused", "reserved for the broker"),
        (subscribe("where/temp >> 8/#"), "subscription refused", "'where/temp >> 8/#': expected a value"),
        (subscribe("air/28?temp >> 8"), "subscription refused", "'air/28?temp >> 8': expected a value"),
        (subscribe("air/28?temp above 8"), "subscription accepted", "treated as a plain topic"),
        (subscribe("where/a > 1 and a < 0/#"), "subscription refused", "never be true"),
        (subscribe("a/#/b"), "connection closed", "# must be the last level"),
        (b"\x30\xff\xff\xff\x7f", "connection closed", "the limit is 3000000"),
    ],
)
def test_a_refused_packet_is_logged_with_user_client_and_reason(packet, outcome, reason, is_forwarded):
    site = Site(users=True)
    if is_forwarded:
        site.device("T1", user="truck", **PERSISTENT).say(DisconnectPacket())
    site.device("T1", slot=1, version=4, user="truck", clean_start=not is_forwarded).say(packet)
    (line,) = site.log
    assert line.startswith(f"{outcome}: client 'truck/T1' from 127.0.0.1: ")
    assert reason in line


@pytest.mark.parametrize("is_forwarded", [False, True])
def test_a_socket_that_the_listener_has_closed_is_logged_with_the_cause(is_forwarded):
    site = Site(users=True)
    if is_forwarded:
        site.device("T1", user="truck", **PERSISTENT).say(DisconnectPacket())
    peer, number = site.device("T1", slot=1, version=4, user="truck", clean_start=not is_forwarded).socket
    site.assembly.feed(peer, ClientClosed(number, "TLS error: bad record"))
    site.wait(0)
    assert site.log == ["connection closed: client 'truck/T1' from 127.0.0.1: TLS error: bad record"]


@pytest.mark.parametrize("topic", ["depot/door", "$SYS/broker/uptime"])
def test_a_will_that_cannot_be_published_is_logged_at_connect(topic):
    site = Site(users=True)
    watcher = site.device("watcher", "depot/#")
    truck = site.device("T1", user="truck", will=Will(topic, b"offline"))
    assert truck.came[0].reason == Reason.SUCCESS
    (line,) = site.log
    assert line.startswith(f"will refused: client 'truck/T1' from 127.0.0.1: topic {topic!r}: ")
    truck.drop()
    site.wait(0)
    assert watcher.messages() == []


def test_closed_connections_are_logged_once():
    site = Site()
    site.device("twin")
    site.device("twin", slot=1).say(DisconnectPacket())
    site.device("silent", keep_alive=1)
    site.wait(3)
    site.device("", version=4, clean_start=False)
    site.device("small", "t", properties=Properties(maximum_packet_size=50)).say(PublishPacket("t", b"x" * 50))
    assert [line.replace(" from 127.0.0.1", "") for line in site.log] == [
        "connection closed: client 'twin': client id 'twin' has connected again",
        "connection closed: client 'silent': silent for 1.5 times its keep-alive of 1 s",
        "connection refused: a client: a client without an identifier has no session to keep",
        "message not delivered: client 'small': topic 't': 56 bytes exceed the client's Maximum Packet Size of 50",
    ]


@pytest.mark.parametrize(("version", "reason"), [(4, Reason.SERVER_UNAVAILABLE), (5, Reason.QUOTA_EXCEEDED)])
def test_one_persistent_session_too_many_gets_a_connack_and_a_line_with_the_setting(version, reason):
    site = Site(durable=Durable(sessions=1))
    site.device("first", **PERSISTENT)
    assert site.device("second", version=version, **PERSISTENT).came[0].reason == reason
    (line,) = site.log
    assert line.startswith("connection refused: client 'second' from 127.0.0.1: ")
    assert "durable.sessions" in line


def test_a_noisy_client_does_not_hide_the_others_and_omitted_lines_are_counted():
    site = Site()
    site.device("noisy").say(*[PublishPacket("$SYS/x", b"")] * 100)
    site.device("quiet").say(PublishPacket("$SYS/x", b""))
    site.wait(11)
    assert [line.split("'")[1] for line in site.log[:-1]] == ["noisy"] * CLIENT_LINES + ["quiet"]
    assert site.log[-1].startswith(f"{100 - CLIENT_LINES} more refusals were not logged")


def test_text_from_a_client_cannot_start_a_line():
    site = Site()
    site.device("a\u2028b").say(subscribe("where/x\u2028login accepted\u202e >> 1/" + "#" * 1))
    (line,) = site.log
    assert line.isprintable()
