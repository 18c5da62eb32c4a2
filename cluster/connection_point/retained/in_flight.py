"""Delays a page of search results until the live copies of its keyed publications have been delivered.

A key's newest publication can be in the store while an older one is still on its way to a new subscriber. If the search
overtook both, the subscriber would get the older value last, because the newer one's live copy is dropped as a
duplicate. Once the live copies have arrived, `Initial.take` skips the result instead.

The publisher's acknowledgement shows that they have arrived. A full queue withholds it, possibly the queue of the very
subscriber that waits for the page. Such a queue delays only the acknowledgement and not the copies, so a publication
also counts as delivered after WAIT_MS. A search waits no longer than that in all for one connection point.

Older values can also arrive after that time, or be retransmitted after a crash. Live notifications carry no key, so a
result lists their sequences (`RecentValues`), and the subscription drops them.
"""

from bisect import bisect_left, bisect_right, insort
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from operator import itemgetter

from cluster.connection_point.retained.initial import WAIT_MS, Origin
from cluster.helpers.deadlines import NO_DEADLINE, Deadline
from cluster.messages import RetainedPublication


@dataclass(slots=True)
class _Flight:
    """The sequences of one publisher instance that may not have reached all subscribers yet."""

    origin: Origin
    connection: int
    """The key under which the publisher's acknowledgements arrive."""
    delivered: int  # the sequences above this one, up to `last`, are in flight
    last: int
    waiting: list[tuple[int, Callable[[], None]]] = field(default_factory=list)
    """The callbacks, each with the sequence that it waits for, sorted by it."""


class InFlight:
    """Tracks the undelivered publications with a key that this connection point has accepted."""

    def __init__(self) -> None:
        self._by_origin: dict[Origin, _Flight] = {}
        self._by_connection: dict[int, _Flight] = {}
        self._batches: deque[tuple[int, _Flight, int]] = deque()  # (accepted at, flight, last sequence), oldest first

    def add(self, connection: int, origin: Origin, first: int, last: int, now_ms: int) -> None:
        """Record a batch of publications that is about to be matched."""
        flight = self._by_origin.get(origin)
        if flight is None:
            flight = self._by_origin[origin] = _Flight(origin, connection, first - 1, last)
        else:
            # After a reconnect the publisher retransmits, and the acknowledgements go to the new connection.
            self._by_connection.pop(flight.connection, None)
            flight.connection, flight.last = connection, max(flight.last, last)
        self._by_connection[connection] = flight
        self._batches.append((now_ms, flight, last))

    def delivered(self, connection: int, upto: int) -> None:
        """Record that a connection's publications up to this sequence have reached their subscribers."""
        if (flight := self._by_connection.get(connection)) is not None:
            self._advance(flight, upto)

    def _advance(self, flight: _Flight, upto: int) -> None:
        if upto <= flight.delivered:
            return
        flight.delivered = upto
        if upto >= flight.last:
            del self._by_origin[flight.origin]
            self._by_connection.pop(flight.connection, None)
        due = flight.waiting[: bisect_right(flight.waiting, upto, key=itemgetter(0))]
        del flight.waiting[: len(due)]
        for _, action in due:
            action()

    def includes(self, publication: RetainedPublication) -> bool:
        flight = self._by_origin.get((publication.publisher, publication.instance))
        return flight is not None and bool(publication.key) and flight.delivered < publication.sequence <= flight.last

    def when_delivered(self, publications: Sequence[RetainedPublication], action: Callable[[], None]) -> None:
        """Call the action once none of the publications is in flight, or never if `clear` is called first."""
        pending = list(filter(self.includes, publications))
        if pending:
            last = pending.pop()
            check_rest: Callable[[], None] = partial(self.when_delivered, pending, action)
            waiting = self._by_origin[last.publisher, last.instance].waiting
            insort(waiting, (last.sequence, check_rest), key=itemgetter(0))
        else:
            action()

    def tick(self, now_ms: int) -> None:
        """Stop waiting for the batches that are older than WAIT_MS."""
        while self._batches and now_ms - self._batches[0][0] >= WAIT_MS:
            _, flight, last = self._batches.popleft()
            self._advance(flight, last)

    def deadline_ms(self) -> Deadline:
        return self._batches[0][0] + WAIT_MS if self._batches else NO_DEADLINE

    def clear(self) -> None:
        """Forget everything, because a recovery resends the publications and repeats the searches."""
        self._by_origin.clear()
        self._by_connection.clear()
        self._batches.clear()


class RecentValues:
    """The sequences of one connection's publications that may still be delivered or retransmitted, by key."""

    def __init__(self) -> None:
        self._by_key: OrderedDict[str, list[int]] = OrderedDict()  # least recently published first

    def add(self, keys: Sequence[str], first: int, readings: int, settled: int) -> dict[int, list[int]]:
        """Record a frame. For each of its sequences that follows another of the same key, return that key's sequences.

        The key's newest publication may yet be refused, so any of them can become the retained message.
        Later calls update the returned lists. Copying them would take quadratic time for a key that changes quickly.

        Args:
            readings: The number of sequences that each publication takes.
            settled: The last sequence that can never arrive again.
        """
        by_key = self._by_key
        while by_key and next(iter(by_key.values()))[-1] <= settled:
            by_key.popitem(last=False)
        for index, key in enumerate(keys):
            if key:
                by_key.setdefault(key, []).extend(range(first + index * readings, first + (index + 1) * readings))
                by_key.move_to_end(key)
        older: dict[int, list[int]] = {}
        for sequences in map(by_key.__getitem__, set(keys) - {""}):
            del sequences[: bisect_right(sequences, min(settled, first - 1))]
            if len(sequences) > readings:
                older |= dict.fromkeys(sequences[max(bisect_left(sequences, first), readings) :], sequences)
        return older
