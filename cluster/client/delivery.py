"""Delivers notifications: from Notify frames to the streams that the application reads; and counts what it has read.

Each stream has an inbox. A notification goes, as one object, to the inbox of every subscription that matches, once per
inbox. It is *consumed* when each of these has handed it out or was closed; the broker sends at most `window`
notifications beyond those reported as consumed, which bounds what lies here.

Three ways through, the fastest that is right:

    alone    one inbox takes everything that can come: numbers are not decoded, not even split for one subscription
    many     the numbers of a notification are looked up as bytes, so equal sets of matches are decoded once
    wide     the client-wide stream is open and takes everything in place of the others

What nobody reads is set aside, so that it takes no credit from the other streams: see `unread.py`.

Once: after a fault a publication may come a second time, on the same connection or the next one. Each publisher's come
in order, so what is at or below the last sequence that came of it is a double; it is left out and counts as consumed.

After a reconnect the broker counts afresh: what still lies in the inboxes belongs to no credit. To stay bounded
under a flapping connection, a connection that begins with more than a window lying here asks for that much less.

Durable sessions. The broker brings again whatever is not acknowledged. A notification that still lies in an inbox keeps
its credit then, and its copy is left out; see `positions.py`. A notification counts as taken when the application asks
for the next one, not when it gets it. What else is particular to these sessions is in `durable.py`.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Collection
from itertools import repeat

import msgspec

from cluster.client.columns import Run, columns_of, split, without
from cluster.client.inbox import Inbox
from cluster.client.notification import Notification, decode_numbers
from cluster.client.positions import Positions
from cluster.client.served import Served, ServedInContext
from cluster.errors import CodecError, KittiwakeError, RefusedError
from cluster.wire.codec import decode
from cluster.wire.frames import GIVEN, REDELIVERED, Dropped, Facts, Notify, NotifyValid
from cluster.wire.sequences import Watermarks

KEPT_WINDOWS = 4
"""How many receive windows of notifications an unread stream may buffer."""
_KEYS_KEPT = 4096
_PUBLISHERS_KEPT = 100_000
"""Whose last sequence is remembered; about 200 bytes each."""


class _Ended(msgspec.Struct):
    """Why the broker has ended a subscription by itself."""

    code: str
    reason: str
    limit: int | None

    def error(self) -> RefusedError:
        """Return what the application gets."""
        return RefusedError(self.reason, code=self.code, limit=self.limit)


_ended = msgspec.msgpack.Decoder(_Ended)


class Delivery:
    """The subscriber's data half of a client. Cost: O(1) a notification and inbox, about 0.3 µs each."""

    def __init__(self, window: int) -> None:
        self.window = window
        """Notifications that the broker may send beyond those reported as read; as told in the last Hello."""
        self._window_full = window
        self._step = max(1, window // 4)
        self.received = 0
        """Notifications that came since the connection began."""
        self.taken = 0
        """Those of them that are consumed."""
        self.reported = 0
        self.report_at = self._step
        """A report is due when `taken` reaches this."""
        self.dropped: Counter[str] = Counter()
        """Distinct notifications that the broker dropped, by reason."""
        self.doubles = 0
        """Notifications that came again after a fault and were left out."""
        self.watermarks = Watermarks(_PUBLISHERS_KEPT)
        self.wide: Inbox | None = None
        self._served: dict[int, Served] = {}
        """By subscription that was opened with initial="valid": which valid publications it has been given."""
        self._served_in_context = ServedInContext()
        self.positions: Positions | None = None
        """What is acknowledged of a durable session; None for any other session."""
        self.left_behind: Inbox | None = None
        """The inbox of durable subscriptions that an earlier program opened and this one has not claimed yet."""
        self.failures: dict[int, KittiwakeError] = {}
        """Why the broker ended unclaimed subscriptions, by subscription number."""
        self._inboxes: dict[int, Inbox] = {}
        self._stray: set[int] = set()
        """Numbers whose inbox is closed and which the broker may still use."""
        self._detached: list[Inbox] = []
        """Closed inboxes that are not empty."""
        self._stale = True
        """The next three attributes no longer fit the inboxes. The next frame derives them again, and not each change,
        as ten thousand subscriptions may come at once."""
        self._alone: Inbox | None = None
        self._alone_numbers: tuple[int, ...] | None = None
        self._keys: dict[bytes, tuple[tuple[int, ...], tuple[Inbox, ...], int]] = {}
        """The ids of a set of matches, where they go, and how many of these inboxes share the credit."""
        self.set_aside_any = False
        """Whether any inbox is set aside."""
        self._heavy = False
        self._received_before = 0
        """`received` at the last call of `weigh`."""

    # Inboxes -----------------------------------------------------------------------------------------------------

    def open(self, number: int, inbox: Inbox, *, valid: bool = False) -> None:
        """Send what matches subscription `number` to the inbox from now on; with `valid`, first what is valid."""
        if valid:
            self._served[number] = Served()
        self._inboxes[number] = inbox
        inbox.numbers.add(number)
        self._stale = True

    def follow_context(self, number: int) -> None:
        """Take note that the filter of an open subscription has `$names`."""
        if number in self._served:
            self._served_in_context.numbers.add(number)

    def forget(self, number: int) -> None:
        """Forget a subscription's number, which the broker does not use any more."""
        self._stray.discard(number)
        self._served_in_context.numbers.discard(number)
        self._served.pop(number, None)
        inbox = self._inboxes.pop(number, None)
        if inbox is not None:
            inbox.numbers.discard(number)
        self._stale = True

    def detach(self, inbox: Inbox) -> None:
        """Send the inbox nothing more; what lies in it may still be taken."""
        inbox.closed = True
        for number in inbox.numbers:
            if self._inboxes.pop(number, None) is not None:
                self._stray.add(number)
        inbox.numbers.clear()
        if self.wide is inbox:
            self.wide = None
        self._detached.append(inbox)
        self._stale = True

    def close(self, inbox: Inbox) -> None:
        """Detach the inbox and throw away what lies in it; its credit is released."""
        wide = self.wide is inbox
        self.detach(inbox)
        for notification in (*inbox.queue, *(inbox.returned or ())):
            if notification._positions is None or wide:
                # What the client-wide stream leaves of a durable session comes again with the next connection.
                self.took(notification, again=wide)
            else:
                notification._holders -= 1
                if notification._holders == 0:
                    notification._positions.pass_over(notification.position)
        inbox.queue.clear()
        inbox.returned = None
        self._detached = [other for other in self._detached if other.queue]

    def inbox_of(self, number: int) -> Inbox | None:
        """Return where the number's notifications go; None when it is closed here."""
        return self._inboxes.get(number)

    def awaits_valid(self, number: int) -> bool:
        """Tell whether valid publications are still to come for a subscription."""
        served = self._served.get(number)
        return served is not None and not served.complete

    def open_wide(self, inbox: Inbox) -> None:
        """Send everything to this inbox and nothing to the others, until it is closed."""
        assert self.wide is None, "a client-wide stream is open"
        self.wide = inbox
        self._stale = True

    def abandon(self) -> None:
        """Forget every inbox, at the end of the client; what lies in them may still be taken."""
        self._inboxes.clear()
        self._served.clear()
        self._stray.clear()
        self.wide = None
        self._stale = True

    def _derive(self) -> None:
        self._stale = False
        self._keys.clear()
        self._alone = self.wide
        self._alone_numbers = None
        numbers = self._inboxes
        if self._stray:
            return
        if self._alone is None and numbers:
            first = next(iter(numbers.values()))
            if len(first.numbers) == len(numbers) and not first.aside:
                self._alone = first
        if self._alone is not None and len(numbers) == 1:
            self._alone_numbers = tuple(numbers)

    # Streams that nobody reads -----------------------------------------------------------------------------------

    @property
    def inboxes(self) -> list[Inbox]:
        """The inboxes that get notifications, each once; `left_behind` also while it only gives back."""
        inboxes = dict.fromkeys(self._inboxes.values())
        if self.left_behind is not None and self.left_behind.returned is not None:
            inboxes[self.left_behind] = None
        return list(inboxes)

    @property
    def full_window(self) -> int:
        """The window that the application has asked for; `window` may be smaller for one connection."""
        return self._window_full

    @property
    def buffer_limit(self) -> int:
        """The maximum number of notifications buffered in an inbox that is set aside."""
        return KEPT_WINDOWS * self._window_full

    @property
    def _lying(self) -> int:
        """How many unread notifications use up credit."""
        return self.received - self.taken if self.positions is None else self.positions.outstanding

    @property
    def crowded(self) -> bool:
        """Whether unread notifications use up half of the credit or more."""
        return self._heavy or 2 * self._lying >= self.window

    def weigh(self, flight_bytes: int) -> None:
        """Find out whether unread notifications use up half of the credit in bytes.

        Counted only if nothing has come since the last call, as counting takes long.
        """
        still, self._received_before = self.received == self._received_before, self.received
        self._heavy = False
        if still and self._lying:
            shared = (inbox for inbox in self.inboxes if not inbox.aside)
            size = sum(len(notification.payload) for inbox in shared for notification in inbox.queue)
            self._heavy = 2 * size >= flight_bytes

    def set_aside(self, inbox: Inbox) -> None:
        """Set an inbox aside: what lies in it, and what still comes for it, uses no credit."""
        for notification in inbox.queue:
            self.took(notification)
        inbox.aside = self.set_aside_any = True
        self._stale = True

    def share_again(self, inbox: Inbox) -> None:
        """Undo `set_aside`: what comes for the inbox uses the common credit again."""
        inbox.aside = False
        self.set_aside_any = any(one.aside for one in self._inboxes.values())
        self._stale = True

    # Credit ------------------------------------------------------------------------------------------------------

    def took(self, notification: Notification, *, again: bool = False) -> None:
        """Note that one inbox has handed the notification out. (`Stream.__anext__` has this inlined.)

        again: it was thrown away unseen, so a durable session has to bring it again.
        """
        notification._holders -= 1
        if notification._holders == 0:
            self.taken += 1
            if notification._positions is not None:
                notification._positions.took(notification.position, again=again)

    def report(self) -> int | None:
        """Return the count to report now, None when there is nothing new."""
        if self.taken == self.reported:
            return None
        self.told()
        return self.taken

    def told(self) -> None:
        """Note that everything taken so far has been reported."""
        self.reported = self.taken
        self.report_at = self.taken + self._step

    @property
    def at_rest(self) -> bool:
        """Whether everything that came is read and reported, so that nothing is left to report until more comes."""
        if self.positions is not None:
            return self.positions.at_rest
        return self.received == self.taken == self.reported

    def connecting(self) -> int:
        """Begin a connection, on which what already lies here uses no credit; return the window to ask for."""
        if self.positions is not None:
            self.positions.connecting()
            self.received = self.taken = self.reported = 0
            self.report_at = self._step
            return self.window
        return self._connecting()

    def session_began(self, positions: Positions) -> None:
        """Begin another durable session; what lies in the inboxes belongs to the one before."""
        self._connecting()
        self.window = self._window_full
        self._step = max(1, self.window // 4)
        self.report_at = self._step
        self.positions = positions

    def _connecting(self) -> int:
        inboxes = {*self._inboxes.values(), *self._detached}
        if self.wide is not None:
            inboxes.add(self.wide)
        self._detached.clear()
        lying: set[int] = set()
        for inbox in inboxes:
            for notification in inbox.queue:
                notification._holders = 0
                if not inbox.aside:
                    lying.add(id(notification))
        self.window = max(1, min(self._window_full, 2 * self._window_full - len(lying)))
        self._step = max(1, self.window // 4)
        if self._served:
            came = self.watermarks.copy()
            for served in self._served.values():
                served.connecting(came)
        self.received = self.taken = self.reported = 0
        self.report_at = self._step
        return self.window

    # From the broker ---------------------------------------------------------------------------------------------

    def drop(self, frame: Dropped) -> None:
        """Count what the broker dropped."""
        if self.positions is not None:
            self.positions.gone(struct.unpack(f"<{len(frame.positions) // 8}Q", frame.positions))
        if not frame.notifications:
            return
        self.dropped[frame.reason] += frame.notifications
        for number, count in frame.counts:
            inbox = self._inboxes.get(number)
            if inbox is not None:
                inbox.dropped[frame.reason] += count

    def notify(self, frame: Notify) -> set[Inbox]:
        """Put the frame's notifications into the inboxes; return those that got some.

        Raises: CodecError where the columns do not fit each other; nothing is delivered then.
        """
        of_run, sequences, lengths, matches = columns_of(frame)
        payload, numbers = frame.payload, frame.numbers
        self.received += len(of_run)
        if frame.positions or self.positions is not None:
            # What comes again is to come, flagged; what is no more than a double the broker has left out.
            return self._notify_durable(frame, of_run, sequences, lengths, matches)
        if frame.facts:
            return self.notify_told(frame, counted=True)
        doubles = self.watermarks.take(of_run, sequences)
        if self._served_in_context.numbers:
            return self._notify_singly(frame, doubles or ())
        if doubles:
            self.pass_over(len(doubles))
            of_run, sequences, lengths, matches, numbers, payload = without(
                doubles, of_run, sequences, lengths, matches, numbers, payload
            )
        if self._stale:
            self._derive()
        if self._alone is not None:
            return self._notify_alone(of_run, sequences, lengths, matches, numbers, payload)
        return self._notify_many(of_run, sequences, lengths, matches, numbers, payload)

    def _notify_singly(self, frame: Notify, doubles: Collection[int]) -> set[Inbox]:
        self.pass_over(len(doubles))
        touched: set[Inbox] = set()
        for place, one in enumerate(split(frame)):
            if place not in doubles:
                touched |= self.deliver(one.run, one.sequence, one.payload, one.numbers, counted=True)
        return touched

    def _notify_alone(
        self,
        of_run: list[Run],
        sequences: tuple[int, ...],
        lengths: tuple[int, ...],
        matches: tuple[int, ...],
        numbers: bytes,
        payload: bytes,
    ) -> set[Inbox]:
        inbox = self._alone
        assert inbox is not None
        append = inbox.queue.append
        position = 0
        only = self._alone_numbers
        if only is not None:
            for run, sequence, length in zip(of_run, sequences, lengths, strict=True):
                end = position + length
                append(Notification(run, sequence, payload[position:end], only, 1))
                position = end
            return {inbox}
        first = 0
        for run, sequence, length, match in zip(of_run, sequences, lengths, matches, strict=True):
            end = position + length
            last = first + 4 * match
            append(Notification(run, sequence, payload[position:end], numbers[first:last], 1))
            position = end
            first = last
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
        keys = self._keys
        position = first = 0
        for run, sequence, length, match in zip(of_run, sequences, lengths, matches, strict=True):
            end = position + length
            last = first + 4 * match
            key = numbers[first:last]
            known = keys.get(key)
            if known is None:
                known = self._look_up(key)
            ids, inboxes, holders = known
            if inboxes:
                notification = Notification(run, sequence, payload[position:end], ids, holders)
                for inbox in inboxes:
                    inbox.queue.append(notification)
                touched.update(inboxes)
            if not holders:
                self.taken += 1  # nobody reads it, or its subscription is closed here, as the broker will know soon
            position = end
            first = last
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
        touched: set[Inbox] = set()
        at = first = 0
        for run, sequence, length, match, position, again, facts in zip(
            of_run,
            sequences,
            lengths,
            matches,
            struct.unpack(f"<{count}Q", frame.positions),
            frame.redelivered,
            frame.facts or repeat(None, count),
            strict=True,
        ):
            end, last = at + length, first + 4 * match
            if not positions.arrived(position):
                self.taken += 1
            elif facts is not None and facts.what == "ended":
                touched |= self._end_rule(frame.numbers[first:last], frame.payload[at:end])
                self.taken += 1
                positions.pass_over(position)
            else:
                ids, inboxes, _ = self._look_up(frame.numbers[first:last])
                if self.wide is not None:
                    inboxes = (self.wide,)
                payload = frame.payload[at:end]
                notification = Notification(
                    run,
                    sequence,
                    payload,
                    ids,
                    len(inboxes),
                    None,
                    position,
                    bool(again & REDELIVERED),
                    positions,
                    bool(again & GIVEN) if facts is None else facts.initial,
                    facts,
                )
                for inbox in inboxes:
                    (inbox.queue if inbox.returned is None else inbox.returned).append(notification)
                touched.update(inboxes)
                if not inboxes:
                    self.taken += 1
                    positions.pass_over(position)
            at, first = end, last
        return touched

    def notify_valid(self, frame: NotifyValid, *, counted: bool) -> set[Inbox]:
        """Put valid publications that the subscription has not been given yet into its inbox; return as `notify`.

        counted: it came on the present connection's credit, and is counted as received already.
        Raises: CodecError where the columns do not fit each other; nothing is delivered then.
        """
        count = len(frame.run) // 4
        try:
            number = struct.pack("<I", frame.number)
        except struct.error as error:
            raise CodecError(f"valid publications for subscription {frame.number}") from error
        ones = b"\1\0\0\0" * count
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
            served.complete = False  # each change of context begins another series
        if served is not None and frame.last:
            served.complete = True
            if frame.number in self._inboxes:
                touched.add(self._inboxes[frame.number])  # `caught_up` waits for this, also if nothing was valid
        return touched

    def notify_told(self, frame: Notify, *, counted: bool) -> set[Inbox]:
        """Put what the rules of subscriptions tell into their inboxes; return as `notify`. counted: as in `deliver`.

        It may be an older publication, or one that has come before, so its sequence says nothing here.
        Raises: CodecError where the columns do not fit each other; nothing is delivered then.
        """
        ones = split(frame)
        if len(frame.facts) != len(ones):
            raise CodecError("a notification without the facts that the others have")
        touched: set[Inbox] = set()
        for one, facts in zip(ones, frame.facts, strict=True):
            if facts.what == "ended":
                touched |= self._end_rule(one.numbers, one.payload)
                self.taken += counted
                continue
            touched |= self.deliver(one.run, one.sequence, one.payload, one.numbers, counted=counted, facts=facts)
        return touched

    def _end_rule(self, numbers: bytes, payload: bytes) -> set[Inbox]:
        """Note why the broker has ended a subscription; return the inbox whose stream has to end."""
        number, error = decode_numbers(numbers)[0], decode(_ended, payload).error()
        inbox = self._inboxes.get(number)
        if inbox is None:
            return set()
        if inbox is self.left_behind:
            self.failures[number] = error
            return set()
        inbox.failure = error
        return {inbox}

    def former_came(self) -> None:
        """Note that nothing more comes from the former session of a client that has moved."""
        if self._served:
            came = self.watermarks.copy()
            for served in self._served.values():
                served.came(came)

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
        """Put one notification into its inboxes; return them. counted: it came on the present connection's credit."""
        if self._stale:
            self._derive()
        if self._served_in_context.numbers and facts is None:
            new = [one for one in decode_numbers(numbers) if self._served_in_context.take(one, run[:2], sequence)]
            if not new:
                self.pass_over(counted)
                return set()
            numbers = struct.pack(f"<{len(new)}I", *new)
        ids, inboxes, _ = self._look_up(numbers)
        chosen = list(inboxes) if self.wide is None else [self.wide]
        holders = sum(not inbox.aside for inbox in chosen) if counted else 0
        if not holders:
            self.taken += counted
        # Off the credit, `took` counts below 0 and never meets it.
        initial = initial or (facts is not None and facts.initial)
        notification = Notification(run, sequence, payload, ids, holders, initial=initial, _facts=facts)
        for inbox in chosen:
            inbox.queue.append(notification)
            if inbox.aside:
                inbox.shed(self.buffer_limit, self.dropped)
        return set(chosen)

    def pass_over(self, count: int = 1) -> None:
        """Count notifications that came twice on the present connection: not delivered, but counted as read."""
        self.taken += count
        self.doubles += count

    def hold(self, count: int) -> None:
        """Count notifications that have come on the present connection, and are delivered or left out later."""
        self.received += count

    def _look_up(self, key: bytes) -> tuple[tuple[int, ...], tuple[Inbox, ...], int]:
        ids = decode_numbers(key)
        # dict as an ordered set: the order of delivery does not depend on hashes.
        inboxes = dict.fromkeys(inbox for inbox in map(self._inboxes.get, ids) if inbox is not None)
        if len(self._keys) >= _KEYS_KEPT:
            self._keys.clear()
        known = self._keys[key] = (ids, tuple(inboxes), sum(not inbox.aside for inbox in inboxes))
        return known
