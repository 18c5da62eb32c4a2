"""Notifications for those subscriptions of a durable session that its program does not read.

A session may hold subscriptions that an earlier program has opened and the present one does not read. Their
notifications would fill the client's window, and nothing else would come. So the client has such subscriptions *set
aside*: what they match is kept here, on disk and within the queue's limits, as if the client were away, and delays no
publisher. When the program reads them after all, it goes into the queue, behind what is there.

Notifications have no positions here, only an order. On disk they are numbered from ASIDE on, far above the positions of
the queue, so that one table holds both. A notification that other subscriptions match as well is in the queue for
those, and here for the ones that are set aside.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import replace

import msgspec

from cluster.config import Durable
from cluster.connection_point.durable.entries import OwedNotification, StoredNotification
from cluster.connection_point.durable.queue import SharedUsage
from cluster.connection_point.journal import ASIDE, Append, DiscardAside, Write
from cluster.wire import columns


class Shelf:
    """The notifications that one session has set aside. numbers: the subscriptions that are set aside.

    entries:  notifications by their number on disk, in order. again: those of them that a client may have had.
    _fresh:   numbers of notifications that are still to be written. _gone: up to here they are to be removed from disk.
    _closed:  subscriptions that were closed; their notifications are removed with the next `gather`.
    """

    def __init__(self, session: int, usage: SharedUsage, config: Durable) -> None:
        self._session = session
        self._usage = usage
        self._config = config
        self.numbers: set[int] = set()
        self.entries: OrderedDict[int, OwedNotification] = OrderedDict()
        self.again: set[int] = set()
        self.bytes = 0
        self._next = ASIDE
        self._fresh: list[int] = []
        self._gone = 0
        self._closed: set[int] = set()

    def __len__(self) -> int:
        return len(self.entries)

    def split(self, numbers: bytes) -> tuple[bytes, bytes]:
        """Return of a notification's subscriptions those that are read, and those that are set aside."""
        if not self.numbers:
            return numbers, b""
        known = columns.unpack(columns.UINT32, numbers)
        aside = [number for number in known if number in self.numbers]
        if not aside:
            return numbers, b""
        read = [number for number in known if number not in self.numbers]
        return columns.pack(columns.UINT32, read), columns.pack(columns.UINT32, aside)

    def add(self, numbers: Iterable[int]) -> None:
        """Set these subscriptions aside from here on."""
        self._drop_closed()
        self.numbers.update(numbers)

    def put(self, entry: OwedNotification, numbers: bytes, *, again: bool = False) -> None:
        """Put a notification behind the others, for these subscriptions. again: a client may have had it."""
        place = self._next
        self._next += 1
        own = replace(entry, position=place, numbers=numbers, blocks=False)
        if again:
            self.again.add(place)
        self._fresh.append(place)
        self._add(own)

    def _add(self, entry: OwedNotification) -> None:
        self.entries[entry.position] = entry
        self.bytes += entry.size
        self._usage.bytes += entry.size

    def _remove(self, place: int) -> OwedNotification:
        entry = self.entries.pop(place)
        self.again.discard(place)
        self.bytes -= entry.size
        self._usage.bytes -= entry.size
        self._gone = max(self._gone, place if not self.entries else next(iter(self.entries)) - 1)
        return entry

    def trim(self, messages: int, size: int, removed: Callable[[OwedNotification], None]) -> None:
        """Remove the oldest until the rest, with so much besides, is within the limits of a session; say each."""
        config = self._config
        while self.entries and (
            len(self.entries) + messages > config.queue_messages
            or self.bytes + size > config.queue_bytes
            or self._usage.bytes > config.total_bytes
        ):
            if self._closed:
                self._drop_closed()
                continue
            removed(self._remove(next(iter(self.entries))))

    def take_out(self, numbers: Iterable[int]) -> list[tuple[OwedNotification, bytes, bool]]:
        """Stop setting these subscriptions aside, and return what waited for them, in order: each notification, those
        of the subscriptions that it is for, and whether a client may have had it."""
        self._drop_closed()
        wanted = set(numbers)
        self.numbers -= wanted
        return self._without(wanted)

    def close(self, number: int) -> None:
        """Close a subscription. `gather` removes its notifications, for all at once: a client may close thousands."""
        self.numbers.discard(number)
        self._closed.add(number)

    def _drop_closed(self) -> None:
        closed, self._closed = self._closed, set()
        if closed:
            self._without(closed)

    def _without(self, wanted: set[int]) -> list[tuple[OwedNotification, bytes, bool]]:
        """Leave nothing for these subscriptions; return as `take_out`."""
        out = []
        waiting = [(entry, entry.position in self.again) for entry in self.entries.values()]
        for entry, again in waiting:
            self._remove(entry.position)
            known = columns.unpack(columns.UINT32, entry.numbers)
            own = [number for number in known if number in wanted]
            rest = [number for number in known if number not in wanted]
            if own:
                out.append((entry, columns.pack(columns.UINT32, own), again))
            if rest:
                self.put(entry, columns.pack(columns.UINT32, rest), again=again)
        return out

    # On disk -----------------------------------------------------------------------------------------------------

    def gather(self) -> list[Write]:
        """Return what is to be written."""
        self._drop_closed()
        writes: list[Write] = []
        if self._gone:
            writes.append(DiscardAside(self._session, self._gone))
            self._gone = 0
        fresh, self._fresh = [place for place in self._fresh if place in self.entries], []
        begin = 0
        for end in range(1, len(fresh) + 1):
            if end < len(fresh) and fresh[end] == fresh[end - 1] + 1:
                continue
            segment = [self.entries[place].to_store(again=place in self.again) for place in fresh[begin:end]]
            writes.append(Append(self._session, fresh[begin], fresh[end - 1], msgspec.msgpack.encode(segment)))
            begin = end
        return writes

    def restore(self, numbers: Iterable[int], segments: Iterable[tuple[int, list[StoredNotification]]]) -> None:
        """Take up what a former incarnation has left: the first place of each segment, and what it holds."""
        self.numbers = set(numbers)
        for first, entries in segments:
            for place, one in enumerate(entries, first):
                self._add(OwedNotification.stored(place, one))
                if one.again:
                    self.again.add(place)
                self._next = place + 1

    def end(self) -> None:
        """The session is over; it takes no room any more."""
        self._usage.bytes -= self.bytes
        self.bytes = 0
        self.entries.clear()
        self.again.clear()

    def check(self) -> None:
        """Assert every invariant; costly, for tests."""
        assert self.bytes == sum(entry.size for entry in self.entries.values())
        assert list(self.entries) == sorted(self.entries)
        assert self.again <= self.entries.keys()
        for entry in self.entries.values():
            assert (self.numbers | self._closed).issuperset(columns.unpack(columns.UINT32, entry.numbers))
