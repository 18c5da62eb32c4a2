"""Tests that a round of device readings travels as one run, and that each device keeps its identity and its order."""

import random

import msgspec
import pytest

from cluster.config import Flow
from cluster.helpers import fast_paths
from cluster.messages import (
    ACCESS_POINT,
    COORDINATOR_PEER,
    EXIT_POINT,
    MATCHER,
    Broadcast,
    ClientConnected,
    Died,
    OperatorRequest,
    Peer,
    Publications,
    Send,
    Store,
)
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import Properties, PubackPacket, PublishPacket, PubrecPacket, SubscribePacket, TopicRequest
from cluster.mqtt.reasons import Reason
from cluster.users.document import Limits
from cluster.wire import frames
from cluster.wire.codec import FrameReader, decode_server_frame, encode_frame
from cluster.wire.columns import UINT32, UINT64, unpack
from cluster.wire.rounds import unpacked
from tests.support.cluster.crashes import crash_peer
from tests.support.mqtt.many_devices import Fleet
from tests.support.mqtt.steps import tick_all
from tests.unit.mqtt.slowed_support import expected, limited, readings

DEVICES = range(1, 9)
PROGRAM = 99


def publish(fleet, turn, qos=0):
    fleet.send({n: PublishPacket(str(n), b"%d" % turn, qos, packet_id=turn * qos) for n in DEVICES})


def started(flow=None, filter="value >= 0", window=10_000):
    """Return a fleet whose devices have published once, and whose SDK client subscribes with the policy `block`."""
    fleet = Fleet(len(DEVICES), flow)
    publish(fleet, 1)
    fleet.wait(100)
    fleet.assembly.feed(fleet.peer, ClientConnected(PROGRAM))
    for frame in frames.Hello(frames.VERSION, "program", 1, window), frames.Subscribe(1, 0, filter, "block"):
        fleet.send({PROGRAM: encode_frame(frame)})
        fleet.wait(100)
    return fleet


def notified(fleet):
    """Return the (publisher, sequence) of each notification that the SDK client has received."""
    received = map(decode_server_frame, FrameReader(1 << 24).feed(bytes(fleet.written[PROGRAM])))
    return [
        (frame.runs[run][0], sequence)
        for frame in received
        if isinstance(frame, frames.Notify)
        for run, sequence in zip(unpack(UINT32, frame.run), unpack(UINT64, frame.sequence), strict=True)
    ]


def forwarded_runs(fleet):
    """Return a list that collects the publication count of each run that the connection point forwards."""
    counts = []

    def record(_, instructions):
        messages = [one.message for one in instructions if isinstance(one, Send)]
        counts.extend(run.count for one in messages if isinstance(one, Publications) for run in one.runs)
        return instructions

    fleet.assembly.instruct = record
    return counts


@pytest.mark.parametrize("qos", [0, 1])
def test_a_round_is_one_run_and_subscribers_see_each_device(qos):
    fleet = started()
    fleet.send({1: SubscribePacket(1, (TopicRequest("#", 0, no_local=True),))})
    fleet.wait(100)
    counts = forwarded_runs(fleet)
    publish(fleet, 2, qos)
    fleet.wait(100)
    assert counts == [len(DEVICES)]
    assert notified(fleet) == [(f"device-{number}", 2) for number in DEVICES]
    assert [packet.topic for packet in fleet.got(1)] == [str(number) for number in DEVICES[1:]]
    assert fleet.assembly.roles[fleet.peer].machine.parts.recent.taken_us("device-3", 2) is not None
    assert fleet.gauges()["in_flight"] == 0


@pytest.mark.parametrize(("qos", "value", "syncs"), [(0, 2, 0), (1, 2, 1), (0, 50, 1)])
def test_a_durable_rule_syncs_at_once_only_for_a_result_or_a_waiting_publisher(qos, value, syncs):
    fleet = Fleet(9, properties=Properties(session_expiry_interval=60))
    fleet.send({9: SubscribePacket(1, (TopicRequest("where/* then when value > 40 per topic/#", 1),))})
    fleet.wait(100)
    publish(fleet, 1)
    fleet.wait(200)
    batches = []

    def record(_, instructions):
        batches.extend(one for one in instructions if isinstance(one, Store))
        return instructions

    fleet.assembly.instruct = record
    publish(fleet, value, qos)
    fleet.settle()
    assert len(batches) == syncs
    assert len(fleet.got(9)) == len(DEVICES) * (value > 40)
    fleet.wait(50)
    assert batches
    assert fleet.gauges()["in_flight"] == 0


def test_a_blocked_subscriber_delays_only_the_devices_that_it_matches():
    fleet = started(Flow(queue_messages=1), 'topic == "3"', window=1)
    for turn in range(2, 8):
        publish(fleet, turn, 1)
        fleet.wait(50)
    answered = {number: len(fleet.got(number, PubackPacket)) for number in DEVICES}
    assert answered.pop(3) < 6
    assert set(answered.values()) == {6}
    waiting = fleet.gauges()["in_flight"]
    fleet.send({3: PublishPacket("4", b"8", 1, packet_id=8)})
    fleet.wait(50)
    assert fleet.gauges()["in_flight"] == waiting + 1, "a later message does not acknowledge the blocked ones"


def test_a_payload_that_looks_like_a_packet_is_not_taken_for_a_reading():
    fleet, inner = started(), encode(PublishPacket("2", b"7"), 5)
    fleet.send({1: encode(PublishPacket("1", inner), 5).removesuffix(inner)})
    fleet.send({1: inner})
    fleet.wait(100)
    assert [(one.topic, one.payload) for one in fleet.got(0)[len(DEVICES) :]] == [("1", inner)]


def test_single_readings_obey_the_publish_filter_of_the_role():
    _, watcher, lamp = limited(Limits(), publish="value != 2")
    for packet in readings(4, 1):
        lamp.say(packet)
    assert watcher.messages() == [one for one in expected(4) if one[1] != "2"]
    assert [one.reason for one in lamp.came[1:]] == [0, 0, Reason.NOT_AUTHORIZED, 0]


def test_single_readings_obey_the_rate_limit_of_the_role():
    world, watcher, lamp = limited(Limits(publications_per_s=1))
    began_ms = world.now_ms
    for packet in readings(12, 1):
        lamp.say(packet)
    early = watcher.messages()
    assert len(early) <= 1 + (world.now_ms - began_ms) / 1000 < 12
    world.wait(15)
    assert early + watcher.messages() == expected(12)


@pytest.mark.parametrize("layers", [{"exit_points": 2}, {"access_points": 2, "matcher_copies": 4}])
def test_a_reading_takes_the_same_route_in_a_round_as_alone(layers):
    fleet, routes = started(), []
    scale(fleet, **layers)
    for _ in range(20):
        tick_all(fleet)
        fleet.settle()

    def record(_, instructions):
        for batch in (one.message for one in instructions if isinstance(one, Broadcast)):
            for run, exit_point in zip(batch.runs, batch.exit_points, strict=True):
                routes[-1].update((one.publisher, tuple(batch.expect), exit_point) for one in unpacked([run]))
        return instructions

    fleet.assembly.instruct = record
    for rounds in [DEVICES], [[number] for number in DEVICES]:
        routes.append(set())
        for numbers in rounds:
            fleet.send({number: PublishPacket(str(number), b"1") for number in numbers})
            fleet.wait(100)
    assert len(routes[0]) == len(DEVICES)
    assert routes[0] == routes[1]


def scale(fleet, **layers):
    fleet.assembly.request(OperatorRequest("scale", msgspec.json.encode(layers)))


def crash(fleet, layer):
    peer = min(peer for peer in fleet.assembly.roles if peer.layer == layer)
    died = Died(peer, fleet.assembly.incarnations[peer], "killed")
    crash_peer(fleet.assembly, peer)
    fleet.assembly.feed(COORDINATOR_PEER, died)


def test_readings_wait_until_a_recovery_has_restored_the_subscriptions():
    fleet = started()
    counts = forwarded_runs(fleet)
    crash(fleet, MATCHER)
    while not fleet.assembly.roles[fleet.peer].machine.parts.membership.recovering:
        assert fleet.assembly.touched or fleet.assembly.lanes or fleet.assembly.unsynced()
        fleet.step()
    publish(fleet, 2)
    fleet.assembly.drain(fleet.peer)
    assert counts == []
    for _ in range(20):
        tick_all(fleet)
        fleet.settle()
    assert notified(fleet) == [(f"device-{number}", 2) for number in DEVICES]


def play(seed):
    """Mix readings with retained and QoS 2 messages while slices crash and layers are scaled, and check the result."""
    rng, fleet = random.Random(seed), started()
    counts, sent = forwarded_runs(fleet), {number: [] for number in DEVICES}
    scale(fleet, access_points=rng.randint(1, 2), exit_points=rng.randint(1, 2), matcher_copies=rng.randint(1, 2))
    for turn in range(2, 60):
        batch = {}
        for number in DEVICES:
            qos, retain = rng.choices([(0, False), (1, False), (1, True), (2, False)], [80, 16, 2, 2])[0]
            batch[number] = PublishPacket(str(number), b"%d" % turn, qos, retain, packet_id=turn if qos else 0)
            sent[number].append(batch[number])
        fleet.send(batch)
        for _ in range(rng.choice([3, 10, 100])):
            fleet.step()
        if rng.random() < 0.04:
            crash(fleet, rng.choice([ACCESS_POINT, MATCHER, EXIT_POINT]))
        elif rng.random() < 0.08:
            scale(fleet, **{rng.choice(["access_points", "matchers", "exit_points"]): rng.randint(1, 3)})
        tick_all(fleet)
        if rng.random() < 0.6:
            fleet.settle()
    for _ in range(100):
        tick_all(fleet)
        fleet.settle()
    got, by_program = fleet.got(0)[len(DEVICES) :], notified(fleet)
    for number, packets in sent.items():
        assert [one.payload for one in got if one.topic == str(number)] == [one.payload for one in packets]
        assert [sequence for name, sequence in by_program if name == f"device-{number}"] == list(range(2, 60))
        answers = fleet.got(number, PubackPacket | PubrecPacket)
        assert [one.packet_id for one in answers] == [one.packet_id for one in packets if one.qos]
    assert fleet.gauges()["unacknowledged_bytes"] == fleet.gauges()["in_flight"] == 0
    assert not fleet.assembly.roles[Peer(EXIT_POINT, 0)].gauges()["unacknowledged_runs"]
    return counts


@pytest.mark.full
def test_no_device_overtakes_itself_or_is_delivered_twice_while_the_cluster_changes():
    assert sum(count > 1 for seed in range(4) for count in play(seed)) > 10


def test_readings_without_frames_change_nothing_that_clients_get(monkeypatch):
    def written():
        rng, fleet = random.Random(1), started(Flow(publish_window=3))
        for turn in range(2, 40):
            publish(fleet, turn, rng.randrange(2))
            fleet.wait(rng.choice([0, 50, 50, 50]))
        fleet.wait(200)
        return [bytes(fleet.written[number]) for number in DEVICES], sorted(notified(fleet)), fleet.gauges()

    direct = written()
    monkeypatch.setattr(fast_paths, "ENABLED", False)
    assert direct == written()


@pytest.mark.parametrize("qos", [0, 1])
def test_a_single_reading_reports_all_earlier_ones_as_settled(qos):
    fleet = started()
    for turn in (2, 3):
        publish(fleet, turn, qos)
        fleet.wait(100)
    runs = list(fleet.assembly.roles[fleet.peer].machine.parts.recent.accepted)[-len(DEVICES) :]
    assert {(run.first_sequence, run.settled) for run in runs} == {(3, 2)}
