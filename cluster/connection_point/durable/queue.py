"""A durable session's queue of notifications, and its positions that are *settled*: acknowledged or removed.

Positions are assigned in order. Each is unsettled, settled, or reserved for retained messages
(`reservations.py`). Settled positions are stored as an offset plus ranges above it.
"""

from collections.abc import Iterable, Iterator
from itertools import chain, groupby

import msgspec

from cluster.config import Durable
from cluster.connection_point.durable.entries import Entries, OwedNotification
from cluster.connection_point.durable.entry_ranges import EntryRanges
from cluster.connection_point.durable.formats import encode_segment
from cluster.connection_point.durable.usage import SessionUsage
from cluster.connection_point.journal import Append, Discard, Write
from cluster.helpers.empty import NO_LIST, NO_SET
from cluster.wire.sequences import Ranges

MERGED_FROM = 128
MERGE_FRACTION = 8
"""A queue's segments are merged when it has gained MERGED_FROM of them, and one for this many of its notifications."""
MERGE_PHASES = 1024
"""A session waits for up to twice as many, depending on its number, so that a fleet does not merge in one batch."""


class _UnsavedSegment(msgspec.Struct, gc=False):
    """Consecutive positions that have not been passed to the journal yet. Some may already be settled."""

    first: int
    last: int
    parts: list[Entries]


class UnsettledQueue:
    __slots__ = (
        "_config", "_number", "_settled_upto", "_unmerged", "_unsaved", "bytes", "discarded", "entries", "has_new_gaps",
        "next", "settled", "stored", "unstored", "usage",
    )  # fmt: skip

    def __init__(self, number: int, usage: SessionUsage, config: Durable) -> None:
        self._number = number
        self.usage = usage
        self._config = config
        self.entries = EntryRanges()
        self.bytes = 0
        self.next = 1  # the position to assign next
        self.stored = 0
        """All positions up to this one are on disk, except those in `unstored`."""
        self.unstored: set[int] = NO_SET
        """Queue positions that were filled out of order and are not on disk yet."""
        self.discarded = 0
        """The stored *offset*: all positions up to this one are settled, and their segments are deleted."""
        self._settled_upto = 0  # all positions up to this one are settled; at least `discarded`
        self.settled = Ranges()
        """The settled positions above `_settled_upto`."""
        self.has_new_gaps = False
        """Whether a notification has been removed out of order since the last `gather`."""
        self._unsaved: list[_UnsavedSegment] = NO_LIST
        self._unmerged = 0  # about how many segments the queue has gained since the last merge

    def __len__(self) -> int:
        return self.entries.count

    # Adding and removing ----------------------------------------------------------------------------------------------

    def push(self, entries: Entries) -> range:
        """Append notifications, schedule them for writing, and return the positions that they were given."""
        first = self.next
        if entries.messages:
            self.next += len(entries.messages)
            self.add(first, entries)
        return range(first, self.next)

    def reserve(self, count: int) -> int:
        """Reserve `count` positions, to be filled later; return the first."""
        first = self.next
        self.next += count
        return first

    def add(self, first: int, entries: Entries, *, stored: bool = False) -> None:
        """Add notifications from position `first` on, and schedule them for writing unless they are `stored`."""
        self.entries.add(first, entries)
        self.bytes += entries.size
        self.usage.hold(entries)
        if stored:
            return
        last = first + len(entries.messages) - 1
        if not self._unsaved:
            self._unsaved = [_UnsavedSegment(first, last, [entries])]
        elif (segment := self._unsaved[-1]).last + 1 == first:
            segment.last = last
            segment.parts.append(entries)
        else:
            self._unsaved.append(_UnsavedSegment(first, last, [entries]))

    def add_all(self, notifications: Iterable[OwedNotification], *, stored: bool = False) -> None:
        """Add notifications at their own positions, which must ascend."""
        for _, ranked in groupby(enumerate(notifications), lambda pair: pair[1].position - pair[0]):
            consecutive = [one for _, one in ranked]
            self.add(consecutive[0].position, Entries.copied(consecutive), stored=stored)

    def add_unstored(self, positions: Iterable[int]) -> None:
        unstored = self.unstored or set()
        unstored.update(positions)
        self.unstored = unstored or NO_SET

    def remove(self, first: int, last: int) -> list[range]:
        """Remove the notifications from position `first` to `last`, and return the positions that this settles."""
        removed = []
        for start, entries in self.entries.remove(first, last):
            positions = range(start, start + len(entries.messages))
            self.bytes -= entries.size
            self.usage.release(entries)
            if start == self._settled_upto + 1:
                self._settled_upto = positions.stop - 1
            else:
                self.settled.add_range(start, positions.stop - 1)
                self.has_new_gaps = True
            removed.append(positions)
        return removed

    def narrow(self, entry: OwedNotification, numbers: bytes) -> None:
        """Reduce a notification's matches to these subscription numbers."""
        before = Entries.copied([self.entries[entry.position]])
        after = Entries.of(before.messages, [entry.envelope.narrowed(numbers)])
        self.entries.relabel(entry.position, after.envelopes[0])
        self.bytes += after.size - before.size
        self.usage.hold(after)
        self.usage.release(before)

    def end(self) -> None:
        """Release all notifications, because the session has ended."""
        self.remove(0, self.next)
        self._unsaved = NO_LIST

    # Limits -----------------------------------------------------------------------------------------------------------

    @property
    def is_over_quota(self) -> bool:
        return self.entries.count > self._config.queue_messages or self.bytes > self._config.queue_bytes

    @property
    def half_empty(self) -> bool:
        """Whether the session uses less than half its quota, and would not pay for more at the shared limit."""
        config = self._config
        return (
            2 * self.entries.count < config.queue_messages
            and 2 * self.bytes < config.queue_bytes
            and not (self.entries.count and self.usage.is_large)
        )

    @property
    def space_to_half(self) -> int:
        """How many more notifications the queue can take until it reaches half of the session's quota."""
        return (self._config.queue_messages + 1) // 2 - self.entries.count

    # Persistence ------------------------------------------------------------------------------------------------------

    def upto(self, first_reserved: int | None) -> int:
        """Return the position up to which all are settled. An unused reserved position is not, so it is a bound."""
        oldest = self.entries.first_position
        upto = (self.next if oldest is None else oldest) - 1
        return upto if first_reserved is None else min(upto, first_reserved - 1)

    def unsaved_positions(self) -> Iterator[int]:
        return chain.from_iterable(range(one.first, one.last + 1) for one in self._unsaved)

    def gather(self, first_reserved: int | None) -> list[Write]:
        """Return the writes that save the new notifications, and advance the offset."""
        # The NamedTuple constructor takes twice as long as tuple.__new__.
        writes: list[Write] = [
            tuple.__new__(Append, (self._number, one.first, one.last, encode_segment(one.parts)))
            for one in self._unsaved
        ]
        self._unsaved, self.has_new_gaps = NO_LIST, False
        if (upto := self.upto(first_reserved)) > self.discarded:
            self.start_after(upto)
            writes.append(tuple.__new__(Discard, (self._number, upto)))
        return writes

    def merge_if_due(self) -> list[Write]:
        """Count a `gather`, and return the writes that replace many short segments with a few long ones, if any.

        Each batch adds a row, which takes several times the space that its notification counts for. The session's state
        must follow these writes, because it takes back their offset.
        """
        self._unmerged = min(self._unmerged + 1, self.entries.count)
        if self._unmerged < MERGED_FROM or self._unmerged < self._merged_at:
            return []
        self._unmerged = 0
        segments = (Append(self._number, at[0], at[-1], encode_segment([one])) for at, one in self.entries.ranges())
        return [Discard(self._number, self.next - 1), *segments]

    def count_restored(self, segments: int) -> None:
        self._unmerged = segments % self._merged_at  # overdue queues must not all merge with their next message

    @property
    def _merged_at(self) -> int:
        least = max(MERGED_FROM, self.entries.count // MERGE_FRACTION)
        return least + least * (self._number % MERGE_PHASES) // MERGE_PHASES

    def start_after(self, upto: int) -> None:
        """Set the offset."""
        self.discarded = self._settled_upto = upto
        self.settled.forget(upto)

    # Migration --------------------------------------------------------------------------------------------------------

    def put_before(
        self,
        upto: int,
        former_next: int,
        settled: Iterable[tuple[int, int]],
        entries: Iterable[OwedNotification],
    ) -> list[OwedNotification]:
        """Insert the notifications that a migrated session brings along at the front of the queue.

        Returns the notifications that were in the queue before.

        Args:
            upto: All positions up to this one were settled at the former home.
            former_next: The next position that the former home would have assigned.
            settled: The ranges above `upto` that were settled there.
        """
        queued_here = list(self.entries.values())
        first = queued_here[0].position if queued_here else self.next
        first_used_here = min((first, *(low for low, _ in self.settled.pairs())))
        assert former_next <= first_used_here, "the former home has given positions of this one"
        self.start_after(upto)
        self.add_all(entries)
        settled_here, self.settled = self.settled.pairs(), Ranges()
        # The unused positions between the two connection points' ranges count as settled.
        for low, high in (*settled, (former_next, first_used_here - 1), *settled_here):
            if low <= high and high > upto:
                self.settled.add_all(max(low, upto + 1), high)
        self.add_unstored(position for position in self.unsaved_positions() if position < first_used_here)
        return queued_here
