"""Removes notifications from a durable session's queue when they are acknowledged, unwanted or over a limit.

A client acknowledges single positions, or all positions up to one. A notification that the application has seen
`max_deliver` times goes to the dead letters when it is refused or its connection ends. A rejected one goes there at
once.

Sending does not count as a delivery, because an application that stops early leaves most of its window unread. The SDK
reports which notifications it passes to the application (`Settle.handed`). For MQTT clients, the broker
counts each refusal and, when a connection ends, the first unacknowledged notification, where the application must have
stopped. A crash of the connection point counts no delivery.

While the session has a `Reader`, notifications of `block` subscriptions are kept and their publishers wait, as in any
session (`queue/outbox.py`). The session's quota limits the notifications that match only `drop_oldest` subscriptions,
and all notifications while the reader is away. Beyond the quota, the oldest notification that is not in flight or about
to be sent is dropped, counted, and reported to the client. MQTT cannot request a policy, so the operator chooses
`block` for a whole persistent session (`blocks_all`). Unless the session `may_block`, no subscription blocks.

A notification lists the subscriptions that it matches. To *narrow* it is to take some of them off that list, and to
remove the notification if none is left. That does not count as a loss.
"""

from collections import deque
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from enum import Enum, auto
from itertools import groupby, zip_longest
from operator import attrgetter

from cluster.connection_point.durable.delivery_progress import DeliveryProgress
from cluster.connection_point.durable.entries import OwedNotification
from cluster.connection_point.durable.losses import MAX_DELIVER, QUOTA, REJECTED, Losses, dead_letter
from cluster.connection_point.durable.queue import UnsettledQueue
from cluster.connection_point.journal import DeadLetter, Journal
from cluster.connection_point.queue.interface import HeldSubscription
from cluster.wire import columns
from cluster.wire.columns import Column
from cluster.wire.frames import REASON_BYTES
from cluster.wire.sequences import consecutive

_numbers = attrgetter("envelope.numbers")


class Reader(Enum):
    """Whether anybody reads a queue, which alone decides whether its `block` subscriptions make publishers wait."""

    CONNECTED = auto()
    """Publishers wait while more is unsent than the limits of the section `flow` allow."""
    EXPECTED = auto()
    """The reader is returning or being replaced (`expected_readers.py`). Publishers wait at the quota."""
    AWAY = auto()
    """Publishers do not wait, and the quota applies to every notification."""


class Settlement:
    """Removes notifications from one session's queue, and calls `changed` whenever the session needs saving."""

    __slots__ = (
        "_client_id", "_journal", "_losses", "_progress", "_queue", "_searched_upto", "_subscriptions",
        "blocks_all", "changed", "max_deliver", "may_block", "reader", "reports_handed", "waited_ms",
    )  # fmt: skip

    def __init__(
        self,
        client_id: str,
        max_deliver: int,
        subscriptions: Mapping[int, HeldSubscription],
        queue: UnsettledQueue,
        progress: DeliveryProgress,
        losses: Losses,
        journal: Journal,
        changed: Callable[[], None],
    ) -> None:
        self._client_id = client_id
        self.max_deliver = max_deliver
        """The number of deliveries after which an unacknowledged notification becomes a dead letter."""
        self.reports_handed = False
        """Whether the connected client reports which notifications it passes to its application."""
        self.blocks_all = False
        """Whether every subscription counts as `block`, whatever its stored policy. Each login sets it."""
        self.may_block = True
        """Whether the user's role lets the session make publishers wait."""
        self.reader = Reader.AWAY
        self.waited_ms = 0
        """How long publishers have waited since the reader's last progress, except on its present connection."""
        self._searched_upto = 0  # up to this position, `_trim_after` has dropped what it may
        self._subscriptions = subscriptions
        self._queue = queue
        self._progress = progress
        self._losses = losses
        self._journal = journal
        self.changed = changed

    def end(self) -> None:
        """Drop the callback of a session that has ended, because it forms a reference cycle with the session."""
        self.changed = lambda: None

    def _settle(self, position: int) -> None:
        self._progress.release(*self._queue.remove(position, position))
        self.changed()

    # Client frames ----------------------------------------------------------------------------------------------------

    def consume(self, position: int) -> bool:
        """Acknowledge all notifications up to this position. Return False if it was never sent."""
        if position < 0 or not self._progress.may_have_sent(position):
            return False
        if self.acknowledge_range(0, position):
            self.changed()
        return True

    def acknowledge(self, positions: Collection[int]) -> bool:
        """Remove the notifications that the client acknowledges. Return False if one of them was never sent.

        The caller must save the session.
        """
        if positions and not self._progress.may_have_sent(max(positions)):
            return False
        for first, last in consecutive(list(positions)) if positions else ():
            self.acknowledge_range(first, last)
        return True

    def acknowledge_range(self, first: int, last: int) -> bool:
        """Remove the sent notifications from `first` to `last`, and return whether there were any to remove."""
        removed = self._queue.remove(first, last)
        for positions in removed:
            self.waited_ms = 0
            self._progress.release(positions)
        return bool(removed)

    def count_handed(self, positions: Iterable[int]) -> bool:
        """Increment the delivery count of the notifications at these queue positions.

        The client has reported that it passed them to its application. Returns False if a position was never sent.
        """
        for position in positions:
            if not self._progress.may_have_sent(position):
                return False
            if position in self._queue.entries:
                self._progress.count_delivery(position)
                self.changed()
        return True

    def refuse(
        self, positions: Iterable[int], wanted: Container[int], now_ms: int, delays_ms: Iterable[int] = ()
    ) -> bool:
        """Schedule the redelivery of notifications that the client has refused, for the subscriptions in `wanted`.

        `delays_ms` is empty, or has a delay for each position. Returns False if one of the positions was never sent.
        """
        progress = self._progress
        for position, delay_ms in zip_longest(positions, delays_ms, fillvalue=0):
            if not progress.may_have_sent(position):
                return False
            if position not in progress.flight or position in progress.delayed:
                continue  # already settled or refused, or sent on an earlier connection and due again anyway
            if not self.reports_handed:
                progress.count_delivery(position)
            if delay_ms:  # the application may acknowledge it until it is due, so it is no dead letter yet
                progress.flag_redelivery(position)
            else:
                self.flag_or_dead_letter([position])
            if position in self._queue.entries:
                self._narrow_to(self._queue.entries[position], wanted)  # `purge_closed` skipped it in flight
            if position in self._queue.entries:
                progress.refuse(position, now_ms, delay_ms)
                self.changed()
        return True

    def retry_due(self, now_ms: int) -> None:
        """Retry the refused notifications whose delay is over."""
        progress = self._progress
        for position in [position for position, due_ms in progress.delayed.items() if due_ms <= now_ms]:
            self.flag_or_dead_letter([position])
            if position in progress.flight:
                progress.retry(position)
            else:  # it is a dead letter, or this connection has yet to get it
                progress.end_delays([position])
            self.changed()

    def reject(self, rejections: Iterable[tuple[int, str]]) -> bool:
        """Make dead letters of these (position, reason) pairs. Return False if a position was never sent."""
        for position, error in rejections:
            if not self._progress.may_have_sent(position):
                return False
            if position in self._queue.entries:
                self._drop(self._queue.entries[position], REJECTED, error[:REASON_BYTES])
        return True

    def attach(self) -> None:
        self.reader, self._searched_upto = Reader.CONNECTED, 0

    def await_reader(self, *, is_expected: bool) -> None:
        """Set the state of a session without a connection. Only one with a `block` subscription waits for a reader."""
        is_expected = is_expected and any(map(self._is_blocking, self._subscriptions.values()))
        self.reader = Reader.EXPECTED if is_expected else Reader.AWAY
        self._searched_upto = 0
        self._queue.usage.reader_changed()

    def give_up_reader(self) -> None:
        self.await_reader(is_expected=False)
        self.trim()
        self.changed()

    def detach(self, *, is_expected: bool) -> None:
        """End the connection, and treat all notifications in flight as unacknowledged."""
        self.await_reader(is_expected=is_expected)
        progress = self._progress
        stopped_at = min(progress.flight.keys() - progress.delayed.keys(), default=None)
        if stopped_at is not None and not self.reports_handed:
            progress.count_delivery(stopped_at)
        self.flag_or_dead_letter(progress.detach())

    def flag_or_dead_letter(self, positions: Iterable[int]) -> None:
        """Flag these positions for redelivery, and dead-letter those that were delivered `max_deliver` times."""
        progress = self._progress
        for position in positions:
            progress.flag_redelivery(position)
            if progress.deliveries[position] >= self.max_deliver:
                self._drop(self._queue.entries[position], MAX_DELIVER)

    # Quota ------------------------------------------------------------------------------------------------------------

    def blocks(self, numbers: bytes) -> bool:
        """Return whether a notification of these subscriptions makes its publisher wait instead of being dropped."""
        if self.reader is Reader.AWAY:
            return False
        for number in columns.unpack(columns.UINT32, numbers):
            subscription = self._subscriptions.get(number)
            if subscription is not None and self._is_blocking(subscription):
                return True
        return False

    def _is_blocking(self, subscription: HeldSubscription) -> bool:
        return self.may_block and (self.blocks_all or subscription.policy.blocks)

    def trim(self) -> None:
        """Drop the oldest droppable notifications until the session is within its quota."""
        if self._queue.is_over_quota:
            self._drop_while(lambda: self._queue.is_over_quota)

    def shrink(self, size: int) -> None:
        """Drop the oldest droppable notifications, at least `size` bytes of them if there are as many."""
        queue = self._queue
        left = queue.bytes - size
        if self.reader is not Reader.AWAY:
            self._drop_while(lambda: queue.bytes > left)
            return
        # One large message can displace thousands of readings, so they are removed as one range.
        last = 0
        for entry in queue.entries.values():
            self._losses.record_loss(entry, QUOTA, sent=self._progress.may_be_at_client(last := entry.position))
            if (size := size - entry.size) <= 0:
                break
        for positions in queue.remove(0, last):
            self._progress.release(positions)
        self.changed()

    def _drop_while(self, is_too_long: Callable[[], bool]) -> None:
        queue = self._queue
        if self.reader is Reader.AWAY:
            while is_too_long() and (oldest := queue.entries.oldest) is not None:
                self._drop(oldest, QUOTA)
            return
        if self.reader is Reader.EXPECTED:
            self._trim_after(0, is_too_long)
            return
        ready = self._progress.ready  # excludes what is in flight
        spared = self._progress.spared
        while len(ready) > spared + bool(spared) and is_too_long():  # sparing must not cost the newest
            entry = queue.entries.get(ready[spared])
            if entry is not None:
                if self.blocks(entry.numbers):
                    self._trim_after(entry.position, is_too_long)
                    return
                self._drop(entry, QUOTA)
            self._progress.list_more()
            del ready[spared]

    def _trim_after(self, position: int, is_too_long: Callable[[], bool]) -> None:
        """Drop unprotected notifications behind a blocking one. No publisher waits for them, so they would pile up."""
        queue, entries = self._queue, self._queue.entries
        if all(map(self._is_blocking, self._subscriptions.values())):
            return
        held, progress = self._subscriptions, self._progress
        unprotected = {one for one in entries.subscriptions() if one not in held or not self._is_blocking(held[one])}
        # Each notification is examined once, because this runs for every batch while the queue is full.
        for entry in entries.matching(unprotected, after=max(self._searched_upto, position)):
            if not is_too_long():
                break
            self._searched_upto = entry.position
            if entry.position not in progress.flight and not self.blocks(entry.numbers):
                self._drop(entry, QUOTA)
        else:
            self._searched_upto = queue.next - 1
        if len(progress.ready) > 2 * len(entries):  # a reader that has stopped never skips the dropped positions
            progress.ready = deque(filter(entries.__contains__, progress.ready))
            progress.list_more()

    def _drop(self, entry: OwedNotification, reason: str, error: str = "") -> None:
        """Remove a notification and record the loss. It becomes a dead letter, unless the quota is the reason."""
        if reason != QUOTA:
            deliveries = max(1, self._progress.deliveries.get(entry.position, 0))
            self._journal.write(DeadLetter(dead_letter(self._client_id, entry, deliveries, reason, error)))
        self._losses.record_loss(entry, reason, sent=self._progress.may_be_at_client(entry.position))
        self._settle(entry.position)

    # Closed subscriptions ---------------------------------------------------------------------------------------------

    def unacknowledged_subscriptions(self) -> set[int]:
        """Return the numbers of the subscriptions that have a notification in flight or due for redelivery."""
        progress, entries = self._progress, self._queue.entries
        sent = progress.flight.keys() | progress.deliveries.keys()
        return set(columns.unpack(columns.UINT32, b"".join(entries[position].numbers for position in sent)))

    def purge_closed(self, live: Column, *, keeps_redeliveries: bool) -> list[OwedNotification]:
        """Remove and return the unsent notifications of closed subscriptions. `live[n]` is True if n is open.

        Args:
            keeps_redeliveries: Also keep the notifications that were sent on an earlier connection.
        """
        entries, progress = self._queue.entries, self._progress
        # `live` does not cover subscriptions closed before a restart.
        closed = {number for number in entries.subscriptions() if number >= len(live) or not live[number]}
        if not closed:
            return []
        spared = progress.flight.keys() - progress.delayed.keys()  # those with the client
        if keeps_redeliveries:
            spared |= progress.deliveries.keys()
        return self._without([one for one in entries.matching(closed) if one.position not in spared], closed)

    def narrow_all(self, wanted: Container[int]) -> None:
        """Narrow every notification to the `wanted` subscriptions, even those in flight."""
        entries = self._queue.entries
        if entries.count and (unwanted := {number for number in entries.subscriptions() if number not in wanted}):
            self._without(entries.matching(unwanted), unwanted)

    def _without(self, entries: Iterable[OwedNotification], unwanted: Container[int]) -> list[OwedNotification]:
        """Take these subscriptions off the notifications, and return those that are removed because none is left."""
        removed: list[OwedNotification] = []
        for numbers, alike in groupby(entries, _numbers):
            if kept := [number for number in columns.unpack(columns.UINT32, numbers) if number not in unwanted]:
                for entry in alike:
                    self._queue.narrow(entry, columns.pack(columns.UINT32, kept))
            else:
                removed += alike
        if positions := [entry.position for entry in removed]:
            for position in filter(self._progress.deliveries.__contains__, positions):
                self._losses.record_closed(position)
            for first, last in consecutive(positions):  # a subscription's whole backlog goes in a few steps
                for settled in self._queue.remove(first, last):
                    self._progress.release(settled)
            self.changed()
        return removed

    def _narrow_to(self, entry: OwedNotification, wanted: Container[int]) -> None:
        numbers = columns.unpack(columns.UINT32, entry.numbers)
        kept = [number for number in numbers if number in wanted]
        if len(kept) < len(numbers):
            self.narrow(entry, columns.pack(columns.UINT32, kept))

    def narrow(self, entry: OwedNotification, numbers: bytes) -> None:
        """Reduce a notification's matches to these subscription numbers, and remove it if none is left."""
        if numbers:
            self._queue.narrow(entry, numbers)
            return
        if entry.position in self._progress.deliveries:
            self._losses.record_closed(entry.position)
        self._settle(entry.position)
