"""Runs one row of a table of rule cases on a whole cluster with a simulated clock, in each of three modes.

    plain     the rule belongs to an ordinary session
    durable   the rule belongs to a durable session, whose connection point crashes halfway through the events
    shared    the rule runs as a shared rule

Times are seconds after MIDNIGHT_S. A test module lists its rows and calls `check`:

    @pytest.mark.parametrize("mode", MODES)
    @pytest.mark.parametrize("case", CASES, ids=str)
    def test_a_case(case, mode):
        check(case, mode)
"""

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import patch

from cluster.config import Config, FoldingSettings, Timing
from cluster.messages import COORDINATOR_PEER, Died, Tick
from cluster.testing import LocalCluster
from tests.support.cluster.durable import HOME, QUICK
from tests.support.cluster.faults import crash, gauge
from tests.support.waiting import until

MODES = ("plain", "durable", "shared")
MIDNIGHT_S = 1_767_225_600
PATIENT = Timing(client_heartbeat_ms=10**10, role_lost_ms=10**10)
TICKS = 4
"""The number of ticks in which the clock covers the time between two events."""


class Reading(NamedTuple):
    second: float
    attributes: dict[str, Any]
    publisher: str = "p"
    options: dict[str, Any] = {}  # noqa: RUF012
    """Keyword arguments of `publish`."""


class ClockStep(NamedTuple):
    """The broker's wall clock is set forward, or back. The seconds of later events still count elapsed time."""

    second: float
    by_s: float


class Outage(NamedTuple):
    """The connection point is down. Only durable and shared rules survive that."""

    second: float
    for_s: float


class Stall(NamedTuple):
    """The process of the connection point is suspended."""

    second: float
    for_s: float


@dataclass
class Case:
    name: str
    rule: str
    events: Sequence[Reading | ClockStep | Outage | Stall]
    expected: str
    """The `fields` of each result, such as "entered 610; left 700"."""
    fields: str = "what at"
    """Fields of a notification, or names of its attributes."""
    end_s: float = 0
    """When the case ends; by default, 5 seconds after the last event."""
    opened_s: float = 0
    """When the subscription is opened. It receives the retained publications if this is after the first event."""
    filter: str = "true"
    folding: dict[str, int] = field(default_factory=dict)
    """Settings of the configuration's `folding` section."""
    counters: dict[str, int] = field(default_factory=dict)
    """Expected metrics. They are checked only if the connection point has not restarted."""

    def __str__(self) -> str:
        return self.name


def series(name, values, **constant):
    """Return the readings of one attribute, from a mapping or from pairs of (second, value)."""
    return [Reading(second, {name: value, **constant}) for second, value in dict(values).items()]


def stamped(readings, ahead_s=0, spell=lambda seconds: seconds, arriving_s=None):
    """Give readings the attribute `time` from a clock that is `ahead_s` ahead. With `arriving_s`, all arrive then."""
    return [
        one._replace(
            second=one.second if arriving_s is None else arriving_s,
            attributes=one.attributes | {"time": spell(MIDNIGHT_S + one.second + ahead_s)},
        )
        for one in readings
    ]


class SimulatedCluster(LocalCluster):
    """A cluster whose clock moves only when the test moves it."""

    def __init__(self, **folding):
        settings = FoldingSettings(**{"grace_ms": 2000, "shared_lease_s": 10**8} | folding)
        super().__init__(config=Config(timing=PATIENT, folding=settings))
        self.second = self.stepped_s = 0.0
        clock = SimpleNamespace(
            time_ns=lambda: MIDNIGHT_S * 10**9 + round((self.second + self.stepped_s) * 1e6) * 1000,
            monotonic_ns=lambda: 10**9 + round(self.second * 1e6) * 1000,
        )
        self._patch = patch("cluster.testing.local_cluster.time", clock)

    async def __aenter__(self):
        self._patch.start()
        return await super().__aenter__()

    async def __aexit__(self, *error):
        await super().__aexit__(*error)
        self._patch.stop()

    async def wait_until(self, second):
        """Move the clock to `second`, and let the cluster and its clients react."""
        begin = self.second
        for tick in range(1, TICKS + 1 if second > begin else 0):
            self.second = second if tick == TICKS else round(begin + (second - begin) * tick / TICKS, 3)
            await self.settle()

    async def settle(self):
        self._ticker.cancel()
        self._tick()
        for _ in range(5):
            await asyncio.sleep(0)

    async def stall(self, length_s):
        self.second += length_s
        self._assembly.feed(HOME, Tick(1000 + round(1000 * self.second), round(1000 * length_s)))
        await self.settle()

    async def restart(self, clients, down_s=0.0):
        """Crash the connection point, start it again after `down_s`, and wait until the clients have reconnected."""
        before = [client.reconnections for client in clients]
        self.second += down_s
        incarnation = self._assembly.incarnations[HOME]
        crash(self, HOME)
        self._assembly.feed(COORDINATOR_PEER, Died(HOME, incarnation, "crashed"))
        await self.settle()
        await until(lambda: all(client.reconnections > count for client, count in zip(clients, before, strict=True)))
        await self.settle()


async def results_of(case, mode):
    """Return the notifications that a case gives, after checking its counters."""
    events = sorted(case.events, key=lambda one: one.second)
    has_outage = any(isinstance(one, Outage) for one in events)
    async with SimulatedCluster(**case.folding) as cluster, contextlib.AsyncExitStack() as stack:
        names = sorted({one.publisher for one in events if isinstance(one, Reading)})
        clients = {name: await stack.enter_async_context(cluster.connect(name, **QUICK)) for name in names}
        subscriber = await stack.enter_async_context(cluster.connect("subscriber", durable=mode != "plain", **QUICK))

        async def play(some, crash_before=None):
            for place, event in enumerate(some):
                await cluster.wait_until(event.second)
                if place == crash_before:
                    await cluster.restart([subscriber, *clients.values()])
                if isinstance(event, Reading):
                    await clients[event.publisher].publish(event.attributes, **event.options)
                elif isinstance(event, ClockStep):
                    cluster.stepped_s += event.by_s
                elif isinstance(event, Stall):
                    await cluster.stall(event.for_s)
                else:
                    await cluster.restart([subscriber, *clients.values()], event.for_s)

        earlier = [one for one in events if one.second < case.opened_s]
        later = events[len(earlier) :]
        await play(earlier)
        await cluster.wait_until(case.opened_s)
        text = f"{case.filter} then {case.rule}" + " shared" * (mode == "shared")
        stream = await subscriber.subscribe(text, initial="valid" if earlier else "none")
        found = []

        async def collect():
            async for one in stream:
                found.append(one)

        collecting = asyncio.create_task(collect())
        await play(later, len(later) // 2 if mode == "durable" and not has_outage else None)
        await cluster.wait_until(case.end_s or max(case.opened_s, events[-1].second) + 5)
        count = None
        while count != len(found):
            count = len(found)
            await cluster.settle()
            await cluster.settle()
        if mode != "durable" and not has_outage:
            counters = {name: gauge(cluster, name) for name in case.counters}
            assert counters == case.counters, counters
        await subscriber.close()
        await collecting
    return found


def shown(notification, names):
    """Return fields or attributes of a notification as text, with times in seconds after MIDNIGHT_S."""
    values = []
    for name in names:
        value = notification.attributes[name] if name in notification.attributes else getattr(notification, name, None)
        if name in ("at", "since") and value is not None:
            value = round(value - MIDNIGHT_S, 3)
        values.append(f"{value:.10g}" if isinstance(value, float) else str(value))
    return " ".join(values)


def check(case, mode):
    """Run a case in one of MODES, and compare its results with the expected ones."""
    found = asyncio.run(asyncio.wait_for(results_of(case, mode), 120))
    results = "; ".join(shown(one, case.fields.split()) for one in found)
    assert results == case.expected, results
