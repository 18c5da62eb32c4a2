"""Builders of signals and scaling policies for autoscaler tests, with defaults for the values a test omits."""

from collections.abc import Mapping
from typing import Any

import msgspec

from autoscaler.decider import Decider
from autoscaler.decision import Decision, Prediction, Sizing
from autoscaler.grid import Work
from autoscaler.inputs.signals import BUCKETS, DELAY_BOUNDS_MS, LAYERS, Histogram, Signals, SliceSignals, Spread
from autoscaler.policy import ScalingPolicy

SIZES = dict.fromkeys(LAYERS, 1)


def policy(**parts: Any) -> ScalingPolicy:
    """Return a policy without delays, windows or step limits; by default it scales the matchers on one trigger."""
    document: dict[str, Any] = {
        "apiVersion": "kittiwake/v1",
        "kind": "ScalingPolicy",
        "metadata": {"name": "test"},
        "evaluate_interval_s": 1,
        "look_back_period_s": 1,
        "guards": {"warmup_s": 0},
        "layers": {"matcher": layer()},
    }
    return msgspec.convert(document | parts, ScalingPolicy)


def layer(*triggers: dict[str, Any], **parts: Any) -> dict[str, Any]:
    """Return a layer's policy section. The default targets utilization 0.5 with 1 to 10 replicas and no delay."""
    return {
        "min_replicas": 1,
        "max_replicas": 10,
        "triggers": list(triggers) or [{"type": "utilization", "target": 0.5}],
        "upscale_delay_s": 0,
        "downscale_delay_s": 0,
        "behavior": {
            "scale_up": {"policies": []},
            "scale_down": {"stabilization_window_s": 0, "policies": []},
        },
    } | parts


def histogram(**counts: int) -> Histogram:
    """Build a latency histogram: `histogram(ms_50=3)` holds three samples of 50 ms."""
    row = [0] * BUCKETS
    for name, count in counts.items():
        value = float(name.removeprefix("ms_"))
        place = next((at for at, bound in enumerate(DELAY_BOUNDS_MS) if value <= bound), BUCKETS - 1)
        row[place] += count
    return tuple(row)


def seen(sizes: Mapping[str, int] | None = None, *, busy: Mapping[str, Any] | None = None, **parts: Any) -> Signals:
    """Build autoscaler signals. Each metric is one value for all slices of a layer, or a list with one per slice.

    `busy` (utilization), `backlog`, `match`, `held` and `connected` are keyed by layer. `sizes` counts all processes.
    `partitions` is the number of matcher partitions, 1 by default.
    """
    sizes = {**SIZES, **(sizes or {})}
    partitions = parts.pop("partitions", 1)
    columns = {
        "partition": {"matcher": [slot % partitions for slot in range(sizes["matcher"])]},
        "useful_share": busy or {},
        "backlog_messages": parts.pop("backlog", {}),
        "match_ms": parts.pop("match", {}),
        "subscriptions": parts.pop("held", {}),
        "connections": parts.pop("connected", {}),
        "rss_bytes": parts.pop("resident", {}),
        "write_ms": parts.pop("write_ms", {}),
        "mqtt_per_s": parts.pop("mqtt", {}),
        "divided_per_s": parts.pop("divided", {}),
    }

    def of(values: Mapping[str, Any], layer: str, slot: int) -> Any:
        value = values.get(layer)
        return value[slot] if isinstance(value, list) else value

    slices = tuple(
        SliceSignals(layer=name, slot=slot, **{column: of(values, name, slot) for column, values in columns.items()})
        for name in LAYERS
        for slot in range(sizes[name])
    )
    return Signals(**{"interval_s": 1.0, "epoch": 1, "sizes": sizes, "slices": slices} | parts)


def spread(least: float, most: float, count: int = 100) -> Spread:
    """Return a distribution of per-publication times between `least` and `most`."""
    return Spread(count, least, most, (least + most) / 2)


class Unknowing:
    """A stub capacity model with too little data to make predictions."""

    def observe(self, now_s: float, signals: Signals) -> None:
        """Ignore the sample."""

    def predict(self, layer: str, size: int, rate: float, subscriptions: int, sizes: Mapping[str, int]) -> Any:
        """Not known."""

    def best_size(self, layer: str, rate: float, subscriptions: int, sizes: Mapping[str, int], *rest: Any) -> Any:
        """Not known."""

    def work(self, partitions: int, rate: float, subscriptions: int) -> Work:
        """Model four partitions as twice the throughput of one, with no subscription changes."""
        return Work(partitions**-0.5, 0.0)

    def rests_on(self, layer: str, rate: float, subscriptions: int, sizes: Mapping[str, int]) -> str:
        return "3 observations at 1 size, including this size; off by about 80%; too uncertain to use"


class Knowing(Unknowing):
    """A stub capacity model: a layer saturates at `capacities[size - 1]` publications per second.

    `only` restricts the model to one layer (None for all). `reason` is the reason reported with its sizing.
    """

    def __init__(self, *capacities: float, only: str | None = None, reason: str = "as told") -> None:
        self.capacities = capacities
        self.only = only
        self.reason = reason
        self.observed: list[Signals] = []

    def observe(self, now_s: float, signals: Signals) -> None:
        self.observed.append(signals)

    def predict(
        self, layer: str, size: int, rate: float, subscriptions: int, sizes: Mapping[str, int]
    ) -> Prediction | None:
        if self.only not in (None, layer):
            return None
        capacity = self.capacities[min(size, len(self.capacities)) - 1]
        speedup = capacity / self.capacities[0]
        return Prediction(
            size=size,
            utilization=rate / capacity,
            capacity_per_s=capacity,
            speedup=speedup,
            efficiency=speedup / size,
        )

    def rests_on(self, layer: str, rate: float, subscriptions: int, sizes: Mapping[str, int]) -> str:
        if self.only in (None, layer):
            return "430 observations at 2 sizes, including this size; off by about 4%"
        return super().rests_on(layer, rate, subscriptions, sizes)

    def best_size(
        self, layer: str, rate: float, subscriptions: int, sizes: Mapping[str, int], *rest: Any
    ) -> Sizing | None:
        utilization, limit, _ = rest
        within = [
            size for size in range(1, limit + 1) if self.predict(layer, size, rate, 0, sizes).utilization <= utilization
        ]  # type: ignore[union-attr]
        best = max(range(1, len(self.capacities) + 1), key=lambda size: self.capacities[size - 1])
        return Sizing(best=within[0] if within else best, reason=self.reason)


class Foreseeing:
    """A stub forecast that returns preset values."""

    def __init__(self, rate: float | None = None, **floors: int) -> None:
        self.rate = rate
        self.floor = floors
        self.horizons: list[float] = []

    def observe(self, now_s: float, rate: float | None) -> None:
        """Ignore the sample."""

    def rate_ahead(self, now_s: float, horizon_s: float) -> float | None:
        self.horizons.append(horizon_s)
        return self.rate

    def floors(self, now_s: float, horizon_s: float) -> dict[str, int]:
        return self.floor


def decider(made: ScalingPolicy, capacity: Any = None, forecast: Any = None) -> Decider:
    """Return a decider for the policy, by default without capacity data or a forecast."""
    return Decider(made, capacity or Unknowing(), forecast or Foreseeing())


def targets(made: Decider, *rows: tuple[float, Signals]) -> dict[str, int]:
    """Feed the (time, signals) rows to the decider and return the target sizes after the last row."""
    found: Decision | None = None
    for now_s, signals in rows:
        found = made.decide(now_s, signals)
    assert found is not None
    return found.targets
