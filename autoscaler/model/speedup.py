"""Measured speed-up, efficiency and Karp-Flatt metric of the matcher layer at each size.

    S(m) = capacity with m matchers / capacity with one       E(m) = S/m       e(m) = (1/S - 1/m) / (1 - 1/m)

e is the fraction of the work that matchers cannot share. A constant e indicates serial work. An e that rises with m
indicates overhead, here from sending each publication to all partitions (Karp and Flatt, CACM 33, 1990; see also Figure
12 of the E-SilboPS paper).

The baseline is one matcher with the same other layers and a similar subscription count. If that was never measured, the
capacity model predicts it. Different grids of m matchers are tracked separately.
"""

from dataclasses import dataclass
from typing import Final

from autoscaler.grid import PARTITIONS
from autoscaler.inputs.signals import LAYERS
from autoscaler.model.capacity import CapacityModel, Observation, size_key
from autoscaler.model.costs import Load, wakes
from cluster.messages import MATCHER

RECENT: Final = 0.01
"""Weight of one observation in the moving averages of load and utilisation kept for each cluster size."""

MAX_SIZES: Final = 64
"""Maximum number of cluster sizes tracked. The one with the fewest observations is evicted first."""

ALIKE: Final = 0.25
"""Maximum relative difference in subscription count for two measurements to be comparable."""


@dataclass
class _Measured:
    """Moving averages of the measurements at one cluster size."""

    load: Load
    shares: dict[str, float]
    """Per layer, the utilisation of the busiest process, excluding the cost of waking from idle."""
    observations: int = 0

    @property
    def capacity(self) -> float:
        """The publication rate that would saturate the cluster's busiest process."""
        busiest = max(self.shares.values())
        return self.load.publications_per_s / busiest if busiest > 0 else float("inf")


@dataclass(frozen=True)
class SizeResult:
    """The capacity (publications per second) and the speed-up of one cluster size."""

    sizes: dict[str, int]
    subscriptions: float
    observations: int
    capacity: float
    speedup: float
    efficiency: float
    karp_flatt: float | None
    """The Karp-Flatt metric: the fraction of the work that matchers cannot share. None for a single matcher."""
    base: str
    """Whether the single-matcher baseline was "measured" or "predicted"."""


def karp_flatt(speedup: float, processors: float) -> float | None:
    """Return the Karp-Flatt serial fraction for a speed-up, or None for a single processor."""
    if processors <= 1 or speedup <= 0:
        return None
    return (1 / speedup - 1 / processors) / (1 - 1 / processors)


class Speedups:
    """Tracks the measured capacity of each cluster size, and derives speed-ups from it."""

    def __init__(self) -> None:
        self._measured: dict[tuple[int, ...], _Measured] = {}

    def observe(self, seen: Observation, model: CapacityModel) -> None:
        """Record one interval's measurements. Ignored unless all layers were measured."""
        if len(seen.busiest) < len(LAYERS):
            return
        values, busy = model.coefficients(), seen.busiest
        woken = {layer: values[layer]["w"] * wakes(layer, seen.sizes, seen.load, busy[layer]) for layer in LAYERS}
        shares = {layer: max(0.0, busy[layer] - woken[layer]) for layer in LAYERS}
        key = size_key(seen.sizes)
        held = self._measured.get(key)
        if held is None:
            if len(self._measured) >= MAX_SIZES:
                del self._measured[min(self._measured, key=lambda key: self._measured[key].observations)]
            held = self._measured[key] = _Measured(seen.load, shares)
        held.observations += 1
        weight = max(RECENT, 1 / held.observations)
        held.load = Load(*(old + weight * (new - old) for old, new in zip(held.load, seen.load, strict=True)))
        for layer, share in shares.items():
            held.shares[layer] += weight * (share - held.shares[layer])

    def results(self, model: CapacityModel) -> list[SizeResult]:
        """Return the capacity and speed-up of each measured cluster size, smallest first."""
        results = []
        for key, measured in sorted(self._measured.items()):
            sizes = dict(zip((*LAYERS, PARTITIONS), key, strict=True))
            single = {**sizes, MATCHER: 1}
            baseline = self._measured.get(size_key(single))
            near = baseline is not None and _alike(baseline.load.subscriptions, measured.load.subscriptions)
            base = baseline.capacity if near and baseline is not None else model.whole(single, measured.load)[0]
            count, capacity = sizes[MATCHER], measured.capacity
            speedup = capacity / base if base > 0 else float("inf")
            results.append(
                SizeResult(
                    sizes,
                    measured.load.subscriptions,
                    measured.observations,
                    capacity,
                    speedup,
                    speedup / count,
                    karp_flatt(speedup, count),
                    "measured" if near else "predicted",
                )
            )
        return results


def _alike(one: float, other: float) -> bool:
    return abs(one - other) <= ALIKE * max(one, other)
