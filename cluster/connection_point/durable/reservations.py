"""Reserves queue positions, so that a new subscription gets its retained messages before live ones.

Retained messages are queued like other notifications, and must precede the subscription's live matches. Live matches
can arrive first, however. A subscription opened with `initial="valid"` therefore gets a reservation of
RESERVED positions after the last one in use. Nothing behind the reservation is sent until all its retained messages
are queued and on disk. The unused positions then count as settled. Notifications that were matched before the
subscription existed can move into the reservation (`delivery/older_values.py`).

After a crash, the reservations and their progress are read from disk. The live matches that arrived meanwhile are still
in the queue, because none of them can have been sent.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import takewhile

from cluster.connection_point.durable.delivery_progress import DeliveryProgress
from cluster.connection_point.durable.entries import Entries, ordinary_envelope
from cluster.connection_point.durable.message_store import MessageStore
from cluster.connection_point.durable.queue import UnsettledQueue
from cluster.connection_point.durable.settlement import Settlement
from cluster.connection_point.queue.interface import HeldSubscription
from cluster.connection_point.retained.initial import Initial, Origin
from cluster.connection_point.retained.retransmissions import Retransmissions
from cluster.connection_point.retained.store import EntryId
from cluster.helpers.empty import NO_DICT, NO_LIST
from cluster.messages import RetainedPublication
from cluster.wire import columns

RESERVED = 1 << 32
"""The number of queue positions reserved for a new subscription's retained messages: more than can exist."""
AHEAD = 512
"""How many unsent retained messages a connected client may have queued, even if its queue is over half full."""

SavedRange = tuple[int, int, int, EntryId | None]
"""A saved range of reserved queue positions: (subscription, next position, last position, last publication's id)."""
Given = tuple[int, str, int, list[int]]
"""(subscription number, publisher, instance, sequences) of queued retained messages, whose live copies are dropped."""
Retransmitted = dict[int, dict[Origin, Retransmissions]]
"""`Initial.retransmitted`, by subscription number."""


@dataclass(slots=True)
class ReservedRange:
    """The queue positions reserved for one subscription's retained messages. `next` to `last` are unused."""

    initial: Initial
    next: int
    last: int


class Reservations:
    """The ranges of positions that one session's queue reserves for new subscriptions' retained messages."""

    __slots__ = ("_messages", "_progress", "_queue", "_ranges", "_settlement", "closed", "early", "initials", "serving")

    def __init__(
        self, messages: MessageStore, queue: UnsettledQueue, progress: DeliveryProgress, settlement: Settlement
    ) -> None:
        self._messages = messages
        self._queue = queue
        self._progress = progress
        self._settlement = settlement
        self.serving: dict[int, Initial] = {}
        """The subscriptions, by number, that are still receiving their retained messages."""
        self.initials: dict[int, Initial] = {}
        """Those in `serving`, and the finished ones whose retained messages may still arrive again as live matches."""
        self.early: Retransmitted = NO_DICT
        """What has matched while the session moves here, before it is known which subscriptions are being served."""
        self.closed: list[int] = NO_LIST
        """The last position of each reserved range that has been closed in memory but not yet on disk."""
        self._ranges: dict[int, ReservedRange] = NO_DICT
        """The reserved position ranges that are still being filled, by subscription number, in position order."""

    def __contains__(self, number: int) -> bool:
        return number in self._ranges

    @property
    def earliest(self) -> ReservedRange | None:
        """The first range that is still being filled, behind which everything else waits."""
        return next(iter(self._ranges.values()), None)

    @property
    def first_unused(self) -> int | None:
        """The first unused queue position that is reserved for retained messages; None without a reservation."""
        return next(iter(self._ranges.values())).next if self._ranges else None

    @property
    def last_sendable(self) -> int:
        """The last queue position that may be sent now. Later ones wait behind retained messages."""
        end = next(iter(self._ranges.values())).last if self._ranges else self._queue.next
        return min(end, *self.closed) if self.closed else end

    def last_of(self, number: int) -> int:
        """Return the last position that is reserved for a subscription."""
        return self._ranges[number].last

    def open(self, number: int, initial: Initial) -> None:
        assert number not in self._ranges, f"subscription {number} is served already"
        first = self._queue.reserve(RESERVED)
        self._ranges = self._ranges or {}
        self._ranges[number] = ReservedRange(initial, first, first + RESERVED - 1)
        self.serving[number] = self.initials[number] = initial
        self._settlement.changed()

    def has_space(self, number: int) -> bool:
        """Return whether more retained messages may be queued for a subscription.

        They may fill half of the quota. For a connected client they may exceed that, up to AHEAD unsent ones at a time,
        because the client receives no live notification until it has them all.
        """
        earliest = self.earliest
        if self._progress.is_connected and earliest is not None and earliest is self._ranges.get(number):
            head, queue = self._progress.next_to_send(), self._queue
            if head is None or queue.entries.fit(head.position, earliest.last, AHEAD - 1, queue.bytes):
                return True
        return self._queue.half_empty

    def fill(self, number: int, publications: Iterable[RetainedPublication]) -> None:
        """Queue retained messages at the positions reserved for the subscription."""
        envelope = ordinary_envelope(columns.pack(columns.UINT32, [number]), given=True)
        contents = [((one.publisher, one.instance, one.time_us), one.sequence, one.payload) for one in publications]
        self._add(number, Entries.of(self._messages.add(contents), [envelope] * len(contents)))
        self._settlement.trim()

    def move_ahead(self, number: int, positions: list[int]) -> None:
        """Move notifications from behind a subscription's reservation into it, ahead of its further retained messages.

        None of them can have been sent. One write stores their new positions, and settles their old ones.
        """
        self._add(number, Entries.copied([self._queue.entries[position] for position in positions]))
        for position in positions:
            self._queue.remove(position, position)

    def drop_superseded(self, number: int) -> None:
        """Remove a subscription from the notifications behind its reservation that its retained messages supersede."""
        reserved = self._ranges[number]
        for entry in list(takewhile(lambda one: one.position > reserved.last, self._queue.entries.newest_first())):
            numbers = columns.unpack(columns.UINT32, entry.numbers)
            if number in numbers and entry.facts is None and reserved.initial.drops(entry.run[:2], entry.sequence):
                self._settlement.narrow(entry, columns.pack(columns.UINT32, [one for one in numbers if one != number]))
        self._settlement.changed()

    def _add(self, number: int, entries: Entries) -> None:
        self._settlement.changed()
        reserved = self._ranges[number]
        positions = range(reserved.next, reserved.next + len(entries.messages))
        if not positions:
            return
        assert positions[-1] <= reserved.last, f"subscription {number} is given more than {RESERVED}"
        reserved.next = positions.stop
        self._queue.add(positions.start, entries)
        self._queue.add_unstored(positions)
        self._progress.schedule_from(positions.start)

    def close(self, number: int) -> None:
        """End a subscription's reservation of queue positions. The unused positions are skipped from now on."""
        reserved = self._ranges.pop(number)
        del self.serving[number]
        if not self._ranges:
            self._ranges = NO_DICT
            self.serving.clear()  # frees the hash table; the session shares this dictionary
        self.closed = self.closed or []
        self.closed.append(reserved.last)
        if reserved.next <= reserved.last:
            self._queue.settled.add_all(reserved.next, reserved.last)
        self._settlement.changed()

    # Persistence ------------------------------------------------------------------------------------------------------

    def saved_ranges(self) -> list[SavedRange]:
        """Return the reserved position ranges that are still being filled, in the form that `resume` restores."""
        return [
            (number, reserved.next, reserved.last, reserved.initial.upto) for number, reserved in self._ranges.items()
        ]

    def given(self) -> list[Given]:
        """Return the queued retained messages that may also arrive live, in the form that `resume` restores."""
        return [(number, *origin) for number, initial in self.initials.items() for origin in initial.given()]

    def retransmitted(self) -> Retransmitted:
        """Return the retransmissions to the subscriptions in `serving`, for `resume_retransmitted`."""
        return {number: initial.retransmitted for number, initial in self.serving.items() if initial.retransmitted}

    def resume_retransmitted(self, saved: Retransmitted) -> None:
        """Restore the retransmissions after `resume`, together with those that have arrived before the session."""
        early, self.early = self.early, NO_DICT
        for number, initial in self.serving.items():
            for origin, one in (*saved.get(number, {}).items(), *early.get(number, {}).items()):
                initial.retransmitted.setdefault(origin, Retransmissions()).merge(one)

    def on_disk(self, closed: list[int]) -> None:
        """Record that the closing of these reserved ranges, given by their last positions, is on disk."""
        self.closed = [last for last in self.closed if last not in closed] or NO_LIST

    def resume(
        self,
        saved_ranges: list[SavedRange],
        given: list[Given],
        subscriptions: dict[int, HeldSubscription],
        queued_upto: int,
    ) -> None:
        """Restore the reservations after a restart or migration, and close those whose subscription is gone."""
        closed = []
        for number, next_position, last, upto in saved_ranges:
            subscription = subscriptions.get(number)
            initial = self.serving[number] = Initial(number, b"" if subscription is None else subscription.normal_form)
            initial.upto = upto
            self._ranges = self._ranges or {}
            self._ranges[number] = ReservedRange(initial, next_position, last)
            if subscription is None:
                closed.append(number)
                continue
            self.initials[number] = initial
            self._restore_live_matches(initial, after=last, upto=queued_upto)
        for number in closed:
            self.close(number)
        self._restore_given(given, subscriptions)

    def _restore_live_matches(self, initial: Initial, after: int, upto: int) -> None:
        """Record the live matches that are queued behind a reservation, so that the search does not repeat them."""
        for entry in self._queue.entries.values():
            if entry.facts is not None:
                continue  # a rule saves its live readings with its own state
            if after < entry.position <= upto and initial.number in columns.unpack(columns.UINT32, entry.numbers):
                publisher, instance, _ = entry.run
                initial.came_live((publisher, instance), entry.sequence)

    def _restore_given(self, given: list[Given], subscriptions: dict[int, HeldSubscription]) -> None:
        """Record the retained messages that were queued, so that their live copies are dropped."""
        for number in {number for number, *_ in given}:
            resumed = self.initials.get(number)
            if resumed is None:
                if number not in subscriptions:
                    continue
                resumed = self.initials[number] = Initial(number, subscriptions[number].normal_form)
                resumed.end()  # it has no reservation, so its delivery was complete
            resumed.resume((name, instance, sequences) for owner, name, instance, sequences in given if owner == number)
