"""Stores the cluster's recent metrics (signals) and averages them over the policy's look-back period.

The history is cleared on every resize, because the load was distributed differently before.

A slice counts as reporting if it has a value in at least half of the look-back intervals, including one of the two
latest. While any slice is not reporting, the other slices' values are a lower bound: the layer may grow, but not
shrink.
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

import msgspec

from autoscaler.inputs.signals import LAYERS, NodeSignals, Signals, SliceSignals, Spread
from cluster.messages import CONNECTION_POINT, MATCHER
from cluster.metrics.load import DRAINING

FRESH: Final = 2
"""The number of latest intervals that count as current. A reporting slice has a value in one of them."""
SURGE: Final = 1.5
"""A surge is a publication rate of at least this many times its mean in each of the last FRESH intervals."""
LONG_TERM: Final = 30
"""Length of the long-term average of each process's utilisation, in look-back periods."""


class Seen(NamedTuple):
    """A layer's metric, aggregated over the look-back period."""

    value: float | None
    """The aggregated metric, or None if none of the layer's processes reported it."""
    all_reported: bool
    """Whether all of the layer's processes reported the metric."""


class Interval(NamedTuple):
    """One interval's cluster metrics, with the per-process metrics indexed by layer and slot number."""

    at_s: float
    signals: Signals
    slices: dict[str, dict[int, SliceSignals]]


class History:
    """The cluster metrics of the last `keep_s` seconds, oldest first."""

    def __init__(self, look_back_s: float, keep_s: float) -> None:
        self._look_back_s = look_back_s
        self._long_term: dict[tuple[str, int], tuple[float, float]] = {}
        """For each (layer, slot): the seconds averaged so far, and the mean utilisation."""
        self._keep_s = max(keep_s, look_back_s)
        self._intervals: deque[Interval] = deque()

    def __len__(self) -> int:
        return len(self._intervals)

    def add(self, now_s: float, signals: Signals) -> None:
        slices: dict[str, dict[int, SliceSignals]] = {}
        for report in signals.slices:
            slices.setdefault(report.layer, {})[report.slot] = report
            if report.useful_share is not None:
                seconds, mean = self._long_term.get((report.layer, report.slot), (0.0, 0.0))
                seconds = min(seconds + signals.interval_s, LONG_TERM * self._look_back_s)
                mean += (report.useful_share - mean) * min(1.0, signals.interval_s / seconds)
                self._long_term[report.layer, report.slot] = seconds, mean
        self._intervals.append(Interval(now_s, signals, slices))
        while self._intervals[0].at_s <= now_s - self._keep_s:
            self._intervals.popleft()

    def clear(self) -> None:
        self._intervals.clear()
        self._long_term.clear()

    @property
    def last(self) -> Signals:
        """The latest interval's metrics. The history must not be empty."""
        return self._intervals[-1].signals

    def rate(self) -> float | None:
        """Return the mean publication rate (per second) over the look-back period, None if it was never reported."""
        return _mean(one.signals.publications_per_s for one in self._recent())

    def notification_rate(self) -> float | None:
        """Return the mean rate of notifications (per second) over the look-back period."""
        return _mean(one.signals.notifications_per_s for one in self._recent())

    def surge(self) -> float:
        """Return the ratio of the latest publication rate to the mean during a surge, and 1 otherwise.

        After a steep rise, the mean underestimates the load for a whole look-back period.
        """
        rates, mean = [one.signals.publications_per_s for one in self._recent()], self.rate()
        newest = [one for one in rates[:FRESH] if one is not None]
        if len(rates) <= FRESH or len(newest) < FRESH or not mean or min(newest) < SURGE * mean:
            return 1.0
        return max(newest) / mean

    @property
    def rising(self) -> bool:
        """Whether the publication rate has just jumped, but not yet for long enough to count as a surge."""
        newest, mean = self.last.publications_per_s, self.rate()
        return newest is not None and bool(mean) and newest >= SURGE * (mean or 0.0) and self.surge() == 1.0

    def busiest(self, layer: str) -> Seen:
        """Return the utilisation of the layer's busiest process, averaged over the look-back period."""
        means, all_reported = self._means(layer, lambda one: one.useful_share)
        return Seen(max(means, default=None), all_reported)

    def busiest_of_late(self, layer: str) -> float | None:
        """Return the utilisation of the layer's busiest process in the last FRESH intervals, or None if unknown."""
        means, _ = self._means(layer, lambda one: one.useful_share, FRESH)
        return max(means, default=None)

    def busiest_long_term(self, layer: str) -> float | None:
        """Return the long-term utilisation of the layer's busiest process, or None if no process reported.

        This is an exponential moving average over LONG_TERM look-back periods, restarted at each resize.
        """
        means = [self._long_term[layer, slot][1] for slot in self._slots(layer) if (layer, slot) in self._long_term]
        return max(means, default=None)

    def busy_cores(self) -> float | None:
        """Return the total utilisation of all broker processes, in cores, or None if no process reported.

        Time that a slice spends waiting for a core counts as busy.
        """
        shares = [one for layer in LAYERS for one in self.shares(layer)]
        return sum(shares) if shares else None

    def nodes(self) -> tuple[NodeSignals, ...]:
        """Return the load of each node, or an empty tuple if it is unknown.

        The load is the larger of the look-back average and the average of the FRESH latest intervals.
        """
        rows = [{node.host: node for node in interval.signals.nodes} for interval in self._recent()]
        newest = next((row for row in rows[:FRESH] if row), {})
        pairs = ((_averaged_node(node, rows), _averaged_node(node, rows[:FRESH])) for node in newest.values())
        return tuple(max(pair, key=lambda node: node.busy or 0.0) for pair in pairs)

    def shares(self, layer: str) -> list[float]:
        """Return the utilisation of each of the layer's processes that reported."""
        return list(self._means_by_slot(layer, lambda one: one.useful_share).values())

    def write_ms(self) -> float:
        """Return the mean of each interval's longest disk write, at the connection point where it is highest."""
        return max(self._means_by_slot(CONNECTION_POINT, lambda one: one.write_ms).values(), default=0.0)

    @property
    def rebalancing(self) -> bool:
        """Whether clients were being moved in the look-back period, so that its averages show an outdated spread."""
        return any(one.signals.rebalancing for one in self._recent())

    @property
    def was_draining(self) -> bool:
        """Whether the look-back period's averages include the work on a backlog from before the last resize."""
        return any(one.signals.saturation == DRAINING for one in self._recent())

    def processed(self, layer: str) -> float | None:
        """Return a layer's throughput in publications per second, or None unless all its processes reported.

        Every matcher partition processes every publication, so the slowest partition (the sum of its copies) counts.
        """
        means = self._means_by_slot(layer, lambda one: one.publications_per_s)
        if not means or len(means) < len(self._slots(layer)):
            return None
        if layer != MATCHER:
            return sum(means.values())
        return min(sum(means[one.slot] for one in copies) for copies in self.last.partitions)

    def backlog(self, layer: str, metric: str = "lane_backlog") -> Seen:
        """Return the layer's total backlog in messages or bytes, averaged over the look-back period."""
        if metric == "lane_backlog_bytes":
            means, all_reported = self._means(layer, lambda one: one.backlog_bytes)
        else:
            means, all_reported = self._means(layer, lambda one: one.backlog_messages)
        return Seen(sum(means) if means else None, all_reported)

    def sum_of(self, layer: str, value: Callable[[SliceSignals], float | None]) -> Seen:
        """Sum the latest known value of a slowly changing metric, such as memory use, over a layer's processes.

        The copies of a matcher partition hold the same subscriptions, so only their maximum counts.
        """
        slots = self._slots(layer)
        newest: dict[int, float] = {}
        for interval in self._recent():
            for slot, one in interval.slices.get(layer, {}).items():
                found = value(one)
                if found is not None and slot in slots:
                    newest.setdefault(slot, found)
        if not newest:
            return Seen(None, False)
        groups = [[slot] for slot in slots]  # each group of slots contributes its maximum
        if layer == MATCHER:
            groups = [[one.slot for one in copies] for copies in self.last.partitions]
        known = [[newest[slot] for slot in group if slot in newest] for group in groups]
        return Seen(sum(max(values, default=0) for values in known), len(newest) == len(slots))

    def match_windows(self, layer: str, count: int, least_s: float, most_s: float) -> tuple[dict[int, Spread], bool]:
        """Return each matcher's match times over its last `count` publications, and whether all matchers reported.

        A window spans at least `least_s`, and is complete after `most_s` even with fewer publications. Slots with an
        incomplete window are omitted.
        """
        slots = self._slots(layer)
        windows: dict[int, list[Spread]] = {slot: [] for slot in slots}
        counts, spans, incomplete = dict.fromkeys(slots, 0), dict.fromkeys(slots, 0.0), set(slots)
        for interval in reversed(self._intervals):
            if not incomplete:
                break
            for slot, report in interval.slices.get(layer, {}).items():
                if slot not in incomplete or report.match_ms is None:
                    continue
                windows[slot].append(report.match_ms)
                counts[slot] += report.match_ms.count
                spans[slot] += interval.signals.interval_s
                if (counts[slot] >= count and spans[slot] >= least_s) or spans[slot] >= most_s:
                    incomplete.discard(slot)
        all_reported = bool(slots) and all(windows[slot] for slot in slots)
        return {slot: merge_spreads(windows[slot]) for slot in slots if slot not in incomplete}, all_reported

    def _slots(self, layer: str) -> list[int]:
        return list(self._intervals[-1].slices.get(layer, {})) if self._intervals else []

    def _recent(self) -> list[Interval]:
        """Return the intervals of the look-back period, newest first."""
        recent: list[Interval] = []
        for interval in reversed(self._intervals):
            if interval.at_s <= self._intervals[-1].at_s - self._look_back_s:
                break
            recent.append(interval)
        return recent

    def _means(
        self, layer: str, value: Callable[[SliceSignals], float | None], count: int | None = None
    ) -> tuple[list[float], bool]:
        """Return each process's recent mean of a metric, and whether all of the layer's processes have one."""
        means = self._means_by_slot(layer, value, count)
        return list(means.values()), bool(means) and len(means) == len(self._slots(layer))

    def _means_by_slot(
        self, layer: str, value: Callable[[SliceSignals], float | None], count: int | None = None
    ) -> dict[int, float]:
        """Return each process's mean of a metric over the look-back period, or over its `count` newest intervals."""
        recent = [interval.slices.get(layer, {}) for interval in self._recent()[:count]]
        means: dict[int, float] = {}
        for slot in self._slots(layer):
            row = [None if (one := slices.get(slot)) is None else value(one) for slices in recent]
            known = [one for one in row if one is not None]
            is_reporting = any(one is not None for one in row[:FRESH]) and 2 * len(known) >= len(row)
            if is_reporting:
                means[slot] = sum(known) / len(known)
        return means


def _mean(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return sum(known) / len(known) if known else None


def _averaged_node(node: NodeSignals, rows: list[dict[str, NodeSignals]]) -> NodeSignals:
    """Return the node with its load averaged over `rows`, each of which maps hosts to one interval's signals."""
    known = [one for row in rows if (one := row.get(node.host)) is not None]
    return msgspec.structs.replace(
        node, busy=_mean(one.busy for one in known), slices=_mean(one.slices for one in known)
    )


def merge_spreads(spreads: list[Spread]) -> Spread:
    known = [one for one in spreads if one.count]
    if not known:
        return Spread(0, 0.0, 0.0, 0.0)
    count = sum(one.count for one in known)
    mean = sum(one.mean * one.count for one in known) / count
    return Spread(count, min(one.min for one in known), max(one.max for one in known), mean)
