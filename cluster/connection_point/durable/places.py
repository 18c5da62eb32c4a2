"""Positions that a durable session reserves for the valid publications that a new subscription is given.

These publications go into the queue like all notifications, and come before everything that the subscription matches
live. But live notifications may be in the queue first. So a subscription that is opened with `initial="valid"` gets a
*place*: RESERVED positions behind the last one in use. Nothing beyond the place is sent before the subscription has
been given everything and that is on disk; the positions that are left over then count as settled.

After a crash, the places and how far each was filled are found on disk. What had come live meanwhile is found in the
queue, as none of it can have been sent.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice

from cluster.connection_point.delivery.queue.interface import HeldSubscription
from cluster.connection_point.durable.entries import OwedNotification
from cluster.connection_point.durable.queue import UnsettledQueue
from cluster.connection_point.valid.initial import Initial
from cluster.connection_point.valid.valid import Key
from cluster.messages import ValidPublication
from cluster.wire import columns

RESERVED = 1 << 32
"""Positions reserved for one subscription; more than there are valid publications in any cluster."""

Placed = tuple[int, int, int, Key | None]
"""A place on disk: (the subscription's number, next, last, the key up to which everything was given)."""
Given = tuple[int, str, int, list[int]]
"""(number, publisher, instance, sequences) of what was given as valid and may still come live."""


@dataclass(slots=True)
class ReservedPlace:
    """The positions reserved for one subscription: those from `next` to `last` are not filled yet."""

    initial: Initial
    next: int
    last: int


class Places:
    """The places of one session, whose queue this is.

    serving:  by number, the subscriptions that are being given valid publications.
    initials: these, and those to which a given publication may still come live; the connection point removes them.
    closed:   the last positions of places that are closed, until that is on disk.
    _places:  by number of the subscription, in the order of their positions.
    """

    def __init__(self, queue: UnsettledQueue) -> None:
        self._queue = queue
        self.serving: dict[int, Initial] = {}
        self.initials: dict[int, Initial] = {}
        self.closed: list[int] = []
        self._places: dict[int, ReservedPlace] = {}

    def __contains__(self, number: int) -> bool:
        return number in self._places

    @property
    def first(self) -> tuple[int, ReservedPlace] | None:
        """The subscription whose place comes first, and that place."""
        return next(iter(self._places.items()), None)

    @property
    def free(self) -> int | None:
        """The first reserved position that is not filled."""
        return None if self.first is None else self.first[1].next

    @property
    def end(self) -> int:
        """The last position that may be sent now."""
        closed = [*self.closed, *(place.last for place in islice(self._places.values(), 1))]
        return min(closed, default=self._queue.next)

    def open(self, number: int, initial: Initial) -> None:
        """Reserve a place for a new subscription, behind everything that has come."""
        assert number not in self._places, f"subscription {number} is served already"
        first = self._queue.reserve(RESERVED)
        self._places[number] = ReservedPlace(initial, first, first + RESERVED - 1)
        self.serving[number] = self.initials[number] = initial

    def give(self, number: int, publications: Iterable[ValidPublication], *, blocks: bool) -> list[int]:
        """Put valid publications into the subscription's place; return their positions. If there is something behind
        them already, the caller must sort the queue."""
        place = self._places[number]
        own = columns.pack(columns.UINT32, [number])
        positions = []
        for one in publications:
            assert place.next <= place.last, f"subscription {number} is given more than {RESERVED}"
            run = (one.publisher, one.instance, one.time_us)
            self._queue.add(OwedNotification(place.next, run, one.sequence, own, one.payload, blocks, given=True))
            positions.append(place.next)
            place.next += 1
        self._queue.unstored.update(positions)
        return positions

    def close(self, number: int) -> None:
        """Close the place of a subscription that has been given everything, or is closed; the rest of it is settled."""
        place = self._places.pop(number)
        del self.serving[number]
        self.closed.append(place.last)
        if place.next <= place.last:
            self._queue.settled.add_all(place.next, place.last)

    # On disk -----------------------------------------------------------------------------------------------------

    def placed(self) -> list[Placed]:
        """Return the places, for `resume`."""
        return [(number, place.next, place.last, place.initial.upto) for number, place in self._places.items()]

    def given(self) -> list[Given]:
        """Return what was given and may still come live, for `resume`."""
        return [(number, *origin) for number, initial in self.initials.items() for origin in initial.given()]

    def on_disk(self, closed: list[int]) -> None:
        """Take note that it is on disk that these places are closed."""
        self.closed = [last for last in self.closed if last not in closed]

    def resume(self, placed: list[Placed], given: list[Given], subscriptions: dict[int, HeldSubscription]) -> bool:
        """Go on from the state of a former incarnation or home; tell whether a place was closed by that."""
        closed = []
        for number, following, last, upto in placed:
            held = subscriptions.get(number)
            initial = self.serving[number] = Initial(number, b"" if held is None else held.normal_form)
            initial.upto = upto
            self._places[number] = ReservedPlace(initial, following, last)
            if held is None:
                closed.append(number)
                continue
            self.initials[number] = initial
            own = columns.pack(columns.UINT32, [number])
            for entry in self._queue.entries.values():
                if entry.facts is not None:
                    continue  # what came live for a rule is saved with its fold
                if entry.position > last and own in columns.cut(entry.numbers, [4] * (len(entry.numbers) // 4)):
                    initial.came_live(entry.run[:2], entry.sequence)
        for number in closed:
            self.close(number)
        for number in {number for number, *_ in given}:
            resumed = self.initials.get(number)
            if resumed is None:
                if number not in subscriptions:
                    continue
                resumed = self.initials[number] = Initial(number, subscriptions[number].normal_form)
                resumed.end()
            resumed.resume(one[1:] for one in given if one[0] == number)
        return bool(closed)

    def free_stretches(self) -> list[tuple[int, int]]:
        """Return the reserved positions that are not filled, as ranges."""
        return [(place.next, place.last) for place in self._places.values() if place.next <= place.last]

    def check(self) -> None:
        """Assert what holds of it alone; for tests."""
        assert list(self.serving) == list(self._places)
