"""Tracks a durable session's send order, its notifications in flight, and their delivery counts.

Notifications are sent in position order, except that refused ones go first. A settled or refused notification frees its
slot in the client's window only once that change is on disk; `Freed` carries the change until then.

A crash brings back a notification that was removed while not in flight (*skipped*), and flags only the first window of
the stored queue as redelivered. So until its removal is on disk, it takes a slot from the notifications behind it.

A notification that is refused repeatedly is retried with exponential backoff. One that the client reports as waiting
for a retry is *exempt*: it widens the window by its own slot until it is settled. That is limited to one `flow` queue,
so a client that refuses everything finally applies the same backpressure as one that does not read.

A backoff alone ends with its connection, so that a repaired consumer retries at once. A delay that the client has
requested outlasts it. The next connection still gets the notification in its turn, but flagged as delayed, so that the
client holds it back as if it had just refused it. Skipping it instead would break the order on which the first window's
flags and the client's cumulative acknowledgements rely.
"""

from bisect import bisect
from collections import deque
from collections.abc import Collection, Iterable
from enum import Enum, auto
from itertools import filterfalse, islice, repeat
from operator import attrgetter

import msgspec

from cluster.config import Durable, Flow
from cluster.connection_point.durable.batches import NotifyBatch
from cluster.connection_point.durable.entries import OwedNotification
from cluster.connection_point.durable.queue import UnsettledQueue
from cluster.connection_point.queue.guard import Guard, fingerprint
from cluster.helpers.empty import NO_DEQUE, NO_DICT, NO_LIST

RETRY_MS, RETRY_MS_MAX = 100, 60_000
"""The initial and the maximum backoff for redelivering a notification that the client refuses.

The backoff starts with the second refusal. 20 deliveries take 10 minutes.
"""
DELAY_MS_MAX = 1 << 48
"""Keeps the time of a retry within 64 bits. It is thousands of years."""
SPARED_MAX = 1024
"""The most notifications that the quota spares. Each drop behind them takes time in proportion."""
RUN_MAX = 128
"""The most notifications that `take` examines at once, because it may be able to use only the first."""
LISTED_MIN = SPARED_MAX + 2 * RUN_MAX
"""While `ready` lacks a part of the queue, it is refilled at this length. Nothing looks further ahead in it."""

_facts = attrgetter("envelope.facts")


class Retry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A refused notification's delay, in a form that is valid after a restart and at another connection point."""

    due_ms: int  # Unix time
    longest_ms: int  # what was left when it was recorded, which bounds the wait if the clock is set back
    is_exempt: bool


class StoredWindow(Enum):
    """Whether the connection's send window is stored. After a restart, a stored window counts as sent."""

    OMITTED = auto()
    """An MQTT login has yet to get its CONNACK. A crash must not make it skip its messages with QoS 0."""
    PENDING = auto()
    """The session's next write has the window. Until then, only what is already flagged may be sent again."""
    STORED = auto()


class Freed(msgspec.Struct, frozen=True, gc=False):
    """The receive window capacity that a client regains once a batch of journal writes is on disk."""

    connection: int  # the value of `DeliveryProgress._connection` when the capacity was freed
    slots: int  # of the window, in which each notification takes one
    size: int  # in bytes
    refused: list[int]
    """The queue positions of refused notifications that may now be sent again."""
    opens: bool
    """Whether these disk writes record the client's new connection. Sending starts only after that."""
    has_window: bool  # whether they have the connection's window
    skipped: list[int]  # the skipped positions that these writes remove


class DeliveryProgress:
    """The delivery state of one durable session. `frame_bytes` is the maximum size of a Notify frame."""

    __slots__ = (
        "_config",
        "_connection",
        "_exempt_bytes",
        "_frame_bytes",
        "_freed",
        "_freed_bytes",
        "_newly_skipped",
        "_opens",
        "_queue",
        "_refused",
        "_skipped",
        "_spared_upto",
        "_unlisted_from",
        "_used",
        "_used_bytes",
        "delayed",
        "deliveries",
        "exempt",
        "flight",
        "flow",
        "has_unsaved_counts",
        "inherited_upto",
        "is_open",
        "ready",
        "retries",
        "sent",
        "stored_window",
        "window",
    )  # fmt: skip

    def __init__(self, queue: UnsettledQueue, config: Durable, flow: Flow, frame_bytes: int) -> None:
        self._queue = queue
        self._config = config
        self.flow = flow
        # Reserve half of each frame for the names of its runs, which is enough for the worst case.
        self._frame_bytes = frame_bytes // 2
        self.window = 0  # the client's receive window in notifications; 0 while it is disconnected
        self.is_open = False
        """Whether the connection is recorded on disk, so that notifications may be sent."""
        self.stored_window = StoredWindow.PENDING
        self.sent = 0
        """The highest position that is known to have been sent."""
        self.inherited_upto = 0
        """The last position that an earlier process or connection point may have sent."""
        self.ready: deque[int] = NO_DEQUE
        """The next queue positions to send, in order. Those acknowledged or removed meanwhile are ignored.

        It need not have them all, so that a login does not visit the whole queue. Call `list_more` before removing any.
        """
        self._unlisted_from = 0  # the positions from here on follow those in `ready`; 0 if it has them all
        self.flight: dict[int, int] = NO_DICT
        """The size in bytes of each notification in flight, by position."""
        self.delayed: dict[int, int] = NO_DICT
        """The retry time in ms of each refused notification in `flight`, or in `ready` after a login, by position."""
        self.retries: dict[int, Retry] = NO_DICT
        """Those of them that the client has requested, for later connections."""
        self.exempt: dict[int, int] = NO_DICT
        """The size in bytes of each exempt notification, by position."""
        self._exempt_bytes = 0
        self.deliveries: dict[int, int] = NO_DICT
        """How often each notification has been delivered to the application, by queue position.

        0 means that the notification may have reached only the client library. All these positions are flagged as
        redelivered when they are sent again.
        """
        self.has_unsaved_counts = False
        """Whether `deliveries` has changed since it was last written to disk."""
        self._connection = 0
        """Numbers the connections, so that window space freed for an earlier one is ignored."""
        self._used = self._used_bytes = 0  # window slots that are in flight, or settled but not yet on disk
        self._freed = self._freed_bytes = 0  # `slots` and `size` of the next `Freed`
        self._refused: list[int] = NO_LIST  # `refused` of the next `Freed`
        self._opens = False  # `opens` of the next `Freed`
        self._newly_skipped: list[int] = NO_LIST  # `skipped` of the next `Freed`
        self._skipped: list[int] = NO_LIST  # the skipped positions whose removal is not on disk
        self._spared_upto = 0  # the last position that `spared` counts

    @property
    def is_connected(self) -> bool:
        return self.window > 0

    @property
    def has_had_connection(self) -> bool:
        return self._connection > 0

    @property
    def unsent_from(self) -> int:
        """The first position that cannot have been sent."""
        return max(self.sent, self.inherited_upto) + 1

    def attach(self, window: int) -> None:
        """Start a connection, on which all unacknowledged notifications will be sent."""
        self.window = window
        self._connection += 1
        self.is_open = False
        self._opens = True
        self.stored_window = StoredWindow.PENDING
        if self._queue.entries.count:
            self.schedule_from(1)

    def recall_unread(self) -> None:
        """Before `detach`: treat what has not reached the application as unsent, so that it is not flagged."""
        self.flight = {position: size for position, size in self.flight.items() if position in self.deliveries}

    def detach(self) -> list[int]:
        """End the connection, and return the positions that were in flight."""
        self.window = 0
        self._connection += 1
        self.is_open = self._opens = False
        in_flight = sorted(self.flight)
        self.flight = self.delayed = self.exempt = NO_DICT
        self._refused = self._skipped = self._newly_skipped = NO_LIST
        self._used = self._used_bytes = self._freed = self._freed_bytes = self._spared_upto = self._exempt_bytes = 0
        self.ready, self._unlisted_from = NO_DEQUE, 0
        return in_flight

    # Sending ----------------------------------------------------------------------------------------------------------

    @property
    def has_credit(self) -> bool:
        return self._used < self.window and (not self.flight or self._used_bytes < self.flow.flight_bytes)

    @property
    def used_bytes(self) -> int:
        """The bytes that count against `flow.flight_bytes`."""
        return self._used_bytes

    @property
    def usable_window(self) -> int:
        """The window, or the slots in use if they have reached the limit in bytes."""
        return self.window if self.has_credit else self._used

    @property
    def is_half_free(self) -> bool:
        """Whether at least half of the client's window is free, both in notifications and in bytes."""
        return 2 * (self._used + len(self._skipped)) <= self.window and 2 * self._used_bytes <= self.flow.flight_bytes

    def next_to_send(self) -> OwedNotification | None:
        while self.ready:
            if found := self._queue.entries.get(self.ready[0]):
                return found
            self.list_more()
            self.ready.popleft()
        return None

    def schedule(self, positions: Iterable[int]) -> None:
        """Append positions to the send order. Without a connection there is none, and `attach` creates it."""
        if self.window and not self._unlisted_from:
            self.ready = self.ready or deque()  # an empty one may be the NO_DEQUE that all sessions share
            self.ready += positions

    def schedule_from(self, first: int) -> None:
        """Put the queue from position `first` on into the send order. None of that part may be in flight."""
        if self.window and not 0 < self._unlisted_from <= first:
            while self.ready and self.ready[-1] >= first:
                self.ready.pop()
            self._unlisted_from = first
            self.list_more()

    def list_more(self) -> None:
        """Refill `ready` if it is short and lacks a part of the queue."""
        if self._unlisted_from and len(self.ready) <= LISTED_MIN:
            more = list(islice(self._queue.entries.positions_from(self._unlisted_from), 2 * LISTED_MIN))
            self._unlisted_from = more[-1] + 1 if len(more) == 2 * LISTED_MIN else 0
            if more:
                self.ready = self.ready or deque()
                self.ready += more

    def take(
        self, end: int, guard: Guard | None, withheld: list[OwedNotification], most_bytes: int
    ) -> list[NotifyBatch]:
        """Return the notifications that may be sent now, one batch per frame, and mark them as in flight.

        Args:
            end: The last position that may be sent.
            withheld: Receives the notifications that the guard rejects.
            most_bytes: The notification that reaches this many bytes is the last.
        """
        out: list[NotifyBatch] = []
        entries: list[OwedNotification] = []
        size = 0
        if not self.is_open:
            return out
        queue, ready, flight = self._queue, self.ready, self.flight or {}
        end = min(queue.stored, end)
        if self.stored_window is not StoredWindow.STORED:
            end = min(end, self.sent)
        # Every gap in the acknowledgements is stored. At the limit only redeliveries go out, since they close gaps.
        if len(queue.settled) and queue.settled.below(self.sent) >= self._config.unsettled_ranges:
            end = min(end, self.sent)
        self._skipped.sort()
        limit_bytes = min(self.flow.flight_bytes, self._used_bytes + most_bytes)  # for `_used_bytes`
        while ready and self._used < self.window:  # each iteration takes a range of positions
            if self._unlisted_from:
                self.list_more()
            position = ready[0]
            run = queue.entries.slice(position, max(min(self.window - self._used, end + 1 - position, RUN_MAX), 1))
            if not run:  # acknowledged or removed since it was queued for sending
                ready.popleft()
                continue
            # Only what is on disk is sent. Stop instead of skipping, to keep the order.
            if position > end or position in queue.unstored or (flight and self._used_bytes >= limit_bytes):
                break
            # The role may have changed since this was queued. Of a split message, some readings may still be allowed.
            if guard is not None and not _admits(guard, run[0]):
                if not (part := guard.permitted_part(run[0].payload)):
                    withheld.append(run[0])
                    ready.popleft()
                    continue
                run = [run[0].with_payload(part)]
            if self._skipped or withheld:
                if (slots := self._slots_for(position) - len(withheld)) <= 0:
                    break
                del run[slots:]
            sizes = [one.message.size + one.envelope.size for one in run]
            # A rule's results and publications need different kinds of frame.
            if entries and (
                size + sizes[0] > self._frame_bytes or (run[0].facts is None) != (entries[0].facts is None)
            ):
                out.append(self._batch(entries))
                entries, size = [], 0
            cost = sum(sizes)
            if len(run) > 1 and (
                size + cost > self._frame_bytes
                or self._used_bytes + cost > limit_bytes
                or self.deliveries  # refused ones are sent out of order
                or ready[len(run) - 1] != run[-1].position
                or guard is not None
                or queue.unstored
                or any(map(_facts, run))
            ):
                del run[self._sendable(run, guard, self._frame_bytes - size, limit_bytes - self._used_bytes) :]
                del sizes[len(run) :]
                cost = sum(sizes)
            for one in sizes:
                flight[position := ready.popleft()] = one
            self._used += len(run)
            self._used_bytes += cost
            if position > self.sent:
                self.sent = position
            entries += run
            size += cost
        if entries:
            out.append(self._batch(entries))
        self.ready, self.flight = ready or NO_DEQUE, flight or NO_DICT
        self._spared_upto = 0
        if self._skipped and (head := self.next_to_send()) and self._slots_for(head.position) <= 0:
            self._spare_next()
        return out

    def _sendable(self, run: list[OwedNotification], guard: Guard | None, frame_bytes: int, flight_bytes: int) -> int:
        """Return how many notifications of a range fit into one frame and may be sent. The first one may."""
        size, has_facts = 0, run[0].facts is not None
        for at, (one, position) in enumerate(zip(run, self.ready, strict=False)):
            if at and (
                position != one.position
                or position in self._queue.unstored
                or size >= flight_bytes
                or size + one.size > frame_bytes
                or (one.facts is not None) != has_facts
                or not (guard is None or _admits(guard, one))
            ):
                return at
            size += one.size
        return min(len(run), len(self.ready))

    def _slots_for(self, position: int) -> int:
        """Return the free slots of the window, less those that skipped notifications before this position take."""
        return self.window - self._used - bisect(self._skipped, position)

    def _spare_next(self) -> None:
        slots = min(self.window + len(self.exempt) - len(self.flight), SPARED_MAX)
        space = self.flow.flight_bytes
        for entry in filter(None, map(self._queue.entries.get, islice(self.ready, slots))):
            self._spared_upto = entry.position
            if (space := space - entry.size) <= 0:
                break

    @property
    def spared(self) -> int:
        """How many positions at the front of `ready` the quota must not drop, because they wait only for the disk.

        Dropping them would make the next ones wait for another write, so a lasting overload would starve the client.
        """
        return self._spared_upto and bisect(self.ready, self._spared_upto, hi=min(len(self.ready), SPARED_MAX))

    def _batch(self, entries: list[OwedNotification]) -> NotifyBatch:
        again = [one.position in self.deliveries for one in entries] if self.deliveries else [False] * len(entries)
        batch = NotifyBatch(entries, again)
        if self.delayed:
            batch.delayed.extend(at for at, entry in enumerate(entries) if entry.position in self.delayed)
        return batch

    # Acknowledgements and retries -------------------------------------------------------------------------------------

    def may_have_sent(self, position: int) -> bool:
        return position < self.unsent_from

    def may_be_at_client(self, position: int) -> bool:
        """Return whether the client may already have received this notification."""
        return position in self.flight or position in self.deliveries

    def flag_redelivery(self, position: int) -> None:
        """Record that a notification may have reached the client, so that it is flagged if it is sent again."""
        self.sent = max(self.sent, position)
        self.deliveries = self.deliveries or {}
        self.deliveries.setdefault(position, 0)
        self.has_unsaved_counts = True

    def count_delivery(self, position: int) -> None:
        """Count one more delivery of a notification to the application."""
        self.flag_redelivery(position)
        self.deliveries[position] += 1

    def refuse(self, position: int, now_ms: int, delay_ms: int) -> None:
        """Schedule the retry of a refused notification, after `delay_ms` and the backoff. The first has no backoff."""
        deliveries = self.deliveries[position]
        if deliveries > 1:
            delay_ms += min(RETRY_MS << min(deliveries - 2, 32), RETRY_MS_MAX)
        if delay_ms:
            self.delayed = self.delayed or {}
            self.delayed[position] = now_ms + min(delay_ms, DELAY_MS_MAX)
        else:
            self.retry(position)

    def record_delays(self, positions: Iterable[int], now_ms: int, unix_ms: int) -> None:
        """Record the delays of these refused notifications for later connections."""
        for position in filter(self.delayed.__contains__, positions):
            left_ms = self.delayed[position] - now_ms
            self.retries = self.retries or {}
            self.retries[position] = Retry(unix_ms + left_ms, left_ms, position in self.exempt)

    def resume_delays(self, now_ms: int, unix_ms: int) -> None:
        """After `attach`: continue the delays that earlier connections have left."""
        recorded, self.retries, self.delayed = self.retries, {}, {}
        for position, retry in recorded.items():
            if (left_ms := min(retry.due_ms - unix_ms, retry.longest_ms)) > 0:
                self.delayed[position] = now_ms + left_ms
                self.retries[position] = Retry(unix_ms + left_ms, left_ms, retry.is_exempt)

    def end_delays(self, positions: Iterable[int]) -> None:
        for position in positions if self.delayed or self.retries else ():
            self.delayed.pop(position, None)
            self.retries.pop(position, None)

    def make_exempt(self, positions: Iterable[int]) -> None:
        """Free the window slots of notifications that wait for a retry, once the wider window is on disk."""
        for position in positions:
            has_space = len(self.exempt) < self.flow.queue_messages and self._exempt_bytes < self.flow.queue_bytes
            if has_space and position in self.flight and position not in self.exempt:
                self.exempt = self.exempt or {}
                self.exempt[position] = size = self.flight[position]
                self._exempt_bytes += size
                self._freed += 1
                self._freed_bytes += size

    def retry(self, position: int) -> None:
        self.end_delays([position])
        self._free([position])
        self._refused = self._refused or []
        self._refused.append(position)

    def release(self, positions: range) -> None:
        """Stop tracking acknowledged or removed notifications. Their window slots are freed once that is on disk."""
        for position in positions if self.deliveries else ():
            self.deliveries.pop(position, None)
        if self.delayed or self.retries:
            self.end_delays(positions)
        for position in filter(self.exempt.__contains__, positions) if self.exempt else ():
            size = self.exempt.pop(position)
            self._exempt_bytes -= size
            self._freed -= 1  # its slot is free already
            self._freed_bytes -= size
        if (skipped := self._free(positions)) and self.is_connected:
            self._skipped, self._newly_skipped = self._skipped or [], self._newly_skipped or []
            self._skipped += skipped
            self._newly_skipped += skipped

    def _free(self, positions: Collection[int]) -> list[int]:
        """Free the slots of those positions that are in flight, and return the others."""
        sizes = list(map(self.flight.pop, positions, repeat(0)))
        others = [one for one, size in zip(positions, sizes, strict=True) if not size] if 0 in sizes else NO_LIST
        self._freed += len(sizes) - len(others)
        self._freed_bytes += sum(sizes)
        self.flight = self.flight or NO_DICT
        return others

    # Persistence ------------------------------------------------------------------------------------------------------

    def gather(self) -> Freed:
        """Return and reset the pending changes to the client's receive window.

        The caller passes them to `on_disk` once the current journal batch is written.
        """
        has_window = self.stored_window is StoredWindow.PENDING
        freed = Freed(
            self._connection,
            self._freed,
            self._freed_bytes,
            self._refused,
            self._opens,
            has_window,
            self._newly_skipped,
        )
        self._freed = self._freed_bytes = 0
        self._refused = self._newly_skipped = NO_LIST
        self._opens = False
        return freed

    def on_disk(self, freed: Freed) -> None:
        """Apply the changes that `gather` returned, now that their batch is on disk."""
        if freed.connection != self._connection:
            return
        self._used -= freed.slots
        self._used_bytes -= freed.size
        self.is_open = self.is_open or freed.opens
        if freed.has_window:
            self.stored_window = StoredWindow.STORED
        if freed.skipped:
            self._skipped = list(filterfalse(set(freed.skipped).__contains__, self._skipped)) or NO_LIST
        if freed.refused:
            self.ready = self.ready or deque()
            self.ready.extendleft(sorted(freed.refused, reverse=True))


def _admits(guard: Guard, entry: OwedNotification) -> bool:
    """Return whether the client may receive a notification.

    A rule's result derives from many readings that can no longer be tested. It passes if the user's permission is
    unchanged since the rule emitted it, or if the publication that it carries is permitted.
    """
    publisher, _, accepted_us = entry.run
    if entry.facts is None:
        return guard.admits(accepted_us, entry.payload)
    if entry.envelope.told_under == fingerprint(guard.permission.receives) or entry.facts.what in (
        "restarted",
        "ended",
    ):
        return True
    return bool(publisher) and guard.permission.admits(entry.payload)
