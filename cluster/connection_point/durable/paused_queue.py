"""Holds the notifications of a durable session's subscriptions that the application does not read.

A session may have subscriptions that an earlier application opened and the current one ignores. Their notifications
would fill the client's window and block all others, so the client *sets aside* these subscriptions. Their matches are
stored here as if the client were offline: on disk, within the quota, and without blocking publishers. If the
application reads a subscription after all, its notifications are appended to the queue.

Paused notifications are ordered but have no queue position. On disk they are numbered from ASIDE, far above all
positions, so that one table holds both kinds. A notification that also matches other subscriptions is both in the queue
and here, with the respective subscription numbers.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable

from cluster.config import Durable
from cluster.connection_point.durable.entries import Entries, OwedNotification
from cluster.connection_point.durable.formats import encode_segment
from cluster.connection_point.durable.usage import SessionUsage
from cluster.connection_point.journal import ASIDE, Append, DiscardAside, Write
from cluster.wire import columns
from cluster.wire.sequences import consecutive


class PausedQueue:
    """The notifications that one durable session stores for its paused (set aside) subscriptions."""

    def __init__(self, session: int, usage: SessionUsage, config: Durable) -> None:
        self._session = session
        self._usage = usage
        self._config = config
        self.numbers: set[int] = set()
        """The numbers of the subscriptions that the client has paused (set aside)."""
        self.entries: OrderedDict[int, OwedNotification] = OrderedDict()
        """The notifications in order, by their number on disk."""
        self.bytes = 0
        self._matches: Counter[int] = Counter()  # how many of the entries each subscription has
        self._next = ASIDE
        self._fresh: list[int] = []
        """The entries that have not been passed to the journal yet."""
        self._discard_upto = 0
        """The next journal batch deletes the entries up to this number from disk."""
        self._closed: set[int] = set()
        """Closed subscriptions whose notifications are removed with the next journal batch."""

    def __len__(self) -> int:
        return len(self.entries)

    def split(self, numbers: bytes) -> tuple[bytes, bytes]:
        """Split packed subscription numbers into the active ones and the paused (set aside) ones."""
        if not self.numbers:
            return numbers, b""
        matches = columns.unpack(columns.UINT32, numbers)
        aside = [number for number in matches if number in self.numbers]
        if not aside:
            return numbers, b""
        active = [number for number in matches if number not in self.numbers]
        return columns.pack(columns.UINT32, active), columns.pack(columns.UINT32, aside)

    def pause(self, numbers: Iterable[int]) -> None:
        self._drop_closed()  # first, because a number may have been reused
        self.numbers.update(numbers)

    def put(self, entry: OwedNotification, numbers: bytes, *, again: bool = False) -> None:
        """Append a notification for these subscriptions. `again` is True if the client may have received it."""
        self._fresh.append(self._next)
        self._insert(OwedNotification(self._next, entry.message, entry.envelope.narrowed(numbers, again=again)))
        self._next += 1

    def _insert(self, entry: OwedNotification) -> None:
        self.entries[entry.position] = entry
        self.bytes += entry.size
        self._matches.update(columns.unpack(columns.UINT32, entry.numbers))
        self._usage.hold(Entries.copied([entry]))

    def _remove(self, index: int) -> OwedNotification:
        entry = self.entries.pop(index)
        self.bytes -= entry.size
        self._matches.subtract(columns.unpack(columns.UINT32, entry.numbers))
        self._usage.release(Entries.copied([entry]))
        # The disk can delete only a prefix: all entries before the oldest remaining one.
        self._discard_upto = max(self._discard_upto, index if not self.entries else next(iter(self.entries)) - 1)
        return entry

    def trim(self, messages: int, size: int, on_dropped: Callable[[OwedNotification], None]) -> None:
        """Drop the oldest notifications of paused subscriptions until the session is within its quota.

        `messages` and `size` are the notifications and bytes that count against the quota in addition.
        """
        config = self._config
        while self.entries and (
            len(self.entries) + messages > config.queue_messages or self.bytes + size > config.queue_bytes
        ):
            self._drop_oldest(on_dropped)

    def shrink(self, size: int, on_dropped: Callable[[OwedNotification], None]) -> None:
        """Drop the oldest notifications, at least `size` bytes of them."""
        left = max(self.bytes - size, 0)
        while self.bytes > left:
            self._drop_oldest(on_dropped)

    def _drop_oldest(self, on_dropped: Callable[[OwedNotification], None]) -> None:
        if self._closed:  # their notifications go first, because they are no loss
            self._drop_closed()
        else:
            on_dropped(self._remove(next(iter(self.entries))))

    def cost(self) -> int:
        return Entries.copied(list(self.entries.values())).cost() if self.entries else 0

    def take_out(self, numbers: Iterable[int]) -> list[tuple[OwedNotification, bytes]]:
        """Resume these paused subscriptions, and remove and return the notifications stored for them.

        Each comes with its matches among these subscriptions.
        """
        self._drop_closed()
        wanted = set(numbers)
        self.numbers -= wanted
        return self._extract(wanted)

    def close(self, number: int) -> None:
        """Mark a paused subscription as closed. Its notifications are purged later, together with any others."""
        self.numbers.discard(number)
        self._closed.add(number)

    def _drop_closed(self) -> None:
        closed, self._closed = self._closed, set()
        if closed:
            self._extract(closed)

    def _extract(self, wanted: set[int]) -> list[tuple[OwedNotification, bytes]]:
        """Remove and return the notifications stored for these subscriptions, like `take_out`.

        The disk can delete only a prefix, so all entries are removed, and those that stay are appended again.
        """
        out = []
        for entry in list(self.entries.values()) if any(map(self._matches.get, wanted)) else ():
            self._remove(entry.position)
            matches = columns.unpack(columns.UINT32, entry.numbers)
            matching = [number for number in matches if number in wanted]
            rest = [number for number in matches if number not in wanted]
            if matching:
                out.append((entry, columns.pack(columns.UINT32, matching)))
            if rest:
                self.put(entry, columns.pack(columns.UINT32, rest), again=entry.envelope.again)
        for number in wanted:
            del self._matches[number]
        return out

    # Persistence ------------------------------------------------------------------------------------------------------

    def gather(self) -> list[Write]:
        self._drop_closed()
        writes: list[Write] = []
        if self._discard_upto:
            writes.append(DiscardAside(self._session, self._discard_upto))
            self._discard_upto = 0
        fresh, self._fresh = [index for index in self._fresh if index in self.entries], []
        for first, last in consecutive(fresh) if fresh else ():
            entries = Entries.copied([self.entries[index] for index in range(first, last + 1)])
            writes.append(Append(self._session, first, last, encode_segment([entries])))
        return writes

    def restore(self, numbers: Iterable[int], entries: Iterable[OwedNotification], last_stored: int) -> None:
        """Restore the paused subscriptions from disk. `last_stored` is the last number of the session's segments."""
        self.numbers = set(numbers)
        self._next = max(ASIDE, last_stored + 1)
        for entry in entries:
            self._insert(entry)

    def end(self) -> None:
        """Release all notifications, because the session has ended."""
        self._usage.release(Entries.copied(list(self.entries.values())))
        self.bytes = 0
        self.entries.clear()
