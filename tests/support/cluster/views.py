"""Build cluster views from slot numbers, for state machine tests."""

from collections.abc import Iterable, Sequence

from cluster.messages import (
    ACCESS_POINT,
    CONNECTION_POINT,
    EXIT_POINT,
    MATCHER,
    Epoch,
    Member,
    Prepare,
)
from cluster.view import View, even_owners, tables_of
from cluster.view.routing import _chosen
from cluster.wire.columns import u16


def member(layer: str, slot: int, incarnation: int = 1) -> Member:
    """Return a member with a placeholder address."""
    return Member(layer, slot, incarnation, "host", 1)


def view(
    epoch: int = 1,
    *,
    connection_points: Iterable[int] = (0,),
    access_points: Iterable[int] = (0,),
    matchers: Iterable[int] = (0,),
    exit_points: Iterable[int] = (0,),
    owners: bytes | None = None,
) -> View:
    """Return a view of these slots; without `owners` the key groups are spread evenly over the matchers."""
    layers = (
        (CONNECTION_POINT, connection_points),
        (ACCESS_POINT, access_points),
        (MATCHER, tuple(matchers)),
        (EXIT_POINT, exit_points),
    )
    members = [member(layer, slot) for layer, slots in layers for slot in slots]
    own = even_owners([one.slot for one in members if one.layer == MATCHER]) if owners is None else owners
    return View(Epoch(epoch), tuple(sorted(members, key=lambda one: one.peer)), own)


def prepare(after: View) -> Prepare:
    """Return the message that announces a view."""
    return after.prepare()


def fewest_moves(before: bytes, matchers: Sequence[int]) -> int:
    """Return the minimum number of key groups that must move to balance one copy to within one group per slot.

    Each slot gives up the groups above its share, and the fullest slots get the larger shares.
    """
    owners = u16(before)
    counts = sorted((int((owners == slot).sum()) for slot in matchers), reverse=True)
    least, larger = divmod(len(owners), len(counts))
    return len(owners) - sum(min(count, least + (place < larger)) for place, count in enumerate(counts))


def grid_view(grid: Sequence[Sequence[int]], epoch: int = 1, **layers: Iterable[int]) -> View:
    """Return a view with these copies of the matchers, each with the key groups spread evenly."""
    slots = sorted({slot for copy in grid for slot in copy})
    return view(epoch, matchers=slots, owners=b"".join(map(even_owners, grid)), **layers)


def group_holders(made: View) -> list[tuple[int, ...]]:
    """Return for each key group the slots that hold it, ascending."""
    return [tuple(sorted(set(slots))) for slots in tables_of(made.owners).T.tolist()]


def exit_point_of(exit_points: Sequence[int], publisher: str) -> int:
    """Return the slot of the exit point of a publisher without a home."""
    return _chosen(publisher, tuple(exit_points))
