"""Multi-window burn rate alerts for a latency objective.

The burn rate of a window is the fraction of its latencies above the target, divided by the allowed fraction. A rate of
1 uses up the error budget exactly. An alert requires both the whole window and its last twelfth to reach the configured
factor (Google's Site Reliability Workbook, chapter 5, alert 6), so that it ends soon after the problem does. The short
window is cleared on every resize, because earlier latencies do not reflect the new sizes.

The objective for notifications covers three waits, and the worst one counts. In one histogram, the many notifications
of a high fan-out would hide late PUBACKs.
"""

from collections import deque
from collections.abc import Mapping
from typing import Final, NamedTuple

from autoscaler.inputs.signals import BUCKETS, DELAY_BOUNDS_MS, Histogram, Signals, added, share_above
from autoscaler.policy import Burn, Objective
from cluster.metrics.histogram import quantile

SHORT: Final = 12  # an alert's whole window is this many times as long as its short one
FEW: Final = 20
"""Minimum number of latency samples for a burn rate alert. With fewer, one slow sample would weigh too much."""
ROUTING, PUBACK, QUEUES = "routing", "PUBACK", "subscriber queues"


class Level(NamedTuple):
    """How well a latency objective is being met."""

    burning: str | None
    """Which error budget burn rate alert is firing (`fast` or `slow`), or None."""
    fast: float | None
    """The error budget burn rate in the fast alert's time window, or None if it has no latency samples."""
    slow: float | None
    left: float | None
    """The fraction of the error budget left in the slow alert's time window; negative if overspent."""
    value_ms: float | None
    """The objective's latency quantile over its `window_s`."""
    missed: bool
    """Whether the measured latency quantile exceeds the objective's target."""
    missing: bool
    """Whether the latest metrics interval had no latency histogram."""
    waits: Mapping[str, Level] = {}
    """The level of each wait that the objective covers."""
    target_ms: float = 0.0


class Window:
    """A sliding time window of latency histograms, with their running sum."""

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._rows: deque[tuple[float, Histogram]] = deque()
        self.counts = [0] * BUCKETS
        """The bucket counts summed over the window. Callers must not modify the list."""

    def add(self, now_s: float, counts: Histogram | None) -> None:
        while self._rows and self._rows[0][0] <= now_s - self._window_s + 1e-9:
            for place, count in enumerate(self._rows.popleft()[1]):
                self.counts[place] -= count
        if counts is not None:
            assert len(counts) == BUCKETS, f"a histogram of {len(counts)} buckets instead of {BUCKETS}"
            self._rows.append((now_s, counts))
            for place, count in enumerate(counts):
                self.counts[place] += count

    def clear(self) -> None:
        self._rows.clear()
        self.counts = [0] * BUCKETS


class Watch:
    """Tracks an objective over all the waits that it covers."""

    def __init__(self, objective: Objective) -> None:
        self.objective = objective
        self._waits = {ROUTING: _WaitWatch(objective)}

    def add(self, now_s: float, signals: Signals) -> None:
        waits = {ROUTING: signals.subscribe_ack}
        if self.objective.metric == "notification_delay_ms":
            # Only queues that are behind have an age. It is weighed against all notifications.
            queues = signals.queue_age and added([signals.queue_age, _as_prompt(signals.delay)])
            waits = {ROUTING: signals.delay, PUBACK: signals.publish_ack, QUEUES: queues}
        for name, counts in waits.items():
            if counts is not None and name not in self._waits:
                self._waits[name] = _WaitWatch(self.objective)
        for name, watch in self._waits.items():
            watch.add(now_s, waits[name])

    def unsettled(self) -> None:
        for watch in self._waits.values():
            watch.unsettled()

    def level(self) -> Level:
        levels = {name: watch.level() for name, watch in self._waits.items()}
        worst = max(levels.values(), key=lambda one: (one.burning is not None, one.value_ms or 0.0))
        return worst._replace(waits=levels, target_ms=self.objective.target) if len(levels) > 1 else worst


def _as_prompt(counts: Histogram | None) -> Histogram:
    return (sum(counts or ()), *[0] * (BUCKETS - 1))  # all samples move to the fastest bucket


class _WaitWatch:
    def __init__(self, objective: Objective) -> None:
        self.objective = objective
        rates = objective.burn_rate
        self._own = Window(objective.window_s)  # for the objective's quantile; the others are for the alerts
        self._windows = {
            word: (burn, Window(burn.window_s), Window(burn.window_s / SHORT))
            for word, burn in (("fast", rates.fast), ("slow", rates.slow))
        }
        self._missing = True

    def add(self, now_s: float, counts: Histogram | None) -> None:
        self._missing = counts is None
        self._own.add(now_s, counts)
        for _, long, short in self._windows.values():
            long.add(now_s, counts)
            short.add(now_s, counts)

    def unsettled(self) -> None:
        """Clear the alerts' short windows, so that the latencies during a resize do not trigger a second resize."""
        for _, _, short in self._windows.values():
            short.clear()

    def level(self) -> Level:
        burning = next((word for word, parts in self._windows.items() if self._alarms(*parts)), None)
        fast, slow = (self._rate(long) for _, long, _ in self._windows.values())
        value = quantile(self._own.counts, DELAY_BOUNDS_MS, self.objective.quantile)
        missed = value is not None and value > self.objective.target
        left = None if slow is None else 1 - slow
        return Level(burning, fast, slow, left, value, missed, self._missing)

    def _alarms(self, burn: Burn, long: Window, short: Window) -> bool:
        if sum(long.counts) < FEW:
            return False
        rates = (self._rate(long), self._rate(short))
        return all(rate is not None and rate >= burn.factor for rate in rates)

    def _rate(self, window: Window) -> float | None:
        share = share_above(window.counts, self.objective.target)
        return None if share is None else share / self.objective.allowed_share
