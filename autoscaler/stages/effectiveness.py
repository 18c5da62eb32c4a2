"""Measures whether each scale-out helped, and blocks further load-driven growth of the layer if it did not.

The gain is the measured improvement divided by the improvement that the capacity model predicted (linear scaling if
there is no model). It is measured as the busiest slice's time per publication, because rate and latency also depend on
the input and the backlog. For a layer that is overloaded both before and after, it is measured as throughput.
For example, a time that falls from 100 to 90 us when 50 us was predicted is a gain of 10 / 50 = 0.2.

A gain below `min_gain` blocks growth for `block_s`. The duration doubles with each consecutive ineffective scale-out,
up to BLOCKS_MAX times. The backoff resets after an effective scale-out, when the rate, subscription count or size
changes by a factor of CHANGED, and when the layer shrinks or becomes overloaded.

Connection points are exempt: their load spreads gradually, and `triggers.useful_points` adds none unless it has. No
layer is blocked while clients are being moved, because the moves change its batches.
"""

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from autoscaler.grid import PARTITIONS
from autoscaler.policy import Guards
from autoscaler.stages.guards import GrowthLimit
from autoscaler.stages.triggers import BUSY, Scene
from cluster.messages import CONNECTION_POINT

BLOCKS_MAX = 16
"""The longest block after repeated ineffective scale-outs, as a multiple of the policy's `block_s`."""
CHANGED = 2.0  # the factor from which a rate, subscription count or size counts as different


class ScaleOutTrial(NamedTuple):
    """A scale-out from `size` to `grown` processes whose benefit has not been measured yet."""

    begun_s: float
    layer: str
    size: int
    grown: int
    before_s: float
    """The measured seconds per publication of the layer's busiest process before the scale-out."""
    predicted_s: float
    """The predicted seconds per publication of the layer's busiest process after the scale-out."""
    throughput: float | None
    """Publications processed per second before the scale-out, or None if the layer was not overloaded."""
    speedup: float
    """The factor by which the scale-out is predicted to increase throughput."""
    rate: float
    """Incoming publications per second before the scale-out."""


class Block(msgspec.Struct, frozen=True, kw_only=True):
    """A temporary block on growing a layer, imposed after a scale-out that did not help.

    `times` counts the consecutive ineffective scale-outs. The size and load are those at the start of the block.
    """

    since_s: float
    times: int
    size: int
    rate: float
    subscriptions: int | None = None
    overloaded: bool = False

    def lasts_s(self, first_s: float) -> float:
        """Return how long growth is blocked: `first_s`, doubled for each further ineffective scale-out."""
        return float(first_s * min(2 ** (self.times - 1), BLOCKS_MAX))


class Effectiveness:
    """Measures the gain of scale-outs, and blocks load-driven growth after ineffective ones."""

    def __init__(self, guards: Guards) -> None:
        self._guards = guards
        self._trials: dict[str, ScaleOutTrial] = {}
        self.blocks: dict[str, Block] = {}
        """The blocks by layer, including expired ones. They survive restarts."""

    def begin(self, now_s: float, layer: str, targets: Mapping[str, int], scene: Scene) -> None:
        """Record the measurements before a scale-out, to compute its gain later.

        `targets` has the new sizes, plus the partition count if the matcher layer changes.
        """
        self._trials.pop(layer, None)
        size, grown = scene.sizes[layer], targets[layer]
        busy, rate = scene.history.busiest(layer).value, scene.rate
        if not self._guards.min_gain or busy is None or not rate or grown <= size or layer == CONNECTION_POINT:
            return
        throughput = scene.history.processed(layer) if scene.overloaded(layer) else None
        before_s = busy / (throughput or rate)  # an overloaded layer processes less than its input rate
        predicted_s, speedup = before_s * size / grown, grown / size
        subscriptions = scene.history.last.subscriptions
        if subscriptions is not None:
            now = scene.capacity.predict(layer, size, rate, subscriptions, scene.sizes)
            then = scene.capacity.predict(layer, grown, rate, subscriptions, {**scene.sizes, **targets})
            if now is not None and then is not None and now.utilization > 0:
                predicted_s = before_s * then.utilization / now.utilization
                speedup = then.capacity_per_s / now.capacity_per_s
        if speedup <= 1 and busy >= BUSY and targets.keys() - {PARTITIONS} == {layer}:
            # The measurements have overruled the model. Without a prediction, such growth would never be checked.
            predicted_s, speedup = before_s * size / grown, grown / size
        self._trials[layer] = ScaleOutTrial(now_s, layer, size, grown, before_s, predicted_s, throughput, speedup, rate)

    def evaluate(self, now_s: float, settled_s: float | None, matured: bool, scene: Scene) -> list[str]:
        """Evaluate completed scale-outs, and return a note for the operator about each finding.

        Args:
            settled_s: When the last transition ended.
            matured: Whether enough intervals have been measured since then.
        """
        notes = self._reset_backoffs(now_s, scene)
        for layer, trial in list(self._trials.items()):
            if settled_s is None or settled_s < trial.begun_s:  # the scale-out has not finished yet
                continue
            is_newly_overloaded = trial.throughput is None and scene.overloaded(layer)
            if not matured and not is_newly_overloaded:  # the latter gives no usable measurement, so it does not wait
                continue
            del self._trials[layer]
            rate = scene.rate
            gain = _gain(trial, scene)
            if gain is None or rate is None or scene.history.rebalancing:
                continue
            former = self.blocks.pop(layer, None)
            if gain < self._guards.min_gain:
                self.blocks[layer] = block = Block(
                    since_s=now_s,
                    times=1 if former is None else former.times + 1,
                    size=trial.grown,
                    rate=rate,
                    subscriptions=scene.history.last.subscriptions,
                    overloaded=scene.overloaded(layer) is True,
                )
                notes.append(
                    f"{layer} {trial.size} -> {trial.grown} gained {max(gain, 0):.0%} of what was predicted "
                    f"(min_gain {self._guards.min_gain:.0%}){_in_a_row(block)}: "
                    f"no growth for load for {block.lasts_s(self._guards.block_s):g} s"
                )
        return notes

    def _reset_backoffs(self, now_s: float, scene: Scene) -> list[str]:
        """Reset the backoff of each layer whose load or size has changed, and return notes for the operator."""
        notes = []
        for layer, block in list(self.blocks.items()):
            why = self._obsolete_because(layer, block, scene)
            if not why:
                continue
            shortest = msgspec.structs.replace(block, times=1)
            left_s = self._left_s(now_s, shortest)
            if left_s > 0:
                self.blocks[layer] = shortest
            else:
                del self.blocks[layer]
            if self._left_s(now_s, block) > max(left_s, 0.0):
                notes.append(f"{layer}: {block.times} ineffective scale-outs no longer count, because {why}")
        return notes

    def _obsolete_because(self, layer: str, block: Block, scene: Scene) -> str:
        """Return what has changed in the layer's load or size since its growth was blocked, or "" if little has."""
        size, rate, subscriptions = scene.sizes[layer], scene.rate, scene.history.last.subscriptions
        if size < block.size:
            return f"it has shrunk from {block.size} to {size}"
        if layer not in self._trials and size >= CHANGED * block.size:
            return f"there are {size}, and {block.size} were then"
        if rate is not None and _differ(rate, block.rate):
            return f"{rate:,.0f} publications/s come, and {block.rate:,.0f} came then"
        if subscriptions is not None and block.subscriptions and _differ(subscriptions, block.subscriptions):
            return f"{subscriptions:,} subscriptions are held, and {block.subscriptions:,} were then"
        if not block.overloaded and scene.overloaded(layer):
            return "it has become overloaded"
        return ""

    def _left_s(self, now_s: float, block: Block) -> float:
        return block.since_s + block.lasts_s(self._guards.block_s) - now_s if self._guards.min_gain else 0.0

    def growth_limit(self, now_s: float, settled_s: float | None, layer: str) -> GrowthLimit | None:
        """Return the reason why the layer may not scale out now, or None if it may.

        A layer must wait if its last scale-out did not help, or if the effect has not been measured yet.
        """
        block = self.blocks.get(layer)
        if block is not None and block.since_s > now_s:
            # The block was saved by a process whose clock was ahead.
            block = self.blocks[layer] = msgspec.structs.replace(block, since_s=now_s)
        left_s = 0.0 if block is None else self._left_s(now_s, block)
        if block is not None and left_s > 0:
            reason = f"growth for load was ineffective{_in_a_row(block)}; blocked for {left_s:.0f} s more"
            return GrowthLimit("effectiveness", "ineffective", reason)
        trial = self._trials.get(layer)
        if trial is not None and settled_s is not None and settled_s >= trial.begun_s:
            reason = f"what {trial.size} -> {trial.grown} has gained is not measured yet"
            return GrowthLimit("effectiveness", "unproven", reason)
        return None


def _gain(trial: ScaleOutTrial, scene: Scene) -> float | None:
    """Return the fraction of the predicted gain that a scale-out achieved, or None if it cannot be measured."""
    layer = trial.layer
    busy, rate = scene.history.busiest(layer), scene.rate
    if scene.sizes[layer] != trial.grown or busy.value is None or not busy.all_reported or not rate:
        return None  # the size has changed again, or signals are missing
    if scene.overloaded(layer):
        throughput = scene.history.processed(layer)
        if not trial.throughput or throughput is None or trial.speedup <= 1:
            return None  # no throughput from before and after to compare
        return (throughput / trial.throughput - 1) / (trial.speedup - 1)
    if rate * CHANGED <= trial.rate:
        return None  # at a much lower rate, wake-up overhead would hide the gain
    if trial.predicted_s >= trial.before_s:
        return None  # no gain was expected, because the layer did not grow for load
    return (trial.before_s - busy.value / rate) / (trial.before_s - trial.predicted_s)


def _differ(now: float, then: float) -> bool:
    return now >= CHANGED * then or now * CHANGED <= then


def _in_a_row(block: Block) -> str:
    return "" if block.times == 1 else f", {block.times} times in a row"
