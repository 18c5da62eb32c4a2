"""Finds out how long messages wait inside the broker, for the health verdict and for the rules' timers.

The time until an acknowledgement would not do, because one subscriber with the policy `block` can prolong it at will.
Instead, each slice reports the age of its own queues (`actors/runtime/queue_ages.py`). A suspended slice reports
nothing, so its overdue heartbeat counts too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from cluster.coordinator.records import State
from cluster.coordinator.shared import SharedState
from cluster.health.verdict import LATE_S, STARVED_GAUGE, WAIT_GAUGE, WRITE_WAITS, Fault, latency_fault
from cluster.messages import CONNECTION_POINT, MATCHER, Peer, Send
from cluster.messages.reports import NOTICED_WAIT_MS, ReadingsWait

CHECK_MS = 250
STEP_MS_MAX = 750
"""The most that the time between two ticks counts. After a stall of the coordinator, the heartbeats are unread."""
IDLE_HEARTBEAT_MS = 550
FAULT_MS = 15_000
"""How long a fault outlasts its wait, so that the verdict does not flap, and Prometheus sees it."""
BEFORE_RULES = ("process", "input", "sockets")


class Wait(NamedTuple):
    length_ms: int
    place: str  # a key of `verdict.PLACES`
    peer: Peer  # the slice for which the messages wait


def _longest_by(key: Callable[[Wait], object], waits: Iterable[Wait]) -> list[Wait]:
    return list({key(one): one for one in sorted(waits)}.values())


def _along_path_ms(waits: list[Wait]) -> int:
    """Add up the waits that one message can meet. The slices of a layer work in parallel, and pauses overlap."""
    queues = _longest_by(lambda one: one.peer.layer, (one for one in waits if one.place != "process"))
    return max([sum(one.length_ms for one in queues), *(one.length_ms for one in waits)])


class WaitWatch:
    """Combines the slices' waits. Its times are on a clock that omits the coordinator's own stalls."""

    def __init__(self, shared: SharedState, heartbeat_ms: int) -> None:
        self._shared = shared
        self._heartbeat_ms = max(heartbeat_ms, IDLE_HEARTBEAT_MS)
        self._now_ms = self._ticked_ms = self.checked_ms = 0
        self._heard_ms: dict[tuple[Peer, int], int] = {}
        """By slice and incarnation. Unlike `SliceRecord.heard_ms`, it does not excuse the wait for a core."""
        self._is_notifying = False
        self._before_recovery_ms = 0
        self._fault_until_ms = 0
        self.faults: list[Fault] = []
        self.longest: Wait | None = None  # the wait that explains the others, at the latest check
        self.growth: Callable[[], str] = lambda: "manual"
        """Returns the key of `verdict.CAPACITY_ADVICE` that applies."""

    def name_of(self, peer: Peer) -> str:
        return next((f"worker {one[0].slot}" for one in self._shared.workers() if peer in one), str(peer))

    def heard(self, peer: Peer) -> None:
        self._heard_ms[peer, self._shared.records[peer].incarnation] = self._now_ms

    def tick(self) -> None:
        shared = self._shared
        self._now_ms += min(shared.now_ms - self._ticked_ms, STEP_MS_MAX)
        self._ticked_ms = shared.now_ms
        if self._now_ms - self.checked_ms < CHECK_MS or shared.state is not State.SERVING:
            return
        self.checked_ms = self._now_ms
        waits = list(self._waits()) if shared.recovery is None else []  # a recovery is a fault of its own
        self._update_verdict(waits)
        self._notify_rules([one for one in waits if one.place in BEFORE_RULES])

    def _waits(self) -> Iterator[Wait]:
        view, records = self._shared.current_view, self._shared.records
        serving = [one for one in view.members if not (one.layer == MATCHER and view.is_filling(one.slot))]
        keys = [(one.peer, one.incarnation) for one in serving]
        self._heard_ms = {key: self._heard_ms.get(key, self._now_ms) for key in keys}
        for (peer, _), heard_ms in self._heard_ms.items():
            if (overdue_ms := self._now_ms - heard_ms - self._heartbeat_ms) > 0:
                yield Wait(overdue_ms, "process", peer)
            gauges = records[peer].counters
            for key in [key for key in gauges if key.startswith(WAIT_GAUGE)] if WAIT_GAUGE in gauges else ():
                match key.split(":")[1:]:
                    case [layer, slot, incarnation]:
                        if (receiver := Peer(layer, int(slot)), int(incarnation)) in self._heard_ms:
                            yield Wait(gauges[key], "input", receiver)
                    # A full or hung disk is a fault of its own, which ends at once when the disk works again.
                    case [place] if place in BEFORE_RULES or not any(map(gauges.get, WRITE_WAITS)):
                        yield Wait(gauges[key], place, peer)

    def _update_verdict(self, waits: list[Wait]) -> None:
        records = self._shared.records
        # One pause of a worker shows at all its four slices, and must count only once.
        total_ms = _along_path_ms(_longest_by(lambda one: records[one.peer].process or one.peer, waits))
        # A process that does not run explains the queues in front of it, which are about as old.
        self.longest = max(waits, key=lambda one: one.length_ms * (2 if one.place == "process" else 1), default=None)
        if self.longest is not None and total_ms >= 1000 * LATE_S:
            _, place, peer = self.longest
            name, is_starved = self.name_of(peer), STARVED_GAUGE in records[peer].counters
            fault = latency_fault(total_ms / 1000, place, name, self.growth(), is_starved=is_starved)
            self.faults, self._fault_until_ms = [fault], self._now_ms + FAULT_MS
        elif self._now_ms >= self._fault_until_ms or self._shared.recovery is not None:
            self.faults = []

    def _notify_rules(self, waits: list[Wait]) -> None:
        shared = self._shared
        wait_ms = _along_path_ms(waits)
        unread_ms = _along_path_ms(
            [one for one in waits if one.peer.layer == CONNECTION_POINT and one.place != "input"]
        )
        if shared.recovery is None:
            self._before_recovery_ms = wait_ms
        else:  # publications wait in their sockets, as they may have since the slice fell silent
            wait_ms = unread_ms = self._before_recovery_ms + shared.now_ms - shared.recovery.started_ms
        if self._is_notifying or wait_ms >= NOTICED_WAIT_MS:
            self._is_notifying = wait_ms >= NOTICED_WAIT_MS
            shared.out += [Send(peer, ReadingsWait(wait_ms, unread_ms)) for peer in shared.serving_connection_points()]
