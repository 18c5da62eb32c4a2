"""Computes the scaling target (the processes that each layer should have), and the next cluster view towards it.

The `waves` strategy moves only some key groups per view, so a target may take several views. The first view adds all
new slices, the following views only reassign key groups, and the last view removes the leaving slices.
"""

from bisect import insort
from collections.abc import Collection, Mapping, Sequence
from itertools import chain, islice
from typing import Any, NamedTuple

import numpy as np

from cluster.config.sections import MAX_COPIES, MAX_SLOTS
from cluster.errors import KittiwakeError
from cluster.messages import CONNECTION_POINT, DATA_LAYERS, MATCHER, Epoch, Member, Peer
from cluster.view import KEY_GROUPS, View, tables_of
from cluster.view.assignment import Grid, moved_groups, starting_tables
from cluster.wire.columns import Column

Slots = dict[str, list[int]]
"""The slot numbers of each layer, in ascending order."""

PLURALS = {
    "connection_points": "connection_point",
    "access_points": "access_point",
    "matchers": "matcher",
    "exit_points": "exit_point",
}
COPIES = "matcher_copies"
"""The key for the number of replicas (copies) of the matcher layer, in requests and in the configuration."""
WORKERS = "workers"
"""The key for the number of workers in requests. A worker is a process with one slice of each layer."""
Worker = tuple[Peer, ...]
"""The slices of a worker in data-flow order, so its connection point is first."""


class TargetError(KittiwakeError):
    """An operator request cannot be executed."""


class Target(NamedTuple):
    """The process slots that each layer should have when a scaling operation ends."""

    slots: Slots
    grid: Grid
    """The matcher slots of each replica set (copy)."""
    workers: tuple[Worker, ...] = ()
    """A new slice that is listed here starts in the process of its worker."""

    @property
    def peers(self) -> set[Peer]:
        return {Peer(layer, slot) for layer, slots in self.slots.items() for slot in slots}

    @property
    def shape(self) -> tuple[int, int]:
        """The number of matcher partitions, and the number of replicas (copies) of each."""
        return len(self.grid[0]), len(self.grid)


def slots_of(view: View) -> Slots:
    """Return the slot numbers of each layer's processes in a cluster view."""
    return {layer: list(view.slots(layer)) for layer in DATA_LAYERS}


def target_of(view: View) -> Target:
    """Return the scaling target that leaves the cluster as it is in this view."""
    grid: Grid = []
    unplaced = set(view.matchers)
    # A matcher that is listed in several copies stays in the first, with the serving copies taking precedence.
    for copy in (*(view.copies[index] for index in view.serving), *view.copies):
        if own := sorted(unplaced.intersection(copy.matchers)):
            grid.append(own)
            unplaced.difference_update(own)
    for slot in sorted(unplaced):  # a matcher that is in no copy joins the smallest
        insort(min(grid, key=len), slot)
    return Target(slots_of(view), grid)


def sizes_in(target: Target) -> dict[str, int]:
    """Return the size of each layer in a scaling target, keyed like the arguments of `scale`."""
    sizes = {name: len(target.slots[layer]) for name, layer in PLURALS.items()}
    sizes["matchers"], sizes[COPIES] = target.shape
    return sizes


def layer_counts(counts: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the layer sizes of a request, which may give a number of workers instead."""
    return dict.fromkeys((*PLURALS, COPIES), counts[WORKERS]) | {"matchers": 1} if WORKERS in counts else counts


def check_count(name: str, count: object) -> int:
    limit = MAX_COPIES if name in (COPIES, WORKERS) else MAX_SLOTS
    if not isinstance(count, int) or isinstance(count, bool) or not 1 <= count <= limit:
        raise TargetError(f"{name} is {count!r}; expected a whole number from 1 to {limit}")
    return count


def slices_in(sizes: Mapping[str, int]) -> int:
    """Return the total number of slices for layer sizes that are keyed like the arguments of `scale`."""
    return sum(sizes[name] for name in PLURALS) + sizes["matchers"] * (sizes[COPIES] - 1)


def without(target: Target, peers: Collection[Peer]) -> Target:
    """Return the scaling target with these slices removed. A layer or a copy of the matchers may become empty."""

    def rest(layer: str, slots: Sequence[int]) -> list[int]:
        return [slot for slot in slots if Peer(layer, slot) not in peers]

    slots = {layer: rest(layer, slots) for layer, slots in target.slots.items()}
    return Target(slots, [rest(MATCHER, copy) for copy in target.grid])


def wanted_target(
    present: Target, counts: Mapping[str, object], replaced: Sequence[Sequence[object]], taken: Collection[Peer]
) -> Target:
    """Return the process slots that a `scale` request asks for. Raises TargetError if the request is invalid.

    Growing a layer uses its lowest free slots, and shrinking removes the last slots that `present` lists. Those are
    the highest, unless an automatic scale-in has reordered the connection points to spare subscribers.

    Args:
        counts: The layer sizes. `matchers` is the number of matchers per copy, and `matcher_copies` the copies.
        replaced: The slices to replace, such as `["matcher", 2]`.
        taken: Slots outside `present` that are not free.
    """
    sizes = sizes_in(present)
    for name, count in counts.items():
        if name not in sizes:
            raise TargetError(f"unknown layer {name!r}; expected one of {', '.join(sizes)}, {WORKERS}")
        sizes[name] = check_count(name, count)
    if sizes["matchers"] * sizes[COPIES] > MAX_SLOTS:
        raise TargetError(f"{sizes[COPIES]} copies of {sizes['matchers']} matchers are more than {MAX_SLOTS} processes")
    # Each layer is resized as a grid; all but the matchers have a single row.
    grids = {layer: [list(slots)] for layer, slots in present.slots.items()}
    grids[MATCHER] = [list(present.grid[index]) if index < len(present.grid) else [] for index in range(sizes[COPIES])]
    # Slots that this request frees stay in `occupied`. Their processes run until the transition ends, so no new slice
    # can use them.
    occupied = {*taken, *present.peers}
    for name, layer in PLURALS.items():
        for slots in grids[layer]:
            del slots[sizes[name] :]
            slots += _reserve_slots(layer, occupied, sizes[name] - len(slots))
    if not isinstance(replaced, list | tuple):
        raise TargetError(f"replace is {replaced!r}; expected a list of [layer, slot]")
    # Replacing comes after resizing, so a slice that the request removes anyway is reported as not in the cluster.
    for entry in replaced:
        if not isinstance(entry, list | tuple) or len(entry) != 2 or type(entry[1]) is not int:
            raise TargetError(f"replace has {entry!r}; expected [layer, slot]")
        layer, slot = entry
        if layer not in DATA_LAYERS:
            raise TargetError(f"unknown layer {layer!r}; expected one of {', '.join(DATA_LAYERS)}")
        row = next((slots for slots in grids[layer] if slot in slots), None)
        if row is None:
            known = ", ".join(map(str, sorted(chain(*grids[layer]))))
            raise TargetError(f"{layer} {slot} is not in the cluster; its slots are {known}")
        # The replacement joins the same row, which keeps a matcher's copy at its size.
        row.remove(slot)
        row += _reserve_slots(layer, occupied, 1)
    return Target({layer: sorted(chain(*grid)) for layer, grid in grids.items()}, [*map(sorted, grids[MATCHER])])


def worker_target(points: Mapping[int, Collection[Peer]], occupied: set[Peer]) -> Target:
    """Return the target in which each of these connection points is a worker, and nothing else runs.

    Routes pair the slices by their position in the layer, so the slots must ascend together in all layers. A slice
    that would break this order is replaced within its process.

    Args:
        points: By slot, the slices that a connection point's process has already.
        occupied: The slots that are not free.
    """
    slots: Slots = {CONNECTION_POINT: sorted(points)}
    for layer in DATA_LAYERS[1:]:
        chosen = slots[layer] = []
        for point in sorted(points):
            lowest_allowed = chosen[-1] + 1 if chosen else 0
            reusable = [peer.slot for peer in points[point] if peer.layer == layer and peer.slot >= lowest_allowed]
            chosen += sorted(reusable)[:1] or _reserve_slots(layer, occupied, 1, lowest_allowed)
    return Target(slots, [[slot] for slot in slots[MATCHER]], by_position(slots))


def by_position(slots: Slots) -> tuple[Worker, ...]:
    """Combine the first slots of all layers into a worker, then the second ones, until a layer has no more."""
    return tuple(zip(*([Peer(layer, slot) for slot in slots[layer]] for layer in DATA_LAYERS), strict=False))


def _reserve_slots(layer: str, occupied: set[Peer], count: int, first: int = 0) -> list[int]:
    """Return the `count` lowest free slots and add them to `occupied`. Raises TargetError if too few are free."""
    free = list(islice((slot for slot in range(first, MAX_SLOTS + 1) if Peer(layer, slot) not in occupied), count))
    if len(free) < count:
        raise TargetError(
            f"all {MAX_SLOTS + 1} slots of the {layer}s are taken; retry after the leaving slices have stopped"
        )
    occupied.update(Peer(layer, slot) for slot in free)
    return free


def next_view(
    view: View,
    epoch: int,
    wanted: Target,
    owners: bytes,
    newcomers: Sequence[Member],
    with_clients: Collection[int],
    groups: int,
) -> View | None:
    """Return the next cluster view on the way to the scaling target, or None if nothing can change now.

    Args:
        owners: The final assignment of key groups.
        newcomers: The members to add.
        with_clients: The slots of connection points that must stay because they still have clients.
        groups: The maximum number of key groups to move. Each moves in all copies at once.
    """
    # Both arrays hold matcher slots, with a row for each copy and a column for each key group.
    tables, final = starting_tables(view.owners, wanted.grid), tables_of(owners)
    if len(final) < len(view.copies):
        # After an abort, a matcher may already hold final groups through a copy that is now dropped. They need no move.
        in_place = np.setdiff1d(np.arange(KEY_GROUPS), moved_groups(view.owners, owners))
        tables[:, in_place] = final[:, in_place]
    moves = _order_of_moves(tables, final)
    tables[:, moves[:groups]] = final[:, moves[:groups]]
    members = [*view.members, *newcomers]
    if len(moves) <= groups:  # this view completes the moves, so the leaving slices can go
        staying = wanted.peers | {Peer(CONNECTION_POINT, slot) for slot in with_clients}
        members = [member for member in members if member.peer in staying]
    if tables.tobytes() == view.owners and set(members) == set(view.members):
        return None
    return View(Epoch(epoch), tuple(sorted(members, key=lambda member: member.peer)), tables.tobytes())


def _order_of_moves(before: Column, after: Column) -> list[int]:
    """Return the key groups that change matcher, in the order in which to move them.

    A *route* is a pair of an old and a new matcher. Every prefix of the result has about the same fraction of each
    route's groups, so that each view spreads its work over the matchers. If groups 0 to 3 take one route and 4 and 5
    another, their fractions are 0, 1/4, 1/2, 3/4 and 0, 1/2, and the order is 0, 4, 1, 2, 5, 3.
    """
    differs = before != after  # (copies, key groups); `groups` and `routes` have an entry per moving group
    groups = np.flatnonzero(differs.any(axis=0))
    copies = differs.argmax(axis=0)[groups]  # the first copy in which a group moves decides its route
    routes = before[copies, groups].astype(np.int64) << 16 | after[copies, groups]
    _, first_of_route, route_of, sizes = np.unique(routes, return_index=True, return_inverse=True, return_counts=True)
    by_route = np.argsort(route_of, kind="stable")
    rank_in_route = np.empty(len(groups), np.int64)
    rank_in_route[by_route] = np.arange(len(groups)) - np.repeat(np.cumsum(sizes) - sizes, sizes)
    # lexsort sorts by its last key: the fraction of the route that precedes the group. The other keys break ties.
    order = np.lexsort((groups, first_of_route[route_of], rank_in_route / sizes[route_of]))
    ordered: list[int] = groups[order].tolist()
    return ordered
