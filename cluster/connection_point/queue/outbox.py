"""The in-memory notification queue of one subscriber, with flow control and the policies for slow consumers.

A notification is *queued*, then *sent* (written to the socket), then *consumed* (the client reports that the
application took it). The client's window and a byte limit bound the notifications that are sent but not consumed; the
others stay queued. The queue is limited in count and bytes. At the limit, the policy of the matching subscription
applies (`language/queue_policy.py`):

    block             The notification is queued, but its publisher is not acknowledged until the queue `admits` it.
                      A slow subscriber therefore slows down only the publishers that it receives from, and their
                      windows bound how far the queue can exceed its limit.
    drop_oldest       The notification is queued, and the oldest droppable notifications are dropped.
    drop_newest       The new notification is dropped.
    latest_per_key    The notification replaces a queued one with the same attribute value (`conflation.py`), even if
                      the queue is not full. If the queue is still over its limit, drop_oldest applies.
    disconnect        The session ends if the notification does not fit after all droppable ones were dropped.

A publication becomes one notification, however many of the client's subscriptions it matches, and the strictest of
their policies applies. In ascending strictness: latest_per_key, drop_oldest, drop_newest, block, disconnect. So a
notification is dropped only if all its subscriptions allow loss, is replaced only if each has a newer one, and delays
its publisher only if one of them blocks.

Each drop is counted once under its reason and once for each matching subscription. A latest_per_key notification that
is dropped because of the limit, rather than replaced, counts as drop_oldest.

Unless the queue `may_block`, block counts as drop_oldest, but first borrows space (`clients/spare_space.py`).

While the client `is_prompt`, the queue keeps every notification that is not replaced, and the session does not end.

`settle` applies the policies after `take` has sent everything that the credit allows, so a burst never triggers them
for a client that keeps up. If the queue is full and the client has no credit, `push` applies them at once, so that no
publisher waits for a notification that will be dropped. A changed policy applies to later notifications. `keep` removes
the notifications of closed subscriptions without counting them as drops.
"""

import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

import numpy as np

from cluster.connection_point.queue.chunk import Chunk, joined
from cluster.connection_point.queue.conflation import KeyAttributes, Newest
from cluster.connection_point.queue.drops import FEW_BYTES, DropLog
from cluster.connection_point.queue.flight import Flight
from cluster.connection_point.queue.interface import Position, SessionQueue
from cluster.connection_point.queue.match_index import MatchIndex
from cluster.helpers import fast_paths
from cluster.helpers.empty import NO_DEQUE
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

__all__ = ["REASONS", "Chunk", "MemoryQueue", "Position"]

REASONS = (DROP_OLDEST, DROP_NEWEST, LATEST_PER_KEY)
"""The reasons for which an outbox drops notifications."""

STRICTNESS = {LATEST_PER_KEY: -3, DROP_OLDEST: -2, DROP_NEWEST: -1, BLOCK: 0, DISCONNECT: 1}
"""The rank of each overflow policy. If a notification matches several subscriptions, the highest rank wins."""
_LATEST: Final = -3
_OLDEST: Final = -2
_NEWEST: Final = -1
_BLOCK: Final = 0
_DISCONNECT: Final = 1

BURST_TIMES = 5
"""Bursts of rule results can raise a queue's limit in bytes to this many times the configured limit."""
_PUBLISHED: Final = -1
"""A pseudo subscription number for tracking bursts of results from conditions and shared rules."""
_BORROWED: Final = -2
"""Another one, for the space that the queue has borrowed."""

INDEXED_FROM = 32
"""A queue with more entries is indexed until it is empty. Each entry is one part of the `MatchIndex`."""
RUN_NAME_BYTES = 160
"""The maximum encoded size of a run's name in a frame, which is (publisher, instance, time)."""


@dataclass(slots=True, eq=False)
class _QueuedStretch:
    """Consecutive queued notifications with the same policy. Under latest_per_key, always a single notification."""

    position: Position
    """The position that `push` returned for these notifications."""
    chunk: Chunk
    strictness: int = _BLOCK
    number: int = 0
    """The entry's sequence number in the queue."""
    beyond: bool = False
    """Whether the entry is beyond the queue's limit, so that its publisher has to wait."""


class MemoryQueue(SessionQueue):
    """The in-memory notification queue of one subscriber. Each call of `push` gets the next queue position.

    Args:
        window: The maximum number of notifications in flight.
        flight_bytes: The maximum bytes in flight.
        queue_messages: The maximum number of queued notifications. The block policy can exceed it; see `admits`.
        queue_bytes: The same limit in bytes.
        frame_bytes: The maximum size of a Notify frame.
    """

    def __init__(
        self, *, window: int, flight_bytes: int, queue_messages: int, queue_bytes: int, frame_bytes: int
    ) -> None:
        super().__init__()
        self.message_limit = queue_messages
        """The maximum number of queued notifications, including the allowances for bursts."""
        self.byte_limit = queue_bytes
        self._limits = queue_messages, queue_bytes  # without the allowances for bursts
        self._bursts: dict[int, tuple[int, int]] | None = None  # the allowances (messages, bytes) by subscription
        # Reserve half of each frame for the names of its runs, which is enough for the worst case.
        self._frame_bytes = frame_bytes // 2
        self._pushed = Position(0)  # the position of the latest `push`
        self._numbered = 0  # the `number` of the latest entry of `_queue`
        # Entries to which the policies were applied, in order, and the droppable subset.
        self._queue: OrderedDict[int, _QueuedStretch] = OrderedDict()
        self._droppable: OrderedDict[int, _QueuedStretch] = OrderedDict()
        self._messages = self._bytes = 0  # totals of _queue
        self._index: MatchIndex | None = None  # of _queue
        # The tail of _queue that exceeds the limit and blocks publishers, with its totals.
        self._beyond: deque[_QueuedStretch] = NO_DEQUE
        self._beyond_messages = self._beyond_bytes = 0
        self._fresh: deque[_QueuedStretch] = deque()  # pushed, but the policies are not applied yet
        self._fresh_messages = self._fresh_bytes = 0
        self.flight = Flight(window, flight_bytes)
        self.taken = 0  # how many have left through `take`; `flight` also counts those that skip the queue
        # Entries up to _sifted_upto must pass the filter that `sift` has set. _sifted is the last that did.
        self._sieve: Callable[[Chunk], Chunk] | None = None
        self._sifted_upto = Position(0)
        self._sifted: _QueuedStretch | None = None
        self._strictness = np.zeros(64, np.int8)  # by subscription number
        self._only_block = True  # no subscription has ever had another policy
        self._attributes = KeyAttributes()
        self._newest = Newest()
        self.drops = DropLog()
        self.borrow: Callable[[Chunk, bool], None] | None = None
        """Gets the drop_oldest batch that has overfilled the queue, and whether it asked to block. May `extend`."""
        self.overflowed = False
        """Whether a notification with the disconnect policy did not fit, so that the session must end."""

    @property
    def queued(self) -> int:
        return self._messages + self._fresh_messages

    @property
    def unsettled(self) -> int:
        return self.queued + self.flight.sent - self.flight.consumed

    def next_accepted_us(self) -> int | None:
        first = next(iter(self._queue.values() or self._fresh), None)
        return first.chunk.runs[0][2] if first is not None and first.chunk.runs else None

    @property
    def is_idle(self) -> bool:
        """Whether no notification is queued or in flight, and no drop is still to be reported."""
        flight, drops = self.flight, self.drops
        return not (self._fresh_messages or self._messages or flight.sent != flight.consumed or (drops.total and drops))

    @property
    def queued_bytes(self) -> int:
        """The total `Chunk.size` of the queued notifications."""
        return self._bytes + self._fresh_bytes

    def unsent(self) -> tuple[int, int]:
        return self._messages + self._fresh_messages, self._bytes + self._fresh_bytes

    def set_policy(self, number: int, policy: Policy) -> None:
        """Set the policy that applies to a subscription's future notifications."""
        strictness = STRICTNESS[policy.name]
        self._attributes.set(number, policy.attribute)
        if strictness != _BLOCK:
            self._strictness = columns.mask_with(self._strictness, number)
            self._only_block = False
        if number < len(self._strictness):
            self._strictness[number] = strictness

    def set_may_block(self, may_block: bool) -> None:
        self.may_block = may_block
        if self._queue:
            self._queue_again(lambda chunk: chunk)

    # Queue --------------------------------------------------------------------------------------------------------

    def push(self, chunk: Chunk) -> Position:
        """Append notifications to the queue, and return their position.

        Overflow policies are applied later, in `settle`. If the queue is full and the client has no credit, they are
        applied at once.
        """
        self._pushed = Position(self._pushed + 1)
        self._fresh.append(_QueuedStretch(self._pushed, chunk))
        self._fresh_messages += len(chunk.run) >> 2
        self._fresh_bytes += chunk.size
        if not self._fits() and self.flight.credit <= 0:
            self._take_in()
        return self._pushed

    def allow_burst(self, number: int, chunk: Chunk) -> None:
        """Temporarily raise the queue's limits to fit a burst of results from one rule.

        The limits stay raised until the queue is empty. Only a subscription's largest burst counts.
        """
        messages, size = (self._bursts or {}).get(number, (0, 0))
        self._raise_limits(number, max(len(chunk) - messages, 0), max(chunk.size - size, 0))

    def allow_published_burst(self, chunk: Chunk, most: int) -> None:
        """Temporarily raise the queue's limits to fit results from conditions and shared rules.

        Their bursts arrive in several batches, so the allowance grows until it covers `most` results. A client whose
        subscriptions all block needs no allowance, because its full queue slows the rule down.
        """
        can_drop = not (self._only_block and self.may_block)
        if can_drop and (self._bursts or {}).get(_PUBLISHED, (0, 0))[0] < most:
            self._raise_limits(_PUBLISHED, len(chunk), chunk.size)

    def extend(self, messages: int, size: int) -> None:
        """Raise the limits by borrowed space, until the queue is empty."""
        self._add_allowance(_BORROWED, messages, size)

    def give_back(self, messages: int, size: int) -> int:
        """Undo an `extend`, and return how many notifications were dropped for that."""
        self._add_allowance(_BORROWED, -messages, -size)
        before = self._messages
        while self._droppable and self._over() and not self.is_prompt:
            self._drop_oldest()
        return before - self._messages

    @property
    def has_borrowed(self) -> bool:
        return self._bursts is not None and _BORROWED in self._bursts

    def half_fits(self, messages: int, size: int) -> bool:
        """Return whether this many notifications and bytes take at most half of the queue."""
        return 2 * messages <= self.message_limit and 2 * size <= self.byte_limit

    def grow(self, queue_messages: int, queue_bytes: int) -> None:
        """Raise the limits to at least these values. They never fall, because admitted notifications stay admitted."""
        messages, size = self._limits
        self._limits = max(messages, queue_messages), max(size, queue_bytes)
        self.message_limit += self._limits[0] - messages
        self.byte_limit += self._limits[1] - size

    def _raise_limits(self, number: int, messages: int, size: int) -> None:
        available = BURST_TIMES * self._limits[1] - self.byte_limit
        if available > 0:
            self._add_allowance(number, messages, min(size, available))

    def _add_allowance(self, number: int, messages: int, size: int) -> None:
        bursts = self._bursts = self._bursts or {}
        former_messages, former_size = bursts.get(number, (0, 0))
        bursts[number] = former_messages + messages, former_size + size
        self.message_limit += messages
        self.byte_limit += size

    def _fits(self) -> bool:
        """Return whether the whole queue, including newly pushed notifications, is within the limits."""
        return (
            self._messages + self._fresh_messages <= self.message_limit
            and self._bytes + self._fresh_bytes <= self.byte_limit
        )

    @property
    def last(self) -> Position:
        return self._pushed

    def admits(self, position: Position) -> bool:
        """Return whether the queue has space for all notifications up to `position`.

        Notifications that have already left the queue need no space. Notifications not yet subjected to a policy
        count in full. An admitted position stays admitted.
        """
        if self._fits():
            return True
        first = self._beyond[0] if self._beyond else self._fresh[0] if self._fresh else None
        return first is None or position < first.position

    def settle(self) -> Mapping[str, int]:
        """Apply the overflow policies to new notifications, and return the drop counts by reason. Call after `take`."""
        if self._fresh:
            self._take_in()
        elif self._beyond:
            self._advance()
        if self._bursts and not self._messages:
            self.message_limit, self.byte_limit = self._limits
            self._bursts = None
        return self.drops.take_counts()

    def _take_in(self) -> None:
        """Apply the overflow policies to all newly pushed notifications."""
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
        return self._messages > self.message_limit or self._bytes > self.byte_limit

    def _alike(self, chunk: Chunk) -> Iterable[tuple[int, Chunk, bool]]:
        """Split a batch of notifications by overflow policy.

        Each part is returned as (policy rank, notifications, whether latest_per_key applies).
        """
        if self._only_block:
            return ((_BLOCK, chunk, False),)
        known, mask = len(self._strictness), self._strictness
        if fast_paths.ENABLED and len(chunk.numbers) == 4:  # one notification with one match
            number = int.from_bytes(chunk.numbers, "little")
            rank = int(mask[number]) if number < known else _BLOCK
            return ((rank, chunk, rank == _LATEST),)
        if fast_paths.ENABLED and len(chunk) == 1 and len(chunk.numbers) <= FEW_BYTES:
            ranks = [
                int(mask[number]) if number < known else _BLOCK for number in columns.unpack(UINT32, chunk.numbers)
            ]
            return ((max(ranks), chunk, min(ranks) == _LATEST),)
        return self._cut(chunk)

    def _cut(self, chunk: Chunk) -> Iterator[tuple[int, Chunk, bool]]:
        numbers = columns.u32(chunk.numbers)
        begins = columns.starts(columns.u32(chunk.matches))[:-1]
        clipped = np.minimum(numbers, len(self._strictness) - 1)
        per_match = np.where(numbers < len(self._strictness), self._strictness[clipped], _BLOCK).astype(np.int8)
        strictness = np.maximum.reduceat(per_match, begins)
        conflating = np.minimum.reduceat(per_match, begins) == _LATEST
        kinds = strictness.astype(np.int16) * 2 + conflating  # changes wherever either of the two changes
        cuts = [0, *(np.flatnonzero(np.diff(kinds)) + 1).tolist(), len(chunk)]
        for first, end in pairwise(cuts):
            part = chunk if end - first == len(chunk) else chunk.select(np.arange(first, end))
            if conflating[first]:
                for row in part.rows():
                    yield int(strictness[first]), row, True
            else:
                yield int(strictness[first]), part, False

    def _arrive(self, entry: _QueuedStretch, conflating: bool) -> None:
        """Queue or drop an entry according to its policy."""
        is_blocking = entry.strictness == _BLOCK
        if is_blocking and not self.may_block:
            entry.strictness = _OLDEST
        if entry.strictness == _NEWEST and not self.is_prompt:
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
        elif entry.strictness == _OLDEST and self.borrow is not None and self._over():
            self.borrow(entry.chunk, is_blocking)
        if self.is_prompt and entry.strictness != _BLOCK:
            return
        while self._droppable and self._over() and not self.is_prompt:
            self._drop_oldest()
        # Nothing more may be dropped, so any excess is at the tail, unless this entry was itself dropped.
        if self._over() and entry.number in self._queue:
            if entry.strictness == _DISCONNECT:
                self.overflowed = True
            self._set_beyond(entry)

    def trim(self) -> None:
        if self._over():
            self._queue_again(lambda chunk: chunk)

    def _fitting_in(self, chunk: Chunk) -> Chunk | None:
        """Drop the notifications that do not fit into the queue, and return the others, or None if none fits."""
        messages, size = self.message_limit - self._messages, self.byte_limit - self._bytes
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
        """Drop as many notifications from the oldest droppable entry as the limits require."""
        entry = next(iter(self._droppable.values()))
        chunk = entry.chunk
        count = len(chunk)
        excess = self._messages - self.message_limit
        if self._bytes > self.byte_limit and count > 1:
            gained = np.cumsum(chunk.costs())
            excess = max(excess, int(np.searchsorted(gained, self._bytes - self.byte_limit)) + 1)
        if excess >= count or count == 1:
            self._remove(entry)
            self.drops.add(chunk, DROP_OLDEST)
        else:
            dropped, kept = chunk.split(excess)
            self._replace(entry, kept)
            self.drops.add(dropped, DROP_OLDEST)

    def keep(self, live: Column) -> None:
        """Remove the queued notifications of closed subscriptions. `live` is a mask by subscription number.

        A notification that also matches others continues under the policies of its remaining subscriptions. Admitted
        notifications stay admitted, and a notification stops blocking its publisher once no blocking subscription is
        left.
        """
        self._attributes.keep(lambda number: number < len(live) and bool(live[number]))
        for entry in self._fresh:
            before = entry.chunk
            entry.chunk = before.only(live)
            self._fresh_messages -= len(before) - len(entry.chunk)
            self._fresh_bytes -= before.size - entry.chunk.size
        self._fresh = deque(entry for entry in self._fresh if len(entry.chunk))
        closed = [number for number in self._subscriptions() if number >= len(live) or not live[number]]
        rests = [(one, rest) for one in self._entries_of(closed) if (rest := one.chunk.only(live)) is not one.chunk]
        if not all(self._keeps_policy(entry, rest) for entry, rest in rests):
            self._queue_again(lambda chunk: chunk.only(live))  # another policy can change what happens to the others
            return
        if self._index is not None:
            self._index.discard(closed)
        for entry, rest in rests:
            if len(rest):
                self._replace(entry, rest)
            else:
                self._remove(entry)
        self._advance()

    def _keeps_policy(self, entry: _QueuedStretch, rest: Chunk) -> bool:
        """Return whether an entry may stay as it is, with only the notifications and matches of `rest`."""
        if not len(rest):
            return True
        strictness, part, conflating = next(iter(self._alike(rest)))
        if strictness == _BLOCK and not self.may_block:
            strictness = _OLDEST
        return strictness == entry.strictness and len(part) == len(rest) and not conflating

    def _subscriptions(self) -> Collection[int]:
        """Return the numbers of all subscriptions that have a match in `_queue`, and perhaps of others."""
        if self._index is not None:
            return self._index.subscriptions
        return set(columns.unpack(UINT32, b"".join([entry.chunk.numbers for entry in self._queue.values()])))

    def _entries_of(self, subscriptions: Collection[int]) -> list[_QueuedStretch]:
        """Return, in order, the entries of `_queue` that may have a match of these subscriptions."""
        if self._index is None:
            return list(self._queue.values()) if subscriptions else []
        return list(filter(None, map(self._queue.get, self._index.parts_of(subscriptions))))

    def matching(self, subscriptions: Collection[int]) -> list[Chunk]:
        """Return, in order, the queued chunks that may have a match of these subscriptions."""
        return [entry.chunk for entry in (*self._entries_of(subscriptions), *self._fresh)]

    def behind(self, position: int) -> list[tuple[Position, Chunk]]:
        """Return the queued chunks that follow a position, in order, each with its own position."""
        return [(one.position, one.chunk) for one in (*self._queue.values(), *self._fresh) if one.position > position]

    def narrow_behind(self, position: int, narrowed: Callable[[Chunk], Chunk]) -> None:
        """Replace the chunks `behind` a position. Notifications that `narrowed` removes are not reported as drops."""
        entries = (*self._queue.values(), *self._fresh)
        chunks = [narrowed(one.chunk) if one.position > position else one.chunk for one in entries]
        self._replace_all(_QueuedStretch(one.position, chunk) for one, chunk in zip(entries, chunks, strict=True))

    def move_ahead(self, position: int, chosen: Collection[int]) -> None:
        """Give some of the notifications `behind` a position that position. `chosen` has their indexes among those."""
        ahead: list[_QueuedStretch] = []
        others: list[_QueuedStretch] = []
        is_chosen, first = np.zeros(self.queued, np.bool_), 0
        is_chosen[list(chosen)] = True
        for entry in (*self._queue.values(), *self._fresh):
            if entry.position <= position:
                ahead.append(entry)
                continue
            mask = is_chosen[first : first + len(entry.chunk)]
            first += len(entry.chunk)
            if mask.any():
                ahead.append(_QueuedStretch(Position(position), entry.chunk.select(np.flatnonzero(mask))))
                entry = _QueuedStretch(entry.position, entry.chunk.select(np.flatnonzero(~mask)))
            if len(entry.chunk):
                others.append(entry)
        self._replace_all((*ahead, *others))

    def _replace_all(self, entries: Iterable[_QueuedStretch]) -> None:
        # They are all queued again as new ones, so that those which can be sent now never meet an overflow policy.
        self._fresh = deque(_QueuedStretch(entry.position, entry.chunk) for entry in entries if len(entry.chunk))
        self._fresh_messages = sum(len(entry.chunk) for entry in self._fresh)
        self._fresh_bytes = sum(entry.chunk.size for entry in self._fresh)
        self._clear_queue()

    def _clear_queue(self) -> None:
        self._queue, self._index = OrderedDict(), None
        self._droppable.clear()
        self._newest.clear()
        self._beyond.clear()
        self._messages = self._bytes = self._beyond_messages = self._beyond_bytes = 0

    def _queue_again(self, select: Callable[[Chunk], Chunk]) -> None:
        waiting = list(self._queue.values())
        self._clear_queue()
        for entry in waiting:
            chunk = select(entry.chunk)
            if len(chunk):
                for strictness, part, conflating in self._alike(chunk):
                    self._arrive(_QueuedStretch(entry.position, part, strictness), conflating)

    # Accounting -------------------------------------------------------------------------------------------------------

    def _append(self, entry: _QueuedStretch) -> None:
        self._numbered += 1
        entry.number = self._numbered
        self._queue[entry.number] = entry
        if entry.strictness in (_OLDEST, _LATEST):
            self._droppable[entry.number] = entry
        self._messages += len(entry.chunk)
        self._bytes += entry.chunk.size
        if self._index is not None:
            self._add_to_index(self._index, entry)
        elif len(self._queue) > INDEXED_FROM:
            self._index = MatchIndex()
            for one in self._queue.values():
                self._add_to_index(self._index, one)

    def _add_to_index(self, index: MatchIndex, entry: _QueuedStretch) -> None:
        if index.add(entry.number, set(memoryview(entry.chunk.numbers).cast("I"))):
            index.prune(self._queue.keys())

    def _remove(self, entry: _QueuedStretch) -> None:
        del self._queue[entry.number]
        if not self._queue:
            self._index = None
        self._droppable.pop(entry.number, None)
        if entry.strictness == _LATEST:
            self._newest.remove(entry.number)
        self._messages -= len(entry.chunk)
        self._bytes -= entry.chunk.size
        if entry.beyond:
            self._set_admitted(entry)

    def _replace(self, entry: _QueuedStretch, rest: Chunk) -> None:
        """Shrink an entry to `rest`."""
        if entry.beyond:
            self._beyond_messages -= len(entry.chunk) - len(rest)
            self._beyond_bytes -= entry.chunk.size - rest.size
        self._messages -= len(entry.chunk) - len(rest)
        self._bytes -= entry.chunk.size - rest.size
        entry.chunk = rest

    def _set_beyond(self, entry: _QueuedStretch) -> None:
        entry.beyond = True
        self._beyond = self._beyond or deque()
        self._beyond.append(entry)
        self._beyond_messages += len(entry.chunk)
        self._beyond_bytes += entry.chunk.size

    def _set_admitted(self, entry: _QueuedStretch) -> None:
        self._beyond.remove(entry)  # it is the first, unless its subscription was closed
        entry.beyond = False
        self._beyond_messages -= len(entry.chunk)
        self._beyond_bytes -= entry.chunk.size

    def _advance(self) -> None:
        """Stop blocking the publishers of the entries that are now within the queue's limit."""
        while self._beyond:
            first = self._beyond[0].chunk
            messages = self._messages - self._beyond_messages + len(first)
            size = self._bytes - self._beyond_bytes + first.size
            if messages > self.message_limit or size > self.byte_limit:
                return
            self._set_admitted(self._beyond[0])

    def waiting(self) -> list[Chunk]:
        """Return the queued chunks in order."""
        return [entry.chunk for entry in (*self._queue.values(), *self._fresh)]

    # Sending ----------------------------------------------------------------------------------------------------------

    def has_credit(self) -> bool:
        return self.flight.credit > 0

    def consume(self, upto: int) -> bool:
        return self.flight.consume(upto)

    def take(self, upto: int | None = None, most_bytes: int = sys.maxsize) -> list[Chunk]:
        """Dequeue as many notifications as the credit allows, one chunk per frame, and count them as sent.

        With `upto`, those behind that position stay queued. The notification that reaches `most_bytes` is the last.
        """
        is_plain = upto is None and self._sieve is None and self._fresh_bytes <= most_bytes
        if fast_paths.ENABLED and self._fresh and not self._queue and is_plain and self._fits_one_frame():
            # Fast path for a client that keeps up: one frame is cheaper for both sides than one per push.
            chunk = joined([entry.chunk for entry in self._fresh])
            self.flight.add(self._fresh_messages, self._fresh_bytes)
            self.taken += self._fresh_messages
            self._fresh.clear()
            self._fresh_messages = self._fresh_bytes = 0
            return [chunk]
        groups: list[list[Chunk]] = []
        group_size: int | None = None  # bytes of the last group; None if it cannot be extended
        while self._queue or self._fresh:
            credit = self.flight.credit
            if credit <= 0 or most_bytes <= 0:
                break
            # Entries in `_queue` are older than those in `_fresh`. A fresh entry that is sent here never meets an
            # overflow policy.
            entry = next(iter(self._queue.values())) if self._queue else self._fresh[0]
            if upto is not None and entry.position > upto:
                break
            if self._sieve is not None and not self._sift(entry, self._sieve):
                continue
            chunk = entry.chunk
            size = chunk.size
            count = min(len(chunk), credit)
            # At least one notification is taken, or an oversized one would block the queue for ever.
            if size > self._frame_bytes:
                count = min(count, max(1, self._fitting_frame(chunk)))
            if size > most_bytes:
                count = min(count, int(np.searchsorted(np.cumsum(chunk.costs()), most_bytes)) + 1)
            chunk, rest = chunk.split(count) if count < len(chunk) else (chunk, None)
            self._leave(entry, rest)
            most_bytes -= chunk.size
            self.flight.add(len(chunk), chunk.size)
            self.taken += len(chunk)
            alone = entry.strictness != _LATEST  # conflated entries are single notifications, so they are merged
            # `facts` has an item for every notification of a chunk or for none, so the two kinds cannot be joined.
            alike = bool(groups) and bool(chunk.facts) is bool(groups[-1][0].facts)
            if group_size is not None and alike and not alone and group_size + chunk.size <= self._frame_bytes:
                groups[-1].append(chunk)
                group_size += chunk.size
            else:
                groups.append([chunk])
                group_size = None if alone else chunk.size
        # Sending has made space, which may unblock the publishers of entries that were beyond the limit.
        self._advance()
        return [joined(group) for group in groups]

    def _fits_one_frame(self) -> bool:
        """Return whether all newly pushed notifications fit into the client's credit and into one frame."""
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
        """Set a filter that the currently queued notifications must pass before they are sent.

        Notifications that it removes are not reported as drops.
        """
        self._sieve, self._sifted_upto, self._sifted = sieve, self._pushed, None

    def _sift(self, entry: _QueuedStretch, sieve: Callable[[Chunk], Chunk]) -> bool:
        """Filter the first queue entry through `sieve`, and return whether any of its notifications remain."""
        if entry.position > self._sifted_upto:
            self._sieve = None  # every entry that needed the sieve has left the queue
        elif entry is not self._sifted:
            rest = sieve(entry.chunk)
            if len(rest) < len(entry.chunk) or rest.payload != entry.chunk.payload:
                self._leave(entry, rest if len(rest) else None)
            self._sifted = entry
            return len(rest) > 0
        return True

    def _leave(self, entry: _QueuedStretch, rest: Chunk | None) -> None:
        """Remove the head entry from the queue, except for `rest`."""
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
