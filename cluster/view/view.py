"""The cluster view: the agreed, numbered list of broker processes, and which matcher owns which subscriptions.

A subscription's id hashes to one of 4096 key groups. The number comes from Megaphone (arXiv 1812.01371), where up to
2**12 bins added no overhead and 2**16 did.

The matchers form a grid. A *copy* is a table that assigns each key group one owner, so its matchers together hold every
subscription once; each matcher is one *partition*. A batch of publications visits one copy. A subscription change goes
to its *holders*: the owners of its key group in all copies.

Every table is always complete, because copies may share matchers. A new copy starts as a duplicate of an existing table
and moves to its own matchers gradually. A copy that loses a matcher borrows those key groups' holders from another
copy. Scaling and failover therefore only edit tables.
"""

import zlib
from array import array
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property, lru_cache

import numpy as np

from cluster.messages import (
    DATA_LAYERS,
    MATCHER,
    Epoch,
    Install,
    Member,
    Peer,
    Prepare,
    Recover,
)
from cluster.wire import columns
from cluster.wire.columns import Column

KEY_GROUPS = 4096

_MASK = (1 << 64) - 1


def key_group(subscription: int) -> int:
    """Return a subscription's key group (hash bucket): the top 12 bits of the SplitMix64 hash of its id."""
    z = subscription + 0x9E3779B97F4A7C15 & _MASK
    z = (z ^ z >> 30) * 0xBF58476D1CE4E5B9 & _MASK
    z = (z ^ z >> 27) * 0x94D049BB133111EB & _MASK
    return (z ^ z >> 31) >> 52


def key_groups(subscriptions: Column) -> Column:
    """Return the key groups of a column of subscriptions (uint64)."""
    z = subscriptions + np.uint64(0x9E3779B97F4A7C15)
    z = (z ^ z >> np.uint64(30)) * np.uint64(0xBF58476D1CE4E5B9)
    z = (z ^ z >> np.uint64(27)) * np.uint64(0x94D049BB133111EB)
    return (z ^ z >> np.uint64(31)) >> np.uint64(52)


def even_owners(matchers: Sequence[int]) -> bytes:
    """Assign all key groups evenly to these matchers, and return each group's matcher slot as uint16."""
    slots = np.array(sorted(matchers), columns.U16)
    return slots[np.arange(KEY_GROUPS) * len(slots) // KEY_GROUPS].tobytes()


def tables_of(owners: bytes) -> Column:
    """Return `View.owners` as a read-only matrix of matcher slots: a row per copy, a column per key group."""
    return columns.u16(owners).reshape(-1, KEY_GROUPS)


class MatcherCopy:
    """A group of matchers that together hold every subscription once."""

    def __init__(self, table: Column) -> None:
        counts = np.bincount(table)
        self.owners = table.tobytes()
        """The slot of the matcher that owns each key group (hash bucket of subscriptions), as uint16."""
        self.matchers: list[int] = np.flatnonzero(counts).tolist()
        """The slots of the matchers that own at least one key group, ascending."""
        self.peers = tuple(Peer(MATCHER, slot) for slot in self.matchers)
        self.group_counts = {slot: int(counts[slot]) for slot in self.matchers}


@dataclass(frozen=True)
class View:
    """One numbered version (epoch) of the cluster's membership. Each layer has at least one process, in slot order."""

    epoch: Epoch
    members: tuple[Member, ...]
    owners: bytes
    """Which matcher owns each key group: one table per copy, concatenated; see `tables_of`."""
    connection_points: tuple[int, ...] = field(init=False)
    access_points: tuple[int, ...] = field(init=False)
    matchers: tuple[int, ...] = field(init=False)
    exit_points: tuple[int, ...] = field(init=False)

    def __post_init__(self) -> None:
        for layer in DATA_LAYERS:
            slots = tuple(peer.slot for peer in self.peers(layer))
            assert slots, f"a view without a {layer}"
            assert len(set(slots)) == len(slots), f"a {layer} slot is in the view twice"
            object.__setattr__(self, f"{layer}s", slots)
        groups = len(self.owners) // 2  # two bytes for each
        assert groups > groups % KEY_GROUPS == 0, f"{groups} key groups instead of {KEY_GROUPS} for each copy"
        owning = {slot for copy in self.copies for slot in copy.matchers}
        assert owning <= set(self.matchers), "a key group is owned by a slot that is not in the view"

    def member(self, peer: Peer) -> Member | None:
        """Return the member in this slot, or None if the slot is not in the view."""
        return self._by_peer.get(peer)

    def peers(self, layer: str) -> tuple[Peer, ...]:
        """Return the processes of a layer, ascending by slot."""
        return self._peers[layer]

    def slots(self, layer: str) -> tuple[int, ...]:
        """Return the slots of a layer, ascending."""
        slots: tuple[int, ...] = getattr(self, f"{layer}s")
        return slots

    def install(self) -> Install:
        """Return the message that installs this cluster view in a broker process."""
        return Install(self.epoch, list(self.members), self.owners)

    def prepare(self, *, is_urgent: bool = False) -> Prepare:
        """Return the message that proposes this cluster view to a broker process."""
        return Prepare(self.epoch, list(self.members), zlib.compress(self.owners), is_urgent)

    @cached_property
    def _by_peer(self) -> dict[Peer, Member]:
        return {member.peer: member for member in self.members}

    @cached_property
    def _peers(self) -> dict[str, tuple[Peer, ...]]:
        return {layer: tuple(sorted(one.peer for one in self.members if one.layer == layer)) for layer in DATA_LAYERS}

    @cached_property
    def copies(self) -> tuple[MatcherCopy, ...]:
        """All copies. Each holds every subscription, so it can match a batch alone."""
        return tuple(MatcherCopy(table) for table in tables_of(self.owners))

    @cached_property
    def serving(self) -> tuple[int, ...]:
        """The indexes of the copies that receive publications, ascending.

        No two of them share a matcher. A copy that is being filled, or has borrowed a matcher, is left out: it would
        overload the matchers it shares.
        """
        chosen: list[int] = []
        used: set[int] = set()
        for index, copy in sorted(enumerate(self.copies), key=lambda entry: len(entry[1].matchers)):
            if used.isdisjoint(copy.matchers):
                used.update(copy.matchers)
                chosen.append(index)
        return tuple(sorted(chosen))

    @cached_property
    def serving_by_slot(self) -> tuple[int, ...]:
        """`serving` in the order of the matchers' slots, which is that of the workers. A failover reorders copies."""
        return tuple(sorted(self.serving, key=lambda index: self.copies[index].matchers))

    @property
    def serving_matchers(self) -> list[list[int]]:
        """For each matcher copy that gets publications, the slots of its matchers."""
        return [self.copies[index].matchers for index in self.serving]

    @cached_property
    def partitions(self) -> tuple[tuple[int, ...], ...]:
        """For each partition of the subscriptions, the slots of the matchers that serve it, one per copy."""
        slots = [slot for matchers in self.serving_matchers for slot in matchers]
        count = len(self.serving_matchers[0])
        return tuple(tuple(slot for slot in slots if self.partition_of(slot) == number) for number in range(count))

    def partition_of(self, matcher: int) -> int | None:
        """Return the number of a matcher's partition, from 0; None if it holds no key group."""
        held = self.held_by(matcher)
        if not held.any():
            return None
        first = self.copies[self.serving[0]]
        return first.matchers.index(int(columns.u16(first.owners)[held.argmax()]))

    def is_filling(self, matcher: int) -> bool:
        """Return whether the matcher's copy is still loading subscriptions, and so receives no publications."""
        copies = [index for index, copy in enumerate(self.copies) if matcher in copy.group_counts]
        return bool(copies) and set(copies).isdisjoint(self.serving)

    def holders(self, subscription: int) -> tuple[int, ...]:
        """Return the slots of the matchers that hold the subscription, ascending."""
        group = key_group(subscription)
        return tuple(sorted({table[group] for table in self._tables}))

    def holds(self, matcher: int, group: int) -> bool:
        """Return whether the matcher in this slot holds the key group."""
        return matcher in [table[group] for table in self._tables]

    def held_by(self, matcher: int) -> Column:
        """Return for each key group whether the matcher in this slot holds it."""
        held: Column = (tables_of(self.owners) == matcher).any(axis=0)
        return held

    def groups_of(self, matcher: int) -> list[int]:
        """Return the key groups that the matcher in this slot holds, ascending."""
        return np.flatnonzero(self.held_by(matcher)).tolist()

    def holds_more(self, matcher: int, copy: int) -> bool:
        """Return whether the matcher also holds subscriptions for a copy other than number `copy`."""
        return len(self.copies) > 1 and self._held_counts[matcher] > self.copies[copy].group_counts[matcher]

    @cached_property
    def _tables(self) -> list[array[int]]:
        return [array("H", copy.owners) for copy in self.copies]

    @cached_property
    def _held_counts(self) -> dict[int, int]:
        return {slot: int(self.held_by(slot).sum()) for slot in self.matchers}


def view_of(message: Install | Prepare | Recover) -> View:
    """Return the cluster view that a message contains.

    The result is cached, so that a state machine and the code that hosts it share one object.
    """
    owners = _decompress(message.compressed_owners) if isinstance(message, Prepare) else message.owners
    return _view(message.epoch, tuple(message.members), owners)


_decompress = lru_cache(maxsize=1)(zlib.decompress)


@lru_cache(maxsize=4)
def _view(epoch: int, members: tuple[Member, ...], owners: bytes) -> View:
    return View(Epoch(epoch), members, owners)


def first_view(members: Iterable[Member], copies: int = 1) -> View:
    """Return the initial view of a new cluster. Consecutive matchers form a copy, and share its key groups evenly."""
    known = tuple(sorted(members, key=lambda member: member.peer))
    slots = [member.slot for member in known if member.layer == MATCHER]
    size = len(slots) // copies
    return View(Epoch(1), known, b"".join(even_owners(slots[at : at + size]) for at in range(0, len(slots), size)))
