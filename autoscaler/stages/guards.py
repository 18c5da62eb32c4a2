"""The guards of a policy: enough capacity to work off the backlog, free cores, and a limit for each transition.

`effectiveness.py` has the guard against growth that does not help.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from autoscaler.grid import Grid, Ladder
from autoscaler.inputs.signals import LAYERS, NodeSignals
from autoscaler.policy import Disruption, Guards
from autoscaler.stages.triggers import Scene
from cluster.messages import MATCHER

CORES_FULL = 0.9
"""Cores count as full from this share on; the rest is for bursts and for starting processes."""
HAIR = 1e-9


def caught_up(guards: Guards, layer: str, wanted: int, scene: Scene) -> tuple[int, str]:
    """Return the smallest size from `wanted` on that can work off the present backlog in `catch_up_s`, and why.

    The change of size adds no backlog itself. Where the capacity model does not know the layer, `wanted` is returned.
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
        reason = f"{fewer} could not work off a backlog within {guards.catch_up_s:g} s"
    return size, reason


class Against(NamedTuple):
    """A limit for growth for load: at most `room` more slices of a layer. stage, word, reason: as `Stage` has them."""

    stage: str
    word: str
    reason: str
    room: int = 0


def free_cores(guards: Guards, cores: float | None, scene: Scene) -> Against | None:
    """Return how many more slices the free cores allow; None if `require_placeable` is false or cores are not known.

    Slices that share full cores get no more done. All programs on a machine count, clients too. One machine with room
    is enough, as a slice can start on any; a machine without slices counts as free. Where it is not known how busy the
    machines are (only Linux tells), the slices' own time is compared with all cores.

    A new slice is expected to take a whole core, unless the present ones take less while they work, as they do under a
    processor quota each.
    """
    if not guards.require_placeable:
        return None
    nodes, used = scene.history.nodes(), scene.history.used()
    if nodes:
        taken = sum(one.slices or 0.0 for one in nodes)
        each = min(1.0, taken / used) if taken and used else 1.0
        free = sum(_room(one.cores, one.busy or 0.0, each) for one in nodes)
    elif cores is not None and used is not None:
        free = _room(cores, used)
    else:
        return None
    started = sum(max(0, scene.decided.get(layer, 0) - scene.sizes[layer]) for layer in LAYERS)
    room = max(0, free - started)
    busy = _words(nodes) if nodes else f"slices are busy for {used:.3g} of {cores:g} cores"
    return Against("cores", "cores", f"{busy}, room for {room} more", room)


def _room(cores: float, busy: float, each: float = 1.0) -> int:
    """Return how many slices more a node has room for. each: the cores that a fully busy slice takes."""
    return max(0, math.ceil((CORES_FULL * cores - busy) / each - HAIR))


def _words(nodes: Sequence[NodeSignals]) -> str:
    """Return how busy the machine with the most room is, as text."""
    freest = max(nodes, key=lambda one: CORES_FULL * one.cores - (one.busy or 0.0))
    which = "the machine" if len(nodes) == 1 else f"of {len(nodes)} machines the least busy one, {freest.host},"
    if freest.busy is None:
        return f"{which} has {freest.cores:g} cores and no slices yet"
    return (
        f"{which} is busy for {freest.busy:.3g} of {freest.cores:g} cores, of it slices for {freest.slices or 0.0:.3g}"
    )


class Floor(NamedTuple):
    """A layer has at least one slice for every `one_per` of another."""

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
    floors: Sequence[Floor] = (),
    grids: Sequence[Grid] = (),
) -> tuple[dict[str, int], dict[str, tuple[str, str]]]:
    """Return the part of the targets that one transition may do, and for each layer that gets less, a word and why.

    Layers that come first in `targets` are served first. A slice is added only together with those that a floor of
    another layer then needs.

    placeable: how many slices there is room for; None for no limit.
    grids:     those that the matchers may take.
    """
    moving, room = disruption.max_replicas_moving, placeable
    reached = dict(sizes)
    cut: dict[str, tuple[str, str]] = {}
    for layer, target in targets.items():
        size, before = reached[layer], room
        ladder = Ladder(sizes[layer], grids if layer == MATCHER else ())
        while reached[layer] < target:
            by = ladder.up(reached[layer] + 1) - reached[layer]
            steps = {layer: by} | _with(layer, by, reached, targets, floors)
            count = sum(steps.values())
            if room is not None and count > room:
                cut[layer] = ("placeable", f"there is room for {before} more, {target - size} are wanted")
                break
            # A step of the ladder cannot be divided, so one that is above the whole budget would never be taken.
            if count > moving and not (by > 1 and moving == disruption.max_replicas_moving):
                cut[layer] = ("disruption", f"max_replicas_moving {disruption.max_replicas_moving}")
                break
            moving = max(0, moving - count)
            room = None if room is None else room - count
            for one, more in steps.items():
                reached[one] += more
        if target < size:
            least = max(target, ladder.up(size - moving))
            if least == size and moving == disruption.max_replicas_moving:
                least = ladder.down(size - 1)
            if least > target:
                cut[layer] = ("disruption", f"max_replicas_moving {disruption.max_replicas_moving}")
            moving = max(0, moving - (size - least))
            reached[layer] = least
    for floor in floors:
        least = min(floor.least(reached), sizes[floor.layer])
        if reached[floor.layer] < least:
            reached[floor.layer] = least
            cut[floor.layer] = ("together", f"one for every {floor.one_per:g} of {reached[floor.of]} {floor.of}s")
    return {layer: reached[layer] for layer in targets if reached[layer] != sizes[layer]}, cut


def _with(
    layer: str, by: int, reached: Mapping[str, int], targets: Mapping[str, int], floors: Sequence[Floor]
) -> dict[str, int]:
    """Return the slices of other layers that their floors need when this layer grows `by`, if targets have them."""
    then = {**reached, layer: reached[layer] + by}
    found = {}
    for floor in floors:
        if floor.of == layer:
            wanted = min(floor.least(then), targets.get(floor.layer, 0))
            if wanted > reached[floor.layer]:
                found[floor.layer] = wanted - reached[floor.layer]
    return found
