"""A durable session's queue of notifications, and its positions that are *settled*: acknowledged or removed.

Positions are assigned in order. Each is unsettled, settled, or reserved for retained messages
(`reservations.py`). Settled positions are stored as a low watermark plus ranges above it.
"""

from collections import Counter
from collections.abc import Iterable
from operator import attrgetter

from cluster.config import Durable
from cluster.connection_point.durable.entries import OwedNotification, StoredNotification, encode_entries
from cluster.connection_point.durable.entry_ranges import EntryRanges
from cluster.connection_point.journal import Append, Discard, Write
from cluster.helpers.empty import NO_LIST, NO_SET
from cluster.quota import may_take
from cluster.users.names import sharer_of
from cluster.wire.results import PUBLISHER_PREFIX
from cluster.wire.sequences import Ranges

_size = attrgetter("size")


class SharedUsage:
    """The total size of the notifications that all durable sessions of a connection point hold."""

    def __init__(self) -> None:
        self.bytes = 0
        # the bytes of each holder of a fair share, usually a user (`sharer_of`)
        self.by_sharer: Counter[str] = Counter()
        self.carried = 0
        """The bytes that are exempt from the limits because of a migration. The other counts exclude them."""

    def counted(self, limit: int) -> int:
        """Return the bytes that count against `limit`. The exemption is capped, or each move would add a budget."""
        return self.bytes + self.carried - limit if self.carried > limit else self.bytes


class SessionUsage:
    """One session's part of the `SharedUsage`.

    A session that moves here may find the shared limit used up. So that it evicts nothing from any queue, the bytes
    that it has *carried* here are exempt. With `bytes` 100 and `carried` 70, the session adds 70 to
    `SharedUsage.carried`, and only 30 to `SharedUsage.bytes` and to its user's share.
    """

    __slots__ = ("_sharer", "_usage", "bytes", "carried", "is_owned", "saved_carried")

    def __init__(self, usage: SharedUsage, client_id: str) -> None:
        self._usage = usage
        self._sharer = sharer_of(client_id)
        self.is_owned = False  # whether the session has ever belonged to a user
        self.bytes = 0  # all bytes of the session, including the carried ones
        self.carried = 0
        """The session drops nothing while it holds at most this many bytes."""
        self.saved_carried = 0
        """The value of `carried` that was last passed to the journal."""

    def carry(self, size: int) -> None:
        """Set how many of the session's bytes are exempt from the limits."""
        total = self.bytes
        self.add(-total)  # take the session out of the shared counts, and add it again with the new exemption
        self.carried = min(size, total)
        self.add(total)

    def can_carry_all(self, limit: int) -> bool:
        """Return whether the carried bytes of all sessions would be within `limit` with all of this session's."""
        return self._usage.carried + self.bytes - self.carried <= limit

    def add(self, size: int) -> None:
        self.bytes += size
        if self.carried:
            exempt = min(self.bytes, self.carried) - min(self.bytes - size, self.carried)  # after minus before
            self._usage.carried += exempt
            size -= exempt
        self._usage.bytes += size
        by_sharer = self._usage.by_sharer
        if total := by_sharer.pop(self._sharer, 0) + size:  # a Counter's `del` and missing keys run in Python
            by_sharer[self._sharer] = total

    def fits(self, size: int, limit: int) -> bool:
        """Return whether `size` more bytes are within the limit for all sessions, or the user's part of its reserve."""
        usage, sharer = self._usage, self._sharer
        used = usage.counted(limit)
        if used + size <= limit:
            return True
        has_share = self.is_owned or sharer.startswith(PUBLISHER_PREFIX)  # a user, or the cluster's own rules
        return has_share and may_take(sharer, size, limit=limit, used=used, held=usage.by_sharer[sharer])


class UnsettledQueue:
    __slots__ = (
        "_config", "_count", "_end", "_fresh", "_number", "_usage", "bytes", "discarded", "entries", "next", "settled",
        "stored", "unstored",
    )  # fmt: skip

    def __init__(self, number: int, usage: SessionUsage, config: Durable) -> None:
        self._number = number
        self._usage = usage
        self._config = config
        self.entries = EntryRanges()
        self.bytes = 0
        self.next = 1  # the position to assign next
        self.stored = 0
        """All positions up to this one are on disk, except those in `unstored`."""
        self.unstored: set[int] = NO_SET
        """Queue positions that were filled out of order and are not on disk yet."""
        self.settled = Ranges()
        """The acknowledged or removed positions that follow the first unacknowledged one."""
        self.discarded = 0
        """All notifications up to this position are acknowledged or removed, and deleted from disk."""
        self._fresh: list[list[OwedNotification]] = NO_LIST
        """The ranges of notifications that have not been passed to the journal yet."""
        self._count = self._end = 0  # the notifications and the bytes ever appended, for `extent`

    def __len__(self) -> int:
        return self.entries.count

    # Adding and removing ----------------------------------------------------------------------------------------------

    def push(self, entries: list[OwedNotification]) -> range:
        """Append notifications, schedule them for writing, and return the positions that they were given."""
        first = self.next
        if entries:
            self.next += len(entries)
            self.add(first, entries)
        return range(first, self.next)

    def reserve(self, count: int) -> int:
        """Reserve `count` positions, to be filled later; return the first."""
        first = self.next
        self.next += count
        return first

    def add(self, first: int, entries: list[OwedNotification], *, stored: bool = False) -> None:
        """Add notifications from position `first` on, and schedule them for writing unless they are `stored`."""
        count, end = self._count, self._end
        for position, entry in enumerate(entries, first):
            entry.position = position
            entry.count = count = count + 1
            entry.end = end = end + entry.measure()
        size, self._count, self._end = end - self._end, count, end
        self.entries.add(entries)
        self.bytes += size
        self._usage.add(size)
        if stored:
            return
        if self._fresh and self._fresh[-1][-1].position + 1 == first:
            self._fresh[-1] += entries
        else:
            self._fresh = self._fresh or []
            self._fresh.append(entries.copy())

    def add_unstored(self, positions: Iterable[int]) -> None:
        unstored = self.unstored or set()
        unstored.update(positions)
        self.unstored = unstored or NO_SET

    def recount(self) -> None:
        """Correct the running totals after additions out of order. Takes a millisecond for thousands of entries."""
        for entry in self.entries.values():
            entry.count = self._count = self._count + 1
            entry.end = self._end = self._end + entry.size

    def remove(self, first: int, last: int) -> list[range]:
        """Remove the notifications from position `first` to `last`, and return the positions that this settles."""
        removed = []
        for entries in self.entries.remove(first, last):
            size, positions = sum(map(_size, entries)), range(entries[0].position, entries[-1].position + 1)
            self.bytes -= size
            self._usage.add(-size)
            self.settled.add_range(positions.start, positions.stop - 1)
            removed.append(positions)
            if self._fresh and self._fresh[0][0].position == positions.start and not self.unstored:
                del self._fresh[0][: len(positions)]
                if not self._fresh[0]:
                    del self._fresh[0]
        return removed

    def narrow(self, entry: OwedNotification, numbers: bytes) -> None:
        """Reduce a notification's matches to these subscription numbers."""
        size, entry.numbers = entry.size, numbers
        freed = size - entry.measure()
        self.bytes -= freed
        self._usage.add(-freed)

    def end(self) -> None:
        """Release all notifications, because the session has ended."""
        self._usage.add(-self.bytes)
        self.bytes = 0
        self.entries.clear()

    # Limits -----------------------------------------------------------------------------------------------------------

    @property
    def is_over_quota(self) -> bool:
        """Whether the session's quota, or the limit for all sessions together, is exceeded."""
        config = self._config
        return self._usage.bytes > self._usage.carried and (
            self.entries.count > config.queue_messages
            or self.bytes > config.queue_bytes
            or not self._usage.fits(0, config.total_bytes)
        )

    @property
    def half_empty(self) -> bool:
        """Whether the session uses less than half its quota, and the limit for all sessions is not reached."""
        config = self._config
        return (
            2 * self.entries.count < config.queue_messages
            and 2 * self.bytes < config.queue_bytes
            and self._usage.fits(1, config.total_bytes)
        )

    @property
    def space_to_half(self) -> int:
        """How many more notifications the queue can take until it reaches half of the session's quota."""
        return (self._config.queue_messages + 1) // 2 - self.entries.count

    def extent(self, first: OwedNotification, position: int) -> tuple[int, int]:
        """Return the size of the queue from `first` to `position`, as (notifications, bytes).

        The bytes include `first`, but the number of notifications does not. If the position was removed, the range
        extends to the end of the queue. If it precedes `first`, the result is (0, 0).
        """
        last = self.entries.get(position)
        if last is None:
            if position < first.position:
                return 0, 0
            last = next(self.entries.newest_first())
        # `count` and `end` are running totals, so the differences include entries that were removed in between.
        return last.count - first.count, last.end - (first.end - first.size)

    # Persistence ------------------------------------------------------------------------------------------------------

    def upto(self, first_reserved: int | None) -> int:
        """Return the position up to which all are settled. An unused reserved position is not, so it is a bound."""
        oldest = self.entries.oldest
        upto = (self.next if oldest is None else oldest.position) - 1
        return upto if first_reserved is None else min(upto, first_reserved - 1)

    def fresh_below_stored(self) -> list[int]:
        """Return the queue positions in the next disk write that were filled out of order."""
        return [entry.position for entries in self._fresh for entry in entries if entry.position in self.unstored]

    def appends(self) -> list[Append]:
        """Return the writes that save the new notifications, with one segment per range of consecutive positions."""
        fresh, self._fresh = self._fresh, NO_LIST
        return [Append(self._number, one[0].position, one[-1].position, encode_entries(one)) for one in fresh]

    def discard(self, upto: int) -> list[Write]:
        """Return the write that deletes the settled notifications up to `upto`, unless they are deleted already."""
        self.settled.forget(upto)
        if upto <= self.discarded:
            return []
        self.discarded = upto
        return [Discard(self._number, upto)]

    # Migration --------------------------------------------------------------------------------------------------------

    def put_before(
        self,
        upto: int,
        former_next: int,
        settled: Iterable[tuple[int, int]],
        entries: Iterable[tuple[int, StoredNotification]],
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
        self.discarded = upto
        self.settled.forget(upto)
        for position, one in entries:
            self.add(position, [OwedNotification.stored(position, one)])
        settled_here, self.settled = self.settled.pairs(), Ranges()
        # The unused positions between the two connection points' ranges count as settled.
        for low, high in (*settled, (former_next, first_used_here - 1), *settled_here):
            if low <= high and high > upto:
                self.settled.add_all(max(low, upto + 1), high)
        self.add_unstored(one.position for fresh in self._fresh for one in fresh if one.position < first_used_here)
        self.recount()
        return queued_here
