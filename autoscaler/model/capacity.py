"""Predicts the cluster's throughput at any size from the busy time measured at past sizes.

`costs.py` defines a few cost terms per layer, and `least_squares.py` fits their coefficients. The model predicts:

    utilisation    the fraction of time that a layer's busiest slice works at a given load
    capacity       the publication rate at which that slice reaches a given utilisation. The cluster's capacity is
        limited by its weakest layer
    need           the smallest layer size (or matcher grid) that stays within a target utilisation
    best_matchers  the matcher count beyond which another layer is the bottleneck
    confidence     the number of observations behind a prediction, and its expected error

Layers are sized by busy time, not by latency, which grows too steeply near saturation (DS2, OSDI 2018, makes the same
argument about observed rates).

The ratio of a layer's busiest slice to its average slice (`skew`) is tracked separately and assumed to be independent
of the size. That overestimates the skew when uneven shares of two slices would even out among eight.

The cost of scanning subscriptions and the speed-up from partitions follow Figures 7 to 12 of E-SilboPS (2017).
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from autoscaler.grid import PARTITIONS, Bounds, Grid, Work, efficient_grids, partitions_of
from autoscaler.inputs.signals import LAYERS, OVERLOADED, Signals
from autoscaler.model.costs import FLOOR, NAMES, SPREAD, SPREADS, Coefficients, Load, Sizes, prior, terms, wakes
from autoscaler.model.least_squares import LeastSquares
from cluster.messages import ACCESS_POINT, CONNECTION_POINT, EXIT_POINT, MATCHER

NOISE_FLOOR = 0.01
NOISE_SHARE = 0.05
"""A measured utilisation is assumed to have a standard deviation of NOISE_FLOOR + NOISE_SHARE * the utilisation."""

OVERLOAD_NOISE = 0.2
"""The measurement noise (standard deviation) assumed for the utilisation of an overloaded layer."""

LEAST_RATE = 1.0
"""Intervals with fewer publications and subscription changes per second than this are too idle to train the model."""

SATURATED = 0.97
"""At this utilisation a process may be saturated, so its busy time no longer reflects the offered load."""

WAITING_S = 0.05
"""A busy layer is overloaded if its backlog exceeds this many seconds of input."""

SMOOTHING = 0.02
"""Weight of one observation in the moving averages of a layer's skew and of its prediction error."""
SQUARED_ERROR_MAX = 100.0  # an outlier counts as at most ten standard deviations

COUNT_MAX = 2047
"""Maximum number of processes per layer (`cluster.coordinator.target.MAX_SLOTS`)."""

VAGUE = 2.0
"""Relative errors above this value are described in words instead of printed as a percentage."""

PLURAL = {
    CONNECTION_POINT: "connection points",
    ACCESS_POINT: "access points",
    MATCHER: "matchers",
    EXIT_POINT: "exit points",
}


class Observation(NamedTuple):
    """One interval's load, and the mean and maximum utilisation (0 to 1) of each layer whose processes all reported."""

    sizes: Sizes
    load: Load
    mean: Mapping[str, float]
    busiest: Mapping[str, float]
    overload: tuple[Load, float] | None = None
    """The matchers' throughput and mean utilisation while overloaded, or None if they were not overloaded.

    A flood of subscription changes produces only such observations. Without them the model would add copies, which do
    not help.
    """


@dataclass(frozen=True)
class Need:
    """The number of processes that a layer needs for a load, with an explanation for the operator."""

    count: int | None
    """The required process count, or None if no number of processes is enough."""
    reason: str
    grid: Grid | None = None
    """For the matcher layer, the partitions and copies that make up `count`."""


class Confidence(NamedTuple):
    """The evidence behind a capacity prediction."""

    observations: int
    sizes: int
    """Number of distinct cluster sizes that were observed."""
    error: float
    """The prediction's relative error: its standard deviation divided by its value."""
    words: str
    """The observation count and the expected error as a sentence for the operator."""


def observation(signals: Signals) -> Observation | None:
    """Convert an interval's cluster metrics to a training sample for the capacity model.

    Returns None during a transition, or if the publication rate or subscription count is missing. Layers with a
    saturated or non-reporting slice are omitted. Saturated connection points count, because the publication rate is
    what they have processed.
    """
    rate, subscriptions = signals.publications_per_s, signals.subscriptions
    changes = signals.changes_per_s or 0.0
    if signals.transition or rate is None or subscriptions is None or max(rate, changes) < LEAST_RATE:
        return None
    rate = max(rate, LEAST_RATE)
    mean, busiest = {}, {}
    for layer in LAYERS:
        known = [one.useful_share for one in signals.of(layer) if one.useful_share is not None]
        if len(known) == signals.sizes[layer] and known and (max(known) < SATURATED or layer == CONNECTION_POINT):
            mean[layer] = sum(known) / len(known)
            busiest[layer] = mean[layer] if signals.rebalancing and layer == CONNECTION_POINT else max(known)
    notifications = signals.notifications_per_s
    load = Load(
        rate, subscriptions, 0.0 if notifications is None else notifications / rate, changes, signals.mqtt_share
    )
    overload = _overload(signals, load)
    if overload is not None and MATCHER in mean:
        del mean[MATCHER], busiest[MATCHER]
    return Observation(signals.shape, load, mean, busiest, overload) if mean or overload else None


def _overload(signals: Signals, load: Load) -> tuple[Load, float] | None:
    matchers = signals.of(MATCHER)
    shares = [one.useful_share for one in matchers if one.useful_share is not None]
    rates = [one.publications_per_s for one in matchers if one.publications_per_s is not None]
    waiting = sum(one.backlog_messages or 0 for one in matchers)
    if min(len(shares), len(rates)) < len(matchers) or waiting <= WAITING_S * load.publications_per_s:
        return None
    if max(shares) < OVERLOADED:
        return None
    processed = max(sum(rates) / len(signals.partitions), LEAST_RATE)
    return load._replace(publications_per_s=processed), sum(shares) / len(shares)


def size_key(sizes: Sizes) -> tuple[int, ...]:
    """Return a hashable key for a cluster size: each layer's process count, then the matcher partition count."""
    return (*(sizes[layer] for layer in LAYERS), partitions_of(sizes))


class CapacityModel:
    """Learns each layer's costs from observations, and predicts utilisation and capacity.

    Args:
        first: The coefficients to use before anything is measured.
        from_interest: Whether `first` was derived from the output of `kittiwake analyse interest`.
    """

    def __init__(self, first: Coefficients | None = None, *, from_interest: bool = False) -> None:
        first = first or prior()
        self.from_interest = from_interest
        self._fits = {
            layer: LeastSquares(
                [first[layer][name] for name in names],
                [SPREADS.get(name, SPREAD) for name in names],
                [0.0 if name == "w" else FLOOR for name in names],  # only a wake-up may cost nothing
            )
            for layer, names in NAMES.items()
        }
        self._skews = dict.fromkeys(LAYERS, 1.0)
        self._skew_samples = dict.fromkeys(LAYERS, 1)  # samples in `_skews`; the initial skew of 1 counts as one
        self._fit_errors = dict.fromkeys(LAYERS, 1.0)  # moving average of (prediction error / assumed noise) squared

    def observe(self, seen: Observation) -> None:
        """Update each layer's fitted costs and load imbalance (skew) with one interval's measurements.

        A `row` has the amount of each kind of work per second, with wake-ups last. The fit finds the seconds that each
        kind costs, such that `row @ costs` is the measured utilisation `share`.
        """
        key = size_key(seen.sizes)
        rate = seen.load.publications_per_s
        if seen.overload is not None:
            processed, share = seen.overload
            row = [processed.publications_per_s * term for term in terms(MATCHER, seen.sizes, processed)]
            self._fits[MATCHER].add(key, [*row, 0.0], share, OVERLOAD_NOISE)  # an overloaded matcher has no wake-ups
        for layer, share in seen.mean.items():
            row = [rate * term for term in terms(layer, seen.sizes, seen.load)]
            noise = NOISE_FLOOR + NOISE_SHARE * share
            fit = self._fits[layer]
            if key in fit.cells:  # these sizes were measured before
                error = (share - self.busy(layer, seen.sizes, seen.load)) / noise
                self._fit_errors[layer] += SMOOTHING * (min(error**2, SQUARED_ERROR_MAX) - self._fit_errors[layer])
            fit.add(key, [*row, wakes(layer, seen.sizes, seen.load, share)], share, noise)
            count = seen.sizes[layer]
            if count > 1 and share > NOISE_FLOOR:
                ratio = min(seen.busiest[layer] / share, float(count))
                self._skew_samples[layer] += 1
                self._skews[layer] += max(SMOOTHING, 1 / self._skew_samples[layer]) * (ratio - self._skews[layer])

    def coefficients(self) -> Coefficients:
        return {layer: dict(zip(NAMES[layer], self._fits[layer].solve(), strict=True)) for layer in LAYERS}

    def skew(self, layer: str, count: int) -> float:
        """Return the load of the busiest of a layer's `count` processes divided by their average, at least 1."""
        return max(1.0, self._skews[layer]) if count > 1 else 1.0

    # Predictions for a size

    def busy(self, layer: str, sizes: Sizes, load: Load) -> float:
        """Predict the utilisation of a layer's average process, including waking from idle. May exceed 1."""
        work = self.seconds(layer, sizes, load) * load.publications_per_s
        waking = wakes(layer, sizes, load) * self._fits[layer].solve()[-1]  # the last coefficient is `w`
        # For connection points, this solves busy = work + waking * (1 - busy).
        return max(work, (work + waking) / (1 + waking)) if layer == CONNECTION_POINT else work + waking

    def seconds(self, layer: str, sizes: Sizes, load: Load) -> float:
        """Predict the processing time per publication for an average process of the layer.

        The time is divided by all publications that enter the cluster, and excludes the cost of waking from idle.
        """
        row = terms(layer, sizes, load)
        return sum(term * value for term, value in zip(row, self._fits[layer].solve(), strict=False))

    def work(self, partitions: int, load: Load) -> Work:
        """Predict how busy a partition's only matcher is with matching and with subscription changes."""
        sizes, rate = {MATCHER: partitions}, load.publications_per_s
        matching = rate * self.seconds(MATCHER, sizes, load._replace(changes_per_s=0.0))
        return Work(matching, rate * self.seconds(MATCHER, sizes, load) - matching)

    def utilisation(self, layer: str, sizes: Sizes, load: Load) -> float:
        """Predict the utilisation of the layer's busiest process, excluding the cost of waking from idle."""
        return self.skew(layer, sizes[layer]) * self.seconds(layer, sizes, load) * load.publications_per_s

    def capacity(self, layer: str, sizes: Sizes, load: Load, target: float = 1.0) -> float:
        """Return the publication rate at which the layer's busiest process reaches the `target` utilisation."""
        cost_s = self.skew(layer, sizes[layer]) * self.seconds(layer, sizes, load)
        return target / cost_s if cost_s > 0 else math.inf

    def whole(self, sizes: Sizes, load: Load) -> tuple[float, str]:
        """Return the cluster's capacity in publications per second, and the layer that is its bottleneck."""
        capacities = {layer: self.capacity(layer, sizes, load) for layer in LAYERS}
        weakest = min(capacities, key=lambda name: capacities[name])
        return capacities[weakest], weakest

    # Sizes for a load

    def need(self, layer: str, sizes: Sizes, load: Load, target: float, count_max: int = COUNT_MAX) -> Need:
        """Return the smallest layer size at which the busiest process stays within the `target` utilisation (0 to 1).

        The other layers keep their `sizes`.
        """
        if layer == MATCHER:
            return self.grid_need(self.grids(Bounds(most=count_max), load), load, target)
        rate, skew = load.publications_per_s, self.skew(layer, 2)
        # The utilisation of n slices is fixed + shared / n, so the predictions for one and two give both terms.
        busy_of_one, busy_of_two = (rate * self.seconds(layer, {**sizes, layer: count}, load) for count in (1, 2))
        shared = 2 * (busy_of_one - busy_of_two)
        fixed = busy_of_one - shared
        names = PLURAL[layer]
        if busy_of_one <= target:
            return Need(1, _sufficient_text(1, busy_of_one, load, target))
        if skew * fixed >= target:
            return Need(
                None,
                f"no number of {names} keeps to {target:.0%}: at {rate:,.0f} publications/s the "
                f"{fixed / rate * 1e6:,.1f} us that each slice spends on each publication, however many share the "
                f"rest, are {skew * fixed:.0%}; more of them cannot help, fewer publications or larger batches can",
            )
        count = max(2, math.ceil(skew * shared / (target - skew * fixed) - 1e-9))
        if count > count_max:
            return Need(None, f"it would take {count} {names}, {count_max} are allowed")
        return Need(count, _sufficient_text(count, skew * (fixed + shared / count), load, target))

    def worker_utilisation(self, count: int, load: Load) -> float:
        """Predict the utilisation of the busiest of `count` workers, each of which holds all subscriptions."""
        sizes = dict.fromkeys(LAYERS, count) | {PARTITIONS: 1}
        return sum(self.utilisation(layer, sizes, load) for layer in LAYERS)

    def worker_need(self, load: Load, target: float, least: int, most: int) -> Need:
        """Return the smallest allowed number of workers that stay within the `target` utilisation."""
        for count in range(least, most + 1):
            if (busy := self.worker_utilisation(count, load)) <= target:
                return Need(count, _sufficient_text(count, busy, load, target))
        return Need(None, f"even {most} would be {busy:.0%} busy with {_load_text(load)}, {target:.0%} is the target")

    def grids(self, bounds: Bounds, load: Load) -> list[Grid]:
        """Return the most efficient combinations of matcher partitions and copies for this load, smallest first."""
        return efficient_grids(bounds, lambda partitions: self.work(partitions, load))

    def grid_need(self, grids: Sequence[Grid], load: Load, target: float) -> Need:
        """Return the first grid (partitions x copies) whose busiest matcher stays within the `target` utilisation."""
        for grid in grids:
            busy = self.utilisation(MATCHER, grid.sizes, load)
            if busy <= target + 1e-9:
                return Need(grid.size, _sufficient_text(1 if grid.size == 1 else grid, busy, load, target), grid)
        return Need(
            None,
            f"the largest grid that is allowed, {grid}, would be {busy:.0%} busy with {_load_text(load)}, "
            f"{target:.0%} is the target",
        )

    def plan(
        self,
        load: Load,
        targets: Mapping[str, float] | float,
        count_max: Mapping[str, int] | None = None,
        grids: Sequence[Grid] = (),
    ) -> dict[str, Need]:
        """Return the size that each layer needs for a load.

        Matchers are sized first, because the work of access points and exit points grows with the partition count.

        Args:
            targets: The target utilisation, for all layers or per layer.
            grids: The allowed matcher grids. Defaults to all efficient grids.
        """
        limits = dict.fromkeys(LAYERS, COUNT_MAX) | dict(count_max or {})
        shares = dict.fromkeys(LAYERS, targets) if isinstance(targets, float) else targets
        grids = grids or self.grids(Bounds(most=limits[MATCHER]), load)
        needs = {MATCHER: self.grid_need(grids, load, shares[MATCHER])}
        sizes = dict.fromkeys(LAYERS, 1) | (needs[MATCHER].grid or grids[-1]).sizes
        for layer in (ACCESS_POINT, EXIT_POINT, CONNECTION_POINT):
            needs[layer] = self.need(layer, sizes, load, shares[layer], limits[layer])
        return needs

    def best_matchers(self, sizes: Sizes, load: Load, count_max: int = 64) -> Need:
        """Return the smallest matcher count that maximises the cluster's capacity, keeping the other layers' sizes.

        Matchers are added as copies if `sizes` contains a partition count, and as partitions otherwise.
        """
        step = sizes.get(PARTITIONS, 1)
        counts = range(step, max(count_max, sizes[MATCHER]) + 1, step)
        capacities = {count: self.whole({**sizes, MATCHER: count}, load) for count in counts}
        best = min(capacities, key=lambda count: (-round(capacities[count][0], 6), count))
        capacity, _ = capacities[best]
        if best == counts[-1]:
            return Need(best, f"up to {best} each matcher adds capacity")
        _, bottleneck = capacities[best + step]
        limit = f"the {PLURAL[bottleneck]}"
        return Need(
            best,
            f"{best} carry {capacity:,.0f} publications/s; with more, {limit} would carry less or no more than that",
        )

    # Confidence

    def seen(self, layer: str) -> int:
        return self._fits[layer].seen

    def deviation(self, layer: str, sizes: Sizes, load: Load) -> float:
        """Return the standard deviation of the cost per publication that `seconds` predicts."""
        row = [*terms(layer, sizes, load), 0.0]
        return self._fits[layer].deviation(row) * max(1.0, math.sqrt(self._fit_errors[layer]))

    def confidence(self, layer: str, sizes: Sizes, load: Load) -> Confidence:
        """Return the observation count and the relative error of a prediction for this layer and size."""
        fit = self._fits[layer]
        expected = self.seconds(layer, sizes, load)
        deviation_s = self.deviation(layer, sizes, load)
        error = deviation_s / expected if expected > 0 else math.inf
        is_measured = size_key(sizes) in fit.cells
        words = "nothing was measured yet: using default costs from another machine"
        if self.from_interest:
            words += ", adjusted by the workload summary (the prior)"
        if fit.seen:
            where = "including this size" if is_measured else "but none at this size"
            count = len(fit.cells)
            times = "1 observation" if fit.seen == 1 else f"{fit.seen:,} observations"
            words = f"{times} at {count} size{'' if count == 1 else 's'}, {where}; "
            words += (
                f"off by about {error:.0%}"
                if error <= VAGUE
                else "the rates are too low to separate work from wake-ups"
            )
        return Confidence(fit.seen, len(fit.cells), error, words)


def _sufficient_text(slices: int | Grid, busy: float, load: Load, target: float) -> str:
    if slices == 1:
        return f"one takes {busy:.0%} of its time for {_load_text(load)}"
    return f"{slices} keep the busiest at {busy:.0%} for {_load_text(load)}, {target:.0%} is the target"


def _load_text(load: Load) -> str:
    changes = f" and {load.changes_per_s:,.0f} subscription changes/s" if load.changes_per_s >= LEAST_RATE else ""
    return f"{load.publications_per_s:,.0f} publications/s{changes}"
