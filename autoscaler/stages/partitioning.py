"""Chooses how to arrange the matchers: more partitions for memory and subscription changes, more copies for throughput.

`layer.py` decides the number of matcher processes. This module provides the allowed numbers (`ladder`). It also changes
the grid without adding processes (`Reshaping`) in two cases:

* the memory or split_merge trigger needs more partitions, but a limit prevents growth;
* the matchers are busy, and another grid would have GAIN times the capacity.

A *grid* is a number of partitions and a number of copies. Its size, their product, is the number of matchers.
"""

import functools
import math
from typing import Final

from autoscaler.decision import LayerDecision, Stage
from autoscaler.grid import EPSILON, Bounds, Grid, Ladder, efficient_grids, grid_of
from autoscaler.policy import Disruption, MatcherPolicy, Utilization
from autoscaler.stages.rates import Delay
from autoscaler.stages.triggers import BUSY, Scene, band, partitions_wanted
from cluster.messages import MATCHER

GAIN: Final = 1.25
"""The minimum predicted capacity gain, as a factor, that justifies repartitioning the matchers."""

REACH: Final = 32
"""The search for a grid considers up to this many matchers, or four times the layer's size if that is more."""


def initial_grid(policy: MatcherPolicy, configured: Grid) -> Grid:
    """Return a new cluster's matcher partitions and copies: the allowed pair nearest to the requested initial size."""
    size = configured.size if policy.initial_replicas is None else policy.initial_replicas
    return min(policy.bounds.grids(), key=lambda grid: (abs(grid.size - size), abs(grid.copies - configured.copies)))


def needed_bounds(policy: MatcherPolicy, scene: Scene) -> Bounds:
    """Return the policy's limits on matcher partitions and copies, with at least the partitions its triggers need."""
    present = grid_of(scene.sizes).partitions
    proposals = (partitions_wanted(trigger, scene) for trigger in policy.triggers)
    wanted = [present if one.wanted is None else one.wanted for one in proposals if one is not None]
    return policy.bounds.with_partitions(math.ceil(max(wanted, default=1) - EPSILON))


def fewest_partitions(disruption: Disruption, partitions: int) -> int:
    """Return the lowest number of partitions that one resize can reach under the policy's `max_group_share`."""
    return partitions - max(1, int(partitions * disruption.max_group_share))


def ladder(bounds: Bounds, disruption: Disruption, scene: Scene) -> Ladder:
    """Return the matcher process counts that the next resize may choose from.

    A layer outside its bounds may need several transitions to reach them, so the intermediate sizes are included.
    """
    size = scene.sizes[MATCHER]
    fewest = fewest_partitions(disruption, grid_of(scene.sizes).partitions)
    reach = max(REACH, 4 * max(size, bounds.least, bounds.min_partitions * bounds.min_copies))
    ranges = [bounds._replace(most=min(bounds.most, reach))]  # the sizes within the bounds
    if size < bounds.least:
        ranges.insert(0, bounds._replace(least=size, most=bounds.least - 1))
    if size > bounds.most:
        ranges.append(bounds._replace(least=bounds.most + 1, most=size))
    reachable = [part._replace(min_partitions=max(part.min_partitions, fewest)) for part in ranges]
    grids = [grid for part in reachable for grid in efficient_grids(part, scene.work)]
    return Ladder(size, grids or [grid for part in ranges for grid in efficient_grids(part, scene.work)])


def obstacle(present: Grid, grid: Grid, disruption: Disruption, headroom: int | None) -> tuple[str, str] | None:
    """Return why the matchers cannot change to the layout `grid` in a single resize, or None if they can.

    The result is a reason code and a text. Reshaping needs spare capacity beyond the net growth, because new matchers
    start before the old ones stop.
    """
    started, stopped = (one.size - present.kept_in(grid) for one in (grid, present))
    if headroom is not None and started > headroom:
        return "placeable", f"only {headroom} more can be placed, {started} are needed"
    if started and stopped and started + stopped > disruption.max_replicas_moving:
        return "disruption", f"max_replicas_moving {disruption.max_replicas_moving}"
    return None


def substitute(wanted: Grid, bounds: Bounds, disruption: Disruption, headroom: int | None, scene: Scene) -> Grid:
    """Choose a fallback matcher layout when the wanted one cannot be reached in a single resize.

    Prefers the smallest grid with at least the same capacity. If there is none, a shrinking layer keeps its current
    grid, and any other takes the reachable grid with the most capacity.
    """
    present, work = grid_of(scene.sizes), functools.cache(scene.work)
    fewest = max(bounds.min_partitions, fewest_partitions(disruption, present.partitions))
    near = bounds._replace(
        least=min(bounds.least, present.size), most=max(wanted.size, present.size - 1), min_partitions=fewest
    )
    busy = {  # a matcher's predicted utilisation in each grid; lower means more capacity
        grid: work(grid.partitions).share(grid.copies)
        for grid in (wanted, present, *near.grids())
        if grid in (wanted, present) or obstacle(present, grid, disruption, headroom) is None
    }
    busy_max = busy.pop(wanted) * (1 + EPSILON)
    if present.partitions < bounds.min_partitions and len(busy) > 1:
        del busy[present]  # it has too few partitions, so any reachable grid is better
    if sufficient := [grid for grid, share in busy.items() if share <= busy_max]:
        return min(sufficient, key=lambda grid: (grid.size, busy[grid]))
    return present if wanted.size < present.size else min(busy, key=lambda grid: (busy[grid], grid.size))


def steps_to(grid: Grid, scene: Scene) -> Ladder:
    """Return the grids on the way to `grid`, at which a resize may stop if resources run out."""
    present = grid_of(scene.sizes)
    if grid.partitions == present.partitions or grid.copies != present.copies:
        steps = [Grid(grid.partitions, copies) for copies in _span(present.copies, grid.copies)]
    else:
        steps = [Grid(partitions, grid.copies) for partitions in _span(present.partitions, grid.partitions)]
    return Ladder(scene.sizes[MATCHER], steps)


def _span(one: int, other: int) -> range:
    return range(min(one, other), max(one, other) + 1)


class Reshaping:
    """Decides when to repartition the matchers without adding processes, after the policy's `upscale_delay_s`."""

    def __init__(self, policy: MatcherPolicy) -> None:
        self._delay = Delay(policy)
        upper_edges = [band(one, policy)[1] for one in policy.triggers if isinstance(one, Utilization)]
        self._busy_min = min([BUSY, *upper_edges])  # the utilisation from which a better grid is worth a change

    def changed(self) -> None:
        self._delay.reset()

    def decide(
        self, now_s: float, scene: Scene, bounds: Bounds, decision: LayerDecision, wanted: int
    ) -> tuple[Grid, Stage | None]:
        """Return the matchers' target partitions and copies, and an explanation if they change without a scale-out.

        `wanted` is the layer's proposed size before stabilisation, delay and rate limits.
        """
        present, size = grid_of(scene.sizes), decision.size
        best = scene.ladder(MATCHER).grid(decision.target)
        if decision.target != size:
            return best, None
        possible = best != present and best.size <= size and wanted <= size
        reason = self._reason_to_reshape(scene, bounds, present, best) if possible else ""
        _, left_s = self._delay.apply(now_s, 0, int(bool(reason)))  # delayed like a growth from 0 to 1
        if not reason:
            return present, None
        if left_s:
            reason = f"{reason}; {left_s:.0f} s more"
            return present, Stage(name="grid", before=size, after=size, reason=reason, blocked="delay")
        return best, Stage(name="grid", before=size, after=best.size, reason=reason)

    def _reason_to_reshape(self, scene: Scene, bounds: Bounds, present: Grid, best: Grid) -> str:
        busy, all_reported = scene.history.busiest(MATCHER)
        if best.size < present.size and not all_reported:
            return ""
        if present.partitions < bounds.min_partitions:
            return f"{best} has the {bounds.min_partitions} partitions that are needed"
        if not bounds.min_copies <= present.copies <= bounds.max_copies:
            return f"{best} is within min_copies {bounds.min_copies} and max_copies {bounds.max_copies}"
        if busy is None or busy < self._busy_min or not all_reported:
            return ""
        gain = scene.work(present.partitions).share(present.copies) / scene.work(best.partitions).share(best.copies)
        return f"{best} is predicted to carry {gain:.2g} times as much as {present}" if gain >= GAIN else ""
