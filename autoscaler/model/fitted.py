"""Adapts the capacity model to the decider: implements `Capacity` of `decision.py`.

The decider does not know how many notifications a publication causes; the running mean of the past is used.
Subscription changes are expected to go on as in the last few intervals.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Final

from autoscaler.decision import Prediction, Sizing
from autoscaler.grid import Grid, Work
from autoscaler.inputs.signals import Signals
from autoscaler.model.capacity import LEAST_RATE, CapacityModel, Confidence, observation
from autoscaler.model.costs import Interest, Load, prior
from autoscaler.model.speedup import Figures, Speedups, karp_flatt

LEAST_OBSERVATIONS: Final = 5
"""Nothing is predicted for a layer before so many intervals were observed."""

OFF_POINTS: Final = 0.1
OFF_SHARE: Final = 0.3
"""A predicted utilization may be off by so much, or by this share of itself (standard deviation)."""

RECENT: Final = 0.02
"""Weight of one interval in the running mean of notifications for each publication."""

CHANGE_INTERVALS: Final = 10
"""Intervals in the mean of subscription changes: few, so that the initial subscribing soon stops counting."""

GAIN: Final = 0.01
"""More slices help if they raise the capacity by at least this share."""


class FittedCapacity:
    """Learns from signals.

    interest: what to expect before anything is measured, see `costs.prior`.
    cores:    cores that all slices share; None if each has its own.
    """

    def __init__(self, interest: Interest | None = None, *, cores: float | None = None) -> None:
        self.model = CapacityModel(prior(interest), cores=cores, told=interest is not None)
        self.speedups = Speedups()
        self._notifications: float | None = None
        self._changes: deque[float] = deque(maxlen=CHANGE_INTERVALS)

    def observe(self, now_s: float, signals: Signals) -> None:
        """Learn from one interval; one with a transition or without a rate teaches nothing."""
        if not signals.transition and (changes := signals.changes_per_s) is not None:
            self._changes.append(changes)
        seen = observation(signals)
        if seen is None:
            return
        if signals.publications_per_s:
            each, mean = seen.load.notifications_per_publication, self._notifications
            self._notifications = each if mean is None else mean + RECENT * (each - mean)
        self.model.observe(seen)
        self.speedups.observe(seen, self.model)

    def load(self, rate: float, subscriptions: int) -> Load:
        """Return the load of so many publications a second, with the notifications and changes that were seen."""
        changes = sum(self._changes) / max(len(self._changes), 1)
        return Load(max(rate, LEAST_RATE), subscriptions, self._notifications or 0.0, changes)

    def work(self, partitions: int, rate: float, subscriptions: int) -> Work:
        """Return the best estimate of a matcher's work, however unsure the model is."""
        return self.model.work(partitions, self.load(rate, subscriptions))

    def knows(self, layer: str, sizes: Mapping[str, int], load: Load) -> bool:
        """Tell whether a prediction for these sizes at this load is exact enough to be used.

        It is not while work and wake-ups cannot be told apart, or far from the sizes that were observed. The decider
        then uses what it measures alone.
        """
        if self.model.seen(layer) < LEAST_OBSERVATIONS:
            return False
        rate, skew = load.publications_per_s, self.model.skew(layer, sizes[layer])
        off = rate * skew * self.model.deviation(layer, sizes, load)
        return off <= max(OFF_POINTS, OFF_SHARE * self.model.utilisation(layer, sizes, load))

    def predict(
        self, layer: str, size: int, rate: float, subscriptions: int, sizes: Mapping[str, int]
    ) -> Prediction | None:
        """Say what the layer would be like with `size` slices; utilization is what its busiest slice would report."""
        then, load = {**sizes, layer: size}, self.load(rate, subscriptions)
        if not self.knows(layer, then, load):
            return None
        capacity = self.model.capacity(layer, then, load)
        single = self.model.capacity(layer, {**sizes, layer: 1}, load)
        speedup = capacity / single if 0 < single < float("inf") else 1.0
        woken = self.model.busy(layer, then, load) - self.model.seconds(layer, then, load) * load.publications_per_s
        return Prediction(
            size=size,
            utilization=self.model.utilisation(layer, then, load) + woken,
            capacity_per_s=capacity,
            speedup=speedup,
            efficiency=speedup / size,
            karp_flatt=karp_flatt(speedup, size),
        )

    def best_size(
        self,
        layer: str,
        rate: float,
        subscriptions: int,
        sizes: Mapping[str, int],
        utilization: float,
        limit: int,
        grids: Sequence[Grid] = (),
    ) -> Sizing | None:
        """Say how many slices hold the utilization at that rate; wake-ups are not counted, as they make room."""
        load = self.load(rate, subscriptions)
        if not self.knows(layer, sizes, load):
            return None
        if grids:
            need = self.model.grid_need(grids, load, utilization)
            steps = [{**sizes, **grid.sizes} for grid in grids]
        else:
            need = self.model.need(layer, sizes, load, utilization, limit)
            steps = [{**sizes, layer: size} for size in range(1, limit + 1)]
        if need.count is not None:
            return Sizing(size=need.count, best=need.count, reason=need.reason)
        return Sizing(size=None, best=self._useful(layer, steps, load), reason=need.reason)

    def can_help(
        self, layer: str, rate: float, subscriptions: int, sizes: Mapping[str, int], grown: Mapping[str, int]
    ) -> bool | None:
        """Return whether the layer carries more at the sizes `grown` than at `sizes`."""
        load = self.load(rate, subscriptions)
        if not self.knows(layer, sizes, load):
            return None
        return self.model.capacity(layer, grown, load) > self.model.capacity(layer, sizes, load) * (1 + GAIN)

    def rests_on(self, layer: str, rate: float, subscriptions: int, sizes: Mapping[str, int]) -> str:
        """Return what the layer's figures at these sizes rest on, as a sentence."""
        load = self.load(rate, subscriptions)
        words = self.model.confidence(layer, sizes, load).words
        if self.model.seen(layer) and not self.knows(layer, sizes, load):
            return f"{words}; too unsure to size by"
        return words

    def confidence(self, layer: str, rate: float, subscriptions: int, sizes: Mapping[str, int]) -> Confidence:
        """Return what the layer's figures at these sizes rest on."""
        return self.model.confidence(layer, sizes, self.load(rate, subscriptions))

    def figures(self) -> list[Figures]:
        """Return speed-up, efficiency and Karp-Flatt e measured at each size that was had."""
        return self.speedups.figures(self.model)

    def _useful(self, layer: str, steps: Sequence[Mapping[str, int]], load: Load) -> int:
        """Return the layer's size at the first of these ascending sizes after which the next gains next to nothing."""
        for sizes, grown in itertools.pairwise(steps):
            if self.model.capacity(layer, grown, load) <= self.model.capacity(layer, sizes, load) * (1 + GAIN):
                return sizes[layer]
        return steps[-1][layer]
