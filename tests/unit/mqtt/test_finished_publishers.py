"""The deduplication state of an ended MQTT connection is deleted everywhere, but only when nothing can need it."""

import asyncio
import os

import pytest

from cluster.config import OutputSettings
from cluster.connection_point import machine
from cluster.connection_point.past import replays
from cluster.connection_point.publishing import finished_publishers
from cluster.connection_point.state.replay import FinishedLog
from cluster.messages import EXIT_POINT, ClientBytes, ClientClosed, ClientConnected, ClientsMoved, Emptied, Peer, Send
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import DisconnectPacket, PublishPacket, SubscribePacket, TopicRequest, Will
from cluster.testing import LocalCluster
from cluster.wire import frames
from cluster.wire.codec import encode_frame
from tests.support.cluster.faults import (
    connection_points_of,
    machine_of,
)
from tests.support.mqtt.site import PERSISTENT, Site
from tests.support.mqtt.world import KeptClient, MqttWorld

OUTPUT = OutputSettings(path="output", all=True)
PAST = "where/exists topic since now/air/#"
WILL = Will("air/gone", b"gone", 1, False)
SEEDS = int(os.environ.get("KITTIWAKE_SEEDS", "2"))


def tracked(site):
    """Return the names of the publishers in each table."""
    assembly = site.assembly
    points = [assembly.roles[peer].machine.parts for peer in assembly.connection_points()]
    exits = [role.machine for peer, role in assembly.roles.items() if peer.layer == EXIT_POINT]
    sessions = [session for parts in points for session in parts.table.sessions.values()]
    tables = {
        "connection points": [key for parts in points for key, _ in parts.watermarks.items()],
        "their disks": [took[:2] for disk in assembly.session_disks.values() for took in disk.read().took],
        "replays": [key for one in sessions for r in one.subscriptions.replays.values() for key, _ in r.marks.items()],
        "exit points": [key for role in exits for key in role._publishers],
        "output": list(assembly.matched_disk.marks().upto),
    }
    return {table: {name for name, *_ in keys} for table, keys in tables.items()}


@pytest.mark.full
def test_only_connected_devices_stay_in_the_tables():
    site = Site(output=OUTPUT)
    watcher = site.device("watcher", "air/#", **PERSISTENT)
    site.device("historian", PAST, slot=1, **PERSISTENT)
    site.device("stays").say(PublishPacket("air/1", b"1", 1, retain=True, packet_id=1))
    for name, login in [("clean", {}), ("", {}), ("persistent", PERSISTENT)]:
        for slot, qos in enumerate((0, 1)):
            device = site.device(name, slot=slot, **login)
            device.say(PublishPacket(f"air/{name}", b"2", qos, retain=True, packet_id=qos), DisconnectPacket())
        site.device(name, will=WILL, **login).drop()
    site.wait(2)
    assert len(watcher.messages()) == 10
    assert all(names >= {"stays", "clean", "persistent"} for names in tracked(site).values())

    site.wait(40)
    assert len(site.device("late", "air/#", **PERSISTENT).messages()) == 4, "the retained messages"
    assert tracked(site) == dict.fromkeys(tracked(site), frozenset({"stays"}))
    for peer in site.assembly.connection_points():
        site.crash(peer)
        site.wait(5)
    assert tracked(site)["replays"] == {"stays"}, "the deletions were stored"


def test_the_connection_that_a_crash_has_ended_is_finished():
    site = Site(output=OUTPUT)
    site.device("watcher", "air/#", **PERSISTENT)
    site.device("sensor", slot=1, **PERSISTENT).say(PublishPacket("air/1", b"1", 1, packet_id=1))
    site.crash(site.assembly.connection_points()[1])
    site.wait(5)
    assert tracked(site)["their disks"] == {"sensor"}
    site.wait(30)
    assert not any(tracked(site).values())


@pytest.mark.parametrize("use", ["once", "reads its instance", "chooses its instance"])
def test_an_sdk_client_is_finished_unless_its_instance_can_be_resumed(use):
    async def publish():
        async with LocalCluster() as cluster:
            async with cluster.connect(
                client_id="job", instance=7 if use == "chooses its instance" else None
            ) as client:
                await client.publish({"n": 1})
                assert use != "reads its instance" or client.instance
            await asyncio.sleep(0.01)
            (peer,) = connection_points_of(cluster)
            return [name for name, _ in machine_of(cluster, peer).parts.finished_publishers._waiting]

    assert asyncio.run(publish()) == (["job"] if use == "once" else [])


def test_a_qos_2_message_that_is_repeated_much_later_arrives_once():
    site = Site(output=OUTPUT)
    watcher = site.device("watcher", "air/#")
    message = PublishPacket("air/1", b"once", 2, packet_id=7)
    sensor = site.device("sensor", **PERSISTENT)
    sensor.say(message)
    sensor.drop()
    site.wait(40)
    site.device("sensor", **PERSISTENT).say(message)
    site.wait(1)
    assert watcher.messages() == [("air/1", "once")]


@pytest.mark.full
@pytest.mark.parametrize("login", [{}, PERSISTENT], ids=["clean", "persistent"])
def test_a_will_that_is_resent_after_a_long_wait_arrives_once(login):
    site = Site(output=OUTPUT)
    watcher = site.device("watcher", "air/#")
    sensor = site.device("sensor", will=WILL, **login)
    site.device("slow", "air/#", slot=1, **PERSISTENT)
    home, slow = site.assembly.connection_points()
    unsynced = site.assembly.unsynced
    site.assembly.unsynced = lambda: [peer for peer in unsynced() if peer != slow]  # so the will is not acknowledged
    sensor.drop()
    site.wait(40)
    site.assembly.unsynced = unsynced
    site.crash(Peer(EXIT_POINT, 0))
    site.wait(5)
    assert site.assembly.roles[home].machine.counters["sent_again"] == 1
    assert watcher.messages() == [("air/gone", "gone")]


def leave_slowly(site, held_back, meanwhile=lambda: None):
    """Remove the second connection point, whose reports of the type `held_back` are lost for 40 s."""
    assembly, instruct = site.assembly, site.assembly.instruct
    departure = assembly.roles[assembly.connection_points()[1]].machine.parts.client_departure
    assembly.instruct = lambda _, instructions: [
        one for one in instructions if not (isinstance(one, Send) and isinstance(one.message, held_back))
    ]
    site.scale(connection_points=1)
    site.wait(1)
    meanwhile()
    site.wait(40)
    assert len(assembly.connection_points()) == 2
    assembly.instruct = instruct
    departure.schedule_check()
    site.run_until(lambda: len(assembly.connection_points()) == 1)


def test_a_message_that_is_published_during_a_slow_session_migration_arrives_once():
    site = Site()
    watcher = site.device("watcher", slot=1, **PERSISTENT)
    watcher.say(SubscribePacket(1, (TopicRequest("air/#", 1),)), DisconnectPacket())
    message = PublishPacket("air/1", b"once", 1, packet_id=1)
    leave_slowly(site, ClientsMoved, lambda: site.device("sensor").say(message, DisconnectPacket()))
    assert site.device("watcher", **PERSISTENT).messages() == [("air/1", "once")]


def test_a_retained_message_that_was_handed_over_is_not_stored_again():
    site = Site()
    leaving = site.assembly.connection_points()[1]
    sensor = site.device("sensor", slot=1)
    sensor.say(encode(PublishPacket("air/1", b"1", retain=True), 5) + encode(DisconnectPacket(), 5))
    leave_slowly(site, Emptied)
    assert site.device("late", "air/#").messages() == [("air/1", "1")]
    assert site.assembly.session_disks[leaving].read().retained == [], "a later process in this slot would restore it"


def test_an_sdk_client_that_takes_over_an_mqtt_session_is_never_finished():
    site = Site()
    site.device("sensor", will=WILL, **PERSISTENT)
    home = site.assembly.connection_points()[0]
    hello = frames.Hello(frames.VERSION, "sensor", 42, 10, True)
    for event in ClientConnected(99, "127.0.0.1"), ClientBytes(99, encode_frame(hello), 0), ClientClosed(99):
        site.assembly.feed(home, event)  # it disconnects before Welcome, while the will is in flight
    parts = site.assembly.roles[home].machine.parts
    assert [session.instance for session in parts.table.sessions.values()] == [42]
    assert ("sensor", 42) not in parts.finished_publishers._waiting


def test_a_reconnect_storm_is_announced_over_several_seconds(monkeypatch):
    monkeypatch.setattr(finished_publishers, "PER_SECOND", 2)
    site = Site(output=OUTPUT)
    site.device("watcher", "air/#")
    devices = [site.device(f"sensor-{number}") for number in range(5)]
    for device in devices:
        device.say(PublishPacket("air/1", b"1"))
    for device in devices:
        device.drop()
    counts = set()
    for _ in range(150):
        site.wait(0.2)
        counts.add(len(tracked(site)["connection points"]))
    assert counts == {5, 3, 1, 0}


@pytest.fixture
def at_once(monkeypatch):
    """Announce each publisher at the first tick after it has finished."""
    monkeypatch.setattr(finished_publishers, "DELAY_MS", 0)
    monkeypatch.setattr(machine, "HOUSEKEEPING_MS", 200)
    monkeypatch.setattr(replays, "CHECKPOINT_MS", 2000)


def converse(seed):
    """Publish with QoS 2 over many connections, during crashes and scaling. Each message must arrive once."""
    sensor, live, past = KeptClient("sensor"), KeptClient("live", "air/#"), KeptClient("past", PAST)
    world = MqttWorld(seed, [sensor, live, past], output=OUTPUT)
    world.run_until(lambda: live.is_subscribed and past.is_subscribed)
    sent = []

    def publish():
        sent.append(b"%d" % len(sent))
        sensor.to_publish.append(sent[-1])

    def reconnect():
        sensor.lose()

    faults = [publish, reconnect] * 12 + [world.crash] * 3 + [world.scale]
    world.run_until(lambda: min(len(live.got), len(past.got)) >= 12, world.rng.sample(faults, len(faults)))
    world.wait(3)
    assert [payload for _, payload in live.got] == [payload for _, payload in past.got] == sent


@pytest.mark.full
@pytest.mark.usefixtures("at_once")
@pytest.mark.parametrize("seed", sorted({*range(SEEDS), 6, 15}))  # in those two, a recovery delays a cut
def test_an_immediate_announcement_causes_no_duplicate(seed):
    converse(seed)


@pytest.mark.full
@pytest.mark.usefixtures("at_once")
def test_a_replay_that_deletes_its_marks_before_the_next_cut_is_noticed(monkeypatch):
    def add(_, finished, now_us, running):
        for replay in running:
            replay.discard_marks(finished)

    def try_seeds():
        for seed in range(100):
            converse(seed)

    monkeypatch.setattr(FinishedLog, "add", add)
    with pytest.raises(AssertionError, match=r"assert \[b"):
        try_seeds()
