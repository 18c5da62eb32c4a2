"""How a notification leaves a durable session's queue: it is acknowledged, its subscriptions are closed, or it is
removed.

A client acknowledges single positions, or all up to one. A notification that the client's program has seen
`max_deliver` times is written to the dead letters when it is refused, or when its connection ends.

Being sent does not count as being seen: a program that stops early leaves most of its window unread. The SDK reports
what it hands to the program (`Settle.handed`). For MQTT clients and older SDKs the broker counts each refusal, and at
the end of a connection the first unacknowledged notification, where the program must have stopped. A crash of the
connection point counts for nothing.

If the client does not keep up, it depends on the policy. While it is connected, a notification for a subscription with
`block` is kept, and its publisher waits, as in any session (`queue/outbox.py`). Notifications for subscriptions with
`drop_oldest` alone, and all while there is no connection, are limited by the session's quota: beyond it the oldest that
is not underway is removed and counted, and the client is told.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable

from cluster.connection_point.durable.delivery_progress import DeliveryProgress
from cluster.connection_point.durable.entries import OwedNotification
from cluster.connection_point.durable.losses import MAX_DELIVER, QUOTA, Losses, dead_letter
from cluster.connection_point.durable.queue import UnsettledQueue
from cluster.connection_point.journal import DeadLetter, Journal
from cluster.wire import columns
from cluster.wire.columns import Column


class Settlement:
    """Settles the notifications of one session.

    max_deliver:    how often a notification is delivered at most. changed: called when something is to be written.
    reports_handed: the connected client reports what it hands to its program.
    """

    def __init__(
        self,
        client_id: str,
        max_deliver: int,
        queue: UnsettledQueue,
        delivery_progress: DeliveryProgress,
        losses: Losses,
        journal: Journal,
        changed: Callable[[], None],
    ) -> None:
        self._client_id = client_id
        self.max_deliver = max_deliver
        self.reports_handed = False
        self._queue = queue
        self._delivery_progress = delivery_progress
        self._losses = losses
        self._journal = journal
        self._changed = changed

    def _settle(self, position: int) -> None:
        self._queue.remove(position)
        self._delivery_progress.settled(position)
        self._changed()

    # What the client says ----------------------------------------------------------------------------------------

    def consume(self, position: int) -> bool:
        """Settle everything up to the position, as the client asks. Returns False if it was never sent that far."""
        if not 0 <= position <= self._delivery_progress.sent:
            return False
        entries = self._queue.entries
        while entries:
            first = next(iter(entries))
            if first > position:
                break
            self._settle(first)
        return True

    def acknowledge(self, positions: Iterable[int]) -> bool:
        """Settle the positions that the client acknowledges. Returns False if one of them was never sent."""
        for position in positions:
            if position > self._delivery_progress.sent:
                return False
            if position in self._queue.entries:
                self._settle(position)
        return True

    def handed(self, positions: Iterable[int]) -> bool:
        """Count a delivery of what the client has handed to its program. Returns False if a position was never sent."""
        for position in positions:
            if position > self._delivery_progress.sent:
                return False
            if position in self._queue.entries:
                self._delivery_progress.count(position)
                self._changed()
        return True

    def refuse(self, positions: Iterable[int], now_ms: int) -> bool:
        """Have the positions that the client refuses sent again. Returns False if one of them was never sent."""
        progress = self._delivery_progress
        for position in positions:
            if position > progress.sent:
                return False
            if position not in progress.flight or position in progress.delayed:
                continue  # settled, refused already, or of a former connection: then it comes anyway
            if not self.reports_handed:
                progress.count(position)
            self.unacknowledged([position])
            if position in self._queue.entries:
                progress.refuse(position, now_ms)
                self._changed()
        return True

    def detach(self) -> None:
        """End the connection, and with it the delivery of everything in flight."""
        progress = self._delivery_progress
        stopped_at = min(progress.flight.keys() - progress.delayed.keys(), default=None)
        if stopped_at is not None and not self.reports_handed:
            progress.count(stopped_at)
        self.unacknowledged(progress.detach())

    def unacknowledged(self, positions: Iterable[int]) -> None:
        """End unacknowledged deliveries; remove the notifications that the program has seen `max_deliver` times."""
        progress = self._delivery_progress
        for position in positions:
            progress.flag(position)
            if progress.deliveries[position] >= self.max_deliver:
                self._remove(self._queue.entries[position], MAX_DELIVER)

    # Too much ----------------------------------------------------------------------------------------------------

    def trim(self) -> None:
        """Remove the oldest that may be removed until the session is within its quota."""
        queue = self._queue
        if not queue.over:
            return
        if not self._delivery_progress.window:
            while queue.entries and queue.over:
                self._remove(next(iter(queue.entries.values())), QUOTA)
            return
        ready = self._delivery_progress.ready
        while ready and queue.over:
            entry = queue.entries.get(ready[0])
            if entry is not None:
                if entry.blocks:
                    return
                self._remove(entry, QUOTA)
            ready.popleft()

    def _remove(self, entry: OwedNotification, reason: str) -> None:
        if reason == MAX_DELIVER:
            deliveries = self._delivery_progress.deliveries.get(entry.position, 0)
            self._journal.write(DeadLetter(dead_letter(self._client_id, entry, deliveries)))
        self._losses.removed(entry, reason, sent=self._delivery_progress.had(entry.position))
        self._settle(entry.position)

    # Subscriptions that are no more ------------------------------------------------------------------------------

    def keep(self, live: Column) -> None:
        """Settle what waits for subscriptions that are not `live` (a mask by number): nobody wants it any more."""
        for entry in list(self._queue.entries.values()):
            if entry.position in self._delivery_progress.flight:
                continue
            numbers = columns.u32(entry.numbers)
            kept = numbers[live[numbers]]
            if len(kept) < len(numbers):
                self.narrow(entry, kept.tobytes())

    def only(self, held: Container[int]) -> None:
        """Settle what is for none of the subscriptions that are held, also if it is underway."""
        for entry in list(self._queue.entries.values()):
            numbers = columns.unpack(columns.UINT32, entry.numbers)
            kept = [number for number in numbers if number in held]
            if len(kept) < len(numbers):
                self.narrow(entry, columns.pack(columns.UINT32, kept))

    def narrow(self, entry: OwedNotification, numbers: bytes) -> None:
        """Leave the notification to these subscriptions alone; settle it if there are none."""
        if numbers:
            self._queue.narrow(entry, numbers)
            return
        if entry.position in self._delivery_progress.deliveries:
            self._losses.unwanted(entry.position)
        self._settle(entry.position)
