"""Computes the unrounded size that each trigger proposes for a layer. The largest proposal wins.

While some slices are not reporting, a proposal is `partial`: it may add slices, but not remove any.

The memory and split_merge triggers ask for matcher partitions, which copies cannot replace. They propose the process
count that those partitions need, and `partitioning.py` chooses a grid that has them.

The capacity model may raise a size that the measurements ask for, but never lowers it. A connection point is added
only while the existing ones share their load; see `useful_points`.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple

import msgspec

from autoscaler.decision import Prediction, Proposal, Sizing
from autoscaler.grid import EPSILON, PARTITIONS, Grid, Ladder, Work, grid_of, partitions_of
from autoscaler.inputs.history import History, Seen
from autoscaler.inputs.signals import LAYERS, OVERLOADED
from autoscaler.model.capacity import SATURATED, WAITING_S
from autoscaler.model.fitted import FittedCapacity
from autoscaler.policy import (
    ConnectionCount,
    LayerPolicy,
    Load,
    MemoryUse,
    Queue,
    Ratio,
    Slo,
    SplitMerge,
    Trigger,
    Utilization,
)
from autoscaler.stages.burn import PUBACK, QUEUES, ROUTING, Level
from cluster.messages import CONNECTION_POINT, MATCHER
from cluster.metrics.load import BRIEF, leap, must_leap

OF_LOAD = (Utilization, Slo, Queue)
"""Triggers that react to load."""
BUSY = 0.5
"""Below this utilisation, a layer counts as the cause of high latency only if it has a backlog."""
IDLE = 0.25
"""Below this utilisation, a layer's backlog means that the layer waits for another one."""
STRAINED = 0.75
"""From this utilisation on, a connection point is itself late in serving queues and in noticing completed writes."""
UNEVEN = 1.25
"""Connection points are unevenly loaded if the busiest has this many times the mean load, or twice the lowest."""
READING_S = 10e-6
"""The estimated CPU time in which a condition processes a reading and prepares its state for the disk."""
RELIEF = 0.03
"""A connection point is added for divided conditions only if that lowers the others' utilisation by this much."""


@dataclass
class Scene:
    """The inputs for evaluating a scaling policy: metrics, the capacity model, and the layer sizes decided so far."""

    history: History
    levels: Mapping[str, Level]  # how well each latency objective is met, by name
    capacity: FittedCapacity
    sizes: Mapping[str, int]
    """The current size of every layer, plus the matcher partition count."""
    decided: dict[str, int] = field(default_factory=dict)
    """The new sizes of the layers that have already been decided."""
    wanted: dict[str, int] = field(default_factory=dict)
    """The sizes proposed for the layers decided so far, before stabilisation, delay and rate limits."""
    grids: Sequence[Grid] = ()
    """The allowed combinations of matcher partitions and copies, smallest first."""

    def ladder(self, layer: str) -> Ladder:
        return Ladder(self.sizes[layer], self.grids if layer == MATCHER else ())

    def resized(self, layer: str, size: int) -> dict[str, int]:
        """Return a layer's new size as a mapping. For matchers, it also holds the resulting partition count."""
        if layer != MATCHER or not self.grids:
            return {layer: size}
        grid = grid_of(self.sizes) if size == self.sizes[layer] else self.ladder(layer).grid(size)
        return {layer: size, PARTITIONS: grid.partitions}

    def predict(self, layer: str, size: int) -> Prediction | None:
        """Predict a layer's performance at `size` with the other layers' planned sizes, or return None if unknown."""
        rate, subscriptions = self.rate, self.history.last.subscriptions
        if rate is None or subscriptions is None:
            return None
        return self.capacity.predict(layer, size, rate, subscriptions, self.planned | self.resized(layer, size))

    def work(self, partitions: int) -> Work:
        """Estimate the fractions of time a partition's only matcher spends on matching and on subscription changes."""
        return self.capacity.work(partitions, self.rate or 0.0, self.history.last.subscriptions or 0)

    @property
    def planned(self) -> dict[str, int]:
        """The expected size of each layer after its current or pending resize.

        A pending scale-in counts already, so that the stabilisation windows of dependent layers run concurrently.
        """
        planned = {}
        for layer, size in self.sizes.items():
            decided = self.decided.get(layer, size)
            planned[layer] = decided if decided != size else min(self.wanted.get(layer, size), size)
        return planned

    @property
    def as_decided(self) -> Scene:
        """A copy of these policy inputs that ignores the scale-ins that are still being delayed."""
        return replace(self, wanted=dict(self.decided))

    @property
    def unresized(self) -> Scene:
        """A copy of these policy inputs in which every layer keeps its current size."""
        return replace(self, wanted={}, decided={})

    def busy_as_planned(self, layer: str, busy: float) -> float:
        """Predict what a layer's present utilisation `busy` becomes once the other layers are resized as planned."""
        planned, rate, subscriptions = self.planned, self.rate, self.history.last.subscriptions
        if rate is None or subscriptions is None or all(planned[one] == self.sizes[one] for one in planned):
            return busy
        size = self.sizes[layer]
        now = self.capacity.predict(layer, size, rate, subscriptions, self.sizes)
        then = self.capacity.predict(layer, size, rate, subscriptions, {**planned, layer: size})
        if now is None or then is None or now.utilization <= 0:
            return busy
        return busy * then.utilization / now.utilization

    @cached_property
    def rate(self) -> float | None:
        """Publications per second over the look-back period."""
        return self.history.rate()

    def sizing(self, layer: str, rate: float, utilization: float, limit: int) -> Sizing | None:
        """Return the layer size that the capacity model recommends for a publication rate, or None if it lacks data."""
        subscriptions = self.history.last.subscriptions
        if subscriptions is None:
            return None
        grids = self.ladder(layer).grids
        return self.capacity.best_size(layer, rate, subscriptions, self.planned, utilization, limit, grids)

    def overloaded(self, layer: str) -> bool | None:
        """Return whether a layer receives more than it can process, or None if it is busy and its backlog is unknown.

        Overload requires a backlog above WAITING_S of input. A fully busy layer without one is mostly spending time on
        wake-ups, and can handle more.
        """
        busy, waiting = self.history.busiest(layer).value, self.history.backlog(layer).value
        if busy is None or busy < OVERLOADED:
            return False
        return None if waiting is None else waiting > WAITING_S * (self.rate or 0.0)


def propose(trigger: Trigger, layer: str, policy: LayerPolicy, scene: Scene) -> Proposal:
    if layer == MATCHER and (partitions := partitions_wanted(trigger, scene)) is not None:
        return _in_processes(partitions, grid_of(scene.sizes))
    proposal = _propose(trigger, layer, policy, scene)
    if layer != CONNECTION_POINT or proposal.wanted is None:
        return proposal
    if isinstance(trigger, Load) and needs_leap(scene):
        reason = "connection points stay saturated, which hides the demand"
        return msgspec.structs.replace(proposal, wanted=float(leap(scene.sizes[layer])), reason=reason)
    if isinstance(trigger, OF_LOAD):
        most, why = useful_points(policy, scene)
    elif isinstance(trigger, ConnectionCount) and (why := _empty_point(scene) or _saturation_hold(policy, scene)):
        most = scene.sizes[layer]
    else:
        return proposal
    if proposal.wanted <= most:
        return proposal
    return msgspec.structs.replace(proposal, wanted=float(most), reason=f"{proposal.reason}; {why}")


def needs_leap(scene: Scene) -> bool:
    """Return whether the connection points have been saturated for so long that they need the large step."""
    last = scene.history.last
    return must_leap(last.saturation, [one.useful_share or 0.0 for one in last.of(CONNECTION_POINT)])


def partitions_wanted(trigger: Trigger, scene: Scene) -> Proposal | None:
    """Return the matcher partition count that a trigger proposes, or None for triggers that do not set partitions."""
    partitions = partitions_of(scene.sizes)
    if isinstance(trigger, SplitMerge):
        return _split_merge(trigger, partitions, scene)
    return _memory(trigger, MATCHER, partitions, scene) if isinstance(trigger, MemoryUse) else None


def _in_processes(partitions: Proposal, grid: Grid) -> Proposal:
    """Convert a proposed partition count to a process count. New partitions get the current number of copies."""
    if partitions.wanted is None or partitions.wanted <= grid.partitions + EPSILON or grid.copies == 1:
        return partitions
    more = Grid(math.ceil(partitions.wanted - EPSILON), grid.copies)
    return msgspec.structs.replace(partitions, wanted=float(more.size), reason=f"{partitions.reason}; so {more}")


def _saturation_hold(policy: LayerPolicy, scene: Scene) -> str:
    """Return why a layer with a `load` trigger takes no small step now, which could move its clients twice, or ""."""
    if not policy.has_load_trigger:
        return ""
    if scene.history.last.saturation == BRIEF:
        return "the saturation may be a spike"
    return "the load includes work on a backlog" if scene.history.was_draining else ""


def useful_points(policy: LayerPolicy, scene: Scene, growth: float = 1.0) -> tuple[int, str]:
    """Return the most connection points worth running, and the reason.

    The load is first multiplied by `growth`. The layer at most doubles, because only the next measurement shows whether
    its load can be divided. Conditions that are divided by key spread without moving any client.
    """
    size = scene.sizes[CONNECTION_POINT]
    trigger = next((one for one in policy.triggers if isinstance(one, Utilization)), None)
    if why := _saturation_hold(policy, scene):
        return size, why
    high = BUSY if trigger is None else band(trigger, policy)[1]
    shares = scene.history.shares(CONNECTION_POINT) or [0.0]
    mean = sum(shares) / len(shares)
    readings = scene.history.sum_of(CONNECTION_POINT, lambda one: one.divided_per_s).value or 0.0
    cores = READING_S * readings * growth  # the CPU load of the divided conditions
    most = size  # how many connection points the divided conditions alone justify
    while cores / most - cores / (most + 1) >= RELIEF:  # what one more would take off each
        most += 1
    # An obstacle keeps clients from spreading. Uneven load does not count if every connection point is too busy.
    obstacle = _empty_point(scene) or (_hot_point(scene) if min(shares) <= high else "")
    if trigger is not None and max(shares) >= SATURATED:  # it hides demand, so the mean is only a lower bound
        high = trigger.target
    if scene.history.rebalancing and mean * growth <= high:
        obstacle = f"clients are being rebalanced, and the mean is {_percent(mean)}"
    if most > (size if obstacle else 2 * size):
        return most, f"up to {most} connection points share the {_number(readings)} readings/s of divided conditions"
    return (size, obstacle) if obstacle else (2 * size, "connection points at most double in one step")


def _empty_point(scene: Scene) -> str:
    points = scene.history.last.of(CONNECTION_POINT)
    empty = [one.slot for one in points if one.connections == 0 and not one.divided_per_s]
    return f"connection point {empty[0]} has no clients yet" if empty else ""


def _hot_point(scene: Scene) -> str:
    """Describe a busy connection point whose load does not spread to the others, or return "" if there is none."""
    shares = scene.history.shares(CONNECTION_POINT) or [0.0]
    most, least = max(shares), min(shares)
    if scene.history.rebalancing or most < BUSY or most <= min(UNEVEN * sum(shares) / len(shares), 2 * least):
        return ""
    return (
        f"one hot client, or clients that cannot move: connection points are {_percent(least)} to {_percent(most)} "
        "busy; see `kittiwake rebalance --plan`"
    )


def _external_causes(level: Level, scene: Scene) -> list[str]:
    """Describe the disk and the subscribers, if an objective is missed because they are slow."""
    late = {name: one.value_ms or 0.0 for name, one in level.waits.items() if one.burning}
    if not late.keys() & {PUBACK, QUEUES}:
        return []
    shares = scene.history.busiest(CONNECTION_POINT).value, scene.history.busiest_of_late(CONNECTION_POINT)
    if any((one or 0.0) >= STRAINED for one in shares):
        return []
    causes, write_ms = [], scene.history.write_ms()
    if write_ms > level.target_ms / 2:
        causes.append(f"a slow disk or store: writes take {_number(write_ms)} ms")
    # A queue's age includes the routing, and for a persistent session the disk.
    if late.get(QUEUES, 0.0) > 2 * (write_ms + late.get(ROUTING, 0.0)):
        causes.append(f"a slow subscriber: its queue is {_number(late[QUEUES])} ms behind; see the console's Clients")
    return causes


def incurable_causes(scene: Scene) -> tuple[str, ...]:
    """Describe the causes of latency or overload that more slices would not remove."""
    causes = [cause for level in scene.levels.values() for cause in _external_causes(level, scene)]
    return tuple(dict.fromkeys(filter(None, [*causes, _hot_point(scene)])))


def _propose(trigger: Trigger, layer: str, policy: LayerPolicy, scene: Scene) -> Proposal:
    size = scene.sizes[layer]
    match trigger:
        case Utilization():
            return _utilization(trigger, layer, policy, size, scene)
        case Slo():
            return _slo(trigger, layer, size, scene)
        case Queue():
            waiting = scene.history.backlog(layer, trigger.metric)
            return _from_total("queue", waiting, trigger.target_per_replica, size, trigger.metric)
        case SplitMerge():
            raise AssertionError("split_merge is for matchers only")
        case MemoryUse():
            return _memory(trigger, layer, size, scene)
        case ConnectionCount():
            connections = scene.history.sum_of(layer, lambda one: one.connections)
            return _from_total("connections", connections, trigger.target_per_replica, size, "connections")
        case Ratio():
            others = scene.planned[trigger.of]
            wanted = others / trigger.one_per
            reason = f"one for every {trigger.one_per:g} of {others} {trigger.of}s"
            return Proposal(trigger="ratio", wanted=wanted, reason=reason)


def _guarded(name: str, wanted: float, size: int, reason: str, all_reported: bool) -> Proposal:
    """Propose the size `wanted`, but no scale-in unless all slices have reported."""
    if all_reported or wanted >= size:
        return Proposal(trigger=name, wanted=wanted, reason=reason, partial=not all_reported)
    return Proposal(trigger=name, wanted=float(size), reason=f"{reason}; not all slices have reported", partial=True)


def _missing(name: str, what: str) -> Proposal:
    return Proposal(trigger=name, wanted=None, reason=f"{what} is missing")


def _from_total(name: str, seen: Seen, target: float, size: int, what: str) -> Proposal:
    """Propose a process count by dividing a metric's total by its target per process."""
    if seen.value is None:
        return _missing(name, what)
    reason = f"{_number(seen.value)} {what}, {_number(target)} a replica"
    return _guarded(name, seen.value / target, size, reason, seen.all_reported)


def _memory(trigger: MemoryUse, layer: str, size: int, scene: Scene) -> Proposal:
    if trigger.metric == "subscriptions":
        total, what = scene.history.sum_of(layer, lambda one: one.subscriptions), "subscriptions"
    else:
        total, what = scene.history.sum_of(layer, lambda one: one.rss_bytes), "resident bytes"
    return _from_total("memory", total, trigger.target_per_replica, size, what)


def _utilization(trigger: Utilization, layer: str, policy: LayerPolicy, size: int, scene: Scene) -> Proposal:
    """Propose the layer size for the target utilisation: in proportion to the measurement, or the model's if larger.

    During a surge the latest intervals replace the mean, so that one scale-out suffices.
    """
    name = "load" if isinstance(trigger, Load) else "utilization"
    busy, all_reported = scene.history.busiest(layer)
    if busy is None:
        return _missing(name, "useful_share")
    target, surge = trigger.target, scene.history.surge()
    demand = busy * surge
    if surge > 1:
        busy = max(busy, scene.history.busiest_of_late(layer) or 0.0)
        # A saturated layer's utilisation understates the demand, so the mean is scaled by the surge instead.
        demand = demand if busy >= OVERLOADED else busy
    reason = f"busiest {layer} {_percent(busy)}, target {_percent(target)}"
    use = busy_in(trigger, layer, policy, scene, busy)
    if _percent(use.share) != _percent(busy):
        beside = f"{_percent(use.share)} beside {_planned_text(scene)}"
        reason = f"busiest {layer} {_percent(busy)}, {beside}, target {_percent(target)}"
    if use.inside:
        reason = f"{reason}: within {_percent(use.low)} to {_percent(use.high)}"
        if not use.low <= use.share <= use.high:
            reason = f"{reason} in the long run, {_percent(use.long_run)}"
        return _guarded(name, float(size), size, reason, all_reported)
    # From here on, the utilisation is the one that is expected once the other layers have their planned sizes.
    demand *= use.share / busy if busy else 1.0
    busy, high = use.share, use.high
    wanted = size * max(demand, busy) / target
    rate = scene.rate
    if rate is not None and busy > high and surge > 1:
        rate *= surge
        reason = f"{reason}; {_number(rate)} publications/s recently, {surge:.3g} times the mean"
    sizing = None if rate is None else scene.sizing(layer, rate, target, max(policy.max_replicas, size))
    if sizing is not None:
        reason = f"{reason}; model: {sizing.reason}"
        # The model ignores wake-ups. A scale-in that it alone justifies could be undone by the next measurement.
        measured = wanted if busy > high else size * busy / high  # a scale-in may fill the layer up to `high`
        wanted = max(measured, float(sizing.best))
    # Keep the size if the model and the measurements disagree on the direction.
    wanted = max(wanted, float(size)) if busy > high else min(wanted, float(size))
    return _guarded(name, wanted, size, reason, all_reported)


class Use(NamedTuple):
    """The utilisation of a layer's busiest process (0 to 1), compared with the target range `low` to `high`."""

    share: float
    """The busiest process's utilisation, averaged over the look-back period."""
    long_run: float
    """The busiest process's utilisation, averaged over many look-back periods."""
    low: float
    high: float
    inside: bool  # whether the layer counts as within the range; see `busy_in`


def busy_in(
    trigger: Utilization, layer: str, policy: LayerPolicy, scene: Scene, busy: float, growth: float = 1.0
) -> Use:
    """Predict a layer's utilisation, and compare it with the trigger's target range.

    The prediction assumes that the load is multiplied by `growth` and that the other layers resize as planned. `busy`
    is the layer's utilisation now. Near the edges of the target range, the less noisy long-term average decides.
    """
    low, high = band(trigger, policy)
    share = max(scene.busy_as_planned(layer, busy), busy if busy > high else 0.0) * growth
    steady = scene.history.busiest_long_term(layer)
    long_run = share if steady is None or not busy else steady * share / busy
    near = low * (1 - policy.tolerance.down) <= share <= high * (1 + policy.tolerance.up)
    return Use(share, long_run, low, high, low <= share <= high or (near and low <= long_run <= high))


def band(trigger: Utilization, policy: LayerPolicy) -> tuple[float, float]:
    """Return the range of utilisation within which the layer keeps its size."""
    low = trigger.target * (1 - policy.tolerance.down) if trigger.min is None else trigger.min
    high = trigger.target * (1 + policy.tolerance.up) if trigger.max is None else trigger.max
    return low, high


def _planned_text(scene: Scene) -> str:
    planned = scene.planned
    changed = [f"{planned[layer]} {layer}s" for layer in LAYERS if planned[layer] != scene.sizes[layer]]
    return ", ".join(changed) or f"{partitions_of(planned)} partitions"


def _slo(trigger: Slo, layer: str, size: int, scene: Scene) -> Proposal:
    """Propose one more process while a latency objective's burn rate alert fires and this layer is the bottleneck."""
    level = scene.levels[trigger.name]
    name = f"slo {trigger.name}"
    if level.fast is None and level.missing:
        return _missing(name, "its histogram")
    if level.burning is None:
        if level.missing:
            return Proposal(trigger=name, wanted=float(size), reason="its histogram is missing", partial=True)
        return Proposal(trigger=name, wanted=0.0, reason="no budget burns too fast")  # the other triggers decide
    rate = level.fast if level.burning == "fast" else level.slow
    reason = f"budget burns {rate:.3g} times too fast ({level.burning} window)"
    culprit, why = bottleneck(scene, level)
    busy = scene.history.busiest(layer).value
    if scene.history.rising:
        culprit, why = None, "the load is rising, so waiting for the next interval"
        busy = scene.history.busiest_of_late(layer)
    floor = size if busy is None or busy >= IDLE else 0  # only an idle layer may shrink during an alert
    wanted = size + 1 if culprit == layer else floor
    return Proposal(trigger=name, wanted=float(wanted), reason=f"{reason}; {why}")


def bottleneck(scene: Scene, level: Level) -> tuple[str | None, str]:
    """Return the layer that causes the latency (or None), and the reason.

    This is the busiest layer if its busy fraction is at least BUSY. Otherwise it is the layer with the largest backlog,
    if that layer is not idle and the backlog exceeds WAITING_S of input.
    """
    if (causes := _external_causes(level, scene)) and not level.waits[ROUTING].burning:
        return None, causes[0]
    shares = {layer: scene.history.busiest(layer).value for layer in LAYERS}
    busiest = max(LAYERS, key=lambda layer: shares[layer] or 0.0)
    share = shares[busiest]
    if share is not None and share >= BUSY:
        return busiest, f"{busiest} is the busiest layer, {_percent(share)}"
    waiting = {layer: scene.history.backlog(layer).value for layer in LAYERS if (shares[layer] or 0.0) >= IDLE}
    waiting.pop(CONNECTION_POINT, None)  # their backlog counts replies, which cannot be compared with the input
    fullest = max(LAYERS, key=lambda layer: waiting.get(layer) or 0.0)
    backlog = waiting.get(fullest)
    if backlog is not None and backlog >= max(WAITING_S * (scene.rate or 0.0), 1):
        return fullest, f"the largest backlog is at the {fullest}s, {_number(backlog)} messages"
    return None, "no layer is busy or has a backlog, so more slices would not help"


def _split_merge(trigger: SplitMerge, size: int, scene: Scene) -> Proposal:
    """Propose one matcher partition more if matching is slow, one fewer if it is fast, and otherwise no change."""
    windows, reported = scene.history.match_windows(
        MATCHER, trigger.window_n, trigger.min_window_s, trigger.max_window_s
    )
    if not reported and not windows:
        return _missing("split_merge", "match_ms")
    split = [(one.min, slot) for slot, one in windows.items() if one.count and one.min > trigger.split_above_ms]
    if split:
        least, slot = max(split)
        above = f"split above {trigger.split_above_ms:g} ms"
        reason = f"the last publications took matcher {slot} at least {least:.3g} ms, {above}"
        return Proposal(trigger="split_merge", wanted=float(size + 1), reason=reason)
    if len(windows) < scene.sizes[MATCHER]:
        reason = f"windows of {trigger.window_n} publications are not complete yet"
        return Proposal(trigger="split_merge", wanted=float(size), reason=reason, partial=not reported)
    most = max(one.max for one in windows.values())
    if most < trigger.merge_below_ms:
        reason = f"the last publications took at most {most:.3g} ms, merge below {trigger.merge_below_ms:g} ms"
        return _guarded("split_merge", float(size - 1), size, reason, reported)
    reason = (
        f"match time {min(one.min for one in windows.values()):.3g} to {most:.3g} ms, "
        f"split above {trigger.split_above_ms:g} ms (least), merge below {trigger.merge_below_ms:g} ms (most)"
    )
    return Proposal(trigger="split_merge", wanted=float(size), reason=reason)


def _number(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 10 else f"{value:.3g}"


def _percent(share: float) -> str:
    return f"{100 * share:.3g}%"
