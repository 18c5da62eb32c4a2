"""Tests with many devices: the fast codecs agree with the general ones, and periodic work reaches every connection."""

import random
import tracemalloc

import pytest

from cluster.config import ClientLimits, Flow
from cluster.connection_point.clients.sweep import Sweep
from cluster.exit_point import small_join
from cluster.helpers import fast_paths
from cluster.messages import COORDINATOR_PEER, MATCHER, ClientClosed, ClientConnected, Died, Peer
from cluster.mqtt.encoding import encode
from cluster.mqtt.exchanges import Exchanges
from cluster.mqtt.link import MqttLink
from cluster.mqtt.packets import (
    ConnackPacket,
    ConnectPacket,
    DisconnectPacket,
    Properties,
    PubackPacket,
    PublishPacket,
    SubscribePacket,
    TopicRequest,
    Will,
)
from cluster.mqtt.payloads import PayloadReader
from cluster.mqtt.reader import PacketReader
from cluster.mqtt.reasons import Reason
from cluster.mqtt.topic_aliases import TopicAliases
from tests.support.cluster.crashes import crash_peer
from tests.support.mqtt.many_devices import Fleet


def all_received(seed):
    """Publish and subscribe at random, and return everything that each client received."""
    rng, fleet = random.Random(seed), Fleet(4)
    for packet_id in range(1, 150):
        number, qos, flags = rng.randint(1, 4), rng.randrange(2), [rng.random() < 0.3 for _ in range(3)]
        if rng.random() < 0.06:
            topics = rng.choice(["a/#", "a/+/c/#", "a/b", "where/n > 1/a/#", "$own/#", "$share/group/a/#"])
            request = TopicRequest(topics, qos, flags[0] and topics[0] != "$", flags[1])
            packet = SubscribePacket(1000, (request,), Properties(subscription_identifier=(7,) * flags[2]))
        else:
            topic = rng.choice(["a", "a/b", "a/b/c", "a/x/y/c", "a/ñ", "$own/x", "$SYS/x"])
            payload = rng.choice([b'{"n": 1}', b'{"n": 2}', b"ON", b"", b"\xff", b"x" * 200, b"x" * 70_000])
            properties = Properties(content_type="text/plain" if flags[1] else None)
            packet = PublishPacket(topic, payload, qos, flags[0], False, packet_id * qos, properties)
        fleet.send({number: packet})
        fleet.settle()
        fleet.wait(50)
    assert not fleet.closed
    return [(fleet.got(number), fleet.got(number, PubackPacket)) for number in range(5)]


@pytest.mark.full
@pytest.mark.parametrize("seed", range(4))
def test_the_fast_codecs_change_nothing_that_clients_get(seed, monkeypatch):
    # The two joins order a client's overlapping subscriptions differently, and MQTT allows either order.
    monkeypatch.setattr(small_join, "NOTIFICATIONS_MAX", 0)
    fast = all_received(seed)
    monkeypatch.setattr(fast_paths, "ENABLED", False)
    assert len(fast[0][0]) > 50
    assert fast == all_received(seed)


@pytest.mark.full
def test_flat_payloads_are_read_like_any_other(monkeypatch):
    rng = random.Random(1)
    names = ["a", "b", "c", "d", "", "topic", "ñ" * 64, "ñ" * 129, "\\u0000content", "\0"]
    values = ["1", "-0", "1.0", "1e999", str(2**63), str(2**64), str(-(2**63) - 1), "true", "null", "[1]", '{"x": 1}']
    values += ['"ON"', f'"{"ñ" * 200}"', "NaN"]
    members = [[f'"{rng.choice(names)}": {rng.choice(values)}' for _ in range(rng.randrange(5))] for _ in range(5000)]
    payloads = [f"{{{', '.join(some)}}}".encode() for some in members]

    def read():
        reader = PayloadReader(attributes=4, string_bytes=300)
        return [(repr(reader.attributes("t", payload, 1)), reader.losses.skipped) for payload in payloads]

    flat = read()
    monkeypatch.setattr(fast_paths, "ENABLED", False)
    assert flat == read()


@pytest.mark.full(after=2)
@pytest.mark.parametrize("seed", range(8))
def test_a_device_with_little_credit_loses_nothing_and_keeps_its_order_while_a_matcher_dies(seed):
    rng = random.Random(seed)
    flow = Flow(publish_window=5) if seed % 2 else Flow(publish_window_bytes=4000, publish_floor_bytes=4000)
    fleet = Fleet(1, flow, will=Will("t", b"gone"))
    payloads = [b"%d" % number + b" " * rng.choice([0, 0, 900, 3000]) for number in range(150)]
    for number, payload in enumerate(payloads):
        qos = int(number % 10 == 9)
        fleet.send({1: PublishPacket("t", payload, qos, packet_id=number * qos)})
        if number == 75:
            matcher = Peer(MATCHER, 0)
            died = Died(matcher, fleet.assembly.incarnations[matcher], "killed")
            crash_peer(fleet.assembly, matcher)
            fleet.assembly.feed(COORDINATOR_PEER, died)
        for _ in range(rng.randrange(12)):
            fleet.step()
    fleet.wait(3000)
    fleet.assembly.feed(fleet.peer, ClientClosed(1))
    fleet.settle()
    assert [packet.payload for packet in fleet.got(0)] == [*payloads, b"gone"]
    assert [packet.packet_id for packet in fleet.got(1, PubackPacket)] == list(range(9, 150, 10))
    assert fleet.gauges()["unacknowledged_bytes"] == fleet.gauges()["in_flight"] == 0


@pytest.mark.parametrize("sizes", [[1], [700], [1, 1, 5000], [1999, 1, 2001]])
def test_a_device_out_of_credit_gets_more_without_a_tick(sizes):
    fleet = Fleet(1, Flow(publish_window=7, publish_window_bytes=4000, publish_floor_bytes=4000))
    payloads = [b"x" * size for size in sizes] * 40
    fleet.send({1: b"".join(encode(PublishPacket("t", payload), 5) for payload in payloads)})
    fleet.settle()
    assert [packet.payload for packet in fleet.got(0)] == payloads


def test_a_keep_alive_timeout_does_not_set_the_clock_back():
    fleet = Fleet(1, keep_alive=2)
    fleet.wait(5000)
    assert fleet.closed == {1}
    assert fleet.assembly.roles[fleet.peer].machine.parts.clock.time_us == 1000 * fleet.now_ms


def test_an_oversized_login_is_refused():
    fleet = Fleet(1, username="anna", password=b"x" * 5000)
    assert [packet.reason for packet in fleet.got(1, ConnackPacket)] == [Reason.PACKET_TOO_LARGE]
    assert fleet.closed == {1}


def test_a_burst_of_several_windows_is_written_without_waiting_for_a_tick():
    fleet = Fleet(1)
    fleet.send({1: encode(PublishPacket("t", b"1"), 5) * 6000})
    fleet.settle()
    assert len(fleet.got(0)) == 6000


def test_a_stream_whose_reads_all_end_within_a_packet_is_not_taken_for_stuck():
    fleet, packet = Fleet(1, limits=ClientLimits(partial_frame_ms=9000)), encode(PublishPacket("t", b"1"), 5)
    fleet.send({1: packet[:3]})
    for _ in range(15):
        fleet.send({1: packet[3:] + packet + packet[:3]})
        fleet.wait(1000)
    assert not fleet.closed
    fleet.wait(11_000)
    assert fleet.closed == {1}


@pytest.mark.full
def test_of_many_devices_exactly_the_silent_ones_are_closed_and_the_gauges_follow():
    fleet = Fleet(1200, keep_alive=2)
    fleet.send({number: SubscribePacket(1, (TopicRequest(f"set/{number}", 0),)) for number in range(1, 1201)})
    for _ in range(4):
        fleet.send({number: PublishPacket("t", b"1") for number in range(2, 1201, 2)})
        fleet.wait(2000)
    assert fleet.closed == set(range(1, 1201, 2))
    assert fleet.gauges()["subscriptions"] == 601


def test_a_device_takes_less_than_16_kb_in_all_machines():
    """The budget is 20 kB per device, including 2 kB for the socket, which this test does not measure."""

    def held(devices):
        tracemalloc.start()
        try:
            fleet = Fleet(devices)
            fleet.send({number: PublishPacket(f"t/{number}", b"1") for number in range(1, devices + 1)})
            fleet.settle()
            return tracemalloc.get_traced_memory()[0]
        finally:
            tracemalloc.stop()

    Fleet(1)  # loads the index
    assert (held(201) - held(1)) / 200 < 16_000


def test_a_sweep_visits_what_stays_once_a_second_in_even_batches():
    table = {number: number for number in range(10_000)}
    sweep = Sweep(table)
    portions = [list(sweep.batch(50))]
    del table[9999]
    table[10_000] = 10_000
    portions += [list(sweep.batch(50)) for _ in range(19)]
    assert max(map(len, portions)) == 501
    assert [number for portion in portions for number in portion] == list(range(9999))
    assert list(sweep.batch(1000)) == list(table)


def test_the_topics_with_an_alias_are_bounded():
    link = MqttLink()
    exchanges = Exchanges(link)
    link.version, exchanges.aliases = 5, TopicAliases(65_535)
    topics = [f"{number:060000}" for number in range(30)] * 2
    for topic in topics:
        exchanges.write(PublishPacket(topic, b"1"))
    got = PacketReader(1 << 20, version=5, topic_aliases=65_535).feed(b"".join(link.to_client))
    assert [packet.topic for packet in got] == topics
    assert [packet.properties.topic_alias for packet in got] == [*range(1, 19), *[None] * 12] * 2


def test_a_burst_of_qos_2_messages_shares_one_disk_write():
    fleet = Fleet(1, clean_start=False)
    fleet.send({1: b"".join(encode(PublishPacket("a", b"%d" % n, 2, packet_id=n), 5) for n in range(1, 21))})
    fleet.assembly.drain(fleet.peer)
    assert fleet.gauges()["accepted"] == 0
    fleet.assembly.sync(fleet.peer)
    fleet.assembly.drain(fleet.peer)
    assert fleet.gauges()["accepted"] == 20
    fleet.settle()
    assert [int(packet.payload) for packet in fleet.got(0)] == list(range(1, 21))


def test_a_disconnect_ends_the_session_before_a_connect_in_the_same_round():
    login = {"clean_start": False, "properties": Properties(session_expiry_interval=60)}
    fleet = Fleet(1, **login)
    fleet.assembly.feed(fleet.peer, ClientConnected(2, protocol="mqtt"))
    goodbye = DisconnectPacket(properties=Properties(session_expiry_interval=0))
    fleet.send({1: goodbye, 2: ConnectPacket(version=5, client_id="device-1", **login)})
    fleet.settle()
    (connack,) = fleet.got(2, ConnackPacket)
    assert (connack.reason, connack.session_present) == (Reason.SUCCESS, False)
