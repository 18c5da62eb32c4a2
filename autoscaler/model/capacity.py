"""How much the cluster can carry at any size, learned from how busy its slices were at the sizes that it has had.

The model is that of `costs.py`: a few terms a layer, whose coefficients `least_squares.py` fits to useful time.
From them follow, for a size that was never tried as well:

    utilisation    the busiest slice's useful share of its time, at a load
    capacity       the publications a second at which a layer's busiest slice reaches a given utilisation; the cluster's
                   is that of its weakest layer, or of the cores that all slices share if the machine has fewer
    need           the smallest count of a layer that keeps to a utilisation, or why there is none; of matchers, the
                   smallest grid
    best_matchers  from which count on more matchers gain nothing, as another layer or the cores limit the cluster

Layers are sized by useful time, not by delay, which grows too steeply near saturation (DS2, OSDI 2018, says the same of
observed rates). `confidence` tells on how many observations a prediction is based, and how far off it may be.

Slices of a layer are not equally busy. How much busier the busiest is than the average is followed on its own (`skew`)
and taken to be the same at every size. That is right where one slot is always the busiest, and too much where two
slices have uneven shares that even out among eight.

Source: the term b*S/N and the speed-up by partitions follow the E-SilboPS paper's Figures 7 to 12 (Sensors 2017).
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from autoscaler.grid import PARTITIONS, Bounds, Grid, Work, efficient_grids, partitions_of
from autoscaler.inputs.signals import LAYERS, Signals
from autoscaler.model.costs import FLOOR, NAMES, SPREAD, WAKE_SPREAD, Coefficients, Load, Sizes, prior, terms, wakes
from autoscaler.model.least_squares import LeastSquares
from cluster.messages import ACCESS_POINT, CONNECTION_POINT, EXIT_POINT, MATCHER

NOISE_FLOOR = 0.01
NOISE_SHARE = 0.05
"""A second's useful share is taken to be off by a hundredth and by a twentieth of itself (standard deviation)."""

OVERLOAD_NOISE = 0.2
"""The same for an overloaded layer, whose batches are larger than usual."""

LEAST_RATE = 1.0
"""With fewer publications and fewer subscription changes a second nothing is learned: most work is then for neither."""

SATURATED = 0.97
"""A slice this busy may get more than it can process, so its useful share does not tell what the load costs."""

OVERLOADED = 0.9
"""From this useful share on a layer may get more publications than it can process."""

WAITING_S = 0.05
"""A layer is too small if more waits than comes in this time."""

SKEW_SHARE = 0.02
"""Weight of one observation in the running mean of busiest / average: it follows over a minute or two."""

COUNT_MAX = 2047
"""Slots of a layer (`cluster.coordinator.target.MAX_SLOTS`)."""

VAGUE = 2.0
"""An error above this multiple of the prediction is not printed as a number."""

PLURAL = {
    CONNECTION_POINT: "connection points",
    ACCESS_POINT: "access points",
    MATCHER: "matchers",
    EXIT_POINT: "exit points",
}


class Observation(NamedTuple):
    """One interval: average and greatest useful share (0 to 1) of the layers that reported whole.

    overload: of matchers that could not keep up, the load that they did process and their average useful share. A
              sudden flood of subscription changes gives no other observation, and would be answered with copies.
    """

    sizes: Sizes
    load: Load
    mean: Mapping[str, float]
    busiest: Mapping[str, float]
    overload: tuple[Load, float] | None = None


@dataclass(frozen=True)
class Need:
    """How many slices it takes; count is None if no number will do. reason: a sentence either way.

    grid: of matchers, the shape of `count`.
    """

    count: int | None
    reason: str
    grid: Grid | None = None


class Confidence(NamedTuple):
    """What a prediction rests on.

    observations, sizes: how many, and at how many different sizes. error: standard deviation / prediction.
    words: the same as a sentence.
    """

    observations: int
    sizes: int
    error: float
    words: str


def observation(signals: Signals) -> Observation | None:
    """Return the signals of an interval as an observation, None if it is of no use.

    That is so during a transition, and without a rate or a count of subscriptions. A layer with a slice that did not
    report or was saturated is left out.
    """
    rate, subscriptions = signals.publications_per_s, signals.subscriptions
    changes = signals.changes_per_s or 0.0
    if signals.transition or rate is None or subscriptions is None or max(rate, changes) < LEAST_RATE:
        return None
    rate = max(rate, LEAST_RATE)
    mean, busiest = {}, {}
    for layer in LAYERS:
        known = [one.useful_share for one in signals.of(layer) if one.useful_share is not None]
        if len(known) == signals.sizes[layer] and known and max(known) < SATURATED:
            mean[layer] = sum(known) / len(known)
            busiest[layer] = max(known)
    notifications = signals.notifications_per_s
    load = Load(rate, subscriptions, 0.0 if notifications is None else notifications / rate, changes)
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
    done = max(sum(rates) / len(signals.partitions), LEAST_RATE)
    return load._replace(publications_per_s=done), sum(shares) / len(shares)


def size_key(sizes: Sizes) -> tuple[int, ...]:
    """Return the sizes of LAYERS, followed by the number of partitions."""
    return (*(sizes[layer] for layer in LAYERS), partitions_of(sizes))


class CapacityModel:
    """Learns from `observe`; the other methods predict.

    first: coefficients before anything is measured.
    cores: cores that all slices share, None if each slice has its own.
    told:  a summary of interest was used for `first`.
    """

    def __init__(self, first: Coefficients | None = None, *, cores: float | None = None, told: bool = False) -> None:
        first = first or prior()
        self.cores = cores
        self.told = told
        self.observations = 0
        self._fits = {
            layer: LeastSquares(
                [first[layer][name] for name in names],
                [WAKE_SPREAD if name == "w" else SPREAD for name in names],
                [0.0 if name == "w" else FLOOR for name in names],
            )
            for layer, names in NAMES.items()
        }
        self._skews = dict.fromkeys(LAYERS, 1.0)
        self._skewed = dict.fromkeys(LAYERS, 1)  # observations in `_skews`; even shares count as the first
        self._misfits = dict.fromkeys(LAYERS, 1.0)

    def observe(self, seen: Observation) -> None:
        """Learn from one interval."""
        self.observations += 1
        key = size_key(seen.sizes)
        rate = seen.load.publications_per_s
        if seen.overload is not None:
            done, share = seen.overload
            row = [done.publications_per_s * term for term in terms(MATCHER, seen.sizes, done)]
            self._fits[MATCHER].add(key, [*row, 0.0], share, OVERLOAD_NOISE)  # it never sleeps, so no wake-ups
        for layer, share in seen.mean.items():
            row = [rate * term for term in terms(layer, seen.sizes, seen.load)]
            noise = NOISE_FLOOR + NOISE_SHARE * share
            fit = self._fits[layer]
            if key in fit.cells:
                error = (share - self.busy(layer, seen.sizes, seen.load)) / noise
                self._misfits[layer] += SKEW_SHARE * (min(error**2, 100.0) - self._misfits[layer])
            fit.add(key, [*row, wakes(layer, seen.sizes, seen.load)], share, noise)
            count = seen.sizes[layer]
            if count > 1 and share > NOISE_FLOOR:
                ratio = min(seen.busiest[layer] / share, float(count))
                self._skewed[layer] += 1
                self._skews[layer] += max(SKEW_SHARE, 1 / self._skewed[layer]) * (ratio - self._skews[layer])

    def coefficients(self) -> Coefficients:
        """Return the present coefficients, in seconds."""
        return {layer: dict(zip(NAMES[layer], self._fits[layer].solve(), strict=True)) for layer in LAYERS}

    def skew(self, layer: str, count: int) -> float:
        """Return how much busier the busiest of `count` slices is than their average, 1 or more."""
        return max(1.0, self._skews[layer]) if count > 1 else 1.0

    # Predictions for a size

    def busy(self, layer: str, sizes: Sizes, load: Load) -> float:
        """Return the average slice's useful share with wake-ups, as it would report it; may be above 1."""
        values = self._fits[layer].solve()
        return self.seconds(layer, sizes, load) * load.publications_per_s + wakes(layer, sizes, load) * values[-1]

    def seconds(self, layer: str, sizes: Sizes, load: Load) -> float:
        """Return an average slice's useful time for each publication of the cluster, without wake-ups."""
        row = terms(layer, sizes, load)
        return sum(term * value for term, value in zip(row, self._fits[layer].solve(), strict=False))

    def work(self, partitions: int, load: Load) -> Work:
        """Return what an average matcher has to do, if there are so many partitions and no copies."""
        sizes, rate = {MATCHER: partitions}, load.publications_per_s
        matching = rate * self.seconds(MATCHER, sizes, load._replace(changes_per_s=0.0))
        return Work(matching, rate * self.seconds(MATCHER, sizes, load) - matching)

    def utilisation(self, layer: str, sizes: Sizes, load: Load) -> float:
        """Return the share of its time that the busiest slice needs, without wake-ups."""
        return self.skew(layer, sizes[layer]) * self.seconds(layer, sizes, load) * load.publications_per_s

    def capacity(self, layer: str, sizes: Sizes, load: Load, target: float = 1.0) -> float:
        """Return the publications a second at which the layer's busiest slice reaches a utilisation."""
        each = self.skew(layer, sizes[layer]) * self.seconds(layer, sizes, load)
        return target / each if each > 0 else math.inf

    def machine_capacity(self, sizes: Sizes, load: Load, target: float = 1.0) -> float:
        """Return the publications a second at which all slices together use up the cores that they share."""
        if self.cores is None:
            return math.inf
        each = sum(sizes[layer] * self.seconds(layer, sizes, load) for layer in LAYERS)
        return target * self.cores / each if each > 0 else math.inf

    def whole(self, sizes: Sizes, load: Load, target: float = 1.0) -> tuple[float, str]:
        """Return the cluster's capacity, and the layer that sets it (or "cores")."""
        found = {layer: self.capacity(layer, sizes, load, target) for layer in LAYERS}
        found["cores"] = self.machine_capacity(sizes, load, target)
        weakest = min(found, key=lambda name: found[name])
        return found[weakest], weakest

    # Sizes for a load

    def need(self, layer: str, sizes: Sizes, load: Load, target: float, count_max: int = COUNT_MAX) -> Need:
        """Return the smallest count of a layer that keeps its busiest slice to `target` (0 to 1).

        sizes: of the other layers.
        """
        if layer == MATCHER:
            return self.grid_need(self.grids(Bounds(most=count_max), load), load, target)
        rate, skew = load.publications_per_s, self.skew(layer, 2)
        one, two = (rate * self.seconds(layer, {**sizes, layer: count}, load) for count in (1, 2))
        shared = 2 * (one - two)
        fixed = one - shared
        names = PLURAL[layer]
        if one <= target:
            return Need(1, _keep(1, one, load, target))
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
        return Need(count, _keep(count, skew * (fixed + shared / count), load, target))

    def grids(self, bounds: Bounds, load: Load) -> list[Grid]:
        """Return the matcher grids that are worth their processes at a load, smallest first."""
        return efficient_grids(bounds, lambda partitions: self.work(partitions, load))

    def grid_need(self, grids: Sequence[Grid], load: Load, target: float) -> Need:
        """Return the first of these grids that keeps its busiest matcher to `target` (0 to 1)."""
        for grid in grids:
            busy = self.utilisation(MATCHER, grid.sizes, load)
            if busy <= target + 1e-9:
                return Need(grid.size, _keep(1 if grid.size == 1 else grid, busy, load, target), grid)
        return Need(
            None,
            f"the largest grid that is allowed, {grid}, would be {busy:.0%} busy with {_words(load)}, "
            f"{target:.0%} is the target",
        )

    def plan(
        self,
        load: Load,
        targets: Mapping[str, float] | float,
        count_max: Mapping[str, int] | None = None,
        grids: Sequence[Grid] = (),
    ) -> dict[str, Need]:
        """Return what each layer needs for a load; a layer that cannot do it has the count None.

        Matchers first, as access points and exit points pay for each partition.

        targets: for all layers, or of each.
        grids:   those that matchers may have; by default all that are worth their processes.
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
        """Return the count of matchers with the greatest capacity, the others as they are; the least of equals.

        Matchers are added as copies if `sizes` names the partitions, else as partitions.
        """
        step = sizes.get(PARTITIONS, 1)
        counts = range(step, max(count_max, sizes[MATCHER]) + 1, step)
        found = {count: self.whole({**sizes, MATCHER: count}, load) for count in counts}
        best = min(found, key=lambda count: (-round(found[count][0], 6), count))
        capacity = found[best][0]
        if best == counts[-1]:
            return Need(best, f"up to {best} each matcher adds capacity")
        after = found[best + step][1]
        limit = "the cores that all slices share" if after == "cores" else f"the {PLURAL[after]}"
        return Need(
            best,
            f"{best} carry {capacity:,.0f} publications/s; with more, {limit} would carry less or no more than that",
        )

    # How sure the model is

    def seen(self, layer: str) -> int:
        """Return how many observations of a layer there were."""
        return self._fits[layer].seen

    def deviation(self, layer: str, sizes: Sizes, load: Load) -> float:
        """Return the standard deviation of `seconds`."""
        row = [*terms(layer, sizes, load), 0.0]
        return self._fits[layer].deviation(row) * max(1.0, math.sqrt(self._misfits[layer]))

    def confidence(self, layer: str, sizes: Sizes, load: Load) -> Confidence:
        """Return what a prediction for the layer at a size rests on."""
        fit = self._fits[layer]
        expected = self.seconds(layer, sizes, load)
        off = self.deviation(layer, sizes, load)
        error = off / expected if expected > 0 else math.inf
        here = size_key(sizes) in fit.cells
        words = "nothing was measured yet: these are the figures of another machine"
        if self.told:
            words += ", with what a summary of interest leads to expect of matching (the prior)"
        if fit.seen:
            where = "this one among them" if here else "not at this one"
            count = len(fit.cells)
            times = "1 observation" if fit.seen == 1 else f"{fit.seen:,} observations"
            words = f"{times} at {count} size{'' if count == 1 else 's'}, {where}; "
            words += (
                f"off by about {error:.0%}" if error <= VAGUE else "work cannot be told from wake-ups at these rates"
            )
        return Confidence(fit.seen, len(fit.cells), error, words)


def _keep(slices: int | Grid, busy: float, load: Load, target: float) -> str:
    if slices == 1:
        return f"one takes {busy:.0%} of its time for {_words(load)}"
    return f"{slices} keep the busiest at {busy:.0%} for {_words(load)}, {target:.0%} is the target"


def _words(load: Load) -> str:
    changes = f" and {load.changes_per_s:,.0f} subscription changes/s" if load.changes_per_s >= LEAST_RATE else ""
    return f"{load.publications_per_s:,.0f} publications/s{changes}"
