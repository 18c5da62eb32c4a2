"""A queueing model of the cluster, for closed-loop tests and `kittiwake autoscaler replay`.

`Queues` models the layers as a pipeline with a backlog before each layer. `Resizing` models one resize at a time,
during which the old sizes stay in effect.

The model omits individual publications (latency near saturation is an estimate), backpressure on publishers, and the
work that a resize causes.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import numpy as np
from numpy.typing import NDArray

from autoscaler.grid import grid_of
from autoscaler.inputs.signals import DELAY_BOUNDS_MS, LAYERS, Histogram, SliceSignals
from autoscaler.model.costs import Load
from cluster.messages import CONNECTION_POINT, MATCHER

NEARLY_ALL: Final = 0.999
"""The cap on utilisation in the queueing formula, which divides by 1 - utilisation. Excess load becomes backlog."""

WORK_MS: Final = 0.5
"""Mean latency of a nearly idle layer, measured at 1,000 publications per second."""

BOUNDS: Final = np.array(DELAY_BOUNDS_MS)

Floats = NDArray[np.float64]

LEAST_CAPACITY: Final = 1e-12


@dataclass
class Queues:
    """The simulated backlog of publications before each layer."""

    waiting: dict[str, float] = field(default_factory=lambda: dict.fromkeys(LAYERS, 0.0))

    def step(self, seconds: float, rate: float, capacities: Mapping[str, float]) -> Passed:
        """Simulate `seconds` of input at `rate`. The rate and the capacities are in publications per second."""
        through, waits = {}, {}
        for layer in LAYERS:
            capacity = max(capacities[layer], LEAST_CAPACITY)
            before = self.waiting[layer]
            done = min(before + rate * seconds, capacity * seconds)
            after = max(0.0, before + rate * seconds - done)
            self.waiting[layer] = after
            waits[layer] = (before / capacity, after / capacity)
            rate = through[layer] = done / seconds
        return Passed(through, waits)


@dataclass(frozen=True)
class Passed:
    """Each layer's throughput and queueing delay in one simulation step.

    `waits` holds the delay in seconds at the start and at the end of the step.
    """

    through: dict[str, float]
    waits: dict[str, tuple[float, float]]

    @property
    def wait_s(self) -> tuple[float, float]:
        """The total queueing time of all layers, at the start and at the end of the step."""
        return sum(begin for begin, _ in self.waits.values()), sum(end for _, end in self.waits.values())


@dataclass
class Resizing:
    """The simulated cluster's layer sizes and partition count, and the resize in progress."""

    sizes: dict[str, int]
    epoch: int = 1
    targets: dict[str, int] = field(default_factory=dict)
    began_s: float = 0.0
    ends_s: float = -math.inf
    placement_s: float | None = None

    @property
    def slices(self) -> dict[str, int]:
        """The layer sizes, without the partition count."""
        return {layer: self.sizes[layer] for layer in LAYERS}

    @property
    def running(self) -> bool:
        return bool(self.targets)

    def begin(self, now_s: float, targets: Mapping[str, int], seconds: float) -> bool:
        """Start a resize that takes `seconds`. Return False if another is in progress or nothing would change."""
        changes = {layer: count for layer, count in targets.items() if count != self.sizes[layer]}
        if self.running or not changes:
            return False
        self.targets, self.began_s, self.ends_s = changes, now_s, now_s + seconds
        return True

    def advance(self, now_s: float) -> bool:
        """Advance the clock. Return True if a resize finished; `placement_s` then holds its duration."""
        self.placement_s = None
        if not self.targets or now_s < self.ends_s:
            return False
        self.sizes.update(self.targets)
        self.epoch += 1
        self.placement_s = self.ends_s - self.began_s
        self.targets = {}
        return True


def slice_of(layer: str, slot: int, sizes: Mapping[str, int], load: Load) -> SliceSignals:
    """Return simulated metrics for a process with an even share of the load. The caller adds the utilisation."""
    if layer != MATCHER:
        rate = load.publications_per_s / sizes[layer]
        mqtt = rate * (1 + load.notifications_per_publication) * load.mqtt_share if layer == CONNECTION_POINT else None
        return SliceSignals(layer=layer, slot=slot, publications_per_s=rate, mqtt_per_s=mqtt)
    grid = grid_of(sizes)
    return SliceSignals(
        layer=layer,
        slot=slot,
        partition=slot % grid.partitions,
        publications_per_s=load.publications_per_s / grid.copies,
        subscriptions=round(load.subscriptions / grid.partitions),
        changes_per_s=load.changes_per_s / grid.partitions,
    )


def silenced(one: SliceSignals) -> SliceSignals:
    """Return this process's metrics with all values missing, as if it had not reported."""
    return SliceSignals(layer=one.layer, slot=one.slot, partition=one.partition)


def delays(utilisations: Sequence[float], wait_s: tuple[float, float], count: int) -> Histogram:
    """Return a simulated latency histogram of `count` notifications.

    Latency is exponentially distributed, and each layer adds WORK_MS / (1 - utilisation) to its mean, as in an M/M/1
    queue. The backlog adds a wait that changes linearly from `wait_s[0]` to `wait_s[1]`.
    """
    mean = sum(WORK_MS / (1 - min(use, NEARLY_ALL)) for use in utilisations)
    remaining_ms = np.maximum(BOUNDS[:, None] - _sampled_waits_ms(wait_s)[None, :], 0.0)  # shape (bounds, waits)
    return histogram_from(count, (1 - np.exp(-remaining_ms / mean)).mean(axis=1).tolist())


def histogram_from(count: int, below: Sequence[float]) -> Histogram:
    """Build a histogram of `count` samples from the cumulative fraction at each bucket bound."""
    counts, done = [], 0
    for share in below:
        upto = max(done, min(count, round(count * share)))
        counts.append(upto - done)
        done = upto
    return (*counts, count - done)


def shifted_distribution(counts: Histogram, wait_s: tuple[float, float], extra_ms: float) -> list[float]:
    """Shift a latency histogram by an extra delay, and return its cumulative distribution.

    The result is the fraction of samples below each bucket bound. The added latency is a wait that changes linearly
    from `wait_s[0]` to `wait_s[1]`, plus an exponentially distributed time with mean `extra_ms`. Samples are assumed to
    be uniform within a bucket.
    """
    # The histogram is shifted by every sum of a sampled wait and a quantile of the exponential time, and the results
    # are averaged. `below` has the shape (bounds, shifts). One quantile suffices for a negligible `extra_ms`.
    parts = 16 if extra_ms > 0.1 else 1
    quantiles_ms = -extra_ms * np.log(1 - (np.arange(parts) + 0.5) / parts)
    shifts_ms = (_sampled_waits_ms(wait_s)[:, None] + quantiles_ms[None, :]).ravel()
    cumulative = np.concatenate(([0.0], np.cumsum(counts[:-1]) / max(sum(counts), 1)))
    below = np.interp(BOUNDS[:, None] - shifts_ms[None, :], np.concatenate(([0.0], BOUNDS)), cumulative, left=0.0)
    return [float(share) for share in below.mean(axis=1)]


def _sampled_waits_ms(wait_s: tuple[float, float]) -> Floats:
    """Return evenly spaced waits between `wait_s[0]` and `wait_s[1]`, in milliseconds."""
    begin, end = (1e3 * wait for wait in wait_s)
    parts = 8 if abs(end - begin) > 1 else 1
    return begin + (end - begin) * (np.arange(parts) + 0.5) / parts
