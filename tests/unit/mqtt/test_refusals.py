"""Tests of the reason codes and messages that MQTT clients receive when they are refused or disconnected."""

import sys

import pytest
from msgspec.structs import replace

from cluster.config import MqttSettings
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import (
    ConnackPacket,
    ConnectPacket,
    DisconnectPacket,
    Packet,
    Properties,
    PubackPacket,
    PublishPacket,
    PubrecPacket,
    SubackPacket,
    SubscribePacket,
    TopicRequest,
    UnsubscribePacket,
    Will,
)
from cluster.mqtt.reader import PacketReader
from cluster.mqtt.reasons import Reason
from cluster.mqtt.subscribing import UNANSWERED
from cluster.testing import LocalCluster
from cluster.users.secrets import stored_secret
from cluster.wire import frames
from tests.support.mqtt.device import Device
from tests.support.mqtt.site import Site
from tests.support.mqtt.steps import connected, in_cluster, welcome

LASTING = ["login", "expired", "client_id", "too_large", "durable"]
PASSING = ["unavailable", "redirect", "timeout", "too_many", "moved", "slow", "shutdown"]
OTHERS = ["over_credit", "taken_over", "malformed"]


@pytest.mark.parametrize("code", LASTING + PASSING + OTHERS)
def test_only_a_lasting_cause_refuses_a_login_and_each_reason_suits_its_packet(code: str) -> None:
    for is_in, kind in ((False, ConnackPacket), (True, DisconnectPacket)):
        connection = connected(ConnectPacket(version=5, client_id="a"))
        if is_in:
            connection.handle_frame(welcome())
            connection.take()
        connection.handle_frame(frames.Bye(code, "because"))
        packets = PacketReader(1 << 20, version=5).feed(b"".join(connection.take()[1]))
        if code in PASSING or (not is_in and code not in LASTING):
            assert (packets, connection.link.is_over) == ([], True)
            continue
        (packet,) = packets
        assert isinstance(packet, kind), packet
        assert packet.reason >= Reason.UNSPECIFIED_ERROR


def test_a_keep_alive_timeout_sends_no_disconnect() -> None:
    connection = connected(ConnectPacket(version=5, client_id="a", keep_alive=1))
    connection.handle_frame(welcome())
    connection.take()
    for now_ms in (1000, 3000):
        connection.tick(now_ms)
    assert (connection.take()[1], connection.link.is_over) == ([], True)


@pytest.mark.parametrize(("settings", "offered", "alias"), [({}, 0, 10), ({"topic_aliases": 50}, 50, 50)])
def test_topic_aliases_are_offered_only_on_request_but_always_accepted(settings, offered, alias) -> None:
    device = Site(mqtt=MqttSettings(**settings)).device("lamp", "t")
    assert device.came[0].properties.topic_alias_maximum == offered
    device.say(*(PublishPacket(topic, b"1", properties=Properties(topic_alias=alias)) for topic in ("t", "")))
    assert device.messages() == [("t", "1")] * 2


def test_a_password_is_discarded_after_the_login() -> None:
    connection = connected(ConnectPacket(version=5, client_id="a", username="anna", password=b"geheim-4711"))
    (asked,), _ = connection.take()
    assert isinstance(asked, frames.Hello)
    assert asked.password == "geheim-4711"
    assert "geheim-4711" in f"{connection.login.hello} {connection.login.connect}"
    connection.handle_frame(welcome())
    assert "geheim-4711" not in f"{connection.login.hello} {connection.login.connect}"


def test_who_subscribes_faster_than_it_is_answered_has_to_wait() -> None:
    connection = connected(ConnectPacket(version=5, client_id="a"))
    connection.handle_frame(welcome())
    connection.take()
    many = [SubscribePacket(number, (TopicRequest(f"air/{number}"),)) for number in range(1, 1001)]
    connection.received(b"".join(encode(packet, 5) for packet in many), 1)
    *asked, end_turn = connection.take()[0]
    connection.handle_frame(frames.Done(end_turn.request))
    asked += connection.take()[0]
    assert len(asked) == UNANSWERED + 1
    assert connection.is_behind
    while asked:
        connection.handle_frame(frames.Done(asked.pop(0).request))
        asked += connection.take()[0]
    assert len(connection._subscribing.by_text) == 1000
    assert not connection.is_behind


def test_a_long_filter_is_not_copied_for_many_topics() -> None:
    connection = connected(ConnectPacket(version=5, client_id="a"))
    connection.handle_frame(welcome())
    connection.take()
    topics = tuple(TopicRequest(f"air/{number}") for number in range(400))
    where = Properties(user_property=(("$where", f"x == '{'a' * 8000}'"),))
    connection.received(encode(SubscribePacket(1, topics, where), 5), 1)
    asked, written = connection.take()
    assert not asked
    (answer,) = PacketReader(1 << 20, version=5).feed(b"".join(written))
    assert isinstance(answer, SubackPacket)
    assert answer.reasons == (Reason.QUOTA_EXCEEDED,) * 400


def lines_to_unsubscribe(count: int) -> int:
    """Return how many lines of Python run for one UNSUBSCRIBE packet with this many topics."""
    connection = connected(ConnectPacket(version=5, client_id="a"))
    connection.handle_frame(welcome())
    connection.take()
    texts = [f"air/{number}?x > 1" for number in range(count)]
    connection.received(encode(SubscribePacket(1, tuple(map(TopicRequest, texts))), 5), 1)
    while asked := connection.take()[0]:
        for frame in asked:
            connection.handle_frame(frames.Done(frame.request))
    packet = encode(UnsubscribePacket(2, ("air/0", *texts, texts[1])), 5)
    lines, tracer = 0, sys.gettrace()

    def trace(*_):
        nonlocal lines
        lines += 1
        return trace

    sys.settrace(trace)
    try:
        connection.received(packet, 1)
    finally:
        sys.settrace(tracer)
    assert sum(isinstance(frame, frames.Unsubscribe) for frame in connection.take()[0]) == count
    return lines


def test_unsubscribing_from_many_topics_takes_linear_work() -> None:
    assert lines_to_unsubscribe(1000) < 2.1 * lines_to_unsubscribe(500)


def test_a_client_that_may_not_clear_a_retained_message_is_notified() -> None:
    def user(role: str) -> dict[str, object]:
        return {"role": role, "secrets": [str(stored_secret("made"))]}

    users = {
        "roles": {"all": {"publish": "all", "receive": "all"}, "some": {"publish": "missing secret"}},
        "users": {"boss": user("all"), "anna": user("some")},
    }

    async def body(_: LocalCluster, one: int, other: int) -> None:
        boss = await Device().connect(one, username="boss", password=b"made")
        boss.send(PublishPacket("air/1", b'{"secret":1}', 1, retain=True, packet_id=1))
        await boss.get(PubackPacket)
        anna = await Device().connect(other, username="anna", password=b"made")
        anna.send(PublishPacket("air/1", b"", 1, retain=True, packet_id=1))
        answer = await anna.get(PubackPacket)
        assert answer.reason == Reason.NOT_AUTHORIZED
        assert "what was retained stays" in (answer.properties.reason_string or "")
        await boss.subscribe("air/#")
        assert await boss.message() == ("air/1", b'{"secret":1}')

    in_cluster(body, users=users)


def test_a_connection_point_that_leaves_does_not_wait_for_devices() -> None:
    async def body(cluster: LocalCluster, one: int, other: int) -> None:
        device = await Device().connect(other)
        await cluster.admin.scale(connection_points=1)
        assert await device.ended() == []
        assert (await Device().connect(one)).answer.reason == Reason.SUCCESS

    in_cluster(body)


def test_who_is_disabled_has_no_last_word() -> None:
    def users(*, disabled: bool) -> dict[str, object]:
        anna = {"role": "all", "secrets": [str(stored_secret("made"))]}
        roles = {"all": {"publish": "all", "receive": "all"}}
        return {"roles": roles, "users": {"anna": {**anna, "disabled": disabled}, "boss": anna}}

    async def body(cluster: LocalCluster, one: int, _: int) -> None:
        boss = await Device().connect(one, username="boss", password=b"made")
        await boss.subscribe("#")
        will = Will("state/anna", b"offline")
        for disabled in (False, True):
            anna = await Device().connect(one, username="anna", password=b"made", will=will)
            if disabled:
                await cluster.change_users(users(disabled=True))
                assert (await anna.get(DisconnectPacket)).reason == Reason.NOT_AUTHORIZED
            else:
                anna.drop()
                assert await boss.message() == ("state/anna", b"offline")
        boss.send(PublishPacket("a", b"last"))
        assert await boss.message() == ("a", b"last")

    in_cluster(body, users=users(disabled=False))


@pytest.mark.parametrize(
    "answer",
    [
        SubackPacket(1, (Reason.NOT_AUTHORIZED,)),
        PubackPacket(1, Reason.NOT_AUTHORIZED),
        PubrecPacket(1, Reason.NOT_AUTHORIZED),
        DisconnectPacket(Reason.NOT_AUTHORIZED),
    ],
)
def test_a_reason_string_that_the_client_cannot_take_is_left_out(answer: Packet) -> None:
    link = connected(ConnectPacket(version=5, client_id="a", properties=Properties(maximum_packet_size=64))).link
    short, long = (replace(answer, properties=link.explained("x" * size)) for size in (10, 64))
    assert link.write(short)
    assert link.write(long)
    assert link.to_client == [encode(short, 5), encode(answer, 5)]
