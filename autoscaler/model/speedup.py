"""What more matchers gain: speed-up, efficiency and the Karp-Flatt metric, from measurements at each size.

    S(m) = capacity with m matchers / capacity with one       E(m) = S/m       e(m) = (1/S - 1/m) / (1 - 1/m)

e is the part of the work that cannot be divided among matchers. If e stays the same as m grows, that part is serial. If
e rises with m, it is overhead, here that of sending each publication to all partitions (Karp and Flatt, CACM 33,
1990; the E-SilboPS paper explains its Figure 12 in this way).

m matchers are compared with a single one beside the same other layers and with about as many subscriptions. If that was
never measured, the capacity model predicts it, and the result says so. Each grid of m matchers is a size of its own.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from autoscaler.grid import PARTITIONS
from autoscaler.inputs.signals import LAYERS
from autoscaler.model.capacity import CapacityModel, Observation, size_key
from autoscaler.model.costs import Load, wakes
from cluster.messages import MATCHER

RECENT: Final = 0.01
"""Weight of one observation in a size's running means."""

MAX_SIZES: Final = 64
"""Sizes kept; beyond, the one with the fewest observations is removed."""

ALIKE: Final = 0.25
"""Measurements at two sizes are compared if their numbers of subscriptions differ by no more than this share."""


@dataclass
class _Measured:
    """Running means at one size.

    shares: by layer, the share of its time that the busiest slice works, without wake-ups.
    """

    load: Load
    shares: dict[str, float]
    observations: int = 0

    @property
    def capacity(self) -> float:
        """Publications a second at which the busiest slice of the cluster would have no time left."""
        busiest = max(self.shares.values())
        return self.load.publications_per_s / busiest if busiest > 0 else float("inf")


@dataclass(frozen=True)
class Figures:
    """What the cluster achieves at one size; capacity in publications a second.

    karp_flatt: None for one matcher. base: "measured" or "predicted", the single matcher it is compared with.
    """

    sizes: dict[str, int]
    subscriptions: float
    observations: int
    capacity: float
    speedup: float
    efficiency: float
    karp_flatt: float | None
    base: str


def karp_flatt(speedup: float, processors: float) -> float | None:
    """Return the serial part that follows from a speed-up with this many processors; None for a single one."""
    if processors <= 1 or speedup <= 0:
        return None
    return (1 / speedup - 1 / processors) / (1 - 1 / processors)


class Speedups:
    """Measured capacities by size. `observe` takes in measurements, `figures` returns what follows from them."""

    def __init__(self) -> None:
        self._measured: dict[tuple[int, ...], _Measured] = {}

    def observe(self, seen: Observation, model: CapacityModel) -> None:
        """Take in the measurements of an interval; without effect if those of a layer are missing."""
        if len(seen.busiest) < len(LAYERS):
            return
        values = model.coefficients()
        woken = {layer: values[layer]["w"] * wakes(layer, seen.sizes, seen.load) for layer in LAYERS}
        shares = {layer: max(0.0, seen.busiest[layer] - woken[layer]) for layer in LAYERS}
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

    def figures(self, model: CapacityModel) -> list[Figures]:
        """Return what each measured size achieved, ascending by sizes."""
        found = []
        for key, held in sorted(self._measured.items()):
            sizes = dict(zip((*LAYERS, PARTITIONS), key, strict=True))
            single = {**sizes, MATCHER: 1}
            other = self._measured.get(size_key(single))
            near = other is not None and _alike(other.load.subscriptions, held.load.subscriptions)
            base = other.capacity if near and other is not None else model.whole(single, held.load)[0]
            count, capacity = sizes[MATCHER], held.capacity
            speedup = capacity / base if base > 0 else float("inf")
            found.append(
                Figures(
                    sizes,
                    held.load.subscriptions,
                    held.observations,
                    capacity,
                    speedup,
                    speedup / count,
                    karp_flatt(speedup, count),
                    "measured" if near else "predicted",
                )
            )
        return found


def predicted(model: CapacityModel, sizes: dict[str, int], load: Load) -> Figures:
    """Return what the model expects of a size, measured or not."""
    capacity, _ = model.whole(sizes, load)
    base, _ = model.whole({**sizes, MATCHER: 1}, load)
    count = sizes[MATCHER]
    speedup = capacity / base
    return Figures(
        dict(sizes), load.subscriptions, 0, capacity, speedup, speedup / count, karp_flatt(speedup, count), "predicted"
    )


def _alike(one: float, other: float) -> bool:
    return abs(one - other) <= ALIKE * max(one, other)
