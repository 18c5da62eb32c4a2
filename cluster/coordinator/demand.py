"""The load of the cluster's processes, and whether they are saturated. Every decision about size starts from here.

A process is *saturated* while it has no idle time and publishers wait. Its load then only shows that the demand is at
least its capacity, because the rest is queued in the devices. Only its duration distinguishes a spike:

    state               is left when                                   for
    ""                  a process is saturated                         BRIEF, which holds all growth back
    ""                  the same, within RECUR_MS of the last spike    RECURRING, which allows small steps
    BRIEF, RECURRING    that has lasted LASTING_MS                     LASTING, which calls for a large step
    any                 the number of connection points has changed    DRAINING: the backlog and the moves saturate
    DRAINING            saturation has lasted DRAIN_MS since then      LASTING
    any                 no process has been saturated for CALM_MS      ""

A *spike* is BRIEF or RECURRING saturation that has lasted at least SPIKE_MS, and has then ended.

After a small step of growth, DRAINING lasts only for what is left of LASTING_MS. Workers with few clients each drain
a backlog without a noticeable wait, so within that time DRAINING also continues while any process is LOADED.

The connection points do not report every wait. Batches come in waves, and publishers with one batch in flight each may
never be late. So while publications arrive, a load of FULL is saturation in itself, and it continues while LOADED.

A process that one publisher keeps busy does not count, because more workers would not help.
"""

from collections.abc import Collection, Iterable, Mapping
from statistics import fmean
from typing import Any

from cluster.coordinator.shared import SharedState
from cluster.health.verdict import SLOWED_GAUGE
from cluster.helpers.deadlines import NO_DEADLINE, Deadline
from cluster.messages import CONNECTION_POINT, DATA_LAYERS, Peer, Report
from cluster.metrics.aggregates import rate
from cluster.metrics.load import BRIEF, DRAINING, LASTING, LOADED, RECURRING, Work, leap, work_of

LASTING_MS, DRAIN_MS, CALM_MS, RECUR_MS = 12_000, 45_000, 3000, 60_000
"""A worker needs LASTING_MS to clear the backlog of four seconds at three times its capacity."""
SPIKE_MS = 2000
"""Shorter saturation is no spike, and neither is that of logins. It would cause a small step before the next leap."""
QUIET_LOAD = 0.1  # below this load, a report is not worth a wake-up of its own
UPDATE_MS = 200
LOGIN_WEIGHT = 0.25
"""Time that is spent on logins counts for this much, because a reconnect storm ends by itself."""
NO_IDLE = 0.9
"""A process that is this busy has no idle time. Its load is then its busy time if it reports that publishers wait."""
SMALL_BATCHES = 0.55
"""Below this estimate, small batches explain a lack of idle time. Above it, the load rises to 1 as that time goes."""
FULL = 0.98
"""A process with this load is saturated even if no connection point reports that publishers wait."""
LEARNING = 0.2  # the weight of one measurement in `_measured_s`
MEMORY_MS = 6 * 3_600_000  # the time constant with which it decays, in case the messages have become cheaper
NEARLY_LOADED = 0.7  # from this mean load on, the next worker's process is started in advance
MEASURABLE = 0.03  # below this load, the capacity is not estimated


class Demand:
    """Follows the slices' reports. Unless `moves_clients`, nothing counts as saturation, because no step would help."""

    def __init__(self, shared: SharedState, *, moves_clients: bool) -> None:
        self._shared = shared
        self._moves_clients = moves_clients
        self.of_slice: dict[Peer, float] = {}
        """The load of each slice that has reported twice."""
        self.of_process: dict[Peer, float] = {}
        """By slice, the load of its whole process."""
        self.saturation = ""
        self.is_saturated = False  # at the latest update
        self.flooded_slots: Collection[int] = ()
        """The connection points at which one publisher causes much of the load, as rebalancing has measured."""
        self._measured_s = 0.0
        """The busy time that a connection point needed for one unit of `Work.messages` when it was last saturated.

        Small batches can hide that messages are expensive. The cluster would then shrink too far, again and again.
        """
        self._left_ms = 0.0  # of saturation, until it is LASTING
        self._spike_ms = 0  # how long publications, and not logins, have caused the present saturation
        self._updated_ms = self._saturated_ms = shared.now_ms  # the latest update, and the latest with saturation
        self._size = 0  # the number of connection points at the latest update
        self._drains_until_ms = 0  # until when a LOADED process prolongs DRAINING
        self._recurs_until_ms = 0  # until when new saturation is RECURRING
        self._has_news = False  # whether a report has arrived since the latest update
        self._is_quiet = True  # whether that update, and the reports since then, have shown no load of QUIET_LOAD

    def reported(self, peer: Peer) -> None:
        """Record that a slice has sent a metrics report, so that a following tick updates the load."""
        self._has_news = True
        self._is_quiet = self._is_quiet and all(one.busy < QUIET_LOAD for one in self._works([peer], {}).values())

    def tick(self) -> None:
        shared = self._shared
        # With many workers, visiting all slices for each report would keep the coordinator busy.
        if not self._has_news or shared.now_ms - self._updated_ms < UPDATE_MS:
            return
        self._has_news = False
        elapsed_ms, self._updated_ms = shared.now_ms - self._updated_ms, shared.now_ms
        processes: dict[object, dict[Peer, Work]] = {}
        for peer, work in self._works(shared.records, {}).items():
            processes.setdefault(shared.records[peer].process or peer, {})[peer] = work
        self.of_slice, self.of_process = {}, {}
        self._measured_s *= max(1 - elapsed_ms / MEMORY_MS, 0)
        for works in processes.values():
            self.of_slice |= (loads := self._loads(works))
            self.of_process |= dict.fromkeys(loads, sum(loads.values()))
            if self._is_limit(works):
                self._learn(works, elapsed_ms)
        self._is_quiet = max(self.of_process.values(), default=0) < QUIET_LOAD
        may_count = self._moves_clients and (self._do_publishers_wait() or self._is_any_process_full())
        weights = list(map(self._saturation_weight, processes.values())) if may_count else []
        self.is_saturated = any(weights)
        self._advance(max(weights, default=0.0))

    def deadline_ms(self) -> Deadline:
        """The reports of a quiet cluster are evaluated at the tick that its next heartbeats bring."""
        return self._updated_ms + UPDATE_MS if self._has_news and not self._is_quiet else NO_DEADLINE

    def load_since(self, peer: Peer, reports: Mapping[Peer, Report | None]) -> float:
        """Return the mean load of a slice's process since these earlier reports."""
        return sum(self._loads(self._works(self._shared.in_process_of(peer), reports)).values())

    def _works(self, peers: Iterable[Peer], earlier: Mapping[Peer, Report | None]) -> dict[Peer, Work]:
        works = {}
        for peer in peers:
            record = self._shared.records[peer]
            before = earlier.get(peer) or record.measured_before
            if record.measured and (work := work_of(peer.layer, (before, record.measured))):
                works[peer] = work
        return works

    def _loads(self, works: dict[Peer, Work]) -> dict[Peer, float]:
        """Return the loads of the slices of one process."""
        loads = {peer: one.load(self._measured_s * (peer.layer == CONNECTION_POINT)) for peer, one in works.items()}
        total, busy = sum(loads.values()), sum(one.busy for one in works.values())
        if self._is_limit(works):
            whole = busy
        elif total >= SMALL_BATCHES:
            whole = max(total, (busy - NO_IDLE) / (1 - NO_IDLE))
        else:
            whole = total
        return {peer: min(whole, 1.0) * (load / total if total else 1 / len(loads)) for peer, load in loads.items()}

    def _is_limit(self, works: dict[Peer, Work]) -> bool:
        """Return whether a process has no idle time, and reports that publishers wait for it."""
        is_reported = any(SLOWED_GAUGE + "process" in self._shared.records[peer].counters for peer in works)
        return is_reported and sum(one.busy for one in works.values()) >= NO_IDLE

    def _learn(self, works: dict[Peer, Work], elapsed_ms: int) -> None:
        for peer, work in works.items():
            # Only large batches show the cost, and only if the messages are the cause of the load.
            if peer.layer == CONNECTION_POINT and work.messages > work.events / 2 + 10 * work.logins:
                weight = LEARNING * min(elapsed_ms / 1000, 1)
                self._measured_s += weight * (work.busy / work.messages - self._measured_s)

    def _do_publishers_wait(self) -> bool:
        records = self._shared.records.values()
        return any(SLOWED_GAUGE + limit in one.counters for one in records for limit in ("process", "elsewhere"))

    def _is_any_process_full(self) -> bool:
        # DRAINING begins with a resize, and so does not show that a process has been saturated.
        threshold = LOADED if self.saturation in (BRIEF, RECURRING, LASTING) else FULL
        return max(self.of_process.values(), default=0) >= threshold and self._publications_per_s() > 0

    def _publications_per_s(self) -> float:
        points = [one for peer, one in self._shared.records.items() if peer.layer == CONNECTION_POINT]
        return sum(rate((one.measured_before, one.measured), "accepted") or 0 for one in points if one.measured)

    def _saturation_weight(self, works: dict[Peer, Work]) -> float:
        """Return how much a process's time counts towards lasting saturation, from 0 to 1."""
        busy, _, _, messages, logins = map(sum, zip(*works.values(), strict=True))
        if busy < NO_IDLE or any(peer.layer == CONNECTION_POINT and peer.slot in self.flooded_slots for peer in works):
            return 0.0
        return LOGIN_WEIGHT if logins > messages else 1.0

    def _advance(self, weight: float) -> None:
        now_ms, view = self._shared.now_ms, self._shared.view
        is_loaded = max(self.of_process.values(), default=0) >= LOADED
        former, self._size = self._size, len(view.connection_points) if view else 0
        if former and former != self._size:
            large = 2 * former if self.saturation == LASTING else leap(former)  # a policy may have limited the leap
            if not former < self._size < large:
                self._left_ms = DRAIN_MS
            elif not self.saturation:
                self._left_ms = LASTING_MS
            self.saturation, self._saturated_ms = DRAINING, now_ms + CALM_MS
            self._drains_until_ms = now_ms + round(self._left_ms)
        elif weight and not self.saturation:
            self.saturation = RECURRING if now_ms < self._recurs_until_ms else BRIEF
            self._left_ms, self._spike_ms, self._saturated_ms = LASTING_MS, 0, now_ms
        elif weight:
            # The time since the last saturation counts too, because a stall leaves some idle time in a report.
            self._left_ms -= weight * (elapsed_ms := max(now_ms - self._saturated_ms, 0))
            self._spike_ms += elapsed_ms if weight > LOGIN_WEIGHT else 0
            self._saturated_ms = max(self._saturated_ms, now_ms)
            self.saturation = LASTING if self._left_ms <= 0 else self.saturation
        elif self.saturation == DRAINING and now_ms < self._drains_until_ms and is_loaded:
            self._saturated_ms = max(self._saturated_ms, now_ms)
        elif now_ms - self._saturated_ms >= CALM_MS:
            if self.saturation in (BRIEF, RECURRING) and self._spike_ms >= SPIKE_MS:
                self._recurs_until_ms = now_ms + RECUR_MS
            self.saturation = ""

    @property
    def level(self) -> float:
        """The mean load of the workers, or else that of the processes of the most loaded layer."""
        loads = ([load for peer, load in self.of_process.items() if peer.layer == layer] for layer in DATA_LAYERS)
        return max(map(fmean, filter(None, loads)), default=0.0)

    def workers_soon(self) -> int:
        """Return the number of workers that the load may soon call for, or 0 if that is no more than there are."""
        if self.level < NEARLY_LOADED or (self.saturation == DRAINING and self._left_ms > LASTING_MS):
            return 0
        return leap(self._size) if self.saturation else self._size + 1

    def document(self) -> dict[str, Any]:
        """Return the key `load` of the status."""
        per_s, level = self._publications_per_s(), self.level
        capacity = round(per_s / level) if per_s and level >= MEASURABLE else None
        return {"share": round(level, 4), "capacity_per_s": capacity, "saturation": self.saturation or None}
