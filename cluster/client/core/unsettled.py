"""Own a durable client's notifications from their arrival until every matching subscription has finished them.

Each matching subscription has a *claim* on a notification, in one of three states:

    queued      no reader has it; the subscription's inbox lists it
    a reader    that inbox's stream has fetched it, or handed it to the application
    returning   it is being given back to the broker, because the stream is set aside as unread (`unread.py`)

    add -> queued --hand--> reader --finish--> no claim
           |  ^ <--release--'
           v  |
         returning --given_back--> no claim; the broker redelivers it under a new position

Only `finish`, `discard` and `given_back` remove a claim, and a notification is acknowledged when it has none left. An
inbox's queue is only a cache of the queued claims, which `fill` rebuilds. So closing, emptying or replacing an inbox
acknowledges nothing. With `manual_ack`, the application acknowledges in `Positions`, and `_prune` notices that later.

The broker does not take back what the application already has, so a redelivery of that is queued even while its
subscription is returning the others.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Final, Literal, NamedTuple

from cluster.client.core.inbox import Inbox
from cluster.client.core.notification import Notification
from cluster.errors import KittiwakeError

QUEUED: Final = "queued"
RETURNING: Final = "returning"
PRUNE_SLACK = 64

Claims = dict[int, Inbox | Literal["queued", "returning"]]
"""The claims on one notification, by subscription number."""


class End(NamedTuple):
    """The broker's report that a subscription has ended."""

    error: KittiwakeError
    place: int  # the subscription's notifications all come before it


class Unsettled:
    """The notifications of one client. Those of an ended session stay readable, because no other copy exists."""

    def __init__(self) -> None:
        self._entries: dict[int, tuple[Notification, Claims]] = {}
        """The latest copy of each notification, by its place: `Positions.offset` plus its position."""
        self._prune_at = PRUNE_SLACK
        self.returning: dict[int, object] = {}
        """The latest request that gives back each subscription's notifications, until the broker has replied."""
        self.ends: dict[int, End] = {}  # by subscription number

    def add(self, place: int, notification: Notification, claims: Claims) -> None:
        self._entries[place] = notification, claims
        if len(self._entries) > self._prune_at:
            self._prune()

    def _prune(self) -> None:
        self._entries = {place: entry for place, entry in self._entries.items() if _is_owed(*entry)}
        self._prune_at = 2 * len(self._entries) + PRUNE_SLACK

    def clear(self) -> None:
        """Drop all notifications without acknowledging them, because the client has ended."""
        self._entries.clear()

    # Readers

    def fill(self, readers: Collection[Inbox]) -> None:
        """Rebuild these inboxes' queues, in the order of arrival. A client-wide inbox must be the only one."""
        self._prune()
        wide = next((reader for reader in readers if reader.is_wide), None)
        reader_of = {number: reader for reader in readers for number in reader.numbers}
        for reader in readers:
            reader.clear()
        for _, (notification, claims) in sorted(self._entries.items()):
            waiting = {wide or reader_of.get(number) for number, claim in claims.items() if claim is QUEUED}
            for reader in filter(None, waiting):
                reader.queue.append(notification)

    def hand(self, reader: Inbox, notifications: Iterable[Notification], *, is_prefetch: bool = False) -> None:
        """Record that a reader has taken these from its queue. Unless it prefetches, the application has them now."""
        for notification in notifications:
            positions, position = notification._positions, notification.position
            assert positions is not None, "a position without a durable session"
            if not is_prefetch:
                positions.hand(position)
            entry = self._entries.get(positions.offset + position)
            if entry is not None and entry[0] is notification:
                claims = entry[1]
                for number in claims:
                    if claims[number] is QUEUED and (reader.is_wide or number in reader.numbers):
                        claims[number] = reader
                if positions.manual and not is_prefetch and not _is_waiting(claims):
                    positions.took(position)

    def finish(self, reader: Inbox, notifications: Iterable[Notification]) -> None:
        """Record that the application has moved on from these, in a session without `manual_ack`."""
        entries = self._entries
        for notification in notifications:
            positions, position = notification._positions, notification.position
            assert positions is not None, "a position without a durable session"
            entry = entries.get(place := positions.offset + position)
            if entry is None or entry[0] is not notification or position in positions.refused:
                continue
            claims = entry[1]
            for number in notification._numbers:
                if claims.get(number) is reader:
                    del claims[number]
            if not claims:
                del entries[place]
                positions.took(position)

    def release(self, reader: Inbox, max_deliver: int) -> None:
        """Queue again what a reader has not finished. The caller must `fill` the inboxes that now have it."""
        self._prune()
        for notification, claims in self._entries.values():
            own = [number for number, claim in claims.items() if claim is reader]
            positions = notification._of_session()
            if own and positions.is_handed(notification.position):
                if not positions.requeue(notification.position, max_deliver):
                    continue  # it is refused, so the broker sends another copy or makes it a dead letter
                notification.redelivered = notification._is_suspect = True
            claims.update(dict.fromkeys(own, QUEUED))

    def discard(self, numbers: Collection[int]) -> None:
        """Give up the notifications of subscriptions that the application has closed."""
        self._remove(numbers, None)

    def _remove(self, numbers: Collection[int], only: Literal["returning"] | None) -> None:
        for place, (notification, claims) in list(self._entries.items()):
            removed = [number for number, claim in claims.items() if number in numbers and only in (None, claim)]
            for number in removed:
                del claims[number]
            if not removed or _is_waiting(claims):
                continue
            positions, position = notification._of_session(), notification.position
            if positions.manual and positions.is_handed(position):
                positions.took(position)  # the application may still acknowledge or reject it
            elif not claims:
                del self._entries[place]
                positions.pass_over(position)

    # Returning notifications to the broker

    def give_back(self, numbers: Collection[int], unread: Collection[int], request: object) -> set[int]:
        """Start returning these subscriptions' new arrivals, and what is queued for the `unread` ones among them.

        Returns:
            The places of all the notifications that these subscriptions are returning.
        """
        self.returning |= dict.fromkeys(numbers, request)
        places = set()
        for place, (_, claims) in self._entries.items():
            for number in claims:
                if claims[number] is QUEUED and number in unread:
                    claims[number] = RETURNING
                if claims[number] is RETURNING and number in numbers:
                    places.add(place)
        return places

    def given_back(self, numbers: Collection[int]) -> None:
        """Drop what these subscriptions have returned, because the broker has confirmed that it keeps it."""
        self._remove(numbers, RETURNING)
        for number in numbers:
            del self.returning[number]

    def keep_returned(self, numbers: Collection[int]) -> None:
        """Undo `give_back`. The caller must `fill` the subscriptions' inboxes."""
        for _, claims in self._entries.values():
            claims.update({one: QUEUED for one, claim in claims.items() if claim is RETURNING and one in numbers})
        for number in numbers:
            del self.returning[number]

    def waiting_for(self, reader: Inbox) -> list[Notification]:
        """Return the unread notifications of an inbox, including those that it is returning."""
        entries = self._entries.values()
        return [one for one, claims in entries if any(claims.get(n) in (QUEUED, RETURNING) for n in reader.numbers)]

    # Ended subscriptions

    def is_drained(self, reader: Inbox) -> bool:
        """Return whether the application has finished everything up to the end of an inbox's subscription."""
        return not reader.is_returning and next(self._before_end(reader), None) is None

    def awaits_retry(self, reader: Inbox) -> bool:
        """Return whether a refused notification from before that end is still to come."""
        return any(one.position in one._of_session().refused for one in self._before_end(reader))

    def _before_end(self, reader: Inbox) -> Iterator[Notification]:
        # A stream of several subscriptions ends with its first. The others would keep it filled forever.
        end = min((self.ends[number].place for number in reader.numbers if number in self.ends), default=0)
        for place, (notification, claims) in self._entries.items():
            if place < end and not reader.numbers.isdisjoint(claims) and _is_owed(notification, claims):
                yield notification


def _is_waiting(claims: Claims) -> bool:
    return QUEUED in claims.values() or RETURNING in claims.values()


def _is_owed(notification: Notification, claims: Claims) -> bool:
    """Return whether a notification is still to be read or acknowledged."""
    positions = notification._of_session()
    if positions.is_outstanding(notification.position):
        return positions.over is None or not positions.manual or _is_waiting(claims)
    # Acknowledging it on one stream does not hide it from the others, unless `release` has queued it again.
    return _is_waiting(claims) and not notification._is_suspect
