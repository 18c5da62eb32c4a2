"""Finds out how long messages wait inside the broker, for the health verdict and for the rules' timers.

The time until an acknowledgement would not do, because one subscriber with the policy `block` can prolong it at will.
Instead, each slice reports the age of its own queues (`actors/broker/runtime/queue_ages.py`). A suspended slice reports
nothing, so its overdue heartbeat counts too.

Publishers wait for the coordinator itself during a start, a takeover and a recovery, and possibly while it waits for
its store. No queue shows these *pauses*, so the rules are notified of their length instead.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from cluster.coordinator.records import State
from cluster.coordinator.shared import SharedState
from cluster.health.verdict import LATE_S, STARVED_GAUGE, WAIT_GAUGE, WRITE_WAITS, Fault, latency_fault
from cluster.helpers.deadlines import BEAT_MS, NO_DEADLINE, TICK_MS, Deadline
from cluster.messages import CONNECTION_POINT, MATCHER, Instruction, Peer, Send
from cluster.messages.reports import NOTICED_WAIT_MS, ReadingsWait

CHECK_MS = 250
STEP_MS_MAX = 750
"""The most that the time between two ticks counts. After a stall of the coordinator, the heartbeats are unread."""
SLEEPING_HEARTBEAT_MS = BEAT_MS + TICK_MS
FAULT_MS = 15_000
"""How long a fault outlasts its wait, so that the verdict does not flap, and Prometheus sees it."""
OF_DISK = ("sessions", "output", "subscribers")
"""The places at which a disk or store can make messages wait."""


class Wait(NamedTuple):
    length_ms: int
    place: str  # a key of `verdict.PLACES`
    peer: Peer  # the slice for which the messages wait


def _longest_by(key: Callable[[Wait], object], waits: Iterable[Wait]) -> list[Wait]:
    return list({key(one): one for one in sorted(waits)}.values())


class WaitWatch:
    """Combines the slices' waits. Its times are on a clock that omits the coordinator's own stalls."""

    def __init__(self, shared: SharedState, heartbeat_ms: int) -> None:
        self._shared = shared
        self._heartbeat_ms = max(heartbeat_ms, SLEEPING_HEARTBEAT_MS)
        self._now_ms, self._ticked_ms, self.checked_ms = 0, shared.now_ms, 0
        self._heard_ms: dict[tuple[Peer, int], int] = {}
        """By slice and incarnation. Unlike `SliceRecord.heard_ms`, it does not excuse the wait for a core."""
        self._notified_ms = 0  # the wait of which the rules were last notified, which a pause continues
        self._began_ms = 0  # since when some message has been waiting at every check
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
        step_ms = min(shared.now_ms - self._ticked_ms, STEP_MS_MAX)
        self._now_ms += step_ms
        self._ticked_ms = shared.now_ms
        elapsed_ms = min(self._now_ms - self.checked_ms, CHECK_MS + step_ms)
        if elapsed_ms < CHECK_MS or shared.state not in (State.RESUMING, State.SERVING):
            return
        self.checked_ms = self._now_ms
        is_serving = shared.state is State.SERVING and shared.recovery is None  # anything else is a fault of its own
        waits = list(self._waits()) if is_serving else []
        began_ms = self._now_ms - max((one.length_ms for one in waits), default=0)
        self._began_ms = min(self._began_ms, began_ms) if waits else began_ms
        self._update_verdict(waits)
        if is_serving and not shared.holds_publishers:
            waits = [one for one in waits if one.place != "subscribers"]
            # A device that waits for a write holds its next readings back, so they too are accepted late.
            unread = [one for one in waits if one.place != "input" and one.peer.layer == CONNECTION_POINT]
            unread += [one for one in waits if one.place == "output"]
            shared.out += self._notices(self._along_path_ms(waits), self._along_path_ms(unread))
        else:
            shared.out += self.paused(elapsed_ms)

    def deadline_ms(self) -> Deadline:
        """While messages wait, they are checked every CHECK_MS. Otherwise the ticks of the heartbeats suffice."""
        has_waits = self._notified_ms or any(WAIT_GAUGE in one.counters for one in self._shared.records.values())
        return self.next_check_ms if has_waits else NO_DEADLINE

    @property
    def next_check_ms(self) -> int:
        return self._ticked_ms + CHECK_MS - (self._now_ms - self.checked_ms)

    def paused(self, elapsed_ms: int, *, is_for_store: bool = False) -> list[Instruction]:
        """Return the notices for a further part of a pause. The host calls this while it withholds the ticks."""
        wait_ms = self._notified_ms + min(elapsed_ms, CHECK_MS + STEP_MS_MAX)
        return self._notices(wait_ms, wait_ms, is_for_store=is_for_store)

    def _along_path_ms(self, waits: list[Wait]) -> int:
        """Add up the waits that one message can have met. The slices of a layer work in parallel.

        Queues that stand still at the same time hold different messages, so the sum is limited to the time that passed.
        """
        queues = _longest_by(lambda one: one.peer.layer, (one for one in waits if one.place != "process"))
        total_ms = min(sum(one.length_ms for one in queues), self._now_ms - self._began_ms)
        return max([total_ms, *(one.length_ms for one in waits)])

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
                    case [place]:
                        yield Wait(gauges[key], place, peer)

    def _update_verdict(self, waits: list[Wait]) -> None:
        records = self._shared.records
        # A full or hung disk is a fault of its own, which ends at once when the disk works again.
        blocked = {one.peer for one in waits if any(map(records[one.peer].counters.get, WRITE_WAITS))}
        waits = [one for one in waits if one.peer not in blocked or one.place not in OF_DISK]
        # One pause of a worker shows at all its four slices, and must count only once.
        total_ms = self._along_path_ms(_longest_by(lambda one: records[one.peer].process or one.peer, waits))
        # A process that does not run explains the queues in front of it, which are about as old.
        self.longest = max(waits, key=lambda one: one.length_ms * (2 if one.place == "process" else 1), default=None)
        if self.longest is not None and total_ms >= 1000 * LATE_S:
            _, place, peer = self.longest
            name, is_starved = self.name_of(peer), STARVED_GAUGE in records[peer].counters
            waited_ms = max(one.length_ms for one in waits)  # unlike the sum, some message has certainly waited as long
            fault = latency_fault(waited_ms / 1000, place, name, self.growth(), is_starved=is_starved)
            self.faults, self._fault_until_ms = [fault], self._now_ms + FAULT_MS
        elif self._now_ms >= self._fault_until_ms or self._shared.recovery is not None:
            self.faults = []

    def _notices(self, wait_ms: int, unread_ms: int, *, is_for_store: bool = False) -> list[Instruction]:
        former_ms, self._notified_ms = self._notified_ms, wait_ms
        if max(former_ms, wait_ms) < NOTICED_WAIT_MS:
            return []
        notice = ReadingsWait(wait_ms, unread_ms, is_for_store)
        return [Send(peer, notice) for peer in self._shared.serving_connection_points()]
