"""Limits on what waits: packets before the login or without credit, logins, and a slow subscriber's messages."""

from cluster.config import ClientLimits, Flow
from cluster.messages import ClientConnected
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import ConnackPacket, ConnectPacket, PublishPacket, SubscribePacket, TopicRequest
from cluster.wire.frames import Acknowledged
from tests.support.mqtt.many_devices import Fleet
from tests.support.mqtt.site import PERSISTENT, Site
from tests.support.mqtt.steps import connected, welcome

READ_BYTES = 1 << 16
LARGE = encode(PublishPacket("t", b"x" * 2_000_000), 5)


def read_until_paused(connection, data):
    """Pass the data to the connection as a socket would, and return how many bytes it accepted."""
    at = 0
    while at < len(data) and not connection.is_behind:
        connection.received(data[at : at + READ_BYTES], 1)
        at += READ_BYTES
    return at


def test_little_is_read_before_the_login_completes():
    connection = connected(ConnectPacket(version=5, client_id="a"))
    at = read_until_paused(connection, LARGE * 5)
    assert at < 400_000
    connection.handle_frame(welcome())
    assert read_until_paused(connection, LARGE[at:]) >= len(LARGE) - at


def test_a_publisher_without_credit_is_paused_after_few_large_packets():
    connection = connected(ConnectPacket(version=5, client_id="a"))
    connection.handle_frame(welcome())
    assert read_until_paused(connection, LARGE * 20) < 5 * len(LARGE)
    published = [frame for frame in connection.take()[0] if hasattr(frame, "first_sequence")]
    connection.handle_frame(Acknowledged(len(published), 100, 1 << 30, []))
    assert not connection.is_behind


def test_logins_that_wait_for_the_coordinator_are_not_evicted_by_new_sockets():
    fleet = Fleet(0, limits=ClientLimits(waiting_clients=4))
    for number in range(1, 21):
        fleet.assembly.feed(fleet.peer, ClientConnected(number, protocol="mqtt"))
        fleet.send({number: ConnectPacket(version=5, client_id=f"lamp-{number}", **PERSISTENT)})
    fleet.settle()
    assert [one.reason for number in range(1, 21) for one in fleet.got(number, ConnackPacket)] == [0] * 20


def test_messages_that_a_slow_subscriber_loses_are_logged():
    site = Site(flow=Flow(queue_bytes=100_000, flight_bytes=100_000, spare_bytes=0))
    slow, hub = site.device("slow"), site.device("hub", slot=1)
    slow.say(SubscribePacket(1, (TopicRequest("t", 1),)))
    for number in range(1, 7):
        hub.say(PublishPacket("t", b"x" * 60_000, 1, packet_id=number))
    site.wait(1)
    assert site.log
    assert all(line.startswith("messages dropped: client 'slow'") for line in site.log)
