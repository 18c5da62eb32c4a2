"""Tests of wills and QoS 2 messages across a clean restart of the simulated cluster."""

import msgspec
import pytest

from cluster.config import MqttSettings
from cluster.connection_point.clients.refusal_log import RefusalLog
from cluster.connection_point.migration.release import STEP_MS
from cluster.connection_point.mqtt.will_watch import WillWatch
from cluster.connection_point.notes import is_note
from cluster.messages import ClientBytes
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import DisconnectPacket, PublishPacket, Will
from cluster.mqtt.publishing import digest_of_will
from cluster.wire.content import About, Content, content_attributes
from tests.support.cluster.crashes import restart_coordinator_of
from tests.support.mqtt.scripted import WILL, Scripted
from tests.support.mqtt.world import KeptClient, MqttWorld
from tests.support.users.tokens import token
from tests.unit.mqtt.guest_wills_support import install
from tests.unit.mqtt.kept_sessions_support import HOUR

HOLD_S = 8
SESSIONS = {"clean": {}, "persistent": {"clean_start": False, "properties": HOUR}}
each_session = pytest.mark.parametrize("session", SESSIONS)


def started(*clients, hold_s=HOLD_S, seed=0):
    world = MqttWorld(seed, list(clients), MqttSettings(will_hold_s=hold_s))
    world.run_until(lambda: len(world.assembly.serving) == 2 and all(one.is_subscribed for one in clients))
    return world


def device(world, name, session, slot=1):
    return Scripted(world, name, slot, will=Will(f"state/{name}", b"offline", 2, True), **SESSIONS[session])


def notes(world):
    return [row for disk in world.assembly.session_disks.values() for row in disk.read().retained if is_note(row)]


INTERRUPTIONS = {
    "nothing": lambda world: None,
    "restart": lambda world: world.restart(),
    "crash of all": lambda world: world.restart(is_clean=False),
    "crash of the connection point": lambda world: world.crash(world.assembly.connection_points()[1]),
    "crash of the coordinator": lambda world: restart_coordinator_of(world.assembly),
    "removal": lambda world: world.scale(connection_points=1),
}


@pytest.mark.full(after=1)
@each_session
@pytest.mark.parametrize("interruption", INTERRUPTIONS)
def test_only_the_device_that_stays_away_has_a_will(session, interruption):
    world = started(watcher := KeptClient("watcher", "state/#"))
    for name in ("brief", "back", "away"):
        device(world, name, session)
    world.restart()
    device(world, "brief", session).say(DisconnectPacket())
    INTERRUPTIONS[interruption](world)
    world.run_until(lambda: len(world.assembly.serving) == 2 or interruption == "removal")
    world.wait(HOLD_S // 2)
    assert device(world, "back", session, slot=0).came[0].reason == 0
    assert watcher.got == []
    world.wait(2 * HOLD_S)
    assert watcher.got == [("state/away", b"offline")]
    assert Scripted(world, "late", 0, "state/#").messages() == [("state/away", "offline")]
    assert [row.publisher for row in notes(world)] == ["back"] * (session == "clean")  # it is connected


@each_session
@pytest.mark.parametrize("crash", ["crash of all", "crash of the connection point"])
def test_a_crash_holds_the_wills(crash, session):
    world = started(watcher := KeptClient("watcher", "state/#"))
    brief, *_ = (device(world, name, session) for name in ("brief", "back", "away"))
    world.wait(1)
    brief.say(DisconnectPacket())
    world.wait(1)
    INTERRUPTIONS[crash](world)
    world.run_until(lambda: len(world.assembly.serving) == 2)
    world.wait(HOLD_S // 2)
    back = device(world, "back", session, slot=0)
    world.wait(2 * HOLD_S)
    assert watcher.got == [("state/away", b"offline")]
    back.say(DisconnectPacket())
    assert notes(world) == []


def test_the_crash_of_a_forwarder_holds_the_wills():
    world = started(watcher := KeptClient("watcher", "state/#"))
    for name in ("back", "away"):
        device(world, name, "persistent").say(DisconnectPacket())
        device(world, name, "persistent", slot=0)
    world.crash(world.assembly.connection_points()[0])
    world.wait(HOLD_S // 2)
    device(world, "back", "persistent")
    world.wait(2 * HOLD_S)
    assert watcher.got == [("state/away", b"offline")]


@each_session
def test_wills_are_held_when_the_start_has_fewer_connection_points(session):
    world = started(watcher := KeptClient("watcher", "state/#"))
    for name in ("back", "away"):
        device(world, name, session)
    world.restart(connection_points=1)
    world.wait(HOLD_S // 2)
    assert device(world, "back", session, slot=0).came[0].reason == 0
    world.wait(2 * HOLD_S)
    assert watcher.got == [("state/away", b"offline")]
    assert len(world.assembly.connection_points()) == 1


@pytest.mark.full(after=2)
@pytest.mark.parametrize("cause", ["restart", "removal"])
@pytest.mark.parametrize(
    ("before", "after", "wills"),
    [([""], [""], 0), (["lamp-1"], ["lamp-2"], 0), (["a", "b"], ["a", "c"], 1)],
    ids=["assigned", "random", "identical wills"],
)
def test_a_device_with_a_new_client_id_is_recognised_by_its_will(cause, before, after, wills):
    world, will = started(watcher := KeptClient("watcher", "state/#")), Will("state/lamp", b"offline", 2, True)
    devices = [Scripted(world, name, 1, will=will) for name in before]
    INTERRUPTIONS[cause](world)
    world.run_until(lambda: not any(one.socket for one in devices))
    for name in after:
        Scripted(world, name, 0, will=will)
    world.wait(2 * HOLD_S)
    assert watcher.got == [("state/lamp", b"offline")] * wills


DISCONNECTIONS = ["restart", "removal", "crash of the connection point", "crash of all"]


def interrupt(world, cause, *devices):
    world.wait(6)  # until the wills and the last sign of life are stored
    INTERRUPTIONS[cause](world)
    world.run_until(lambda: not any(one.socket for one in devices))


@pytest.mark.full(after=2)
@pytest.mark.parametrize("cause", DISCONNECTIONS)
@pytest.mark.parametrize(
    ("before", "after", "clean_start", "topic", "retain"),
    [
        ("", "", True, "death/node", False),
        ("node-1", "node-2", True, "death/node", True),
        ("node-1", "node-2", True, "death/node", False),
        ("node-1", "node-2", True, "spBv1.0/plant/NDEATH/node", False),
        ("", "", False, "death/node", False),
    ],
    ids=["assigned", "random and retained", "random", "random with Sparkplug", "as paho-mqtt reconnects"],
)
def test_a_will_whose_counter_changes_is_recognised(cause, before, after, clean_start, topic, retain):
    world = started(watcher := KeptClient("watcher", topic))
    node = Scripted(world, before, 1, will=Will(topic, b"bdSeq 1", 2, retain))
    interrupt(world, cause, node)
    node = Scripted(world, after, 0, will=Will(topic, b"bdSeq 2", 2, retain), clean_start=clean_start)
    world.wait(2 * HOLD_S)
    assert watcher.got == []
    node.drop()
    world.wait(1)
    assert watcher.got == [(topic, b"bdSeq 2")]


SLEEPERS = {
    "no ids": ("", b"pump", "", b"valve", False),
    "retained without the ids": ("a1", b"pump", "b2", b"valve", True),
    "no ids, and numbers for names": ("", b'{"id":1,"seq":4}', "", b'{"id":2,"seq":5}', True),
    "stable ids": ("dev1", b"dev1", "dev2", b"dev2", False),
    "retained": ("dev1", b"dev1", "dev2", b"dev2", True),
    "only the sleeper has an id": ("", b"offline", "dev2", b"offline", False),
    "ids that resemble times": ("1767000001", b"1767000001", "1767000002", b"1767000002", False),
    "names that resemble times": ("", b'{"chip": 1812345678}', "", b'{"chip": 2098765432}', False),
}


@pytest.mark.full(after=2)
@pytest.mark.parametrize("cause", DISCONNECTIONS)
@pytest.mark.parametrize("case", SLEEPERS)
def test_a_device_that_wakes_up_does_not_cancel_the_will_of_a_dead_one(cause, case):
    dead, payload, sleeper, other_payload, retain = SLEEPERS[case]
    world = started(watcher := KeptClient("watcher", "fleet/offline"))
    interrupt(world, cause, Scripted(world, dead, 1, will=Will("fleet/offline", payload, 2, retain)))
    Scripted(world, sleeper, 0, will=Will("fleet/offline", other_payload, 2, retain))
    world.wait(2 * HOLD_S)
    assert watcher.got == [("fleet/offline", payload)]


@pytest.mark.parametrize("slot", [0, 1])
@pytest.mark.parametrize("client_id", ["valve", "pump"])
def test_a_will_that_is_dropped_for_another_client_id_is_counted_and_logged(slot, client_id, monkeypatch):
    lines = []
    monkeypatch.setattr(RefusalLog, "write_about", lambda _, *line: lines.append(line))
    world, will = started(watcher := KeptClient("watcher", "gone")), Will("gone", b"offline", 2)
    interrupt(world, "restart", Scripted(world, "pump", 1, will=will))
    lines.clear()  # the watcher may have tried to return during the stop
    Scripted(world, client_id, slot, will=will)
    world.wait(2 * HOLD_S)
    machines = [world.assembly.roles[one].machine for one in world.assembly.connection_points()]
    line = "will dropped", "pump", "", "another client id has logged in with a matching will on topic 'gone'"
    assert (watcher.got, lines) == ([], [line] * (client_id != "pump"))
    assert sum(one.counters["wills_matched"] for one in machines) == len(lines)


@pytest.mark.full(after=2)
@pytest.mark.parametrize("cause", DISCONNECTIONS)
@pytest.mark.parametrize("returning", ["ab", "a"])
def test_devices_on_one_will_topic_are_recognised_although_their_wills_have_times(cause, returning):
    def will(who, time):
        return Will("gone", f'{{"who":"{who}","ts":{time}}}'.encode(), 2)

    world = started(watcher := KeptClient("watcher", "gone"))
    interrupt(world, cause, *[Scripted(world, "", 1, will=will(who, 1767000000.5)) for who in "ab"])
    for who in returning:
        Scripted(world, "", 0, will=will(who, 1767000031.25))
    world.wait(2 * HOLD_S)
    assert watcher.got == [("gone", will(who, 1767000000.5).payload) for who in "ab" if who not in returning]


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        (b"a 1767000000", b"a 1767000031.25", False),
        (b'{"chip": 1812345678}', b'{"chip": 2098765432}', False),
        (b'{"ts":1767000000123}', b'{"ts":1767000031456}', True),
        (b"a,2026-12-31T23:59:59.5Z,off", b"a,2027-01-01T00:00:30Z,off", True),
        (b"a 2026-12-31 23:59:59+01:00", b"a 2027-01-01 00:00:30+01:00", True),
        (b"dev1 1767000000", b"dev2 1767000000", False),
        (b"1767000000,1", b"1767000000,2", False),
        (b"dev-1767000001", b"dev-1767000002", False),
        (b"176700000001", b"176700000002", False),
        (b"1767000001ab", b"1767000002ab", False),
        (b'{"bdSeq": 9,"boot_count":"3"}', b'{"bdSeq": 10,"boot_count":"4"}', True),
        (b"off uptime_s=1.5 ts=20", b"off uptime_s=17 ts=1767000000", True),
        (b'{"time":"Mon Jan  4 04:32:26 2027"}', b'{"time":"Tue Jan  5 11:00:00 2027"}', True),
        (b"sensor 1", b"sensor 2", False),
        (b"ts 1 offline", b"ts 2 offline", False),
        (b'{"account":1}', b'{"account":2}', False),
        (b'{"counter":1}', b'{"counter":2}', False),
        (b'{"sequence":"left"}', b'{"sequence":"right"}', False),
        (b"seq=1a", b"seq=2a", False),
    ],
)
def test_only_the_times_and_counters_in_a_will_may_change(first, second, is_same):
    assert (digest("gone", payload=first) == digest("gone", payload=second)) == is_same


def digest(topic, client_id="random", **content):
    attributes = content_attributes(Content(**content), 1000) | {"topic": topic}
    return digest_of_will("", client_id, msgspec.msgpack.encode(attributes))


def test_a_stored_will_still_matches_after_the_payload_rules_have_changed():
    marks = None, About("will"), About("will", {"station": "pump"})
    assert len({digest("pump/state", payload=b"offline", about=about) for about in marks}) == 1


@pytest.mark.parametrize(("name", "is_same"), [("seq", True), ("device", False)])
def test_user_properties_are_compared_like_the_payload(name, is_same):
    first, second = (digest("gone", user_property=((name, value),)) for value in "12")
    assert (first == second) == is_same


@pytest.mark.parametrize(
    ("topic", "is_same"),
    [
        ("spBv1.0/plant/NDEATH/node", True),
        ("site/spBv1.0/plant/NDEATH/node", True),
        ("spBv1.0/STATE/host", True),
        ("spBv1.0/plant/offline", False),
    ],
)
def test_any_payload_matches_on_a_topic_that_names_a_sparkplug_client(topic, is_same):
    assert (digest(topic, payload=b"\x08\x01") == digest(topic, payload=b"\x08\x02")) == is_same


@pytest.mark.full(after=1)
@pytest.mark.parametrize("cause", DISCONNECTIONS)
@pytest.mark.parametrize("slot", [0, 1])
@pytest.mark.parametrize("newcomer", [None, "b", "c"])
@pytest.mark.parametrize(
    "payloads",
    [(b"a", b"b", b"c"), (b"seq 1", b"seq 2", b"seq 3"), (b"off",) * 3],
    ids=["different", "matching", "identical"],
)
def test_devices_that_share_a_will_topic_do_not_cancel_a_dead_one(cause, slot, newcomer, payloads):
    wills = {name: Will("gone", payload, 2) for name, payload in zip("abc", payloads, strict=True)}
    world = started(watcher := KeptClient("watcher", "gone"))
    dead = Scripted(world, "", 1, will=wills["a"])
    world.wait(1)
    other = Scripted(world, "", slot, will=wills["b"])
    interrupt(world, cause, dead)
    expected = [payloads[0]]
    if other.socket is None:
        other = Scripted(world, "", 0, will=wills["b"])
        expected += [payloads[1]] * (payloads[1] != b"b")  # either of two matching devices may have returned
    if newcomer == "b":
        world.wait(HOLD_S // 2)  # until a replacement has announced the will
        other.say(DisconnectPacket())
    if newcomer:
        Scripted(world, "", 0, will=wills[newcomer])
    world.wait(2 * HOLD_S)
    assert sorted(payload for _, payload in watcher.got) == expected


def ask_only_when_due(monkeypatch):
    """Act as if the question that a login raises about a matching will were still unanswered when the will is due."""
    check = WillWatch.check_match
    monkeypatch.setattr(WillWatch, "check_match", lambda self, key, *due: due and check(self, key, *due))


@pytest.mark.full
def test_a_due_will_does_not_follow_a_login_with_a_matching_will(monkeypatch):
    ask_only_when_due(monkeypatch)
    world = started(watcher := KeptClient("watcher", "gone"))
    interrupt(world, "restart", Scripted(world, "", 1, will=Will("gone", b"boot 1", 2)))
    Scripted(world, "", 0, will=Will("gone", b"boot 2", 2))
    world.wait(2 * HOLD_S)
    assert watcher.got == []


@pytest.mark.full
@pytest.mark.parametrize("is_late", [False, True], ids=["held", "due before the answer"])
def test_a_matching_will_that_only_a_third_connection_point_knows_counts(is_late, monkeypatch):
    world = started(watcher := KeptClient("watcher", "gone"))
    world.scale(connection_points=3)
    world.run_until(lambda: len(world.assembly.serving) == 3)
    dead, _ = (Scripted(world, "", slot, will=Will("gone", b"seq %d" % slot, 2)) for slot in (2, 1))
    world.wait(1)
    world.scale(connection_points=2)
    world.run_until(lambda: not dead.socket)
    if is_late:
        ask_only_when_due(monkeypatch)
    Scripted(world, "", 0, will=Will("gone", b"seq 3", 2))
    world.wait(2 * HOLD_S)
    assert watcher.got == [("gone", b"seq 2")]


@pytest.mark.parametrize(("user", "expected"), [("ana", []), ("bob", WILL)])
def test_only_the_same_user_can_cancel_a_will(user, expected):
    def log_in(name):
        password = token(sub=name, role="lamp").encode()
        lamp = Scripted(world, "", username=name, password=password, will=Will("lamp/state", b"offline"))
        assert lamp.came[0].reason == 0

    install(world := started())
    log_in("ana")
    world.restart()
    install(world)
    log_in(user)
    watcher = Scripted(world, "watcher", 0, "lamp/#", username="boss", password=b"made")
    world.wait(2 * HOLD_S)
    assert watcher.messages() == expected


@pytest.mark.full(after=1)
@each_session
def test_wills_wait_while_the_fleet_keeps_returning(session):
    world, names = started(watcher := KeptClient("watcher", "state/#")), [f"lamp-{n}" for n in range(2 * HOLD_S)]
    for name in (*names, "away"):
        device(world, name, session)
    world.restart()
    for name in names:
        world.wait(1)
        device(world, name, session)
    world.wait(HOLD_S)
    assert watcher.got == [("state/away", b"offline")]


@each_session
@pytest.mark.parametrize("has_moved", [True, False])
def test_a_will_that_a_move_holds_outlives_the_stop(session, has_moved):
    world = started(watcher := KeptClient("watcher", "state/#"))
    moved = device(world, "away", session)
    world.scale(connection_points=1)
    while moved.socket:
        world.step()
    world.scale(connection_points=2)
    if has_moved:
        world.wait(1)
    world.restart()
    world.wait(HOLD_S // 2)
    assert watcher.got == []
    # If the stop interrupts the move of a stored session, its will is held for at least STEP_MS.
    world.wait(2 * HOLD_S if has_moved or session == "clean" else STEP_MS // 1000)
    assert watcher.got == [("state/away", b"offline")]


@each_session
def test_without_a_hold_the_stop_publishes_the_will(session):
    world = started(hold_s=0)
    device(world, "lamp", session)
    world.restart()
    device(world, "lamp", session)
    assert Scripted(world, "late", 0, "state/#").messages() == [("state/lamp", "offline")]


@pytest.mark.parametrize(("changes", "expected"), [({}, WILL), ({"tokens": None}, [])])
def test_a_stored_will_needs_its_login_to_be_valid(changes, expected):
    install(world := started())
    password = token(sub="ana", role="lamp").encode()
    Scripted(world, "lamp", username="ana", password=password, will=Will("lamp/state", b"offline"))
    world.restart()
    install(world, **changes)
    watcher = Scripted(world, "watcher", 0, "lamp/#", username="boss", password=b"made")
    world.wait(2 * HOLD_S)
    assert (watcher.messages(), notes(world)) == (expected, [])


@pytest.mark.full(after=1)
@pytest.mark.parametrize("seed", range(8))
def test_a_shared_group_gets_each_qos_2_message_once(seed):
    members = [KeptClient(name, "$share/workers/air/#") for name in "ab"]
    world = started(sensor := KeptClient("sensor"), *members, seed=seed)
    world.assembly.is_saturated = not seed % 2
    sensor.to_publish += (payloads := [b"%02d" % number for number in range(30)])
    for left in (24, 16, 8):
        while len(sensor.to_publish) > left:
            world.step()
        for _ in range(world.rng.randrange(60)):
            world.step()
        world.restart()
    world.run_until(lambda: not (sensor.to_publish or sensor.sending) and all(one.is_in for one in members))
    assert sorted(payload for one in members for _, payload in one.got) == payloads


@pytest.mark.parametrize("steps", range(0, 40, 8))
def test_a_retained_qos_2_message_in_flight_is_retained(steps):
    world, packet = started(), PublishPacket("air/1", b"7", 2, retain=True, packet_id=1)
    peer, number = Scripted(world, "sensor", **SESSIONS["persistent"]).socket
    world.assembly.feed(peer, ClientBytes(number, encode(packet, 5), world.assembly.wall_us()))
    for _ in range(steps):
        world.step()
    world.restart()
    Scripted(world, "sensor", **SESSIONS["persistent"]).say(packet)
    world.wait(1)
    assert Scripted(world, "late", 0, "air/#").messages() == [("air/1", "7")]


@pytest.mark.parametrize("seed", range(5))
def test_a_connection_point_leaves_only_when_its_wills_are_deleted_from_its_disk(seed, monkeypatch):
    world = started(seed=seed)
    lamp = device(world, "lamp", "clean")
    world.wait(1)
    assert len(notes(world)) == 1
    with monkeypatch.context() as slow_disk:
        slow_disk.setattr(world.assembly, "unsynced", list)
        lamp.say(DisconnectPacket())
        world.scale(connection_points=1)
        world.wait(5)
    world.run_until(lambda: len(world.assembly.connection_points()) == 1)
    assert notes(world) == []
