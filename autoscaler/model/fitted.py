"""Trains the capacity model on live metrics, and answers the queries of scaling decisions.

The decider supplies only the publication rate and the subscription count. Notifications per publication and the rate of
subscription changes are moving averages of recent intervals.
"""

import itertools
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Final

from autoscaler.decision import Prediction, Sizing
from autoscaler.grid import Grid, Work
from autoscaler.inputs.signals import Signals
from autoscaler.model.capacity import LEAST_RATE, CapacityModel, observation
from autoscaler.model.costs import Interest, Load, prior
from autoscaler.model.speedup import SizeResult, Speedups, karp_flatt

LEAST_OBSERVATIONS: Final = 5
"""Minimum number of observed intervals before the model makes predictions for a layer."""

ABSOLUTE_ERROR_MAX: Final = 0.1
RELATIVE_ERROR_MAX: Final = 0.3
"""The largest acceptable error of a utilisation prediction, in absolute terms and relative to the prediction.

A prediction is used if it is within either limit.
"""

RECENT: Final = 0.02
"""Weight of one interval in the moving average of notifications per publication."""

CHANGE_INTERVALS: Final = 10
"""Number of metrics intervals over which the rate of subscription changes is averaged.

It is small, so that the burst of subscriptions at start-up soon drops out.
"""

GAIN: Final = 0.01
"""Minimum relative capacity increase for additional processes to count as helpful."""


class FittedCapacity:
    """A capacity model that is trained on the cluster's metrics. Predictions are None until it has enough data.

    In all methods, `rate` is in publications per second and `subscriptions` is the total over all partitions. `sizes`
    lists every layer and `grid.PARTITIONS`; a `size` argument overrides the layer's entry.

    Args:
        interest: A workload summary that sets the initial coefficients; see `costs.prior`.
    """

    def __init__(self, interest: Interest | None = None) -> None:
        self.model = CapacityModel(prior(interest), from_interest=interest is not None)
        self.speedups = Speedups()
        self._fan_out: float | None = None
        self._messages = self._mqtt_messages = 0.0  # decaying sums, so that quiet intervals weigh little
        self._changes: deque[float] = deque(maxlen=CHANGE_INTERVALS)

    def observe(self, now_s: float, signals: Signals) -> None:
        """Train the model on one interval's metrics, unless it has a resize or lacks a publication rate."""
        if not signals.transition and (changes := signals.changes_per_s) is not None:
            self._changes.append(changes)
        seen = observation(signals)
        if seen is None:
            return
        if signals.publications_per_s:
            each, mean = seen.load.notifications_per_publication, self._fan_out
            self._fan_out = each if mean is None else mean + RECENT * (each - mean)
            messages = signals.publications_per_s * (1 + each)
            self._messages += messages - RECENT * self._messages
            self._mqtt_messages += messages * seen.load.mqtt_share - RECENT * self._mqtt_messages
        self.model.observe(seen)
        self.speedups.observe(seen, self.model)

    @property
    def mqtt_share(self) -> float:
        """The fraction of the recent publications and notifications that were MQTT messages."""
        return self._mqtt_messages / self._messages if self._messages else 0.0

    def load(self, rate: float, subscriptions: int) -> Load:
        """Build the capacity model's input, taking its other fields from recent measurements."""
        changes = sum(self._changes) / max(len(self._changes), 1)
        return Load(max(rate, LEAST_RATE), subscriptions, self._fan_out or 0.0, changes, self.mqtt_share)

    def work(self, partitions: int, rate: float, subscriptions: int) -> Work:
        """Estimate how busy a matcher is with matching and with subscription changes, even without enough data."""
        return self.model.work(partitions, self.load(rate, subscriptions))

    def knows(self, layer: str, sizes: Mapping[str, int], load: Load) -> bool:
        """Return whether a prediction for these sizes and this load is accurate enough to use.

        The error is too large far from the observed sizes, or while the fit cannot separate work from wake-ups. The
        decider then relies on measurements alone.
        """
        if self.model.seen(layer) < LEAST_OBSERVATIONS:
            return False
        rate, skew = load.publications_per_s, self.model.skew(layer, sizes[layer])
        error = rate * skew * self.model.deviation(layer, sizes, load)
        return error <= max(ABSOLUTE_ERROR_MAX, RELATIVE_ERROR_MAX * self.model.utilisation(layer, sizes, load))

    def predict(
        self, layer: str, size: int, rate: float, subscriptions: int, sizes: Mapping[str, int]
    ) -> Prediction | None:
        """Predict the layer's performance with `size` processes. The utilisation includes waking from idle."""
        after, load = {**sizes, layer: size}, self.load(rate, subscriptions)
        if not self.knows(layer, after, load):
            return None
        capacity = self.model.capacity(layer, after, load)
        single = self.model.capacity(layer, {**sizes, layer: 1}, load)
        speedup = capacity / single if 0 < single < float("inf") else 1.0
        waking = self.model.busy(layer, after, load) - self.model.seconds(layer, after, load) * load.publications_per_s
        return Prediction(
            size=size,
            utilization=self.model.utilisation(layer, after, load) + waking,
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
        """Return the fewest processes that keep the layer at or below the target utilisation.

        The candidates are `grids` if given, and otherwise the sizes up to `limit`. The cost of waking from idle is
        ignored, because it decreases under load.
        """
        load = self.load(rate, subscriptions)
        if not self.knows(layer, sizes, load):
            return None
        if grids:
            need = self.model.grid_need(grids, load, utilization)
            steps = [{**sizes, **grid.sizes} for grid in grids]
        else:
            need = self.model.need(layer, sizes, load, utilization, limit)
            steps = [{**sizes, layer: size} for size in range(1, limit + 1)]
        best = self._largest_useful_size(layer, steps, load) if need.count is None else need.count
        return Sizing(best=best, reason=need.reason)

    def rests_on(self, layer: str, rate: float, subscriptions: int, sizes: Mapping[str, int]) -> str:
        """Return a sentence for the operator about the observations behind a layer's predictions."""
        load = self.load(rate, subscriptions)
        words = self.model.confidence(layer, sizes, load).words
        if self.model.seen(layer) and not self.knows(layer, sizes, load):
            return f"{words}; too uncertain to use"
        return words

    def results(self) -> list[SizeResult]:
        """Return the measured speed-up, efficiency and Karp-Flatt metric of each observed cluster size."""
        return self.speedups.results(self.model)

    def _largest_useful_size(self, layer: str, steps: Sequence[Mapping[str, int]], load: Load) -> int:
        """Return the size among the ascending `steps` beyond which more processes add almost no capacity."""
        for sizes, grown in itertools.pairwise(steps):
            if self.model.capacity(layer, grown, load) <= self.model.capacity(layer, sizes, load) * (1 + GAIN):
                return sizes[layer]
        return steps[-1][layer]
