"""Dispatch received notifications to each stream's queue (inbox), and track consumption for flow control.

A notification is one object, added once to each inbox with a matching subscription. It is consumed when all these
inboxes have handed it out or were closed. The broker sends at most `window` notifications beyond those reported as
consumed, which bounds the client's memory. Unread streams are set aside so that they do not use up the window
(`unread.py`). A notification's *holders* are the inboxes that have yet to consume it, except those set aside.

A frame has parallel columns (`columns.py`): notification i has the header `of_run[i]`, the next `lengths[i]` bytes of
`payload`, and the next `matches[i]` subscription numbers, of 4 bytes each. There are three dispatch paths:

    sole     one inbox receives everything, so subscription numbers are not decoded
    many     subscription numbers are looked up as bytes, so each distinct set of matches is decoded once
    wide     the client-wide stream is open and receives everything

Deduplication: after a failure, a publication can arrive twice. Each publisher's publications arrive in order, so one at
or below that publisher's watermark is a duplicate. It is skipped and counts as consumed.

After a reconnect, the broker restarts its count, and queued notifications no longer use credit. To bound memory on a
flapping connection, the client reduces its requested window by however much the queues exceed one window.

In a durable session, the broker redelivers everything unacknowledged. A notification that is still queued keeps its
credit and the copy is skipped (`positions.py`). Durable notifications have no holders: `unsettled.py` owns them.
"""

import struct
from collections import Counter
from collections.abc import Collection, Container, Iterable
from itertools import repeat

import msgspec

from cluster.client.core.columns import Run, columns_of, split, without
from cluster.client.core.inbox import Inbox
from cluster.client.core.notification import Claims, Notification, decode_numbers
from cluster.client.core.positions import Positions
from cluster.client.core.served import LiveCopies, Served, ServedInContext, ServedPast
from cluster.client.core.unsettled import QUEUED, RETURNING, End, Unsettled, held_back
from cluster.errors import CodecError, RefusedError
from cluster.wire.codec import decode
from cluster.wire.frames import (
    DELAYED,
    GIVEN,
    REDELIVERED,
    SUSPECT,
    Dropped,
    Facts,
    Notify,
    NotifyPast,
    NotifyValid,
    Skipped,
)
from cluster.wire.sequences import Watermarks

KEPT_WINDOWS = 4
"""The buffer limit of a stream that the application does not read, as a multiple of the receive window."""
_ROUTES_KEPT = 4096  # the capacity of the routing cache `Delivery._routes`
_PUBLISHERS_KEPT = 100_000
"""Maximum publishers tracked for deduplication, at about 200 bytes each."""


class _Ended(msgspec.Struct):
    """The payload of an `ended` notification, which says why the broker stopped a rule."""

    code: str
    reason: str
    limit: int | None

    def error(self) -> RefusedError:
        return RefusedError(self.reason, code=self.code, limit=self.limit)


_ended = msgspec.msgpack.Decoder(_Ended)
type _DurableRoute = tuple[tuple[int, ...], tuple[Inbox, ...], Claims]
"""Subscription ids, their queues, and their claims."""


class Delivery:
    """Routes notifications to the streams' queues (inboxes) and tracks flow control credit, at about 0.3 µs each."""

    def __init__(self, window: int) -> None:
        self.window = window
        """The receive window (maximum unconsumed notifications) that the client requested at its last login."""
        self.full_window = window
        """The receive window that the application configured. A connection's `window` may be smaller."""
        self._report_step = max(1, window // 4)  # the number of consumed notifications between two reports
        self.received = 0
        """The number of notifications received on this connection."""
        self.taken = 0
        """The number of notifications on this connection that the application has read or the client has discarded."""
        self.reported = 0  # the count in the last report, which `report_progress` can raise above `taken`
        self._watched: tuple[Inbox, Notification] | None = None  # the fullest inbox, and its `first` at the last check
        self.report_at = self._report_step
        """The count of consumed notifications (`taken`) at which the client next reports it to the broker."""
        self.dropped: Counter[str] = Counter()
        self.duplicates = 0
        self.watermarks = Watermarks(_PUBLISHERS_KEPT)
        self.wide: Inbox | None = None  # the inbox of `Client.notifications`, while that stream is open
        self._served: dict[int, Served] = {}
        """For each subscription with initial="valid", the retained messages that it has received."""
        self._served_in_context = ServedInContext()
        self._live_copies = LiveCopies({}, Watermarks(0))
        self._pasts: dict[int, ServedPast] = {}
        """The position of each subscription with `since`, by number."""
        self.positions: Positions | None = None
        """The acknowledgement state of a durable session, or None in other sessions."""
        self.left_behind: Inbox | None = None
        """The inbox for an earlier program's durable subscriptions that this program has not resumed yet."""
        self.unsettled = Unsettled()
        self.can_defer_ends = False
        """Whether the session is durable, so that the broker repeats a subscription's end after a pause."""
        self._inboxes: dict[int, Inbox] = {}
        self._closing_numbers: set[int] = set()
        """Numbers of subscriptions whose stream is closed, but for which the broker may still send notifications."""
        self.detached: set[Inbox] = set()
        """The inboxes of ended streams that may have unread notifications."""
        self._routes_stale = True
        """Whether `_reset_routes` must rebuild the caches below. It is lazy, as subscriptions open in bulk."""
        self._sole_inbox: Inbox | None = None  # the inbox that receives everything, if there is one
        self._sole_numbers: tuple[int, ...] | None = None  # set if the client has only one subscription
        self._routes: dict[bytes, tuple[tuple[int, ...], tuple[Inbox, ...], int]] = {}
        """A cache of the destination queues for each set of matching subscriptions.

        Maps encoded subscription numbers to (their ids, their queues, the number of flow-controlled queues).
        """
        self._durable_routes: dict[bytes, _DurableRoute] = {}  # the same for a durable session
        self.set_aside_any = False  # whether some inbox may be set aside as unread
        self._is_crowded_by_bytes = False  # whether `weigh` last found half of the byte limit in use
        self._received_before = 0
        """The value of `received` at the previous call of `weigh`."""

    # Inboxes

    def open(self, number: int, inbox: Inbox, *, valid: bool = False) -> None:
        """Route a subscription's notifications to the inbox. With `valid`, deduplicate its retained messages too."""
        if valid:
            self._served[number] = Served()
        self._inboxes[number] = inbox
        inbox.numbers.add(number)
        self._routes_stale = True

    def follow_context(self, number: int) -> None:
        """Deduplicate each notification of a subscription with variables, if it requests retained messages."""
        if number in self._served:
            self._served_in_context.numbers.add(number)

    def forget(self, number: int) -> None:
        """Remove a subscription number that the broker no longer uses."""
        self._closing_numbers.discard(number)
        self._served_in_context.numbers.discard(number)
        self._served.pop(number, None)
        self._pasts.pop(number, None)
        self.unsettled.ends.pop(number, None)
        inbox = self._inboxes.pop(number, None)
        if inbox is not None:
            inbox.numbers.discard(number)
        self._routes_stale = True

    def detach(self, inbox: Inbox) -> None:
        """Stop routing notifications to the inbox. Those already queued can still be read."""
        inbox.closed = True
        self.detached.add(inbox)
        for number in inbox.numbers:
            if self._inboxes.get(number) is inbox:
                del self._inboxes[number]
                self._closing_numbers.add(number)
        if self.wide is inbox:
            self.wide = None
        self._routes_stale = True

    def close(self, inbox: Inbox) -> None:
        """Detach the inbox, discard its subscriptions' notifications and release their credit."""
        was_wide = self.wide is inbox
        self.detach(inbox)
        self.detached.remove(inbox)
        if self.positions is None:
            for notification in inbox.queue:
                self.took(notification)
        elif was_wide:
            self.refill([*self.inboxes, *self.detached])
        elif inbox.numbers:
            self.unsettled.discard(inbox.numbers)
        inbox.queue.clear()
        inbox.numbers.clear()
        inbox.is_returning = False
        self._prune_detached()

    def _prune_detached(self) -> None:
        if self.wide is None or self.positions is None:  # otherwise they are refilled when the wide inbox closes
            self.detached = {inbox for inbox in self.detached if inbox.queue}

    def inbox_of(self, number: int) -> Inbox | None:
        return self._inboxes.get(number)

    def awaits_retained(self, number: int) -> bool:
        """Return whether more retained or stored publications are expected for a subscription."""
        if number in self._pasts:
            return not self._pasts[number].is_caught_up
        served = self._served.get(number)
        return served is not None and not served.complete

    def cursor_of(self, number: int) -> bytes:
        """Return where a subscription with `since` resumes, or b"" for any other subscription."""
        return self._pasts[number].cursor if number in self._pasts else b""

    def open_wide(self, inbox: Inbox) -> None:
        """Route all notifications to this inbox instead of the others, until it is closed."""
        assert self.wide is None, "a client-wide stream is open"
        self._prune_detached()
        self.wide, inbox.is_wide = inbox, True
        self._routes_stale = True
        if self.positions is not None:  # a resumed session's backlog arrives right after the login
            self.refill([*self.inboxes, *self.detached])

    def abandon(self) -> None:
        """Stop routing notifications to any stream, because the client has ended. Queued ones can still be read."""
        self._inboxes.clear()
        self._served.clear()
        self._closing_numbers.clear()
        self.unsettled.notifications.clear()
        self.wide = None
        self._routes_stale = True

    def _reset_routes(self) -> None:
        self._routes_stale = False
        self._routes.clear()
        self._durable_routes.clear()
        self._sole_inbox = None if self.wide is None or self.wide.aside else self.wide
        self._sole_numbers = None
        numbers = self._inboxes
        if self._closing_numbers:  # their notifications must be discarded, so every number has to be looked up
            return
        if self.wide is None and numbers:
            first = next(iter(numbers.values()))
            if len(first.numbers) == len(numbers) and not first.aside:
                self._sole_inbox = first
        if self._sole_inbox is not None and len(numbers) == 1:
            self._sole_numbers = tuple(numbers)

    # Durable sessions

    def refill(self, inboxes: Collection[Inbox]) -> None:
        """Rebuild these inboxes from `unsettled`. While the client-wide inbox is open, it gets their notifications."""
        ends, returning = self.unsettled.ends, self.unsettled.returning
        for inbox in inboxes:
            inbox.clear()
            inbox.failure = next((ends[number].error for number in ends.keys() & inbox.numbers), None)
            inbox.is_returning = not inbox.numbers.isdisjoint(returning)
        self.unsettled.fill(inboxes if self.wide is None else [self.wide])

    def move(self, numbers: Collection[int], target: Inbox) -> None:
        """Give these subscriptions, with their queued notifications, to another inbox."""
        sources = self._inboxes_of(numbers)
        for source in sources:
            source.numbers.difference_update(numbers)
        for number in numbers:
            self.open(number, target)
        self.refill({*sources, target})

    def _inboxes_of(self, numbers: Iterable[int]) -> set[Inbox]:
        return set(filter(None, map(self._inboxes.get, numbers)))

    def give_back(self, numbers: Collection[int], unread: Collection[int], request: int) -> list[int]:
        """Start `Unsettled.give_back`, and return the positions of all other notifications, which the client keeps."""
        positions = self.positions
        assert positions is not None, "a session that is not durable"
        returned = self.unsettled.give_back(numbers, unread, request)
        self.refill(self._inboxes_of(numbers))
        return [position for position in positions.unsettled() if positions.offset + position not in returned]

    def given_back(self, numbers: Collection[int]) -> None:
        """Discard the unread notifications that were returned to the broker, once it confirms that it has them."""
        self.unsettled.given_back(numbers)
        # Ending the stream now would delete this backlog. The broker reports the end again after redelivering it.
        for number in numbers if self.can_defer_ends else ():
            self.unsettled.ends.pop(number, None)
        self.refill(self._inboxes_of(numbers))

    def keep_returned(self, numbers: Collection[int]) -> None:
        """Cancel `give_back`, because the broker has refused the request or the session has changed."""
        self.unsettled.keep_returned(numbers)
        self.refill(inboxes := self._inboxes_of(numbers))
        for inbox in inboxes:
            self.share_again(inbox)

    # Unread streams

    @property
    def inboxes(self) -> list[Inbox]:
        """The inboxes of all open subscriptions."""
        return list(dict.fromkeys(self._inboxes.values()))

    @property
    def buffer_limit(self) -> int:
        """The maximum number of notifications buffered for a stream that the application has stopped reading."""
        return KEPT_WINDOWS * self.full_window

    @property
    def _unread_count(self) -> int:
        """The number of unread notifications that count against the receive window."""
        return self.received - self.taken if self.positions is None else self.positions.outstanding

    @property
    def crowded(self) -> bool:
        """Whether unread notifications use at least half of the receive window, by count or by bytes."""
        return self._is_crowded_by_bytes or 2 * self._unread_count >= self.window

    def weigh(self, flight_bytes: int) -> None:
        """Check whether unread notifications fill at least half of the receive window's byte limit.

        Summing their sizes is slow, so it is done only if nothing has arrived since the last call.
        """
        nothing_arrived = self.received == self._received_before
        self._received_before = self.received
        self._is_crowded_by_bytes = False
        if nothing_arrived and self._unread_count:
            shared = (inbox for inbox in self.inboxes if not inbox.aside)
            size = sum(len(notification.payload) for inbox in shared for notification in inbox.queue)
            self._is_crowded_by_bytes = 2 * size >= flight_bytes

    def set_aside(self, inbox: Inbox) -> None:
        """Exclude an unread stream's inbox from flow control, so that it no longer fills the shared receive window."""
        for notification in inbox.queue:
            self.took(notification)
        inbox.aside = self.set_aside_any = True
        self._routes_stale = True

    def share_again(self, inbox: Inbox) -> None:
        """Undo `set_aside`: the inbox's future notifications count against the shared receive window again."""
        inbox.aside = False
        self.set_aside_any = any(one.aside for one in self._inboxes.values())
        self._routes_stale = True

    # Credit

    def took(self, notification: Notification) -> None:
        """Record that the application has consumed a notification from one stream of a session that is not durable.

        `Stream.__anext__` inlines this.
        """
        notification._holders -= 1
        if notification._holders == 0:
            self.taken += 1

    def report(self) -> int | None:
        """Return the number of consumed notifications to report to the broker, or None if it has not changed."""
        if self.taken <= self.reported:
            return None
        self.mark_reported()
        return self.taken

    def report_progress(self) -> int | None:
        """Return the last report plus one if the application reads without releasing credit. Call it periodically.

        Notifications hold no credit after a reconnect, a time set aside, or a blocking stream's fetch, so their reader
        would look stalled. Only the fullest inbox counts, because credit for a faster one would let it grow unbounded.
        """
        watched, self._watched = self._watched, None
        if self.positions is not None or not self.taken <= self.reported < self.received:
            return None
        inboxes = [self.wide] if self.wide is not None else [one for one in self.inboxes if not one.aside]
        fullest = max(inboxes, key=lambda one: len(one.queue) + len(one.fetched), default=None)
        if fullest is not None and (first := fullest.first) is not None:
            self._watched = fullest, first
        if watched is None or watched[0].first is watched[1]:
            return None
        self.reported += 1
        return self.reported

    def mark_reported(self) -> None:
        self.reported = self.taken
        self.report_at = self.taken + self._report_step

    @property
    def at_rest(self) -> bool:
        """Whether the application has consumed every received notification, and the broker has been informed."""
        if self.positions is not None:
            return self.positions.at_rest
        return self.received == self.taken == self.reported

    def connecting(self, *, is_moving: bool = False) -> int:
        """Reset the credit counters for a new connection, and return the receive window to request."""
        if self.positions is None and not is_moving:  # in a move, the old connection delivers until it closes
            self.expect_retained()
        if self.positions is not None:
            self.positions.connecting()
            self.received = self.taken = self.reported = 0
            self.report_at = self._report_step
            return self.window
        return self._restart_credit()

    def session_began(self, positions: Positions) -> None:
        """Start a new durable session. Notifications that are already queued belong to the previous one."""
        self.expect_retained()
        self._restart_credit()
        self.window = self.full_window
        self._report_step = max(1, self.window // 4)
        self.report_at = self._report_step
        if self.positions is not None:
            positions.offset = self.positions.offset + self.positions.highest
        self.positions = positions
        if self.unsettled.returning:
            self.keep_returned(set(self.unsettled.returning))
        for inbox in self.inboxes:
            self.share_again(inbox)

    def _restart_credit(self) -> int:
        """Exempt the queued notifications from flow control, and return a window that allows for their memory."""
        inboxes = {*self._inboxes.values(), *self.detached}
        if self.wide is not None:
            inboxes.add(self.wide)
        if self.positions is None:  # a durable session needs them for `open_wide`
            self.detached.clear()
        queued: set[int] = set()
        for inbox in inboxes:
            for notification in inbox.queue:
                notification._holders = 0  # it uses none of the new connection's credit
                if not inbox.aside:
                    queued.add(id(notification))
        self.window = max(1, min(self.full_window, 2 * self.full_window - len(queued)))
        self._report_step = max(1, self.window // 4)
        self.received = self.taken = self.reported = 0
        self.report_at = self._report_step
        return self.window

    # Incoming frames

    def drop(self, frame: Dropped) -> None:
        if self.positions is not None:
            self.positions.gone(struct.unpack(f"<{len(frame.positions) // 8}Q", frame.positions))
            for key, count in ((None, frame.notifications), *frame.counts):
                self.positions.drops[frame.reason, key] += count
        if not frame.notifications:
            return
        self.dropped[frame.reason] += frame.notifications
        for number, count in frame.counts:
            inbox = self._inboxes.get(number)
            if inbox is not None:
                inbox.dropped[frame.reason] += count

    def skip(self, frame: Skipped) -> None:
        inbox = self._inboxes.get(frame.number)
        if inbox is not None:
            inbox.skipped[frame.reason] += frame.count

    def notify(self, frame: Notify) -> set[Inbox]:
        """Dispatch a frame's notifications, and return the inboxes that received any.

        Raises:
            CodecError: The frame's columns are inconsistent. Nothing is delivered.
        """
        of_run, sequences, lengths, matches = columns_of(frame)
        payload, numbers = frame.payload, frame.numbers
        self.received += len(of_run)
        if frame.positions or self.positions is not None:
            # The broker deduplicates durable sessions, so watermarks must not filter out its redeliveries.
            return self._notify_durable(frame, of_run, sequences, lengths, matches)
        if frame.facts:
            return self.notify_results(frame, counted=True)
        duplicates = self.watermarks.take(of_run, sequences)
        doubtful = self._live_copies.by_publisher
        if self._served_in_context.numbers or (doubtful and any(run[:2] in doubtful for run in frame.runs)):
            return self._notify_singly(frame, duplicates or ())
        if duplicates:
            self.pass_over(len(duplicates))
            of_run, sequences, lengths, matches, numbers, payload = without(
                duplicates, of_run, sequences, lengths, matches, numbers, payload
            )
        if self._routes_stale:
            self._reset_routes()
        if self._sole_inbox is not None:
            return self._notify_sole(of_run, sequences, lengths, matches, numbers, payload)
        return self._notify_many(of_run, sequences, lengths, matches, numbers, payload)

    def _notify_singly(self, frame: Notify, duplicates: Collection[int]) -> set[Inbox]:
        self.pass_over(len(duplicates))
        touched: set[Inbox] = set()
        for index, one in enumerate(split(frame)):
            if index not in duplicates:
                touched |= self.deliver(one.run, one.sequence, one.payload, one.numbers, counted=True)
        return touched

    def _notify_sole(
        self,
        of_run: list[Run],
        sequences: tuple[int, ...],
        lengths: tuple[int, ...],
        matches: tuple[int, ...],
        numbers: bytes,
        payload: bytes,
    ) -> set[Inbox]:
        inbox = self._sole_inbox
        assert inbox is not None
        append = inbox.queue.append
        start = 0
        sole_ids = self._sole_numbers
        if sole_ids is not None:
            for run, sequence, length in zip(of_run, sequences, lengths, strict=True):
                end = start + length
                append(Notification(run, sequence, payload[start:end], sole_ids, 1))
                start = end
            return {inbox}
        ids_start = 0
        for run, sequence, length, match_count in zip(of_run, sequences, lengths, matches, strict=True):
            end = start + length
            ids_end = ids_start + 4 * match_count
            append(Notification(run, sequence, payload[start:end], numbers[ids_start:ids_end], 1))
            start = end
            ids_start = ids_end
        return {inbox}

    def _notify_many(
        self,
        of_run: list[Run],
        sequences: tuple[int, ...],
        lengths: tuple[int, ...],
        matches: tuple[int, ...],
        numbers: bytes,
        payload: bytes,
    ) -> set[Inbox]:
        touched: set[Inbox] = set()
        routes = self._routes
        start = ids_start = 0
        for run, sequence, length, match_count in zip(of_run, sequences, lengths, matches, strict=True):
            end = start + length
            ids_end = ids_start + 4 * match_count
            key = numbers[ids_start:ids_end]
            route = routes.get(key)
            if route is None:
                route = self._cache_route(key)
            ids, inboxes, holders = route
            if inboxes:
                notification = Notification(run, sequence, payload[start:end], ids, holders)
                for inbox in inboxes:
                    inbox.queue.append(notification)
                touched.update(inboxes)
            if not holders:
                self.taken += 1  # its streams are all set aside or closed, so it counts as consumed
            start = end
            ids_start = ids_end
        if self.set_aside_any:
            for inbox in touched:
                if inbox.aside:
                    inbox.shed(self.buffer_limit, self.dropped)
        return touched

    def _notify_durable(
        self,
        frame: Notify,
        of_run: list[Run],
        sequences: tuple[int, ...],
        lengths: tuple[int, ...],
        matches: tuple[int, ...],
    ) -> set[Inbox]:
        positions = self.positions
        count = len(of_run)
        if positions is None or len(frame.positions) != 8 * count or len(frame.redelivered) != count:
            raise CodecError("the positions of the notifications do not fit the session")
        if frame.facts and len(frame.facts) != count:
            raise CodecError("a notification without the facts that the others have")
        if self._routes_stale:
            self._reset_routes()
        touched: set[Inbox] = set()
        seen = positions.highest  # a redelivery is never given back; see `unsettled.py`
        routes, returning = self._durable_routes, self.unsettled.returning
        owned, offset = self.unsettled.notifications, positions.offset
        self.unsettled.prune_if_due()
        start = ids_start = 0
        for run, sequence, length, match_count, position, flags, facts in zip(
            of_run,
            sequences,
            lengths,
            matches,
            struct.unpack(f"<{count}Q", frame.positions),
            frame.redelivered,
            frame.facts or repeat(None, count),
            strict=True,
        ):
            end, ids_end = start + length, ids_start + 4 * match_count
            if not positions.arrived(position):
                self.taken += 1
            elif facts is not None and facts.what == "ended":
                touched |= self._end_rule(frame.numbers[ids_start:ids_end], frame.payload[start:end], offset + position)
                self.taken += 1
                positions.settle(position)
            else:
                key = frame.numbers[ids_start:ids_end]
                if returning and position > seen:
                    ids, inboxes, claims = self._durable_route(key, returning)
                else:
                    ids, inboxes, claims = routes.get(key) or self._durable_route(key)
                if (flags & DELAYED or positions.delays) and positions.holds_back(
                    position, is_flagged=flags & DELAYED > 0, is_new=position > seen
                ):
                    inboxes, claims = (), held_back(claims)
                    self.taken += bool(claims)
                payload = frame.payload[start:end]
                notification = Notification(
                    run,
                    sequence,
                    payload,
                    ids,
                    0,  # _holders
                    None,  # _decoded
                    position,
                    bool(flags & REDELIVERED),
                    positions,
                    bool(flags & GIVEN) if facts is None else facts.initial,  # initial
                    facts,
                    None,  # _content
                    flags & SUSPECT > 0,
                    claims,
                )
                for inbox in inboxes:
                    inbox.queue.append(notification)
                touched.update(inboxes)
                if claims:
                    if position <= seen:
                        self.unsettled.supersede(offset + position)
                    owned[offset + position] = notification
                else:
                    self.taken += 1
                    positions.settle(position)
            start, ids_start = end, ids_end
        if not touched:
            # No stream wakes up to report these, and a replay waits for the space that they take in the broker's queue.
            self.report_at = self.taken
        return touched

    def _durable_route(self, key: bytes, returning: Container[int] = ()) -> _DurableRoute:
        ids = decode_numbers(key)
        claims: Claims = {one: RETURNING if one in returning else QUEUED for one in ids if one in self._inboxes}
        inboxes = dict.fromkeys(self.wide or self._inboxes[one] for one in claims if claims[one] is QUEUED)
        route = ids, tuple(inboxes), claims
        if len(self._durable_routes) >= _ROUTES_KEPT:
            self._durable_routes.clear()
        if not returning:
            self._durable_routes[key] = route
        return route

    def notify_retained(self, frame: NotifyValid, *, counted: bool) -> set[Inbox]:
        """Dispatch the retained messages that the subscription has not received yet. Otherwise like `notify`.

        Args:
            counted: Whether the frame uses the current connection's credit, and is already included in `received`.
        """
        count = len(frame.run) // 4
        try:
            number = struct.pack("<I", frame.number)
        except struct.error as error:
            raise CodecError(f"retained messages for subscription {frame.number}") from error
        ones = b"\1\0\0\0" * count  # a uint32 column: each message matches one subscription
        columns = Notify(frame.runs, frame.run, frame.sequence, frame.lengths, ones, number * count, frame.payload)
        of_run, sequences, lengths, _ = columns_of(columns)
        served = self._served.get(frame.number)
        touched: set[Inbox] = set()
        at = 0
        for run, sequence, length in zip(of_run, sequences, lengths, strict=True):
            payload = frame.payload[at : at + length]
            at += length
            if served is None or frame.number in self._served_in_context.numbers or served.take(run[:2], sequence):
                touched |= self.deliver(run, sequence, payload, number, counted=counted, initial=True)
            elif counted:
                self.pass_over()
        if served is not None and frame.number in self._served_in_context.numbers:
            served.complete = False  # each context change starts a new series
        if served is not None and frame.last:
            served.complete = True
            if frame.number in self._inboxes:
                touched.add(self._inboxes[frame.number])  # wakes `caught_up` even if the series was empty
        return touched

    def notify_past(self, frame: NotifyPast, *, counted: bool) -> set[Inbox]:
        """Dispatch the new notifications of a subscription with `since`. Otherwise like `notify_retained`."""
        of_run, sequences, lengths, matches = columns_of(frame.rows)
        numbers, payload = frame.rows.numbers, frame.rows.payload
        own = self._inboxes.get(frame.number)
        if own is None:
            self.taken += len(of_run) * counted
            return set()
        past = self._pasts.setdefault(frame.number, ServedPast())
        past.cursor = frame.cursor or past.cursor
        past.is_caught_up |= not frame.initial
        if duplicates := past.marks.take(of_run, sequences):
            self.pass_over(len(duplicates) * counted)
            of_run, sequences, lengths, _, _, payload = without(
                duplicates, of_run, sequences, lengths, matches, numbers, payload
            )
        inbox = own if self.wide is None else self.wide
        holders = int(counted and not inbox.aside)
        self.taken += len(of_run) * (counted - holders)  # a set-aside inbox consumes them at once
        ids, initial, at = (frame.number,), not past.is_caught_up, 0
        for run, sequence, length in zip(of_run, sequences, lengths, strict=True):
            inbox.queue.append(Notification(run, sequence, payload[at : at + length], ids, holders, initial=initial))
            at += length
        if inbox.aside:
            inbox.shed(self.buffer_limit, self.dropped)
        return {own, inbox}

    def notify_results(self, frame: Notify, *, counted: bool) -> set[Inbox]:
        """Dispatch a frame of rule results without deduplicating them. If `counted`, they use the receive window.

        A rule may emit an old publication, or the same one twice, so watermarks do not apply.
        """
        results = split(frame)
        if len(frame.facts) != len(results):
            raise CodecError("a notification without the facts that the others have")
        touched: set[Inbox] = set()
        for one, facts in zip(results, frame.facts, strict=True):
            if facts.what == "ended":
                touched |= self._end_rule(one.numbers, one.payload)
                self.taken += counted
                continue
            touched |= self.deliver(one.run, one.sequence, one.payload, one.numbers, counted=counted, facts=facts)
        return touched

    def _end_rule(self, numbers: bytes, payload: bytes, place: int = 0) -> set[Inbox]:
        """Record why the broker ended a subscription, and return the inbox whose stream must end."""
        number, error = decode_numbers(numbers)[0], decode(_ended, payload).error()
        inbox = self._inboxes.get(number)
        if inbox is None:
            return set()
        if place:
            self.unsettled.ends[number] = End(error, place)
        inbox.failure = error
        return {inbox}

    def expect_retained(self) -> None:
        """Prepare for another session's series of retained messages, because the present one delivers no more."""
        if self._served:
            watermarks = self.watermarks.copy()
            for served in self._served.values():
                served.connecting(watermarks)
            self._live_copies = LiveCopies(self._served, watermarks)

    def deliver(
        self,
        run: Run,
        sequence: int,
        payload: bytes,
        numbers: bytes,
        *,
        counted: bool,
        initial: bool = False,
        facts: Facts | None = None,
    ) -> set[Inbox]:
        """Queue one notification for its streams and return their queues. If `counted`, it uses the receive window."""
        if self._routes_stale:
            self._reset_routes()
        is_doubtful = facts is None and not initial and run[:2] in self._live_copies.by_publisher
        if is_doubtful or (self._served_in_context.numbers and facts is None):
            had = self._live_copies.take(run[:2], sequence) if is_doubtful else ()
            new = [one for one in decode_numbers(numbers) if one not in had]
            new = [one for one in new if self._served_in_context.take(one, run[:2], sequence)]
            if not new:
                self.pass_over(counted)
                return set()
            numbers = struct.pack(f"<{len(new)}I", *new)
        ids, chosen, _ = self._cache_route(numbers)
        holders = sum(not inbox.aside for inbox in chosen) if counted else 0
        if not holders:
            self.taken += counted
        # With 0 holders, `took` decrements below 0 and so never counts the notification as consumed.
        initial = initial or (facts is not None and facts.initial)
        notification = Notification(run, sequence, payload, ids, holders, initial=initial, _facts=facts)
        for inbox in chosen:
            inbox.queue.append(notification)
            if inbox.aside:
                inbox.shed(self.buffer_limit, self.dropped)
        return set(chosen)

    def pass_over(self, count: int = 1) -> None:
        """Count duplicates on the current connection as consumed, without delivering them."""
        self.taken += count
        self.duplicates += count

    def count_received(self, count: int) -> None:
        """Count notifications as received now, although they are only delivered or skipped later."""
        self.received += count

    def _cache_route(self, key: bytes) -> tuple[tuple[int, ...], tuple[Inbox, ...], int]:
        ids = decode_numbers(key)
        # A dict serves as an ordered set, which keeps the delivery order deterministic.
        inboxes = dict.fromkeys(inbox for inbox in map(self._inboxes.get, ids) if inbox is not None)
        if self.wide is not None:
            inboxes = {self.wide: None}
        if len(self._routes) >= _ROUTES_KEPT:
            self._routes.clear()
        route = self._routes[key] = (ids, tuple(inboxes), sum(not inbox.aside for inbox in inboxes))
        return route
