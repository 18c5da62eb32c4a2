"""Assigns key groups (hash buckets of subscriptions) evenly to matchers, moving as few groups as possible.

A *copy* is a set of matchers that together hold every subscription once. Its *table* has the slot of the owning matcher
for each key group, as uint16. `before`, `after` and `owners` are the tables of all copies, concatenated, and
`tables_of` reads them as a matrix of the shape (copies, key groups). With four key groups instead of 4096:

    copy 0    0 0 1 1    matcher 0 owns the groups 0 and 1, which are its *partition*
    copy 1    2 2 3 3    the grid is [[0, 1], [2, 3]]

All copies are partitioned identically, so a dead matcher has an exact counterpart in every other copy.
"""

from collections.abc import Collection, Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from cluster.view.view import KEY_GROUPS, tables_of
from cluster.wire.columns import U16, Column, u16

Grid = list[list[int]]
"""For each copy of the matcher layer, the slots of its matchers, ascending."""


class GroupMove(NamedTuple):
    """The transfer of one key group's subscriptions from a source matcher to a target matcher."""

    group: int
    source: int
    target: int


@lru_cache(maxsize=4)
def group_moves(before: bytes, after: bytes) -> tuple[GroupMove, ...]:
    """Return the key group transfers that turn assignment `before` into `after`, ascending by group."""
    former, tables = tables_of(before), tables_of(after)
    moves: list[GroupMove] = []
    for index, table in enumerate(tables):
        # One flag per key group: its owner neither holds it in any former copy, nor receives it for an earlier one.
        must_move = (former != table).all(axis=0) & (tables[:index] != table).all(axis=0)
        groups = np.flatnonzero(must_move)
        sources = former[index % len(former)]  # fills each new copy from a different source
        moves += map(GroupMove, groups.tolist(), sources[groups].tolist(), table[groups].tolist(), strict=True)
    return tuple(sorted(moves))


def moved_groups(before: bytes, after: bytes) -> list[int]:
    """Return the key groups that some matcher must receive to turn assignment `before` into `after`, ascending."""
    return list(dict.fromkeys(move.group for move in group_moves(before, after)))


def reassign(before: bytes, matchers: Sequence[int]) -> bytes:
    """Spread one table evenly over these matchers with the fewest moves: adding 2 turns 0 0 1 1 into 0 0 1 2."""
    slots = sorted(matchers)
    owners = u16(before).astype(np.int64)
    orphaned = np.flatnonzero(~np.isin(owners, slots))
    owned = {slot: np.flatnonzero(owners == slot) for slot in slots}
    by_size = sorted(slots, key=lambda slot: (-len(owned[slot]), slot))
    least, larger = divmod(KEY_GROUPS, len(slots))
    # The remainder goes to the matchers that own most already.
    shares = {slot: least + (place < larger) for place, slot in enumerate(by_size)}
    to_move = np.sort(np.concatenate([orphaned, *(owned[slot][shares[slot] :] for slot in slots)]))
    at = 0
    for slot in slots:
        needed = max(shares[slot] - len(owned[slot]), 0)
        owners[to_move[at : at + needed]] = slot
        at += needed
    return owners.astype(U16).tobytes()


def starting_tables(before: bytes, grid: Grid) -> Column:
    """Choose an existing assignment of subscriptions to matchers as the starting point for each copy in `grid`.

    A copy starts from the table in which its matchers own the most groups. A copy with only new matchers starts from an
    unused table if there is one.
    """
    tables = tables_of(before)
    chosen: dict[int, int] = {}  # index in `grid` -> row of `tables`
    for index, slots in enumerate(grid):
        owned = np.isin(tables, slots).sum(axis=1)  # for each table, the number of groups that these matchers own
        if owned.any():
            chosen[index] = index if index < len(tables) and owned[index] == owned.max() else int(owned.argmax())
    unused = (index for index in range(len(tables)) if index not in chosen.values())
    rows = [chosen[index] if index in chosen else next(unused, index % len(tables)) for index in range(len(grid))]
    return tables[rows]


def arrange(before: bytes, grid: Grid) -> bytes:
    """Assign the key groups to the matchers of every copy, moving few. All copies must have the same size."""
    starts = starting_tables(before, grid)
    first = reassign(starts[0].tobytes(), grid[0])
    others = (_mirror(u16(first), grid[0], start, slots) for start, slots in zip(starts[1:], grid[1:], strict=True))
    return b"".join([first, *others])


def _mirror(model: Column, model_slots: list[int], start: Column, slots: list[int]) -> bytes:
    """Partition the subscriptions of one copy in the same way as another, `model`.

    The partitions are assigned to the matchers `slots` so that few key groups move from their owners in `start`.
    For the model 0 0 1 1, the start 3 3 3 2 and the slots [2, 3], the result is 3 3 2 2, and only one group moves.
    """
    # Count the groups of each (partition, present owner), packed in one integer, and pair the largest overlaps first.
    pairs, counts = np.unique(model.astype(np.int64) << 16 | start, return_counts=True)
    free = dict.fromkeys(slots)
    counterparts: dict[int, int] = {}  # a partition's matcher in `model` -> its matcher in this copy
    for pair in pairs[np.argsort(-counts, kind="stable")].tolist():
        partition, slot = divmod(pair, 1 << 16)
        if slot in free and partition not in counterparts:
            counterparts[partition] = slot
            del free[slot]
    counterparts |= zip([slot for slot in model_slots if slot not in counterparts], free, strict=True)
    renamed = np.zeros(max(model_slots) + 1, U16)  # `counterparts` as a lookup array
    renamed[list(counterparts)] = list(counterparts.values())
    return renamed[model].tobytes()


def fail_over(owners: bytes, dead: Collection[int], empty: Collection[int]) -> tuple[bytes, list[int]]:
    """Reassign the key groups of dead matchers to the matchers that hold replicas of them.

    Matchers in `empty` have also lost their subscriptions, and cannot take over. Returns the new owner tables and the
    dead matchers removed from them. A dead matcher stays, and must be rebuilt, if any of its groups has no intact
    holder. If matcher 1 dies in the module's example, the tables become 2 2 3 3 and 0 0 3 3.
    """
    tables = tables_of(owners)
    intact = ~np.isin(tables, [*dead, *empty])  # (copies, key groups), like `vacant`
    is_group_lost = ~intact.any(axis=0)
    must_rebuild = set(tables[:, is_group_lost].ravel().tolist())
    dropped = sorted(set(dead) - must_rebuild) if len(tables) > 1 else []
    stand_ins = tables[intact.argmax(axis=0), np.arange(KEY_GROUPS)]  # each group's first intact holder
    vacant = np.isin(tables, dropped)
    order = np.argsort(vacant.any(axis=1), kind="stable")  # intact copies first, so that they are chosen to serve
    return np.where(vacant, stand_ins, tables)[order].tobytes(), dropped
