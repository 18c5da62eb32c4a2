"""Chooses the shape of the matcher grid: partitions for memory and subscription changes, copies for everything else.

`layer.py` decides the number of matcher processes. This module decides which numbers it may choose from (`ladder`), and
when the grid takes another shape although that number stays (`Reshaping`):

* the memory or split_merge trigger needs more partitions, and a limit keeps the layer from growing;
* the matchers are busy, and as many processes would carry GAIN times as much in another shape.
"""

from __future__ import annotations

import functools
import math
from typing import Final

from autoscaler.decision import LayerDecision, Stage
from autoscaler.grid import HAIR, Bounds, Grid, Ladder, efficient_grids, grid_of
from autoscaler.policy import Disruption, MatcherPolicy, Utilization
from autoscaler.stages.rates import Delay
from autoscaler.stages.triggers import BUSY, Scene, band, partitions_wanted
from cluster.messages import MATCHER

GAIN: Final = 1.25
"""A smaller predicted gain is not worth moving subscriptions, and may be an error of the model."""

REACH: Final = 32
"""A ladder reaches to so many processes, or four times the layer's size: choosing among 2,047 takes too long."""


def initial_grid(policy: MatcherPolicy, configured: Grid) -> Grid:
    """Return the allowed grid that is nearest to initial_replicas, or to the configured size, and then in shape."""
    size = configured.size if policy.initial_replicas is None else policy.initial_replicas
    return min(policy.bounds.grids(), key=lambda grid: (abs(grid.size - size), abs(grid.copies - configured.copies)))


def needed_bounds(policy: MatcherPolicy, scene: Scene) -> Bounds:
    """Return the policy's bounds with the partitions that its triggers need."""
    present = grid_of(scene.sizes).partitions
    proposals = (partitions_wanted(trigger, scene) for trigger in policy.triggers)
    wanted = [present if one.wanted is None else one.wanted for one in proposals if one is not None]
    return policy.bounds.with_partitions(math.ceil(max(wanted, default=1) - HAIR))


def fewest_partitions(disruption: Disruption, partitions: int) -> int:
    """Return how many of its partitions the layer keeps in one transition."""
    return partitions - max(1, int(partitions * disruption.max_group_share))


def ladder(bounds: Bounds, disruption: Disruption, scene: Scene) -> Ladder:
    """Return the sizes that the matcher layer may take in the next transition.

    A layer that is outside of the bounds may need several transitions to get there, so the ladder leads from its
    present size to them.
    """
    size = scene.sizes[MATCHER]
    kept = fewest_partitions(disruption, grid_of(scene.sizes).partitions)
    reach = max(REACH, 4 * max(size, bounds.least, bounds.min_partitions * bounds.min_copies))
    parts = [bounds._replace(most=min(bounds.most, reach))]
    if size < bounds.least:
        parts.insert(0, bounds._replace(least=size, most=bounds.least - 1))
    if size > bounds.most:
        parts.append(bounds._replace(least=bounds.most + 1, most=size))
    gentle = [part._replace(min_partitions=max(part.min_partitions, kept)) for part in parts]
    grids = [grid for part in gentle for grid in efficient_grids(part, scene.work)]
    return Ladder(size, grids or [grid for part in parts for grid in efficient_grids(part, scene.work)])


def obstacle(present: Grid, grid: Grid, disruption: Disruption, room: int | None) -> tuple[str, str] | None:
    """Return a word and the reason why one transition cannot lead to a grid; None if it can.

    A new shape needs more room than its growth, as its processes start before those of the old shape stop.
    """
    started, stopped = (one.size - present.kept_in(grid) for one in (grid, present))
    if room is not None and started > room:
        return "placeable", f"there is room for {room} more, {started} are wanted"
    if started and stopped and started + stopped > disruption.max_replicas_moving:
        return "disruption", f"max_replicas_moving {disruption.max_replicas_moving}"
    return None


def substitute(wanted: Grid, bounds: Bounds, disruption: Disruption, room: int | None, scene: Scene) -> Grid:
    """Return the grid to take in place of one that has an obstacle; the present one if no other is better.

    That is the smallest grid that carries as much as `wanted`. If there is none, a layer that was to shrink stays, and
    any other takes the grid that carries the most.
    """
    present, work = grid_of(scene.sizes), functools.cache(scene.work)
    kept = max(bounds.min_partitions, fewest_partitions(disruption, present.partitions))
    near = bounds._replace(
        least=min(bounds.least, present.size), most=max(wanted.size, present.size - 1), min_partitions=kept
    )
    shares = {
        grid: work(grid.partitions).share(grid.copies)
        for grid in (wanted, present, *near.grids())
        if grid in (wanted, present) or obstacle(present, grid, disruption, room) is None
    }
    enough = shares.pop(wanted) * (1 + HAIR)
    if present.partitions < bounds.min_partitions and len(shares) > 1:
        del shares[present]
    if equal := [grid for grid, share in shares.items() if share <= enough]:
        return min(equal, key=lambda grid: (grid.size, shares[grid]))
    return present if wanted.size < present.size else min(shares, key=lambda grid: (shares[grid], grid.size))


def steps_to(grid: Grid, scene: Scene) -> Ladder:
    """Return the grids at which a transition to `grid` may be cut short: those that take no more room on the way."""
    present = grid_of(scene.sizes)
    if grid.partitions == present.partitions or grid.copies != present.copies:
        way = [Grid(grid.partitions, copies) for copies in _span(present.copies, grid.copies)]
    else:
        way = [Grid(partitions, grid.copies) for partitions in _span(present.partitions, grid.partitions)]
    return Ladder(scene.sizes[MATCHER], way)


def _span(one: int, other: int) -> range:
    return range(min(one, other), max(one, other) + 1)


class Reshaping:
    """Decides whether the matcher grid takes another shape while its size stays, after the layer's upscale_delay_s."""

    def __init__(self, policy: MatcherPolicy) -> None:
        self._delay = Delay(policy)
        edges = [band(one, policy)[1] for one in policy.triggers if isinstance(one, Utilization)]
        self._busy = min([BUSY, *edges])

    def changed(self) -> None:
        """Start the delay again, as the grid has changed."""
        self._delay.reset()

    def decide(
        self, now_s: float, scene: Scene, bounds: Bounds, decision: LayerDecision, wanted: int
    ) -> tuple[Grid, Stage | None]:
        """Return the grid that the layer is to have, and the stage that explains a new shape or its delay.

        wanted: the size that the layer would take without windows, delays and rates.
        """
        present, size = grid_of(scene.sizes), decision.size
        best = scene.ladder(MATCHER).grid(decision.target)
        if decision.target != size:
            return best, None
        possible = best != present and best.size <= size and wanted <= size
        reason = self._reason(scene, bounds, present, best) if possible else ""
        _, left_s = self._delay.apply(now_s, 0, int(bool(reason)))
        if not reason:
            return present, None
        if left_s:
            reason = f"{reason}; {left_s:.0f} s more"
            return present, Stage(name="grid", before=size, after=size, reason=reason, blocked="delay")
        return best, Stage(name="grid", before=size, after=best.size, reason=reason)

    def _reason(self, scene: Scene, bounds: Bounds, present: Grid, best: Grid) -> str:
        busy, whole = scene.history.busiest(MATCHER)
        if best.size < present.size and not whole:
            return ""
        if present.partitions < bounds.min_partitions:
            return f"{best} has the {bounds.min_partitions} partitions that are needed"
        if not bounds.min_copies <= present.copies <= bounds.max_copies:
            return f"{best} is within min_copies {bounds.min_copies} and max_copies {bounds.max_copies}"
        if busy is None or busy < self._busy or not whole:
            return ""
        gain = scene.work(present.partitions).share(present.copies) / scene.work(best.partitions).share(best.copies)
        return f"{best} is predicted to carry {gain:.2g} times as much as {present}" if gain >= GAIN else ""
