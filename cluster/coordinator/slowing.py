"""Decides what the verdict, the log and the metrics report while the connection points slow their publishers.

Each limit gives a warning at once. A slow process or disk becomes a fault once CROWD publishers have waited for LATE_S.
A subscriber with the policy `block` or a small window, or a few clients that flood the broker, are flow control at work
and no fault.

A connection point that reports `elsewhere` waits for the limit that another one names. If none does, the limit is where
messages wait longest inside the broker.
"""

from collections import defaultdict
from collections.abc import Mapping
from typing import NamedTuple

from cluster.coordinator.demand import Demand
from cluster.coordinator.shared import SharedState
from cluster.coordinator.waits import FAULT_MS, Wait, WaitWatch
from cluster.health.verdict import (
    LATE_S,
    ROUND_TRIP_GAUGE,
    SLOWED_GAUGE,
    SLOWED_PUBLISHERS_GAUGE,
    SLOWING_LIMITS,
    SOCKET_WAIT_GAUGE,
    WINDOW_GAUGE,
    WRITE_WAITS,
    Fault,
    slowing_finding,
)
from cluster.helpers.deadlines import NO_DEADLINE, Deadline
from cluster.helpers.quantities import duration_text
from cluster.messages import Log, Peer

CROWD = 10
IDLE_LOAD = 0.5
"""A process with less load than this is not the reason why messages to it wait."""
NAME_MAX = 128  # characters of a client id
OF_SUBSCRIBERS = "subscriber", "window"
"""The limits that are not the broker's own."""


class _Slowing(NamedTuple):
    seen_ms: int
    length_ms: int
    names: list[str]  # the processes or subscribers that are the limit


class SlowingWatch:
    """Combines the connection points' reports, at each check of `waits` and on its clock."""

    def __init__(self, shared: SharedState, waits: WaitWatch, demand: Demand) -> None:
        self._demand = demand
        self._shared = shared
        self._waits = waits
        self._limits: dict[str, _Slowing] = {}
        """By key of SLOWING_LIMITS. Each stays for FAULT_MS after its end, which also limits the rate of log lines."""
        self._now_ms = self._began_ms = self._fault_until_ms = 0
        self._crowded_ms = 0  # rises while CROWD publishers wait for a process or disk, and falls otherwise
        self._publishers = self._socket_wait_us = 0

    def tick(self) -> None:
        if not (elapsed_ms := self._waits.checked_ms - self._now_ms):
            return
        now_ms = self._now_ms = self._waits.checked_ms
        found, crowd = self._read_reports()
        # A recovery, and a full or hung disk, are faults of their own, which end at once.
        if self._shared.recovery is not None or self._blocked_writers():
            self._crowded_ms = self._fault_until_ms = 0
        elif crowd < CROWD:
            self._crowded_ms = max(self._crowded_ms - elapsed_ms, 0)
        else:
            self._crowded_ms = min(self._crowded_ms + elapsed_ms, round(1000 * LATE_S))
            if self._crowded_ms >= 1000 * LATE_S or now_ms < self._fault_until_ms:
                self._fault_until_ms = now_ms + FAULT_MS
        former = self._limits
        self._limits = {limit: one for limit, one in former.items() if now_ms - one.seen_ms < FAULT_MS} | found
        if found and not former:
            self._began_ms = now_ms - max(one.length_ms for one in found.values())
            self._shared.out += [Log(f"{one.text}; {one.advice}") for one in self.findings(are_faults=False)]
        elif former and not self._limits:
            length = duration_text((max(one.seen_ms for one in former.values()) - self._began_ms) / 1000)
            self._shared.out.append(Log(f"publishers are no longer slowed; it lasted {length}", is_routine=True))

    def deadline_ms(self) -> Deadline:
        records = self._shared.records
        gauges = (records[peer].counters for peer in self._shared.serving_connection_points())
        is_slowed = self._limits or any(key.startswith(SLOWED_GAUGE) for one in gauges for key in one)
        return self._waits.next_check_ms if is_slowed else NO_DEADLINE

    def _read_reports(self) -> tuple[dict[str, _Slowing], int]:
        """Return the present limits, and how many publishers wait for a process or disk."""
        shared, waits = self._shared, self._waits
        points = {peer: shared.records[peer].counters for peer in shared.serving_connection_points()}
        self._publishers = sum(one.get(SLOWED_PUBLISHERS_GAUGE, 0) for one in points.values())
        self._socket_wait_us = max((one.get(SOCKET_WAIT_GAUGE, 0) for one in points.values()), default=0)
        reports = defaultdict[str, list[tuple[int, str]]](list)  # (duration, name) by limit
        waiting = defaultdict[str, set[Peer]](set)
        for peer, gauges in points.items() if shared.recovery is None else ():
            for key in [key for key in gauges if key.startswith(SLOWED_GAUGE)]:
                limit, _, client_id = key.removeprefix(SLOWED_GAUGE).partition(":")
                name = _subscriber_text(limit, client_id, gauges) if limit in OF_SUBSCRIBERS else waits.name_of(peer)
                reports[limit].append((gauges[key], name))
                waiting[limit].add(peer)
        if (unexplained := reports.pop("elsewhere", None)) and reports.keys() <= {"pool"}:
            longest = waits.longest
            limit = "disk" if longest and longest.place in ("sessions", "output") else "process"
            name = waits.name_of(longest.peer) if longest else "a process of the cluster"
            if self._is_network(longest):
                limit = "network"
            if blocked := self._blocked_writers():
                limit, name = "disk", blocked[0]
            reports[limit].append((max(unexplained)[0], name))
        crowded = waiting["process"] | waiting["disk"]
        if reports.keys().isdisjoint(OF_SUBSCRIBERS):
            crowded |= waiting["elsewhere"]
        found = {
            limit: _Slowing(self._now_ms, max(some)[0], sorted({name for _, name in some}))
            for limit, some in reports.items()
        }
        return found, sum(points[peer].get(SLOWED_PUBLISHERS_GAUGE, 0) for peer in crowded)

    def _is_network(self, wait: Wait | None) -> bool:
        """Return whether messages wait for a slice whose machine does not answer, or which has time to read them."""
        machines, records, loads = self._shared.machines, self._shared.records, self._demand.of_process
        if len(machines.workers()) < 2 or (wait is not None and wait.place not in ("process", "input")):
            return False
        if wait is not None:
            machine = machines.known.get(records[wait.peer].node)
            if (is_quiet := machine is not None and machines.is_quiet(machine)) or wait.place == "process":
                return is_quiet
        suspects = records if wait is None else [wait.peer]  # no wait is known yet, or a recovery has just ended it
        return not any(records[peer].is_busy or loads.get(peer, 0.0) >= IDLE_LOAD for peer in suspects)

    def _blocked_writers(self) -> list[str]:
        records = self._shared.records.items()
        return [self._waits.name_of(peer) for peer, one in records if any(map(one.counters.get, WRITE_WAITS))]

    def findings(self, *, are_faults: bool) -> list[Fault]:
        """Return the fault, or else the warnings. While long waits are a fault, the limits remain warnings."""
        is_fault = self._now_ms < self._fault_until_ms and not self._waits.faults
        own = (limit for limit in self._limits if is_fault and limit not in (*OF_SUBSCRIBERS, "pool"))
        faulty = max(own, key=self._limits.__getitem__, default=None)
        return [
            slowing_finding(
                limit, ", ".join(one.names), one.length_ms / 1000, self._waits.growth(), is_fault=are_faults
            )
            for limit, one in sorted(self._limits.items())
            if (limit == faulty) == are_faults
        ]

    def gauges(self) -> dict[str, int]:
        limits = {f"slowed_by_{limit}": int(limit in self._limits) for limit in SLOWING_LIMITS}
        limits["slowed_by_subscriber"] |= limits.pop("slowed_by_window")  # the metric has one label for both
        return limits | {SLOWED_PUBLISHERS_GAUGE: self._publishers, SOCKET_WAIT_GAUGE: self._socket_wait_us}


def _subscriber_text(limit: str, client_id: str, gauges: Mapping[str, int]) -> str:
    name = repr(client_id[:NAME_MAX])
    if limit != "window":
        return name
    window, round_trip_us = gauges[WINDOW_GAUGE + client_id], gauges[ROUND_TRIP_GAUGE + client_id]
    return f"{name} ({window} messages per round trip of {round_trip_us / 1000:.1f} ms)"
