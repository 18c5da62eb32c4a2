"""What a persistent device costs does not depend on the size of its fleet. Work is counted, not timed."""

import gc
import tracemalloc

import pytest

from cluster.connection_point.clients import sweep
from cluster.connection_point.clients.sessions import SessionFactory
from cluster.connection_point.durable.state import decode_state
from cluster.connection_point.durable_lifecycle import deadlines
from cluster.connection_point.inspection import session_totals
from cluster.connection_point.journal import SaveSession
from cluster.helpers.empty import NO_DEQUE, NO_DICT, NO_SET
from cluster.messages import ClientClosed, ClientConnected, Store
from cluster.messages.relay import SharedRuleSkipped
from cluster.mqtt.packets import (
    ConnectPacket,
    DisconnectPacket,
    Properties,
    PublishPacket,
    SubscribePacket,
    TopicRequest,
    Will,
)
from cluster.mqtt.reader import KnownTopics
from tests.support.mqtt.many_devices import Fleet
from tests.support.mqtt.site import PERSISTENT, Site
from tests.unit.mqtt.cost_support import calls_of

SMALL, LARGE = 10, 80
SHARED_RULE = "where/exists t then when t > 8 per topic shared/#"


@pytest.fixture(autouse=True)
def no_fleet_is_small(monkeypatch):
    """Disable the shortcuts for a few sessions, so that a test needs few."""
    monkeypatch.setattr(sweep, "BATCH_MIN", 1)
    monkeypatch.setattr(session_totals, "EXACT_SESSIONS", 0)


def connect(fleet, numbers, **login):
    for number in numbers:
        fleet.assembly.feed(fleet.peer, ClientConnected(number, protocol="mqtt"))
        fleet.send({number: ConnectPacket(version=5, client_id=f"d{number % 1000}", **(PERSISTENT | login))})
    fleet.settle()


def subscribe(fleet, numbers):
    fleet.send({number: SubscribePacket(1, (TopicRequest(f"to/{number}", 1),)) for number in numbers})
    fleet.settle()


def exchange(fleet, numbers):
    """Let each device publish a message to itself, and acknowledge it."""
    fleet.send({number: PublishPacket(f"to/{number}", b"1", 1, packet_id=1) for number in numbers})
    fleet.settle()
    fleet.send({number: b"\x40\2" + fleet.got(number)[-1].packet_id.to_bytes(2) for number in numbers})
    fleet.settle()


def disconnect(fleet, numbers):
    for number in numbers:
        fleet.assembly.feed(fleet.peer, ClientClosed(number))
    fleet.settle()


def join(fleet, numbers):
    for step in (connect, subscribe, exchange):
        step(fleet, numbers)
    fleet.wait(2500)
    fleet.written.clear()


@pytest.mark.full
def test_the_work_per_event_is_the_same_in_a_larger_fleet():
    def costs(fleet, number):
        steps = {step.__name__: step for step in (connect, subscribe, exchange, disconnect)}
        found = {name: calls_of(lambda step=step: step(fleet, [number])) for name, step in steps.items()}
        return found | {"resume": calls_of(lambda: connect(fleet, [1000 + number])), "gauges": calls_of(fleet.gauges)}

    fleet = Fleet(0)
    join(fleet, range(1, SMALL))
    small, idle = costs(fleet, 998), calls_of(lambda: fleet.wait(10_000))
    join(fleet, range(SMALL, LARGE))
    large = costs(fleet, 999)
    assert not {name: (calls, large[name]) for name, calls in small.items() if large[name] > 1.05 * calls}
    fleet.wait(2000)
    assert calls_of(lambda: fleet.wait(10_000)) - idle <= 10 * 3 * (LARGE - SMALL), "calls per device and second"
    assert fleet.gauges()["subscriptions"] == LARGE + 2


def test_a_new_persistent_session_builds_no_queue_in_memory(monkeypatch):
    fleet, built, build = Fleet(0), [], SessionFactory.outbox
    monkeypatch.setattr(SessionFactory, "outbox", lambda own, window: built.append(window) or build(own, window))
    before = fleet.gauges()["sessions"]
    connect(fleet, [1])
    assert (len(built), fleet.gauges()["sessions"]) == (0, before + 1)
    connect(fleet, [2], clean_start=True, properties=Properties())
    assert len(built) == 1


def segments(fleet):
    return fleet.assembly.session_disks[fleet.peer].read().sessions[0].segments


def with_saves():
    """Return a fleet with device 1, and the list of the session states that it saves from now on."""
    fleet, saves = Fleet(0), []
    join(fleet, [1])

    def record(_, instructions):
        writes = (write for one in instructions if type(one) is Store for write in one.writes)
        saves.extend(decode_state(write.state) for write in writes if type(write) is SaveSession)
        return instructions

    fleet.assembly.instruct = record
    return fleet, saves


@pytest.mark.parametrize("last_packet", [b"", DisconnectPacket()])
def test_a_reconnect_saves_the_session_once(last_packet):
    fleet, saves = with_saves()
    fleet.send({1: last_packet})
    disconnect(fleet, [1])
    connect(fleet, [1001])
    fleet.wait(200)
    (state,) = saves
    assert state.mqtt.instance == state.instance


def test_what_changes_around_a_disconnect_is_saved_without_a_tick():
    fleet, saves = with_saves()
    exchange(fleet, [1])
    disconnect(fleet, [1])
    assert not segments(fleet)
    connect(fleet, [1001], will=Will("gone", b"1", 0, False))
    assert saves[-1].mqtt.will is not None
    fleet.send({1001: DisconnectPacket()})
    fleet.settle()
    assert saves[-1].mqtt.will is None
    connect(fleet, [2001])
    fleet.send({2001: DisconnectPacket(properties=Properties(session_expiry_interval=7))})
    fleet.settle()
    assert saves[-1].expires_s == 7
    connect(fleet, [3001])
    disconnect(fleet, [3001])
    fleet.send({0: PublishPacket("to/1", b"1", 1, packet_id=1)})
    fleet.settle()
    assert saves[-1].window == 0, "or a crash would flag the message as redelivered"


def test_messages_save_no_state_and_a_tick_adds_no_write_while_writes_are_frequent():
    fleet, saves = with_saves()
    for _ in range(3):
        exchange(fleet, [1])
    fleet.wait(50)
    assert (len(saves), len(segments(fleet))) == (0, 1)
    fleet.wait(50)
    assert (len(saves), len(segments(fleet))) == (0, 0)


def test_a_shared_rule_costs_the_same_in_a_larger_fleet():
    def grow(numbers):
        """Add devices of which every other one shares the rule; return the cost of a renewal and of a notice."""
        connect(fleet, numbers)
        subscribe(fleet, numbers[1::2])
        fleet.send({number: SubscribePacket(1, (TopicRequest(SHARED_RULE),)) for number in numbers[::2]})
        fleet.settle()
        costs = (
            calls_of(parts.condition_requests._renew_leases),
            calls_of(lambda: parts.rule_runner.notices.received(other)),
        )
        assert len(parts.condition_requests._leased) == 1
        return costs

    fleet, other = Fleet(0), SharedRuleSkipped("shared:other", "no_key", 1, "", "", False)
    parts = fleet.assembly.roles[fleet.peer].machine.parts
    assert grow(range(1, 3)) == grow(range(3, SMALL))


@pytest.mark.slow
def test_memory_per_device():
    fleet = Fleet(0)
    join(fleet, range(1, 50))
    tracemalloc.start()
    try:
        join(fleet, range(50, 250))
        gc.collect()
        assert tracemalloc.get_traced_memory()[0] <= 200 * 13_000  # this includes the simulated disk
    finally:
        tracemalloc.stop()


def test_a_will_and_an_expiry_do_not_wait_for_the_sweep(monkeypatch):
    monkeypatch.setattr(deadlines, "PASS_MS", 1 << 30)
    fleet = Fleet(0)
    connect(fleet, range(1, 30))
    will = Will("gone", b"1", 0, False, Properties(will_delay_interval=2))
    connect(fleet, [30], will=will, properties=Properties(session_expiry_interval=4))
    disconnect(fleet, [30])
    seen = []
    for _ in range(3):
        fleet.wait(1900)
        seen.append((len(fleet.got(0)), fleet.gauges()["durable_sessions"]))
    assert seen == [(0, 30), (1, 30), (1, 29)]


def test_the_totals_follow_the_queue_and_the_end_of_a_resting_session():
    fleet = Fleet(0)
    join(fleet, range(1, 4))
    disconnect(fleet, [1])
    fleet.send({0: PublishPacket("to/1", b"1")})
    fleet.wait(2100)
    assert (fleet.gauges()["durable_queued"], fleet.gauges()["subscriptions"]) == (1, 4)
    connect(fleet, [1001], clean_start=True, properties=Properties())
    fleet.wait(2100)
    assert (fleet.gauges()["durable_queued"], fleet.gauges()["subscriptions"]) == (0, 3)


def test_a_restored_session_needs_no_memory_mapping():
    """A process may have only 65,530 of them."""
    site = Site()
    site.device("device", "a", **PERSISTENT)
    site.crash(peer := site.assembly.connection_points()[0])
    site.wait(3)
    (session,) = site.assembly.roles[peer].machine.parts.table.sessions.values()
    assert session.subscriptions.live.nbytes <= 64


@pytest.mark.slow
def test_the_topics_of_100_000_devices_stay_cached():
    topics = KnownTopics()
    for number in range(100_000):
        topics.check(b"sites/madrid/devices/%d/readings" % number)
    assert len(topics.names) == 100_000


def test_nothing_can_be_added_to_a_shared_empty_container():
    for add in (lambda: NO_DICT.setdefault(1), lambda: NO_SET.add(1), lambda: NO_DEQUE.append(1)):
        with pytest.raises(AssertionError):
            add()
