"""Kills or suspends cluster processes, and times how long their replacements take to serve.

Signals go only to local Ray actors that the cluster's status currently lists. A takeover is complete when the slot is
serving with a higher incarnation, and every publisher has received an acknowledgement for a publication scheduled after
the fault. A suspended process may also recover with the same incarnation.
"""

import asyncio
import os
import random
import signal
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from bench.common.process import is_actor, is_stopped, started_at
from cluster.errors import KittiwakeError
from cluster.messages import ACCESS_POINT, CONNECTION_POINT, COORDINATOR, EXIT_POINT, MATCHER

ROLES = (CONNECTION_POINT, ACCESS_POINT, MATCHER, EXIT_POINT, COORDINATOR)
WATCH_S = 0.05
"""The cluster status polling interval, which limits the precision of the measured recovery times."""
HEARD_MS = 1000
"""A resumed process counts as recovered if its last heartbeat is more recent than this."""
GONE_S = 10.0
"""How long to wait for a resumed process to exit after it has been replaced."""

Status = Mapping[str, Any]
Row = dict[str, Any]


@dataclass
class Fault:
    """An injected fault. Times are on the monotonic clock, and are None for events that did not occur."""

    role: str
    slot: int
    pid: int
    incarnation: int
    at: float
    stop_s: float | None = None
    happened: bool = False
    """Whether the process was observed to be dead or suspended."""
    serving: float | None = None
    acknowledged: float | None = None
    after: int | None = None
    """The incarnation number of the process that replaced the failed one.

    This number distinguishes successive processes in the same position.
    """
    zombie: bool | None = None
    """Whether the suspended process exited once it was resumed, as it should after being replaced.

    None if it was not replaced.
    """

    @property
    def name(self) -> str:
        return f"{self.role} {self.slot}" + ("" if self.stop_s is None else f" stopped for {self.stop_s:g} s")

    @property
    def taken_over(self) -> bool:
        return self.serving is not None and self.acknowledged is not None


class NoVictim(Exception):
    """No process of the requested role is eligible for a fault."""


def row_of(status: Status, role: str, slot: int) -> Row | None:
    """Return one process's row from the cluster status. For the coordinator, build a row of the same shape."""
    if role == COORDINATOR:
        own = status.get("coordinator")
        if own is None:
            return None
        state = "serving" if status["state"] == "serving" else status["state"]
        return {"layer": COORDINATOR, "slot": 0, "state": state, "heard_ms_ago": 0, **own}
    rows = (row for row in status["members"] if (row["layer"], row["slot"]) == (role, slot))
    return next(rows, None)


def victims(status: Status, role: str, spared: Sequence[tuple[str, int]]) -> list[Row]:
    """Return the status of each process of this role that may be killed or suspended.

    These are the serving processes that are not listed in `spared`.
    """
    slots = [0] if role == COORDINATOR else [row["slot"] for row in status["members"] if row["layer"] == role]
    rows = [row_of(status, role, slot) for slot in sorted(slots) if (role, slot) not in spared]
    return [row for row in rows if row is not None and row["state"] == "serving" and "pid" in row]


class Injector:
    """Injects faults into a running cluster.

    Args:
        look: Fetches the cluster's status.
        latest: The scheduled time of each publisher's newest acknowledged publication.
        spared: The (role, slot) pairs that must not be hit.
    """

    def __init__(
        self,
        look: Callable[[], Awaitable[Status]],
        latest: Sequence[float],
        rng: random.Random,
        *,
        interval_s: tuple[float, float],
        timeout_s: float,
        spared: Sequence[tuple[str, int]] = (),
    ) -> None:
        self._look = look
        self._latest = latest
        self._rng = rng
        self._interval_s = interval_s
        self._timeout_s = timeout_s
        self._spared = spared
        self.faults: list[Fault] = []
        self.given_up: str | None = None
        """The reason why the run ended early, if it did."""

    async def run(self, roles: Iterator[str], count: int, stop_s: Iterator[float] | None) -> None:
        """Inject `count` faults in sequence. Stop early if the cluster does not recover from one."""
        due = time.monotonic() + self._rng.uniform(*self._interval_s)
        for _ in range(count):
            await asyncio.sleep(due - time.monotonic())
            try:
                fault = await self._hit(next(roles), None if stop_s is None else next(stop_s))
            except NoVictim as error:
                self.given_up = str(error)
                return
            due = fault.at + self._rng.uniform(*self._interval_s)
            if not fault.taken_over:
                self.given_up = f"{fault.name} was not taken over within {self._timeout_s:g} s"
                return

    async def _status(self) -> Status | None:
        try:
            return await self._look()
        except KittiwakeError:
            return None

    async def _hit(self, role: str, stop_s: float | None) -> Fault:
        status = await self._status()
        rows = victims(status, role, self._spared) if status is not None else []
        if not rows:
            raise NoVictim(f"the status lists no {role} that serves and may be hit")
        row = self._rng.choice(rows)
        pid = int(row["pid"])
        started = started_at(pid)
        if started is None or not is_actor(pid):
            raise NoVictim(f"process {pid} of {role} {row['slot']} is not an actor on this machine")
        fault = Fault(role, row["slot"], pid, row["incarnation"], time.monotonic(), stop_s)
        self.faults.append(fault)
        os.kill(pid, signal.SIGKILL if stop_s is None else signal.SIGSTOP)
        continued = asyncio.create_task(self._continue(fault, started)) if stop_s is not None else None
        try:
            await self._watch(fault, started, continued)
        finally:
            if continued is not None:
                # Always resume the process, even after an error.
                await continued
        return fault

    async def _continue(self, fault: Fault, started: str) -> None:
        assert fault.stop_s is not None, "a pause has a length"
        try:
            while time.monotonic() < fault.at + fault.stop_s:
                fault.happened = fault.happened or is_stopped(fault.pid)
                await asyncio.sleep(0.01)
        finally:
            if started_at(fault.pid) == started:
                os.kill(fault.pid, signal.SIGCONT)

    async def _watch(self, fault: Fault, started: str, continued: asyncio.Task[None] | None) -> None:
        """Record in `fault` how the failed process's replacement progresses, until it completes or times out."""
        deadline = fault.at + self._timeout_s + (fault.stop_s or 0.0)
        looked = 0.0
        while time.monotonic() < deadline and not (
            fault.happened and fault.taken_over and (continued is None or continued.done())
        ):
            if fault.stop_s is None and started_at(fault.pid) != started:
                fault.happened = True
            if fault.acknowledged is None and min(self._latest) > fault.at:
                fault.acknowledged = time.monotonic()
            if fault.serving is None and time.monotonic() - looked >= WATCH_S:
                looked = time.monotonic()
                self._seen(fault, await self._status(), continued is not None and continued.done())
            await asyncio.sleep(0.01)
        if continued is not None:
            await continued
            if fault.after is not None and fault.after > fault.incarnation:
                fault.zombie = await self._ends(fault.pid, started)

    def _seen(self, fault: Fault, status: Status | None, continued: bool) -> None:
        row = None if status is None else row_of(status, fault.role, fault.slot)
        if row is None or row["state"] != "serving":
            return
        fault.after = row["incarnation"]
        again = row["incarnation"] > fault.incarnation
        if again or (continued and row["heard_ms_ago"] < HEARD_MS):
            fault.serving = time.monotonic()

    async def _ends(self, pid: int, started: str) -> bool:
        deadline = time.monotonic() + GONE_S
        while time.monotonic() < deadline:
            if started_at(pid) != started:
                return True
            await asyncio.sleep(0.05)
        return False
