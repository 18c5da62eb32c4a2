"""What a durable session sends next on its connection, what is underway, and how often each notification was delivered.

Notifications are sent in the order of their positions, but refused ones first. When a notification is settled or
refused, its place in the client's window is free again as soon as that is on disk; `Freed` is what waits for the disk.

A notification that is refused repeatedly is retried after a delay that doubles. It keeps its place in the window
meanwhile, so a client that refuses everything slows publishers down like one that reads nothing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

from cluster.config import Durable, Flow
from cluster.connection_point.delivery.guard import Guard, fingerprint
from cluster.connection_point.durable.entries import NotifyBatch, OwedNotification
from cluster.connection_point.durable.queue import UnsettledQueue

RETRY_MS, RETRY_MS_MAX = 100, 60_000
"""The delay after the second refusal of a notification, and the longest one. 20 deliveries then take 10 minutes."""


class Freed(NamedTuple):
    """What changes for a connection when the present portion is on disk.

    places, size: places of the window, and bytes, that are free again.
    refused:      positions that may be sent again. opens: anything may be sent, as the connection itself is on disk.
    """

    connection: int
    places: int
    size: int
    refused: list[int]
    opens: bool


class DeliveryProgress:
    """The deliveries of one session, whose queue this is. frame_bytes: the limit of a Notify frame.

    window:        how much the client takes at once; 0 without a connection.
    is_open:       the connection is on disk, so that notifications may be sent.
    sent:          the highest position ever sent.
    ready:         positions to be sent, in this order; settled ones are passed over.
    flight:        position -> bytes, of what is underway.
    delayed:       position -> time of the retry in ms, for those in `flight` that were refused.
    deliveries:    position -> how often the client's program has seen it; 0 if it may only have reached the client.
                   These are flagged when they are sent again. counted: that is still to be written.
    _connection:   the number of the connection, so that what a former one has freed is ignored.
    _used:         places of the window that are taken: by what is underway, and by what is settled but not yet on disk;
                   _used_bytes: their bytes.
    _freed, _freed_bytes, _refused, _opens: the next `Freed`.
    """

    def __init__(self, queue: UnsettledQueue, config: Durable, flow: Flow, frame_bytes: int) -> None:
        self._queue = queue
        self._config = config
        self._flow = flow
        # A frame must fit with its runs' names; half the limit leaves room for the worst of them.
        self._frame_bytes = frame_bytes // 2
        self.window = 0
        self.is_open = False
        self.sent = 0
        self.ready: deque[int] = deque()
        self.flight: dict[int, int] = {}
        self.delayed: dict[int, int] = {}
        self.deliveries: dict[int, int] = {}
        self.counted = False
        self._connection = 0
        self._used = self._used_bytes = 0
        self._freed = self._freed_bytes = 0
        self._refused: list[int] = []
        self._opens = False

    def attach(self, window: int) -> None:
        """Begin a connection, on which everything unsettled is to be sent."""
        self.window = window
        self._connection += 1
        self.is_open = False
        self._opens = True
        self.ready = deque(self._queue.entries)

    def detach(self) -> list[int]:
        """End the connection; return what was underway."""
        self.window = 0
        self._connection += 1
        self.is_open = self._opens = False
        in_flight = sorted(self.flight)
        self.flight.clear()
        self.delayed.clear()
        self._refused = []
        self._used = self._used_bytes = self._freed = self._freed_bytes = 0
        self.ready.clear()
        return in_flight

    # What goes ---------------------------------------------------------------------------------------------------

    @property
    def has_credit(self) -> bool:
        """Whether the client may be sent more."""
        return self._used < self.window and (not self.flight or self._used_bytes < self._flow.flight_bytes)

    def next(self) -> OwedNotification | None:
        """Return the notification that is sent next; None if none waits."""
        while self.ready and self.ready[0] not in self._queue.entries:
            self.ready.popleft()
        return self._queue.entries[self.ready[0]] if self.ready else None

    def insert(self, positions: Iterable[int]) -> None:
        """Add positions to those that wait to be sent, in order."""
        self.ready = deque(sorted([*self.ready, *positions]))

    def take(self, end: int, guard: Guard | None, withheld: list[OwedNotification]) -> list[NotifyBatch]:
        """Return what may be sent now, nothing beyond `end`, as portions that fit one frame each; it is underway.

        withheld: gets what the guard does not admit.
        """
        out: list[NotifyBatch] = []
        entries: list[OwedNotification] = []
        size = 0
        if not self.is_open:
            return out
        queue = self._queue
        gaps = queue.settled.below(self.sent) >= self._config.unsettled_ranges
        while self.ready and self._used < self.window:
            position = self.ready[0]
            entry = queue.entries.get(position)
            if entry is None:
                self.ready.popleft()
                continue
            new = position > self.sent
            if position > min(queue.stored, end) or position in queue.unstored or (new and gaps):
                break
            if self.flight and self._used_bytes >= self._flow.flight_bytes:
                break
            self.ready.popleft()
            if guard is not None and not _admits(guard, entry):
                withheld.append(entry)
                continue
            cost = entry.size
            self._used += 1
            self._used_bytes += cost
            self.flight[position] = cost
            self.sent = max(self.sent, position)
            if entries and (size + cost > self._frame_bytes or (entry.facts is None) != (entries[0].facts is None)):
                out.append(self._batch(entries))
                entries, size = [], 0
            entries.append(entry)
            size += cost
        if entries:
            out.append(self._batch(entries))
        return out

    def _batch(self, entries: list[OwedNotification]) -> NotifyBatch:
        return NotifyBatch(entries, [entry.position in self.deliveries for entry in entries])

    # What comes back ---------------------------------------------------------------------------------------------

    def had(self, position: int) -> bool:
        """Tell whether the client may have had this notification."""
        return position in self.flight or position in self.deliveries

    def flag(self, position: int) -> None:
        """Record that a notification may have reached the client."""
        self.sent = max(self.sent, position)
        self.deliveries.setdefault(position, 0)
        self.counted = True

    def count(self, position: int) -> None:
        """Record that the client's program has seen a notification once more."""
        self.flag(position)
        self.deliveries[position] += 1

    def refuse(self, position: int, now_ms: int) -> None:
        """Schedule the retry of a refused notification. The first retry is immediate."""
        deliveries = self.deliveries[position]
        if deliveries <= 1:
            self._retry(position)
        else:
            doubled_ms = RETRY_MS << min(deliveries - 2, 32)
            self.delayed[position] = now_ms + min(doubled_ms, RETRY_MS_MAX)

    def retry_due(self, now_ms: int) -> bool:
        """Retry the refused notifications whose delay is over; return whether there were any."""
        due = [position for position, due_ms in self.delayed.items() if due_ms <= now_ms]
        for position in due:
            self._retry(position)
        return bool(due)

    def _retry(self, position: int) -> None:
        self._free(position)
        self._refused.append(position)

    def settled(self, position: int) -> None:
        """Forget a notification that is settled; if it was underway, its place is free when that is on disk."""
        self.deliveries.pop(position, None)
        if position in self.flight:
            self._free(position)

    def _free(self, position: int) -> None:
        self.delayed.pop(position, None)
        self._freed += 1
        self._freed_bytes += self.flight.pop(position)

    # On disk -----------------------------------------------------------------------------------------------------

    def gather(self) -> Freed:
        """Return what changes when everything that has happened so far is on disk."""
        freed = Freed(self._connection, self._freed, self._freed_bytes, self._refused, self._opens)
        self._freed = self._freed_bytes = 0
        self._refused = []
        self._opens = False
        return freed

    def on_disk(self, freed: Freed) -> None:
        """Take note that everything up to that `gather` is on disk."""
        if freed.connection != self._connection:
            return
        self._used -= freed.places
        self._used_bytes -= freed.size
        self.is_open = self.is_open or freed.opens
        self.ready.extendleft(sorted(freed.refused, reverse=True))

    def check(self) -> None:
        """Assert what holds of it and the queue; for tests."""
        queue = self._queue
        assert all(position in queue.entries for position in self.flight)
        assert all(position in queue.entries for position in self.deliveries)
        assert self.delayed.keys() <= self.flight.keys()
        assert len(self.flight) <= self._used <= self.window or not self.window
        assert all(position <= queue.stored for position in self.flight), "sent and not stored"
        assert not queue.unstored.intersection(self.flight), "sent and not stored"


def _admits(guard: Guard, entry: OwedNotification) -> bool:
    """Tell whether the client may receive a notification. What a rule has told follows from many readings, which cannot
    be tested any more: it passes if the user may receive the same as then."""
    if entry.facts is None:
        return guard.admits(entry.run[2], entry.payload)
    if entry.told_under == fingerprint(guard.permission.receives) or entry.facts.what in ("restarted", "ended"):
        return True
    return bool(entry.run[0]) and guard.permission.admits(entry.payload)
