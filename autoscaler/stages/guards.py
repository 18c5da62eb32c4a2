"""Safety checks that limit a resize by the backlog, the free cores and how many processes may start or stop at once."""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from autoscaler.grid import Grid, Ladder
from autoscaler.inputs.signals import LAYERS, NodeSignals
from autoscaler.policy import Disruption, Guards
from autoscaler.stages.triggers import Scene
from cluster.messages import MATCHER

CORES_FULL = 0.9
"""The fraction of a node's cores that may be used. The rest is headroom for bursts and process starts."""
EPSILON = 1e-9
"""The allowance for floating-point error when a number of processes is rounded up."""


def caught_up(guards: Guards, layer: str, wanted: int, scene: Scene) -> tuple[int, str]:
    """Limit a scale-in so that the layer can still clear its backlog in time. Return the size and the reason.

    The size is the smallest one, at least `wanted`, that clears the backlog within `catch_up_s`. It is `wanted` if the
    capacity model has no prediction for the layer.
    """
    size = scene.sizes[layer]
    rate = scene.rate
    if not guards.catch_up_s or rate is None:
        return wanted, ""
    waiting = scene.history.backlog(layer).value or 0.0
    reason = ""
    for fewer in scene.ladder(layer).between(wanted, size - 1):
        after = scene.predict(layer, fewer)
        if after is None:
            return wanted, ""
        spare = after.capacity_per_s - rate
        if spare > 0 and waiting / spare <= guards.catch_up_s:
            return fewer, reason
        reason = f"{fewer} could not clear the backlog within {guards.catch_up_s:g} s"
    return size, reason


class GrowthLimit(NamedTuple):
    """Limits a load-driven scale-out to `headroom` more processes. The other fields explain the limit."""

    stage: str
    word: str  # the reason code; see `Stage.blocked`
    reason: str
    headroom: int = 0


def free_cores(guards: Guards, cores: float | None, scene: Scene) -> GrowthLimit | None:
    """Return how many more processes fit on the free cores, or None if unknown or `require_placeable` is off.

    Load from all programs on a node counts, and a node without slices counts as idle. If node load is unavailable (only
    Linux reports it), the slices' own busy time is compared with the total core count.

    A new slice is assumed to need a full core, unless the existing slices use less while busy, as under a CPU quota.
    """
    if not guards.require_placeable:
        return None
    nodes, used = scene.history.nodes(), scene.history.busy_cores()
    if nodes:
        slice_cores = sum(one.slices or 0.0 for one in nodes)
        cores_per_slice = min(1.0, slice_cores / used) if slice_cores and used else 1.0
        free = sum(_headroom(one.cores, one.busy or 0.0, cores_per_slice) for one in nodes)
    elif cores is not None and used is not None:
        free = _headroom(cores, used)
    else:
        return None
    started = sum(max(0, scene.decided.get(layer, 0) - scene.sizes[layer]) for layer in LAYERS)
    headroom = max(0, free - started)
    busy = _describe_freest(nodes) if nodes else f"slices are busy for {used:.3g} of {cores:g} cores"
    return GrowthLimit("cores", "cores", f"{busy}, space for {headroom} more", headroom)


def _headroom(cores: float, busy: float, each: float = 1.0) -> int:
    """Return how many more broker processes fit on a node, if a fully busy one uses `each` cores."""
    return max(0, math.ceil((CORES_FULL * cores - busy) / each - EPSILON))


def _describe_freest(nodes: Sequence[NodeSignals]) -> str:
    """Describe the load of the node with the most free cores."""
    freest = max(nodes, key=lambda one: CORES_FULL * one.cores - (one.busy or 0.0))
    which = "the machine" if len(nodes) == 1 else f"of {len(nodes)} machines the least busy one, {freest.host},"
    if freest.busy is None:
        return f"{which} has {freest.cores:g} cores and no slices yet"
    return (
        f"{which} is busy for {freest.busy:.3g} of {freest.cores:g} cores, of it slices for {freest.slices or 0.0:.3g}"
    )


class MinRatio(NamedTuple):
    """Requires at least one process in `layer` for every `one_per` processes in the layer `of`."""

    layer: str
    of: str
    one_per: float

    def least(self, sizes: Mapping[str, int]) -> int:
        """Return the smallest allowed size of `layer`."""
        return math.ceil(sizes[self.of] / self.one_per - 1e-9)


def affordable(
    disruption: Disruption,
    placeable: int | None,
    sizes: Mapping[str, int],
    targets: Mapping[str, int],
    ratios: Sequence[MinRatio] = (),
    grids: Sequence[Grid] = (),
) -> tuple[dict[str, int], dict[str, tuple[str, str]]]:
    """Limit the target layer sizes to what one resize may do, given the free resources and the disruption budget.

    Layers earlier in `targets` have priority. A slice is added only together with the slices that ratio triggers then
    require of other layers.

    Args:
        placeable: How many more slices can be placed, or None for no limit.
        grids: The partitions and copies that the matchers may have. A *grid step* leads from one to the next.

    Returns:
        The reduced targets, and a reason code and explanation for each layer that was limited.
    """
    moves_left, headroom = disruption.max_replicas_moving, placeable
    reached = dict(sizes)
    cut: dict[str, tuple[str, str]] = {}
    for layer, target in targets.items():
        size, available = reached[layer], headroom
        ladder = Ladder(sizes[layer], grids if layer == MATCHER else ())
        # A layer grows one allowed size at a time, together with the slices that its ratios require. Wherever a limit
        # stops the growth, those slices have been added too.
        while reached[layer] < target:
            growth = ladder.up(reached[layer] + 1) - reached[layer]
            added = {layer: growth} | _required_growth(layer, growth, reached, targets, ratios)
            count = sum(added.values())
            if headroom is not None and count > headroom:
                cut[layer] = ("placeable", f"there is room for {available} more, {target - size} are wanted")
                break
            # A grid step is indivisible, so allow one even if it exceeds the whole disruption budget.
            is_first_grid_step = growth > 1 and moves_left == disruption.max_replicas_moving
            if count > moves_left and not is_first_grid_step:
                cut[layer] = ("disruption", f"max_replicas_moving {disruption.max_replicas_moving}")
                break
            moves_left = max(0, moves_left - count)
            headroom = None if headroom is None else headroom - count
            for one, more in added.items():
                reached[one] += more
        # Shrinking uses the disruption budget too. It adds no headroom for the other layers of this resize.
        if target < size:
            least = max(target, ladder.up(size - moves_left))
            # As for growth, one grid step is allowed even if it exceeds the whole budget.
            if least == size and moves_left == disruption.max_replicas_moving:
                least = ladder.down(size - 1)
            if least > target:
                cut[layer] = ("disruption", f"max_replicas_moving {disruption.max_replicas_moving}")
            moves_left = max(0, moves_left - (size - least))
            reached[layer] = least
    # A layer must not shrink below its ratio to another layer, whose own shrinking may have been cut above. This only
    # takes back a reduction, and never adds a slice.
    for ratio in ratios:
        least = min(ratio.least(reached), sizes[ratio.layer])
        if reached[ratio.layer] < least:
            reached[ratio.layer] = least
            cut[ratio.layer] = ("together", f"one for every {ratio.one_per:g} of {reached[ratio.of]} {ratio.of}s")
    return {layer: reached[layer] for layer in targets if reached[layer] != sizes[layer]}, cut


def _required_growth(
    layer: str, by: int, reached: Mapping[str, int], targets: Mapping[str, int], ratios: Sequence[MinRatio]
) -> dict[str, int]:
    """Return how many processes the other layers must add when `layer` grows by `by` processes, for their ratios."""
    grown = {**reached, layer: reached[layer] + by}
    required = {}
    for ratio in ratios:
        if ratio.of == layer:
            wanted = min(ratio.least(grown), targets.get(ratio.layer, 0))
            if wanted > reached[ratio.layer]:
                required[ratio.layer] = wanted - reached[ratio.layer]
    return required
