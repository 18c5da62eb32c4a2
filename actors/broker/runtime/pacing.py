"""Decides from a connection point's idle time how long it waits for a batch (`listener/gathering.py`).

Shorter waits lower the latency, but the additional rounds use time that the load does not need. Counted as load, that
time would make the cluster grow too early. So every few ticks, the process *samples* the normal wait, and compares the
time per read. The difference is *spare* time, which `busy_time.py` counts. A process that is nearly saturated waits
as long as ever, and is measured without any estimate.

    state       is left when                                                 for
    NORMAL      the loop is awake for less than HURRY_BELOW, or saturated    SAMPLING, SATURATED
    SAMPLING    one tick has passed                                          HURRIED
    HURRIED     HURRIED_TICKS have passed, or it is awake above HURRY_UNTIL  SAMPLING, NORMAL
    SATURATED   the loop has idle time again                                 NORMAL

Only a cluster of one process hurries, because other processes would pay for the additional rounds without knowing.
"""

from typing import NamedTuple

from actors.broker.listener.gathering import Pace

HURRY_BELOW, HURRY_UNTIL, SATURATED_FROM = 0.76, 0.86, 0.9
"""Fractions of the time for which the loop is awake.

Hurrying must leave idle time: otherwise the thread that commits waits for the GIL, and the latency rises instead.
"""
HURRIED_TICKS = 10
"""With the sample, the cycle has a prime number of ticks, so that it does not keep step with other periodic work."""
DECAY = 0.85  # the weight that earlier measurements keep in each cycle
SPARE_MAX = 0.5
"""The largest fraction of a tick's work that counts as spare, which bounds the effect of a bad sample."""


class Totals(NamedTuple):
    """Counters since any fixed time."""

    now_ns: int
    awake_ns: int
    reads: int
    """The reads that have waited for a batch."""


class Pacing:
    """The pace of one connection point."""

    def __init__(self, totals: Totals) -> None:
        self.pace = Pace.NORMAL
        self._totals = totals
        self._awake = 0.0  # the recent fraction of the time; from idleness, it takes four ticks to reach saturation
        self.usually_awake = 0.0  # the same over about half a second, which one long turn does not change much
        self._ticks_left = 0  # of HURRIED
        self._work_ns = {Pace.SAMPLING: 0.0, Pace.HURRIED: 0.0}  # these two are recent sums
        self._reads = {Pace.SAMPLING: 0.0, Pace.HURRIED: 0.0}

    @property
    def is_loaded(self) -> bool:
        """Whether the averages must go on falling, which they do only with each tick."""
        return self.usually_awake > 0.25

    def tick(self, totals: Totals, *, may_hurry: bool) -> int:
        """Choose the pace until the next tick, and return the spare nanoseconds since the previous one."""
        elapsed_ns, work_ns, reads = (now - before for now, before in zip(totals, self._totals, strict=True))
        self._totals = totals
        self._awake += ((awake := work_ns / max(elapsed_ns, 1)) - self._awake) / 2
        self.usually_awake += (awake - self.usually_awake) / 10
        if reads and self.pace in self._reads:
            self._work_ns[self.pace] += work_ns
            self._reads[self.pace] += reads
        spare_ns = round(work_ns * self._spare_fraction()) if reads and self.pace is Pace.HURRIED else 0
        self._ticks_left -= 1
        self.pace = self._next_pace(may_hurry=may_hurry and reads > 0)
        return spare_ns

    def _next_pace(self, *, may_hurry: bool) -> Pace:
        if self.pace in (Pace.NORMAL, Pace.SATURATED):
            if self._awake > SATURATED_FROM:
                return Pace.SATURATED
            return Pace.SAMPLING if may_hurry and max(self._awake, self.usually_awake) < HURRY_BELOW else Pace.NORMAL
        if not may_hurry or self.usually_awake > HURRY_UNTIL or self._awake > SATURATED_FROM:
            return Pace.NORMAL
        if self.pace is Pace.SAMPLING:
            self._ticks_left = HURRIED_TICKS
            for sums in (self._work_ns, self._reads):
                for pace in sums:
                    sums[pace] *= DECAY
        return Pace.HURRIED if self._ticks_left > 0 else Pace.SAMPLING

    def _spare_fraction(self) -> float:
        normal_ns, hurried_ns = (self._work_ns[pace] / self._reads[pace] for pace in (Pace.SAMPLING, Pace.HURRIED))
        return min(max(1 - normal_ns / max(hurried_ns, 1), 0), SPARE_MAX)
