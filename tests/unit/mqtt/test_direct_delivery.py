"""QoS 0 notifications that skip the queue, and QoS 1 packets from the fast encoder, in combination with the rest."""

import random
from copy import copy

import pytest

from cluster.config import Config, Flow
from cluster.connection_point.client_requests import ClientRequests
from cluster.connection_point.durable.batches import NotifyBatch
from cluster.connection_point.durable.entries import content_of
from cluster.connection_point.durable.message_store import MessageStore
from cluster.connection_point.durable.restoring import restore_sessions
from cluster.connection_point.durable.usage import SharedUsage
from cluster.connection_point.journal import Journal
from cluster.helpers import fast_paths
from cluster.messages import (
    COORDINATOR_PEER,
    ClientConnected,
    ClientFree,
    ClientFull,
    Deliver,
    Died,
    Received,
    SendClient,
)
from cluster.mqtt.exchanges import Exchanges
from cluster.mqtt.link import MqttLink
from cluster.mqtt.packets import ConnectPacket, PacketType, Properties, PublishPacket, SubscribePacket, TopicRequest
from cluster.mqtt.plain_reading import puback_ids
from cluster.mqtt.reader import PacketReader
from cluster.wire.mqtt_state import SentMessage, SentRange
from tests.support.cluster.crashes import crash_peer
from tests.support.mqtt.many_devices import Fleet
from tests.support.mqtt.steps import acknowledge, publish, tick_all, with_persistent_subscriber


@pytest.mark.full
def test_order_and_credit_hold_while_a_subscriber_changes_between_direct_and_queued_delivery():
    rng, fleet = random.Random(1), Fleet(1, Flow(flight_bytes=70_000))
    fleet.send({0: SubscribePacket(2, (TopicRequest("#", 1),))})
    received, is_full = [], False
    for number in range(1300):
        qos = int(rng.random() < 0.02)
        fleet.send({1: PublishPacket("t", b"%d" % number, qos, packet_id=qos)})
        fleet.settle()
        if rng.random() < (0.3 if is_full else 0.02) or (is_full and number == 1299):
            is_full = not is_full and number < 1299
            fleet.assembly.feed(fleet.peer, ClientFull(0) if is_full else ClientFree(0))
            fleet.settle()
        if not is_full and (rng.random() < 0.3 or number == 1299):
            packets = fleet.got(0)
            received += [int(packet.payload) for packet in packets]
            fleet.written.clear()
            fleet.send({0: b"".join(b"\x40\2" + one.packet_id.to_bytes(2) for one in packets if one.qos)})
    fleet.wait(100)
    assert received == list(range(1300))
    assert (fleet.closed, fleet.gauges()["notifications"]) == (set(), 1300)
    assert fleet.assembly.roles[fleet.peer].machine.parts.table.by_client_id["device-0"].queue.unsettled == 0


def test_a_full_socket_is_sent_nothing():
    fleet = Fleet(1)
    fleet.assembly.feed(fleet.peer, ClientFull(0))
    publish(fleet, [1])
    assert (fleet.got(0), fleet.gauges()["queued"]) == ([], 1)


def test_only_the_first_bytes_of_a_round_skip_the_queue(monkeypatch):
    fleet, held = Fleet(1), []

    def hold(peer, instructions):
        held.extend((peer, one.message) for one in instructions if isinstance(getattr(one, "message", None), Deliver))
        return [one for one in instructions if not isinstance(getattr(one, "message", None), Deliver)]

    fleet.assembly.instruct = hold
    for _ in range(3):
        publish(fleet, [1])
    role = fleet.assembly.roles[fleet.peer]
    limit = 2 * len(held[0][1].payload)
    monkeypatch.setattr("cluster.connection_point.delivery.notification_writer.DIRECT_BYTES", limit)
    writes = [sum(isinstance(one, SendClient) for one in role.handle(Received(*message))) for message in held]
    assert (writes, fleet.gauges()["queued"]) == ([1, 1, 0], 1)


def received_by_a_persistent_session(seed):
    rng, (fleet, _) = random.Random(seed), with_persistent_subscriber(5, receive_maximum=3)
    fleet.send({0: SubscribePacket(2, (TopicRequest("where/n > 1/a/#", 1),), Properties(subscription_identifier=(7,)))})
    received = []
    for packet_id in range(1, 40):
        qos, topic = rng.randrange(3), rng.choice(["a/b", "t", "a/ñ"])
        payload = rng.choice([b'{"n": 1}', b'{"n": 2}', b"\xff", b"x" * 114, b"x" * 200])
        packet = PublishPacket(topic, payload, qos, packet_id=packet_id if qos else 0)
        fleet.send(dict.fromkeys(rng.sample(range(1, 6), rng.randint(1, 4)), packet))
        fleet.settle()
        while packets := fleet.got(0):
            received += packets
            fleet.written.clear()
            fleet.send({0: b"".join(b"\x40\2" + one.packet_id.to_bytes(2) for one in packets if one.qos)})
            fleet.settle()
    return received


def test_the_fast_encoder_changes_nothing_that_a_persistent_session_gets(monkeypatch):
    fast = received_by_a_persistent_session(1)
    monkeypatch.setattr(fast_paths, "ENABLED", False)
    assert sum(packet.qos for packet in fast) > 40
    assert fast == received_by_a_persistent_session(1)


def stored_queues(fleet):
    """Return the positions and notifications that a restart would find, and the exchanges that it cannot derive."""
    found, config, journal = [], Config(), Journal()
    recovered, usage = (
        fleet.assembly.session_disks[fleet.peer].read(),
        SharedUsage(MessageStore(journal), config.durable),
    )
    for session in restore_sessions(recovered, journal, usage, config.durable, config.flow, 1 << 20):
        session.mqtt.list_range()
        for packet_id, one in list(session.mqtt.sent.items()):
            derived = SentRange(one.position, [one.copy]).listed()
            if one.position in session.queue.entries and derived == {packet_id: one}:
                del session.mqtt.sent[packet_id]
        queued = [(one.position, content_of(one.message), one.envelope) for one in session.queue.entries.values()]
        found.append((session.upto, session.queue.next, queued, session.mqtt))
    return found


def exchanges_of_a_persistent_session(seed):
    """Return all bytes and stored states while a subscriber acknowledges in batches, partly out of order or twice."""
    rng, (fleet, _) = random.Random(seed), with_persistent_subscriber(6, receive_maximum=8)
    seen, open_ids, stored = 0, [], []
    for _ in range(40):
        devices = rng.sample(range(1, 7), rng.randint(1, 6))
        payloads = rng.choices([b'{"n": 1}', b"\xff"], [20, 1], k=len(devices))
        fleet.send({one: PublishPacket("t", data, 1, packet_id=1) for one, data in zip(devices, payloads, strict=True)})
        fleet.wait(100)
        open_ids += [packet.packet_id for packet in fleet.got(0)[seen:]]
        seen = len(fleet.got(0))
        if rng.random() < 0.2:
            rng.shuffle(open_ids)
        count = rng.randint(len(open_ids) // 2, len(open_ids))
        answered, open_ids = open_ids[:count], open_ids[count:]
        if rng.random() < 0.2:
            answered.insert(rng.randint(0, count), rng.choice([9999, *answered]))
        fleet.send({0: b"".join(b"\x40\2" + packet_id.to_bytes(2) for packet_id in answered)})
        fleet.wait(150)
        stored.append(stored_queues(fleet))
    assert seen > 80
    return fleet.written, stored


@pytest.mark.parametrize("seed", range(2))
def test_batches_of_exchanges_are_sent_and_stored_as_with_frames(seed, monkeypatch):
    fast = exchanges_of_a_persistent_session(seed)
    monkeypatch.setattr(fast_paths, "ENABLED", False)
    assert fast == exchanges_of_a_persistent_session(seed)


@pytest.mark.parametrize(("is_saturated", "commits"), [(False, 3), (True, 1)])
def test_a_saturated_process_collects_its_writes_while_a_commit_is_pending(is_saturated, commits):
    fleet, stores = with_persistent_subscriber(3)
    fleet.assembly.is_saturated, fleet.assembly.unsynced = is_saturated, list
    for device in (1, 2, 3):
        publish(fleet, [device], 1)
    assert (len(stores), fleet.got(0)) == (commits, [])
    del fleet.assembly.unsynced
    fleet.settle()
    assert len(fleet.got(0)) == 3


@pytest.mark.parametrize("ends_wait", [acknowledge, tick_all])
@pytest.mark.parametrize(
    ("is_saturated", "window", "commits"), [(True, 10, 0), (True, 1, 1), (True, 100, 1), (False, 10, 1)]
)
def test_a_saturated_process_commits_with_the_pubacks_of_a_large_window(is_saturated, window, commits, ends_wait):
    fleet, stores = with_persistent_subscriber(11, receive_maximum=window)
    fleet.assembly.is_saturated = is_saturated
    fleet.written.clear()
    publish(fleet, range(1, 11), 1)
    stores.clear()
    publish(fleet, [11], 1)
    assert (len(fleet.got(0)), len(stores), 11 in fleet.written) == (min(window, 11), commits, commits > 0)
    if not commits:
        ends_wait(fleet)
        fleet.settle()
        assert (len(stores), 11 in fleet.written) == (1, True)


def test_a_single_notification_needs_no_frame_and_is_stored_as_with_frames(monkeypatch):
    def exchanges(*unused):
        fleet, stores = with_persistent_subscriber(1, receive_maximum=4)
        publish(fleet, [1], 1)
        with monkeypatch.context() as patch:
            for method in unused:
                patch.delattr(*method)
            for answered in (1, 0, 0, 3, 2):  # out of order, and one twice
                publish(fleet, [1], 1)
                fleet.send({0: b"\x40\2" + fleet.got(0)[answered].packet_id.to_bytes(2)})
                fleet.wait(100)
        return len(stores), fleet.written, stored_queues(fleet)

    direct = exchanges((NotifyBatch, "frame"), (ClientRequests, "handle"))
    monkeypatch.setattr(fast_paths, "ENABLED", False)
    with_frames = exchanges()
    assert direct[1:] == with_frames[1:]
    assert direct[0] <= with_frames[0]


@pytest.mark.parametrize("sizes", [(3, 3), (2, 2, 2)])
def test_identifiers_wrap_within_a_range_and_between_two(sizes):
    fleet, _ = with_persistent_subscriber(3)
    durable = fleet.assembly.roles[fleet.peer].machine.parts.table.by_client_id["persistent"].durable
    durable.queue.next += (65_532 - durable.queue.next) % 65_535
    durable.save()
    for size in sizes:
        publish(fleet, range(1, size + 1), 1)
    assert [one.packet_id for one in fleet.got(0)] == [65_532, 65_533, 65_534, 65_535, 1, 2]
    fleet.wait(150)
    state = copy(durable.mqtt)
    state.sent = dict(state.sent)
    state.list_range()
    assert state.sent.keys() == {65_532, 65_533, 65_534, 65_535, 1, 2}
    acknowledge(fleet)
    fleet.wait(150)
    assert (durable.unsettled, stored_queues(fleet)[0][-1].sent) == (0, {})


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("is_acknowledged", [False, True])
def test_after_a_crash_a_message_keeps_its_packet_identifier_unless_its_segment_was_deleted(is_acknowledged, is_stored):
    fleet, _ = with_persistent_subscriber(1)
    for _ in range(3):
        publish(fleet, [1], 1)
        acknowledge(fleet)
    publish(fleet, [1], 1)
    (first,) = fleet.got(0)
    if is_stored:
        fleet.wait(150)
    if is_acknowledged:
        acknowledge(fleet)
        fleet.wait(100)
    fleet.written.clear()
    incarnation = fleet.assembly.incarnations[fleet.peer]
    crash_peer(fleet.assembly, fleet.peer)
    fleet.assembly.feed(COORDINATOR_PEER, Died(fleet.peer, incarnation, "test"))
    fleet.settle()
    fleet.assembly.feed(fleet.peer, ClientConnected(0, protocol="mqtt"))
    properties = Properties(session_expiry_interval=60)
    fleet.send({0: ConnectPacket(version=5, client_id="persistent", clean_start=False, properties=properties)})
    fleet.wait(200)
    publish(fleet, [0], 1)
    expected = [(first.packet_id, True), (first.packet_id + 1, False)]
    assert [(one.packet_id, one.duplicate) for one in fleet.got(0)] == expected[is_acknowledged:]


@pytest.mark.parametrize("data", [b"\x40\2\0\1", b"\x40\2\x40\2\x40\2\1\0"])
def test_whole_pubacks_are_read_like_any_packet(data):
    assert list(puback_ids(data)) == [one.packet_id for one in PacketReader(100, version=4).feed(data)]


@pytest.mark.parametrize("data", [b"\x40\2\0\0", b"\x40\2\0", b"\x40\2\0\1\x50\2\0\1", b"\x40\6\0\1\x40\2\0\1"])
def test_other_reads_are_left_to_the_general_reader(data):
    assert not puback_ids(data)


def test_identifiers_from_queue_positions_wrap_and_avoid_those_of_an_earlier_connection():
    """Older releases numbered a connection's messages from 1, whatever their positions."""
    link = MqttLink()
    link.version = 5
    exchanges = Exchanges(link)
    exchanges.is_persistent = True
    exchanges.resume({1: SentMessage(65_532, 0, PacketType.PUBACK), 2: SentMessage(65_533, 0, PacketType.PUBCOMP)}, [])
    for position in range(65_534, 65_538):
        exchanges.send(position, {"": PublishPacket("air", b"1", 1)})
    packets = PacketReader(1000, version=5).feed(b"".join(link.to_client))
    assert [packet.packet_id for packet in packets] == [65_534, 65_535, 3, 4]
