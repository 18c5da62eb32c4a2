"""Simulates a cluster at other sizes with the capacity model, for closed-loop tests and for `autoscaler replay`.

`Queues` are the layers in a row: publications that come faster than a layer processes them wait before it, and the next
layer gets fewer. `Resizing` is a change of size, one at a time; until it is done the old sizes serve.

Not simulated: single publications (so delays near saturation are an estimate), publishers that are slowed down when the
cluster is full, and the work of a change of size.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import numpy as np
from numpy.typing import NDArray

from autoscaler.grid import grid_of
from autoscaler.inputs.signals import DELAY_BOUNDS_MS, LAYERS, Histogram, SliceSignals
from autoscaler.model.costs import Load
from cluster.messages import MATCHER

NEARLY_ALL: Final = 0.999
"""The highest utilisation in the formula for waiting times; publications beyond it wait as a backlog."""

WORK_MS: Final = 0.5
"""Mean time of an idle layer, in ms: a wake-up and its turn on a core (bench/README.md, delay at 1,000 a second)."""

BOUNDS: Final = np.array(DELAY_BOUNDS_MS)

Floats = NDArray[np.float64]

LEAST_CAPACITY: Final = 1e-12


@dataclass
class Queues:
    """Publications that wait before each layer."""

    waiting: dict[str, float] = field(default_factory=lambda: dict.fromkeys(LAYERS, 0.0))

    def step(self, seconds: float, rate: float, capacities: Mapping[str, float]) -> Passed:
        """Let `rate` publications a second come for some seconds, at each layer's capacity (publications a second)."""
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
    """One step: publications a second that each layer did, and its wait (seconds) at the beginning and at the end."""

    through: dict[str, float]
    waits: dict[str, tuple[float, float]]

    @property
    def wait_s(self) -> tuple[float, float]:
        """The wait of all layers together, at the beginning and at the end."""
        return sum(begin for begin, _ in self.waits.values()), sum(end for _, end in self.waits.values())


@dataclass
class Resizing:
    """The sizes, with the number of partitions (`grid.PARTITIONS`), and the change of them that is under way."""

    sizes: dict[str, int]
    epoch: int = 1
    targets: dict[str, int] = field(default_factory=dict)
    began_s: float = 0.0
    ends_s: float = -math.inf
    placement_s: float | None = None

    @property
    def slices(self) -> dict[str, int]:
        """The sizes of the layers alone."""
        return {layer: self.sizes[layer] for layer in LAYERS}

    @property
    def running(self) -> bool:
        """An operation is under way."""
        return bool(self.targets)

    def begin(self, now_s: float, targets: Mapping[str, int], seconds: float) -> bool:
        """Start to go to `targets`, which takes so long; False (and nothing done) while another one is under way."""
        changes = {layer: count for layer, count in targets.items() if count != self.sizes[layer]}
        if self.running or not changes:
            return False
        self.targets, self.began_s, self.ends_s = changes, now_s, now_s + seconds
        return True

    def advance(self, now_s: float) -> bool:
        """Let time pass; True if an operation ended, whose time is then `placement_s` until the next call."""
        self.placement_s = None
        if not self.targets or now_s < self.ends_s:
            return False
        self.sizes.update(self.targets)
        self.epoch += 1
        self.placement_s = self.ends_s - self.began_s
        self.targets = {}
        return True


def slice_of(layer: str, slot: int, sizes: Mapping[str, int], load: Load) -> SliceSignals:
    """Return a slice with its even share of a load; the caller adds how busy it is."""
    if layer != MATCHER:
        return SliceSignals(layer=layer, slot=slot, publications_per_s=load.publications_per_s / sizes[layer])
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
    """Return what is known of a slice that does not report."""
    return SliceSignals(layer=one.layer, slot=one.slot, partition=one.partition)


def delays(utilisations: Sequence[float], wait_s: tuple[float, float], count: int) -> Histogram:
    """Return the delays of `count` notifications, as counts by bucket.

    Each layer adds WORK_MS / (1 - utilisation) on average (an M/M/1 queue's shape), together exponential; what waits as
    a backlog is added to all, growing or shrinking evenly from the begin to the end of the interval.
    """
    mean = sum(WORK_MS / (1 - min(use, NEARLY_ALL)) for use in utilisations)
    late = np.maximum(BOUNDS[:, None] - _even(wait_s)[None, :], 0.0)
    return spread_over(count, (1 - np.exp(-late / mean)).mean(axis=1).tolist())


def spread_over(count: int, below: Sequence[float]) -> Histogram:
    """Return `count` values as a histogram, given the share of them up to each bound."""
    counts, done = [], 0
    for share in below:
        upto = max(done, min(count, round(count * share)))
        counts.append(upto - done)
        done = upto
    return (*counts, count - done)


def later(counts: Histogram, wait_s: tuple[float, float], extra_ms: float) -> list[float]:
    """Return the share of values up to each bound when each comes later: by a wait that goes evenly from wait_s[0] to
    wait_s[1], and by an exponential time of mean extra_ms. Within a bucket values are taken as spread evenly.
    """
    parts = 16 if extra_ms > 0.1 else 1
    times = -extra_ms * np.log(1 - (np.arange(parts) + 0.5) / parts)
    starts = (_even(wait_s)[:, None] + times[None, :]).ravel()
    shares = np.concatenate(([0.0], np.cumsum(counts[:-1]) / max(sum(counts), 1)))
    upto = np.interp(BOUNDS[:, None] - starts[None, :], np.concatenate(([0.0], BOUNDS)), shares, left=0.0)
    return [float(share) for share in upto.mean(axis=1)]


def _even(wait_s: tuple[float, float]) -> Floats:
    """Return waits in ms that go evenly from the one to the other."""
    begin, end = (1e3 * wait for wait in wait_s)
    parts = 8 if abs(end - begin) > 1 else 1
    return begin + (end - begin) * (np.arange(parts) + 0.5) / parts
