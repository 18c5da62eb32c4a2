"""The queue of one subscriber: its notifications in order, its credit, and what happens when it does not keep up.

A notification is *queued*, then *sent* (written to the socket), then *consumed* (the client reports that the
application took it). What is sent and not consumed is in flight, limited by the client's window and in bytes; the rest
waits in the queue. The queue has a limit in notifications and bytes. If it is reached, the policy of the subscription
that a notification matches decides (`language/queue_policy.py`):

    block             The notification is queued all the same, but its publisher gets no acknowledgement until the queue
                      `admits` it. So a slow subscriber slows down the publishers that it listens to, and nobody else;
                      their windows limit how much can be queued beyond the limit.
    drop_oldest       The notification is queued, and the oldest ones that may be dropped are.
    drop_newest       The notification is dropped. What is queued stays.
    latest_per_key    The notification replaces a queued one with the same value of the attribute (`conflation.py`),
                      also if the queue is not full. If the queue is still over its limit, it is treated as with
                      drop_oldest.
    disconnect        If there is no room even after everything that may be dropped is gone, the client's session ends.

A publication is one notification, however many of the client's subscriptions it matches. The strictest of their
policies decides; from the least strict on: latest_per_key, drop_oldest, drop_newest, block, disconnect. So a
notification is dropped only if all its subscriptions allow for loss, it is replaced only if there is a newer one for
each of them, and it delays its publisher only if one of them blocks.

Each drop is counted once with its reason, and once for every subscription that the notification matches. If one with
latest_per_key is dropped because of the limit, and not for a newer one, the reason is drop_oldest.

Policies are applied (`settle`) after everything that fits in flight has been taken, so a client that keeps up never
meets them, however much comes at once. If the queue is full and the client has no credit, they are applied at once, so
that no publisher waits for a notification that will be dropped. A new policy of a subscription holds for what comes
after it. What waits for a subscription that is closed is removed (`keep`), and does not count as dropped.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

import numpy as np

from cluster.connection_point.delivery.queue.chunk import Chunk, joined
from cluster.connection_point.delivery.queue.conflation import KeyAttributes, Newest
from cluster.connection_point.delivery.queue.drops import FEW_BYTES, DropLog
from cluster.connection_point.delivery.queue.flight import Flight
from cluster.connection_point.delivery.queue.interface import Position, SessionQueue
from cluster.language.queue_policy import (
    BLOCK,
    DISCONNECT,
    DROP_NEWEST,
    DROP_OLDEST,
    LATEST_PER_KEY,
    Policy,
)
from cluster.wire import columns
from cluster.wire.columns import UINT32, Column

__all__ = ["REASONS", "Chunk", "Outbox", "Position"]

REASONS = (DROP_OLDEST, DROP_NEWEST, LATEST_PER_KEY)
"""Why something was dropped."""

STRICTNESS = {LATEST_PER_KEY: -3, DROP_OLDEST: -2, DROP_NEWEST: -1, BLOCK: 0, DISCONNECT: 1}
"""The greatest decides. block has 0, so that an array by subscription number can grow with zeros."""
_LATEST: Final = -3
_OLDEST: Final = -2
_NEWEST: Final = -1
_BLOCK: Final = 0
_DISCONNECT: Final = 1

RUN_NAME_BYTES = 160
"""The most that naming a run takes in a frame."""


@dataclass(slots=True, eq=False)
class _QueuedStretch:
    """Notifications that follow each other in the queue and have the same strictness; with latest_per_key, just one.

    position: of their push. number: in the order of the queue. beyond: they are beyond the limit, and not admitted yet.
    """

    position: Position
    chunk: Chunk
    strictness: int = _BLOCK
    number: int = 0
    beyond: bool = False


class Outbox(SessionQueue):
    """The queue of one subscriber.

    queue_messages and queue_bytes bound what waits (but for block, see `admits`);
    window and flight_bytes what is in flight; frame_bytes a Notify frame's columns and payload.
    """

    def __init__(
        self, *, window: int, flight_bytes: int, queue_messages: int, queue_bytes: int, frame_bytes: int
    ) -> None:
        self._queue_messages = queue_messages
        self._queue_bytes = queue_bytes
        # A frame must fit with its runs' names; half the limit leaves room for the worst of them.
        self._frame_bytes = frame_bytes // 2
        self._pushed = Position(0)
        self._numbered = 0
        # Settled and waiting, in order, by number; those of them that may be dropped.
        self._queue: OrderedDict[int, _QueuedStretch] = OrderedDict()
        self._droppable: OrderedDict[int, _QueuedStretch] = OrderedDict()
        self._messages = self._bytes = 0  # notifications and bytes in _queue
        # The end of _queue that is beyond the limit, all of it block; its notifications and bytes.
        self._beyond: deque[_QueuedStretch] = deque()
        self._beyond_messages = self._beyond_bytes = 0
        self._fresh: deque[_QueuedStretch] = deque()  # pushed, not settled
        self._fresh_messages = self._fresh_bytes = 0
        self.flight = Flight(window, flight_bytes)
        # What was pushed up to this position goes through the sieve before it is sent; this entry has.
        self._sieve: Callable[[Chunk], Chunk] | None = None
        self._sifted_upto = Position(0)
        self._sifted: _QueuedStretch | None = None
        self._strictness = np.zeros(64, np.int8)  # by subscription number
        self._only_block = True
        self._attributes = KeyAttributes()
        self._newest = Newest()
        self.drops = DropLog()
        self.overflowed = False
        """Whether a notification for a subscription with policy disconnect did not fit, so that the session must
        end."""

    @property
    def queued(self) -> int:
        """Notifications that wait."""
        return self._messages + self._fresh_messages

    @property
    def unsettled(self) -> int:
        return self.queued + self.flight.sent - self.flight.consumed

    @property
    def queued_bytes(self) -> int:
        """Bytes that they cost to keep, as `Chunk.size`."""
        return self._bytes + self._fresh_bytes

    def set_policy(self, number: int, policy: Policy) -> None:
        """Remember the policy of a subscription; it holds for what comes from now on."""
        strictness = STRICTNESS[policy.name]
        self._attributes.set(number, policy.attribute)
        if strictness != _BLOCK:
            self._strictness = columns.mask_with(self._strictness, number)
            self._only_block = False
        if number < len(self._strictness):
            self._strictness[number] = strictness

    # Queue --------------------------------------------------------------------------------------------------------

    def push(self, chunk: Chunk) -> Position:
        """Queue some notifications; ask `admits` about the position returned.

        The policies wait for `settle`, but for a full queue of which nothing may be written.
        """
        self._pushed = Position(self._pushed + 1)
        self._fresh.append(_QueuedStretch(self._pushed, chunk))
        self._fresh_messages += len(chunk)
        self._fresh_bytes += chunk.size
        if not self._fits() and self.flight.credit <= 0:
            self._take_in()
        return self._pushed

    def _fits(self) -> bool:
        """Tell whether everything that waits is within the limit, what is not settled included."""
        return (
            self._messages + self._fresh_messages <= self._queue_messages
            and self._bytes + self._fresh_bytes <= self._queue_bytes
        )

    @property
    def last(self) -> Position:
        """The position behind everything that was pushed so far."""
        return self._pushed

    def admits(self, position: Position) -> bool:
        """Tell whether everything pushed up to the position is gone or lies within the queue's limit.

        What is not settled counts in full; once admitted, a position stays so.
        """
        if self._fits():
            return True
        first = self._beyond[0] if self._beyond else self._fresh[0] if self._fresh else None
        return first is None or position < first.position

    def settle(self) -> Mapping[str, int]:
        """Apply the policies to what was pushed; call after `take`. Return how many were dropped, by reason."""
        if self._fresh:
            self._take_in()
        elif self._beyond:
            self._advance()
        return self.drops.take_counts()

    def _take_in(self) -> None:
        """Settle what was pushed."""
        while self._fresh:
            entry = self._fresh.popleft()
            self._fresh_messages -= len(entry.chunk)
            self._fresh_bytes -= entry.chunk.size
            whole = entry.chunk
            for strictness, chunk, conflating in self._alike(whole):
                if chunk is not whole:
                    entry = _QueuedStretch(entry.position, chunk)
                entry.strictness = strictness
                self._arrive(entry, conflating)
        if self._beyond:
            self._advance()

    def _over(self) -> bool:
        return self._messages > self._queue_messages or self._bytes > self._queue_bytes

    def _alike(self, chunk: Chunk) -> Iterable[tuple[int, Chunk, bool]]:
        """Cut the chunk where the strictness changes; what goes by an attribute, which the last value says, comes
        one by one."""
        if self._only_block:
            return ((_BLOCK, chunk, False),)
        known, mask = len(self._strictness), self._strictness
        if len(chunk.numbers) == 4:
            number = int.from_bytes(chunk.numbers, "little")
            only = int(mask[number]) if number < known else _BLOCK
            return ((only, chunk, only == _LATEST),)
        if len(chunk) == 1 and len(chunk.numbers) <= FEW_BYTES:
            lone = [int(mask[number]) if number < known else _BLOCK for number in columns.unpack(UINT32, chunk.numbers)]
            return ((max(lone), chunk, min(lone) == _LATEST),)
        return self._cut(chunk)

    def _cut(self, chunk: Chunk) -> Iterator[tuple[int, Chunk, bool]]:
        numbers = columns.u32(chunk.numbers)
        begins = columns.starts(columns.u32(chunk.matches))[:-1]
        clipped = np.minimum(numbers, len(self._strictness) - 1)
        own = np.where(numbers < len(self._strictness), self._strictness[clipped], _BLOCK).astype(np.int8)
        strictness = np.maximum.reduceat(own, begins)
        conflating = np.minimum.reduceat(own, begins) == _LATEST
        kinds = strictness.astype(np.int16) * 2 + conflating
        cuts = [0, *(np.flatnonzero(np.diff(kinds)) + 1).tolist(), len(chunk)]
        for first, end in pairwise(cuts):
            part = chunk if end - first == len(chunk) else chunk.select(np.arange(first, end))
            if conflating[first]:
                for row in part.rows():
                    yield int(strictness[first]), row, True
            else:
                yield int(strictness[first]), part, False

    def _arrive(self, entry: _QueuedStretch, conflating: bool) -> None:
        """Take in what comes, or not, as its policy says."""
        if entry.strictness == _NEWEST:
            fitting = self._fitting_in(entry.chunk)
            if fitting is None:
                return
            entry.chunk = fitting
        claims = self._attributes.claims(entry.chunk.numbers, entry.chunk.payload) if conflating else []
        for number in self._newest.outdate(claims) if claims else ():
            outdated = self._queue[number]
            self._remove(outdated)
            self.drops.add(outdated.chunk, LATEST_PER_KEY)
        self._append(entry)
        if entry.strictness == _LATEST:
            self._newest.add(entry.number, claims)
        while self._droppable and self._over():
            self._drop_oldest()
        # What is over now is so by what may not be dropped; so it is at the end, unless it is gone itself.
        if self._over() and entry.number in self._queue:
            if entry.strictness == _DISCONNECT:
                self.overflowed = True
            self._set_beyond(entry)

    def _fitting_in(self, chunk: Chunk) -> Chunk | None:
        """Return those that fit into the queue, each after those before it, None if none does; count the others."""
        messages, size = self._queue_messages - self._messages, self._queue_bytes - self._bytes
        if len(chunk) <= messages and chunk.size <= size:
            return chunk
        if len(chunk) == 1:
            self.drops.add(chunk, DROP_NEWEST)
            return None
        fits = np.zeros(len(chunk), np.bool_)
        for place, cost in enumerate(chunk.costs().tolist()):
            if messages > 0 and cost <= size:
                fits[place] = True
                messages -= 1
                size -= cost
        lost = np.flatnonzero(~fits)
        if len(lost):
            self.drops.add(chunk.select(lost), DROP_NEWEST)
        return chunk.select(np.flatnonzero(fits)) if fits.any() else None

    def _drop_oldest(self) -> None:
        """Drop of the oldest entry that may go as many as it takes, or all."""
        entry = next(iter(self._droppable.values()))
        chunk = entry.chunk
        count = len(chunk)
        excess = self._messages - self._queue_messages
        if self._bytes > self._queue_bytes and count > 1:
            gained = np.cumsum(chunk.costs())
            excess = max(excess, int(np.searchsorted(gained, self._bytes - self._queue_bytes)) + 1)
        if excess >= count or count == 1:
            self._remove(entry)
            self.drops.add(chunk, DROP_OLDEST)
        else:
            self._replace(entry, chunk.select(np.arange(excess, len(chunk))))
            self.drops.add(chunk.select(np.arange(excess)), DROP_OLDEST)

    def keep(self, live: Column) -> None:
        """Remove what waits for subscriptions that are not `live` (a mask by number): nobody wants it any more.

        What is left follows the policies that are left, as if it came anew. What was within the limit stays so, as
        there is less before it; what waited beyond it for a subscription with block does so no more without that one.
        """
        self._attributes.keep(lambda number: number < len(live) and bool(live[number]))
        for entry in self._fresh:
            before = entry.chunk
            entry.chunk = before.only(live)
            self._fresh_messages -= len(before) - len(entry.chunk)
            self._fresh_bytes -= before.size - entry.chunk.size
        self._fresh = deque(entry for entry in self._fresh if len(entry.chunk))
        if all(entry.chunk.only(live) is entry.chunk for entry in self._queue.values()):
            return
        waiting, self._queue = list(self._queue.values()), OrderedDict()
        self._droppable.clear()
        self._newest.clear()
        self._beyond.clear()
        self._messages = self._bytes = self._beyond_messages = self._beyond_bytes = 0
        for entry in waiting:
            chunk = entry.chunk.only(live)
            if len(chunk):
                for strictness, part, conflating in self._alike(chunk):
                    self._arrive(_QueuedStretch(entry.position, part, strictness), conflating)

    # The queue's books --------------------------------------------------------------------------------------------

    def _append(self, entry: _QueuedStretch) -> None:
        self._numbered += 1
        entry.number = self._numbered
        self._queue[entry.number] = entry
        if entry.strictness in (_OLDEST, _LATEST):
            self._droppable[entry.number] = entry
        self._messages += len(entry.chunk)
        self._bytes += entry.chunk.size

    def _remove(self, entry: _QueuedStretch) -> None:
        """Take the entry out of the queue."""
        del self._queue[entry.number]
        self._droppable.pop(entry.number, None)
        if entry.strictness == _LATEST:
            self._newest.remove(entry.number)
        self._messages -= len(entry.chunk)
        self._bytes -= entry.chunk.size
        if entry.beyond:
            # Only the first of them: they go in order, and none may be dropped.
            assert self._beyond[0] is entry, "what is beyond the limit leaves in order"
            self._set_admitted()

    def _replace(self, entry: _QueuedStretch, rest: Chunk) -> None:
        """Leave only the rest of the entry, which stands at the head of the queue or may be dropped."""
        if entry.beyond:
            self._beyond_messages -= len(entry.chunk) - len(rest)
            self._beyond_bytes -= entry.chunk.size - rest.size
        self._messages -= len(entry.chunk) - len(rest)
        self._bytes -= entry.chunk.size - rest.size
        entry.chunk = rest

    def _set_beyond(self, entry: _QueuedStretch) -> None:
        entry.beyond = True
        self._beyond.append(entry)
        self._beyond_messages += len(entry.chunk)
        self._beyond_bytes += entry.chunk.size

    def _set_admitted(self) -> None:
        entry = self._beyond.popleft()
        entry.beyond = False
        self._beyond_messages -= len(entry.chunk)
        self._beyond_bytes -= entry.chunk.size

    def _advance(self) -> None:
        """Admit what has come within the limit."""
        while self._beyond:
            first = self._beyond[0].chunk
            messages = self._messages - self._beyond_messages + len(first)
            size = self._bytes - self._beyond_bytes + first.size
            if messages > self._queue_messages or size > self._queue_bytes:
                return
            self._set_admitted()

    def waiting(self) -> list[Chunk]:
        """Return what waits, in order."""
        return [entry.chunk for entry in (*self._queue.values(), *self._fresh)]

    # To the client ------------------------------------------------------------------------------------------------

    def has_credit(self) -> bool:
        """Tell whether anything may be written now."""
        return self.flight.credit > 0

    def consume(self, upto: int) -> bool:
        return self.flight.consume(upto)

    def take(self) -> list[Chunk]:
        """Return what may be written now, as chunks that fit one frame each; they count as sent."""
        if self._fresh and not self._queue and self._sieve is None and self._fits_one_frame():
            # A client that keeps up: all of it at once. One frame costs both ends less than one for each push.
            chunk = joined([entry.chunk for entry in self._fresh])
            self.flight.add(self._fresh_messages, self._fresh_bytes)
            self._fresh.clear()
            self._fresh_messages = self._fresh_bytes = 0
            return [chunk]
        groups: list[list[Chunk]] = []
        group_size: int | None = None  # of the last group; None if nothing may join it
        while self._queue or self._fresh:
            credit = self.flight.credit
            if credit <= 0:
                break
            entry = next(iter(self._queue.values())) if self._queue else self._fresh[0]
            if self._sieve is not None and not self._sift(entry, self._sieve):
                continue
            chunk = entry.chunk
            size = chunk.size
            count = min(len(chunk), credit)
            if size > self._frame_bytes:
                count = min(count, max(1, self._fitting_frame(chunk)))
            rest = chunk.select(np.arange(count, len(chunk))) if count < len(chunk) else None
            if rest is not None:
                chunk = chunk.select(np.arange(count))
            self._leave(entry, rest)
            self.flight.add(len(chunk), chunk.size)
            alone = entry.strictness != _LATEST  # those come one by one
            alike = bool(groups) and bool(chunk.facts) is bool(groups[-1][0].facts)
            if group_size is not None and alike and not alone and group_size + chunk.size <= self._frame_bytes:
                groups[-1].append(chunk)
                group_size += chunk.size
            else:
                groups.append([chunk])
                group_size = None if alone else chunk.size
        self._advance()
        return [joined(group) for group in groups]

    def _fits_one_frame(self) -> bool:
        """Return whether everything that is not settled may be sent now, and in one frame."""
        size = self._fresh_bytes
        if self._fresh_messages > self.flight.credit or size > self._frame_bytes:
            return False
        if len(self._fresh) == 1:
            return True
        runs = 0
        for entry in self._fresh:
            if entry.chunk.facts:
                return False
            runs += len(entry.chunk.runs)
        return size <= self.flight.free_bytes and RUN_NAME_BYTES * runs <= self._frame_bytes

    def sift(self, sieve: Callable[[Chunk], Chunk] | None) -> None:
        """Pass what waits now through this function before it is sent; what it leaves out is not sent, nor counted."""
        self._sieve, self._sifted_upto, self._sifted = sieve, self._pushed, None

    def _sift(self, entry: _QueuedStretch, sieve: Callable[[Chunk], Chunk]) -> bool:
        """Pass the first entry through the sieve; tell whether something of it is left."""
        if entry.position > self._sifted_upto:
            self._sieve = None  # all that was before it has gone
        elif entry is not self._sifted:
            rest = sieve(entry.chunk)
            if len(rest) < len(entry.chunk):
                self._leave(entry, rest if len(rest) else None)
            self._sifted = entry
            return len(rest) > 0
        return True

    def _leave(self, entry: _QueuedStretch, rest: Chunk | None) -> None:
        """The first entry is sent, but for the rest."""
        if self._queue:
            if rest is None:
                self._remove(entry)
            else:
                self._replace(entry, rest)
            return
        before = entry.chunk
        self._fresh_messages -= len(before) - (0 if rest is None else len(rest))
        self._fresh_bytes -= before.size - (0 if rest is None else rest.size)
        if rest is None:
            self._fresh.popleft()
        else:
            entry.chunk = rest

    def _fitting_frame(self, chunk: Chunk) -> int:
        return int(np.searchsorted(np.cumsum(chunk.costs()), self._frame_bytes, side="right"))

    # Tests -------------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Assert every invariant; costly, for tests."""
        entries = list(self._queue.values())
        assert [entry.number for entry in entries] == list(self._queue) == sorted(self._queue)
        assert self._messages == sum(len(entry.chunk) for entry in entries)
        assert self._bytes == sum(entry.chunk.size for entry in entries)
        assert self._fresh_messages == sum(len(entry.chunk) for entry in self._fresh)
        assert self._fresh_bytes == sum(entry.chunk.size for entry in self._fresh)
        assert list(self._droppable) == [one.number for one in entries if one.strictness in (_OLDEST, _LATEST)]
        assert all(len(entry.chunk) for entry in [*entries, *self._fresh])
        assert all(len(entry.chunk) == 1 for entry in entries if entry.strictness == _LATEST)
        assert list(self._beyond) == entries[len(entries) - len(self._beyond) :]
        assert [entry for entry in entries if entry.beyond] == list(self._beyond)
        assert self._beyond_messages == sum(len(entry.chunk) for entry in self._beyond)
        assert self._beyond_bytes == sum(entry.chunk.size for entry in self._beyond)
        assert not (self._over() and self._droppable), "over the limit with something that may go"
        self._newest.check()
        assert len(self._newest) == sum(entry.strictness == _LATEST for entry in entries)
