"""Shows exceptions of docs/reference/guarantees.md, most of them beside the nearest case that loses nothing."""

from collections import Counter, defaultdict, deque
from operator import itemgetter

import pytest
from msgspec.structs import replace

from cluster.config import Durable, Transitions, config_from
from cluster.connection_point import parts
from cluster.connection_point.publishing import unstored
from cluster.connection_point.queue import silent_publishers
from cluster.exit_point import machine as exit_point
from cluster.messages import (
    ACCESS_POINT,
    CONNECTION_POINT,
    DISK_FULL,
    EXIT_POINT,
    MATCHER,
    Acknowledge,
    ClientConnected,
    ClientPassable,
    Commit,
    PassClient,
    Peer,
    Publications,
    Relay,
    WritesWait,
)
from cluster.mqtt import receipts
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import (
    PubackPacket,
    PublishPacket,
    PubrelPacket,
    SubackPacket,
    SubscribePacket,
    TopicRequest,
    Will,
)
from cluster.mqtt.reasons import Reason
from tests.support.cluster.crashes import crash_peer
from tests.support.mqtt.site import PERSISTENT, Site

FIRST, SECOND = Peer(CONNECTION_POINT, 0), Peer(CONNECTION_POINT, 1)


class HoldingSite(Site):
    """Holds a lane back from the first message for which `holds(sender, receiver, message)` is true."""

    def __init__(self, **sections):
        self.holds, self.held = lambda *_: False, defaultdict(deque)
        super().__init__(**sections)

    def step(self):
        for lane, messages in list(self.assembly.lanes.items()):
            if lane in self.held or self.holds(*lane, messages[0]):
                self.held[lane] += self.assembly.lanes.pop(lane)
        return super().step()

    def hold_output_to(self, peer):
        self.holds = lambda sender, receiver, _: sender.layer == EXIT_POINT and receiver == peer

    def release(self, lanes):
        for lane in lanes:
            self.assembly.lanes[lane] = self.held.pop(lane) + self.assembly.lanes.get(lane, deque())

    def crash_second(self):
        """Crash the second connection point, which loses all that was held, and wait for the recovery."""
        self.holds = lambda *_: False
        self.held.clear()
        self.crash(SECOND)
        self.run_until(lambda: SECOND in self.assembly.serving)
        self.wait(1)


def message(number, qos=1, **fields):
    return PublishPacket("t", b"%d" % number, qos, packet_id=number if qos else 0, **fields)


def numbers(device):
    return [int(payload) for _, payload in device.messages()]


@pytest.mark.parametrize(("session", "expected"), [({}, [2]), (PERSISTENT, [1, 2])])
def test_a_clean_session_misses_what_is_published_while_it_is_away(session, expected):
    site = Site()
    site.device("screen", "t", **session).drop()
    (sensor := site.device("sensor")).say(message(1))
    screen = site.device("screen", "t", **session)
    sensor.say(message(2))
    assert numbers(screen) == expected


def test_each_subscribe_brings_the_retained_messages_again():
    site = Site()
    site.device("sensor").say(message(1, retain=True))
    assert numbers(site.device("screen", "t", "t")) == [1, 1]


@pytest.mark.parametrize(("version", "reason"), [(4, Reason.SUCCESS), (5, Reason.NOT_AUTHORIZED)])
def test_a_refusal_looks_like_a_success_in_mqtt_3(version, reason):
    site = Site(users=True)
    screen = site.device("screen", "t")
    (truck := site.device("truck", version=version, user="truck")).say(message(1))
    assert [one.reason for one in truck.came if isinstance(one, PubackPacket)] == [reason]
    assert numbers(screen) == []


def test_a_crash_loses_a_message_with_qos_0():
    site = HoldingSite()
    site.device("screen", "t", slot=1, **PERSISTENT)
    site.hold_output_to(SECOND)
    site.device("sensor", slot=1).say(message(1, qos=0))
    site.crash_second()
    screen = site.device("screen", slot=1, **PERSISTENT)
    site.device("sensor", slot=1).say(message(2, qos=0))
    assert numbers(screen) == [2]


@pytest.mark.parametrize("seed", range(4))
def test_a_crash_loses_no_message_with_qos_0_that_a_move_has_held_back(seed):
    site, passed = Site(seed), []
    assembly, sensor, screen = site.assembly, site.device("sensor"), site.device("screen", "t", slot=1, **PERSISTENT)
    assembly.feed(SECOND, ClientPassable(screen.socket[1]))
    assembly.instruct = lambda _, given: passed.extend(one for one in given if isinstance(one, PassClient)) or given
    donor = assembly.roles[SECOND].machine.parts
    (session,) = donor.table.sessions.values()
    donor.client_moves.move([session], 0, "")
    count = 0
    while not passed:
        if site.rng.random() < 0.1 and count < 200:
            sensor.up.append(encode(message(count := count + 1), 5))
        site.step()
    screen.socket = FIRST, 900
    crash_peer(assembly, SECOND, lambda _: 0)  # before the disk has recorded the end of the connection
    assembly.feed(FIRST, ClientConnected(900, protocol="mqtt", state=passed[0].state))
    site.wait(3)
    sensor.say(message(count + 1))
    assert numbers(screen) == [*range(1, count + 2)]


def test_a_crash_loses_client_events():
    site = HoldingSite(log=config_from({"log": {"client_events": True}}).log)
    watcher = site.device("watcher", "$kittiwake/clients/+/sensor")
    sensor = site.device("sensor", slot=1)
    site.holds = lambda sender, receiver, _: sender == SECOND and receiver.layer == ACCESS_POINT
    sensor.drop()
    site.crash_second()
    assert [topic for topic, _ in watcher.messages()] == ["$kittiwake/clients/connected/sensor"]


def test_a_crash_just_after_a_will_repeats_it_to_a_clean_session_that_returns():
    site = HoldingSite()
    screen, lamp = site.device("screen", "t", slot=1), site.device("lamp", slot=1, will=Will("t", b"1", 1, False))
    site.wait(2)
    site.holds = lambda _, receiver, one: receiver == SECOND and isinstance(one, Acknowledge)
    lamp.drop()
    site.wait(1)
    site.held.clear()
    site.holds = lambda sender, _, one: sender == SECOND and isinstance(one, Publications)
    site.crash(SECOND)
    site.run_until(lambda: site.held)
    returned = site.device("screen", "t")
    site.holds = lambda *_: False
    site.release(list(site.held))
    site.wait(1)
    assert (numbers(screen), numbers(returned)) == ([1], [1])


@pytest.mark.parametrize("session", [{}, PERSISTENT])
def test_a_crash_just_after_a_will_does_not_repeat_it(session):
    site = HoldingSite()
    screen = site.device("screen", "t", **PERSISTENT)
    lamp = site.device("lamp", slot=1, will=Will("t", b"1", 2, False), **session)
    site.wait(2)
    site.holds = lambda _, receiver, one: receiver == SECOND and isinstance(one, Acknowledge)
    lamp.drop()
    site.wait(1)
    assert numbers(screen) == [1]
    site.crash_second()
    site.wait(35)  # the stored will is held for its device's return
    assert numbers(screen) == []


@pytest.mark.parametrize(
    ("qos", "session", "expected"), [(1, PERSISTENT, [1, 1]), (2, {}, [1, 1]), (2, PERSISTENT, [1])]
)
def test_a_resent_message_is_recognised_only_with_qos_2_in_a_persistent_session(qos, session, expected):
    site = Site()
    screen = site.device("screen", "t")
    (sensor := site.device("sensor", **session)).say(message(1, qos))
    sensor.drop()
    site.device("sensor", **session).say(message(1, qos, duplicate=True))
    assert numbers(screen) == expected


def test_a_message_that_is_resent_after_its_pubrel_is_a_new_one():
    """paho-mqtt 2.2 does this if it has missed PUBCOMP, and its first attempt to reconnect fails."""
    site = Site()
    screen = site.device("screen", "t")
    (sensor := site.device("sensor", **PERSISTENT)).say(message(1, 2))
    sensor.say(PubrelPacket(1))
    sensor.drop()
    site.device("sensor", **PERSISTENT).say(message(1, 2, duplicate=True))
    assert numbers(screen) == [1, 1]


def test_a_resent_retained_message_replaces_a_newer_value():
    site = Site()
    (sensor := site.device("sensor", **PERSISTENT)).say(message(1, retain=True))
    sensor.drop()
    site.device("other").say(message(2, retain=True))
    site.device("sensor", **PERSISTENT).say(message(1, retain=True, duplicate=True))
    assert numbers(site.device("screen", "t")) == [1]


@pytest.mark.parametrize(("limit", "expected"), [(2, [1, 2, 3, 1]), (3, [1, 2, 3])])
def test_too_many_messages_without_pubrel_repeat_the_oldest(monkeypatch, limit, expected):
    monkeypatch.setattr(receipts, "STORED", limit)
    site = Site()
    screen = site.device("screen", "t")
    (sensor := site.device("sensor", **PERSISTENT)).say(*(message(number, 2) for number in (1, 2, 3)))
    sensor.drop()
    site.device("sensor", **PERSISTENT).say(message(1, 2, duplicate=True))
    assert numbers(screen) == expected


def interrupt_a_publication(site):
    """Publish at the second connection point, which crashes before it gets the message or its acknowledgement."""
    sensor = site.device("sensor", slot=1, **PERSISTENT)
    site.hold_output_to(SECOND)
    sensor.say(message(1, 2))
    site.crash_second()


def retransmit(site):
    site.device("sensor", slot=-1, **PERSISTENT).say(message(1, 2, duplicate=True))
    site.wait(1)


@pytest.mark.parametrize(("limit", "copies"), [(2, 2), (100, 1)])
def test_a_publisher_that_is_no_longer_tracked_is_delivered_twice(monkeypatch, limit, copies):
    monkeypatch.setattr(parts, "TRACKED_PUBLISHERS", limit)
    monkeypatch.setattr(exit_point, "PUBLISHERS_MAX", limit)
    site = HoldingSite()
    screen = site.device("screen", "t")
    interrupt_a_publication(site)
    for number in range(2, 6):
        site.device(f"other{number}").say(message(number))
    retransmit(site)
    assert numbers(screen).count(1) == copies


def move_and_retransmit_late(site, *, restarts=False):
    site.scale(connection_points=1)
    site.run_until(lambda: len(site.assembly.connection_points()) == 1)
    site.wait(8)
    if restarts:
        site.crash(FIRST)
        site.run_until(lambda: FIRST in site.assembly.serving)
        site.wait(1)
    retransmit(site)
    return numbers(site.device("screen", **PERSISTENT))


@pytest.mark.parametrize(
    ("away_s", "restarts", "copies"), [(2, False, 1), (2, True, 2), (3600, False, 1), (3600, True, 1)]
)
def test_a_late_retransmission_reaches_a_session_that_has_moved(away_s, restarts, copies):
    site = HoldingSite(durable=Durable(publisher_away_s=away_s))
    site.device("screen", "t", slot=1, **PERSISTENT).drop()
    site.device("neighbour", "t", **PERSISTENT).drop()
    interrupt_a_publication(site)
    assert move_and_retransmit_late(site, restarts=restarts) == [1]
    assert numbers(site.device("neighbour", **PERSISTENT)) == copies * [1]


def test_a_restart_does_not_bring_back_an_evicted_watermark(monkeypatch):
    monkeypatch.setattr(parts, "TRACKED_PUBLISHERS", 2)
    site = HoldingSite(durable=Durable(publisher_away_s=2))
    site.device("screen", "t", slot=1, **PERSISTENT).drop()
    site.device("neighbour", "t", **PERSISTENT).drop()
    site.device("clean", "other")  # the watermarks of its publishers are not stored
    interrupt_a_publication(site)
    for number in range(3):
        site.device(f"other{number}").say(PublishPacket("other", b"0"))
    assert move_and_retransmit_late(site, restarts=True) == [1]


def test_marks_outlast_the_watermarks_of_all_silent_publishers(monkeypatch):
    monkeypatch.setattr(silent_publishers, "CHECKED_PER_SECOND", 1)
    site = HoldingSite(durable=Durable(publisher_away_s=2))
    site.device("screen", "t", slot=1, **PERSISTENT).drop()
    site.device("neighbour", "#")
    for number in range(10):
        site.device(f"other{number}").say(PublishPacket("other", b"0"))
    interrupt_a_publication(site)
    assert move_and_retransmit_late(site) == [1]


def test_each_recovery_retires_the_watermarks_of_its_silent_publishers():
    site = HoldingSite(durable=Durable(publisher_away_s=2))
    site.device("earlier", "other", slot=1, **PERSISTENT).drop()
    site.scale(connection_points=1)
    site.wait(8)
    site.scale(connection_points=2)
    site.run_until(lambda: SECOND in site.assembly.serving)
    site.wait(1)
    site.device("screen", "t", slot=1, **PERSISTENT).drop()
    site.device("neighbour", "t")
    interrupt_a_publication(site)
    assert move_and_retransmit_late(site) == [1]


def test_an_interrupted_late_retransmission_repeats_only_what_was_forgotten():
    site = HoldingSite(durable=Durable(publisher_away_s=2))
    site.device("screen", "t", slot=1, **PERSISTENT).drop()
    neighbour, sensor = site.device("neighbour", "t"), site.device("sensor", slot=1, **PERSISTENT)
    site.hold_output_to(SECOND)
    sensor.say(message(1, 2), message(2, 2))
    site.crash_second()
    assert move_and_retransmit_late(site) == [1]
    screen, sensor = site.device("screen", **PERSISTENT), site.device("sensor", **PERSISTENT)
    sensor.say(message(1, 2, duplicate=True), message(2, 2, duplicate=True), message(3, 2))
    assert (numbers(screen), numbers(neighbour)) == ([2, 3], [1, 2, 3])
    assert not site.assembly.roles[FIRST].machine.parts.watermarks.retired


@pytest.mark.parametrize(("away_s", "expected"), [(2, [1, 1]), (3600, [1])])
def test_a_late_retransmission_is_repeated_to_a_session_that_has_moved(away_s, expected):
    site = HoldingSite(durable=Durable(publisher_away_s=away_s))
    site.device("screen", "t", slot=1, **PERSISTENT).drop()
    site.device("sensor", slot=1, **PERSISTENT).say(message(1, 2))
    site.crash_second()
    assert move_and_retransmit_late(site) == expected


def test_a_subscription_is_not_owed_the_retransmission_of_an_earlier_live_message():
    site = HoldingSite()
    early = site.device("early", "t")
    interrupt_a_publication(site)
    late = site.device("late", "t")
    retransmit(site)
    assert (numbers(early), numbers(late)) == ([1], [])


@pytest.mark.parametrize("sent", [[1], [1, 2]], ids=["twice", "after a newer one"])
def test_the_next_clean_session_gets_an_unacknowledged_message_again(sent):
    site = HoldingSite()
    site.device("neighbour", "t")
    before = site.device("screen", "t", slot=1)
    site.hold_output_to(FIRST)
    site.device("sensor", slot=1, **PERSISTENT).say(*(message(number, 2) for number in sent))
    site.crash_second()
    after = site.device("screen", "t", slot=-1)
    retransmit(site)
    assert (numbers(before), numbers(after)) == (sent, [1])


def test_a_shared_subscription_gets_an_unacknowledged_message_twice():
    site = HoldingSite()
    members = [site.device(f"member{slot}", "$share/g/t", slot=slot) for slot in range(2)]
    sensor = site.device("sensor")
    site.hold_output_to(FIRST)
    sensor.say(*(message(number, 2) for number in range(1, 11)))
    site.crash_second()
    copies = Counter(number for member in members for number in numbers(member))
    assert (sorted(copies), max(copies.values())) == (list(range(1, 11)), 2)


def retained(number, payload=None):
    return PublishPacket("t", b"%d" % number if payload is None else payload, 2, retain=True, packet_id=number)


def stall_disks(site):
    site.assembly.unsynced = list


@pytest.mark.parametrize("payload", [b"2", b""], ids=["replaced", "deleted"])
def test_a_crash_undoes_no_retained_value_that_was_seen(payload):
    site = HoldingSite()
    screen, sensor = site.device("screen", "t"), site.device("sensor", slot=1)
    sensor.say(message(1, retain=True))
    stall_disks(site)
    sensor.say(retained(2, payload))
    del site.assembly.unsynced
    site.assembly.session_disks[SECOND].crash()
    site.crash_second()
    assert screen.messages() == site.device("late", "t").messages() == [("t", "1")]


@pytest.mark.parametrize("is_full", [False, True], ids=["slow", "full"])
def test_a_crash_undoes_a_retained_value_that_could_not_wait_for_the_disk(is_full):
    site = HoldingSite()
    screen, sensor = site.device("screen", "t"), site.device("sensor", slot=1)
    sensor.say(message(1, retain=True))
    stall_disks(site)
    sensor.say(message(2, retain=True))
    assert numbers(screen) == [1]
    if is_full:
        site.assembly.feed(SECOND, WritesWait(DISK_FULL))
    site.wait(0 if is_full else unstored.HOLD_MS / 1000)
    assert numbers(screen) == [2]
    assert [one.packet_id for one in sensor.came if isinstance(one, PubackPacket)] == [1]
    del site.assembly.unsynced
    site.assembly.session_disks[SECOND].crash()
    site.crash_second()
    assert numbers(site.device("late", "t")) == [1]


def test_a_retained_message_that_could_not_wait_for_a_peer_is_not_acknowledged():
    site = HoldingSite()
    screen, sensor = site.device("screen", "t"), site.device("sensor", slot=1)
    site.holds = lambda sender, _, one: sender == FIRST and isinstance(one, Relay)  # the replies about the key
    sensor.say(message(1, retain=True))
    site.wait(2 * unstored.HOLD_MS / 1000)
    assert numbers(screen) == [1]
    assert not any(isinstance(one, PubackPacket) for one in sensor.came)


def test_a_subscription_that_is_opened_before_the_retransmission_gets_a_retained_message():
    site = HoldingSite()
    early, sensor = site.device("early", "t"), site.device("sensor", slot=1, **PERSISTENT)
    site.hold_output_to(SECOND)
    disk = site.assembly.session_disks[SECOND]
    sensor._send(retained(1))
    while not numbers(early):
        site.step()
    disk.crash()
    site.crash_second()
    late = site.device("late", "t")
    site.device("sensor", slot=-1, **PERSISTENT).say(replace(retained(1), duplicate=True))
    site.wait(1)
    assert (numbers(early), numbers(late)) == ([], [1])


def test_only_its_publishers_later_messages_wait_behind_an_unstored_retained_one():
    site = HoldingSite()
    screen, other = site.device("screen", "t"), site.device("other")
    sensor = site.device("sensor", will=Will("t", b"4", 0, False))
    site.wait(1)
    stall_disks(site)
    sensor.say(message(2, 0, retain=True), message(3, 0))
    sensor.drop()
    other.say(message(1))
    assert numbers(screen) == [1]
    del site.assembly.unsynced
    site.wait(1)
    assert numbers(screen) == [2, 3, 4]


def test_a_subscription_does_not_overtake_an_unstored_retained_message():
    site = HoldingSite()
    screen, sensor = site.device("screen"), site.device("sensor")
    stall_disks(site)
    sensor.say(message(1, 0, retain=True), message(2, 0))
    screen.say(SubscribePacket(1, (TopicRequest("t"),)))
    assert not any(isinstance(one, SubackPacket) for one in screen.came)
    del site.assembly.unsynced
    site.wait(0)
    assert [(one.payload, one.retain) for one in screen.came if isinstance(one, PublishPacket)] == [(b"1", True)]


@pytest.mark.parametrize("access_points", [1, 5])
def test_unstored_retained_messages_follow_a_change_of_the_access_points(monkeypatch, access_points):
    monkeypatch.setattr(unstored, "HOLD_MS", 60_000)
    site = HoldingSite()
    screen = site.device("screen", "#")
    sensors = [site.device(f"s{at}", slot=1, will=Will(f"t{at}", b"2", 0, False)) for at in range(6)]
    site.wait(1)
    site.holds = lambda sender, _, one: sender == FIRST and isinstance(one, Relay)  # the replies about the keys
    for at, sensor in enumerate(sensors):
        sensor.say(PublishPacket(f"t{at}", b"1", retain=True))
        sensor.drop()
    held = site.assembly.roles[SECOND].machine.parts.publication_intake.unstored.held
    site.scale(access_points=access_points)
    site.wait(3)
    assert held
    assert (screen.messages(), len(site.assembly.coordinator._shared.current_view.access_points)) == ([], access_points)
    site.holds = lambda *_: False
    site.release(list(site.held))
    site.wait(1)
    assert sorted(screen.messages(), key=itemgetter(0)) == [(f"t{at}", one) for at in range(6) for one in "12"]


def test_a_subscription_has_no_gap_after_its_suback_while_the_matchers_switch():
    site = HoldingSite(transitions=Transitions(strategy="all_at_once"))
    sensor, slow_lane = site.device("sensor"), (Peer(ACCESS_POINT, 1), Peer(MATCHER, 2))
    screens = [site.device(f"screen{number}", slot=1) for number in range(12)]
    site.holds = lambda _, receiver, one: receiver.layer == ACCESS_POINT and isinstance(one, Commit)
    site.scale(matchers=3)
    site.run_until(lambda: len(site.held) == 2)
    commits, site.holds = list(site.held), lambda *lane: lane[:2] == slow_lane
    for number, screen in enumerate(screens):  # different filters, so that some belong to the new matcher
        screen.say(SubscribePacket(1, (TopicRequest(f"where/topic != '{number}'/t"),)))
    sensor.say(message(1))
    site.release(commits)
    site.wait(0)
    sensor.say(message(2))
    confirmed = [any(isinstance(one, SubackPacket) for one in screen.came) for screen in screens]
    site.holds = lambda *_: False
    site.release([slow_lane])
    site.wait(1)
    sensor.say(message(3))
    outcomes = {(is_confirmed, *numbers(screen)) for is_confirmed, screen in zip(confirmed, screens, strict=True)}
    assert outcomes == {(True, 1, 2, 3), (False, 1, 3)}
