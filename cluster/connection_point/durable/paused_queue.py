"""Holds the notifications of a durable session's subscriptions that the application does not read.

A session may have subscriptions that an earlier application opened and the current one ignores. Their notifications
would fill the client's window and block all others, so the client *sets aside* these subscriptions. Their matches are
stored here as if the client were offline: on disk, within the quota, and without blocking publishers. If the
application reads a subscription after all, its notifications are appended to the queue.

Paused notifications are ordered but have no queue position. On disk they are numbered from ASIDE, far above all
positions, so that one table holds both kinds. A notification that also matches other subscriptions is both in the queue
and here, with the respective subscription numbers.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable

import msgspec
from msgspec.structs import replace

from cluster.config import Durable
from cluster.connection_point.durable.entries import OwedNotification, StoredNotification
from cluster.connection_point.durable.queue import SessionUsage
from cluster.connection_point.journal import ASIDE, Append, DiscardAside, Write
from cluster.wire import columns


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
        self.again: set[int] = set()
        """The entries that the client may already have received."""
        self.bytes = 0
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
        index = self._next
        self._next += 1
        copy = replace(entry, position=index, numbers=numbers)
        if again:
            self.again.add(index)
        self._fresh.append(index)
        self._insert(copy)

    def _insert(self, entry: OwedNotification) -> None:
        self.entries[entry.position] = entry
        self.bytes += entry.measure()
        self._usage.add(entry.size)

    def _remove(self, index: int) -> OwedNotification:
        entry = self.entries.pop(index)
        self.again.discard(index)
        self.bytes -= entry.size
        self._usage.add(-entry.size)
        # The disk can delete only a prefix: all entries before the oldest remaining one.
        self._discard_upto = max(self._discard_upto, index if not self.entries else next(iter(self.entries)) - 1)
        return entry

    def trim(self, messages: int, size: int, on_dropped: Callable[[OwedNotification], None]) -> None:
        """Drop the oldest notifications of paused subscriptions until the session is within its quota.

        `messages` and `size` are the notifications and bytes that count against the quota in addition.
        """
        config = self._config
        while self.entries and (
            len(self.entries) + messages > config.queue_messages
            or self.bytes + size > config.queue_bytes
            or not self._usage.fits(0, config.total_bytes)
        ):
            if self._usage.bytes <= self._usage.carried:  # all of it is exempt after a migration (`SessionUsage`)
                return
            if self._closed:
                self._drop_closed()
                continue
            on_dropped(self._remove(next(iter(self.entries))))

    def take_out(self, numbers: Iterable[int]) -> list[tuple[OwedNotification, bytes, bool]]:
        """Resume these paused subscriptions, and remove and return the notifications stored for them.

        Each comes with its matches among these subscriptions, and with whether the client may have received it.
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

    def _extract(self, wanted: set[int]) -> list[tuple[OwedNotification, bytes, bool]]:
        """Remove and return the notifications stored for these subscriptions, like `take_out`.

        The disk can delete only a prefix, so all entries are removed, and those that stay are appended again.
        """
        out = []
        waiting = [(entry, entry.position in self.again) for entry in self.entries.values()]
        for entry, again in waiting:
            self._remove(entry.position)
            matches = columns.unpack(columns.UINT32, entry.numbers)
            matching = [number for number in matches if number in wanted]
            rest = [number for number in matches if number not in wanted]
            if matching:
                out.append((entry, columns.pack(columns.UINT32, matching), again))
            if rest:
                self.put(entry, columns.pack(columns.UINT32, rest), again=again)
        return out

    # Persistence ------------------------------------------------------------------------------------------------------

    def gather(self) -> list[Write]:
        self._drop_closed()
        writes: list[Write] = []
        if self._discard_upto:
            writes.append(DiscardAside(self._session, self._discard_upto))
            self._discard_upto = 0
        fresh, self._fresh = [index for index in self._fresh if index in self.entries], []
        begin = 0
        for end in range(1, len(fresh) + 1):  # one segment per range of consecutive numbers
            if end < len(fresh) and fresh[end] == fresh[end - 1] + 1:
                continue
            segment = [self.entries[index].to_store(again=index in self.again) for index in fresh[begin:end]]
            writes.append(Append(self._session, fresh[begin], fresh[end - 1], msgspec.msgpack.encode(segment)))
            begin = end
        return writes

    def restore(self, numbers: Iterable[int], segments: Iterable[tuple[int, list[StoredNotification]]]) -> None:
        """Restore the paused subscriptions from disk. Each segment is (first entry number, notifications)."""
        self.numbers = set(numbers)
        for first, entries in segments:
            for index, one in enumerate(entries, first):
                self._insert(OwedNotification.stored(index, one))
                if one.again:
                    self.again.add(index)
                self._next = index + 1

    def end(self) -> None:
        """Release all notifications, because the session has ended."""
        self._usage.add(-self.bytes)
        self.bytes = 0
        self.entries.clear()
        self.again.clear()
