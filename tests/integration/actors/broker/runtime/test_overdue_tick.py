"""A shell still ticks and sends when socket reads starve its event loop's timers."""

import asyncio
from types import SimpleNamespace

import pytest

from actors.broker.listener.client_socket import ClientSocket
from actors.broker.runtime.local_lanes import LocalLanes
from actors.broker.runtime.shell import STALL_NS, TICK_OVERDUE_NS, Shell
from actors.broker.runtime.start import Clocked
from actors.broker.runtime.transport import Identity
from cluster.messages import CONNECTION_POINT, MATCHER, ClientBytes, Heartbeat, Left, Peer, Received, RoundEnded, Tick


@pytest.mark.parametrize(
    ("callback", "expected"),
    [
        (lambda client: client.buffer_updated(1), [ClientBytes, ClientBytes, Tick, RoundEnded, ClientBytes]),
        (lambda client: client.eof_received(), [Tick, RoundEnded]),
        (lambda client: client.connection_lost(None), [Tick, RoundEnded]),
    ],
)
def test_callbacks_that_leave_the_loop_no_turn_bring_the_tick_with_them(monkeypatch, callback, expected):
    clock, events, beside = SimpleNamespace(now_ns=0), [], []
    monkeypatch.setattr("actors.broker.runtime.shell.perf_counter_ns", lambda: clock.now_ns)
    monkeypatch.setattr("actors.broker.runtime.timer.TICK_MS", 600_000)

    async def started(layer, seen, handover):
        machine = SimpleNamespace(handle=lambda event: seen.append(type(event)) or [])
        shell = Shell(Identity(layer, 0, 1), b"secret", machine, failed=seen.append, handover=handover)
        await shell.listen("127.0.0.1")
        return shell

    async def scenario():
        handover = LocalLanes()
        shell, neighbour = await started(CONNECTION_POINT, events, handover), await started(MATCHER, beside, handover)
        for _ in range(3):
            clock.now_ns += TICK_OVERDUE_NS * 2 // 3
            callback(ClientSocket(shell.clients))
        await shell.stop()
        await neighbour.stop()

    asyncio.run(scenario())
    assert events == expected
    assert beside == [Tick, RoundEnded]


def test_a_stall_is_reported_once_and_before_the_input_that_waited(monkeypatch):
    clock, events = SimpleNamespace(now_ns=0), []
    monkeypatch.setattr("actors.broker.runtime.shell.perf_counter_ns", lambda: clock.now_ns)

    async def scenario():
        machine = SimpleNamespace(handle=lambda event: events.append(event) or [])
        shell = Shell(Identity(CONNECTION_POINT, 0, 1), b"secret", machine, failed=events.append)
        await shell.listen("127.0.0.1")
        clock.now_ns += 3 * STALL_NS
        shell.clients.received(ClientSocket(shell.clients), b"reading")
        await shell.stop()

    asyncio.run(scenario())
    assert [type(one) for one in events[:2]] == [Tick, ClientBytes]
    assert [one.stalled_ms for one in events if type(one) is Tick] == [3000, 0]


def clocked_at_one_second(monkeypatch):
    clock, events = SimpleNamespace(now_ms=1000), []
    monkeypatch.setattr(
        "actors.broker.runtime.start.time", SimpleNamespace(monotonic_ns=lambda: clock.now_ms * 1_000_000)
    )
    clocked = Clocked(SimpleNamespace(handle=lambda event: events.append(event) or []))
    clocked.handle(Tick(1000))
    return clocked, clock, events


def test_heartbeats_share_a_tick_but_other_events_get_the_exact_time(monkeypatch):
    clocked, clock, events = clocked_at_one_second(monkeypatch)
    for slot in range(32):
        clock.now_ms += 1
        clocked.handle(Received(Peer(MATCHER, slot), Heartbeat({})))
    clocked.handle(Received(Peer(MATCHER, 0), Left()))
    assert [one.now_ms for one in events if type(one) is Tick] == [1000, 1020, 1032]
    assert sum(type(one) is Received for one in events) == 33


def test_a_flood_on_one_lane_does_not_advance_the_coordinators_timeouts(monkeypatch):
    clocked, clock, events = clocked_at_one_second(monkeypatch)
    for _ in range(30):
        clock.now_ms += 100
        clocked.handle(Received(Peer(MATCHER, 0), Heartbeat({})))
    clocked.handle(Tick(4000))
    assert [one.now_ms for one in events if type(one) is Tick] == [1000, 1100, 1200, 4000]
