"""Own a durable client's notifications from their arrival until every matching subscription has finished them.

Each matching subscription has a *claim* on a notification, in one of four states:

    queued      no reader has it; the subscription's inbox lists it
    a reader    that inbox's stream has fetched it, or handed it to the application
    returning   it is being given back to the broker, because the stream is set aside as unread (`unread.py`)
    delayed     it has arrived before the end of a refusal's delay; no inbox lists it, and a later copy supersedes it

    queued     --hand-------> a reader   --finish------> no claim
    a reader   --release----> queued
    queued     --give_back--> returning  --given_back--> no claim; the broker redelivers it under a new position

Only `finish`, `discard` and `given_back` remove a claim, and a notification is acknowledged when it has none left. An
inbox's queue is only a cache of the queued claims, which `fill` rebuilds. So closing, emptying or replacing an inbox
acknowledges nothing. With `manual_ack`, the application acknowledges in `Positions`, and `_prune` notices that later.

The broker does not take back what the application already has, so a redelivery of that is queued even while its
subscription is returning the others.

Notifications with the same claims share one dict, which is never modified. One each would double the cost of a read.
"""

from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

from cluster.client.core.inbox import Inbox
from cluster.client.core.notification import Claims, Notification
from cluster.errors import KittiwakeError

QUEUED: Final = "queued"
RETURNING: Final = "returning"
HELD_BACK: Final = "delayed"
PRUNE_SLACK = 64


class End(NamedTuple):
    """The broker's report that a subscription has ended."""

    error: KittiwakeError
    place: int  # the subscription's notifications all come before it


class Unsettled:
    """The notifications of one client. Those of an ended session stay readable, because no other copy exists."""

    def __init__(self) -> None:
        self.notifications: dict[int, Notification] = {}
        """The latest copy of each, by its place: `Positions.offset` plus its position. `Delivery` adds new ones."""
        self._prune_at = PRUNE_SLACK
        self._handing: tuple[Inbox | None, Claims | None, Claims] = None, None, {}
        """The latest reader of `hand`, with the claims before and after. The next call is usually the same."""
        self.returning: dict[int, int] = {}
        """The id of the latest request that gives back each subscription's notifications, until it is answered."""
        self.ends: dict[int, End] = {}  # by subscription number

    def supersede(self, place: int) -> None:
        """Make way for a redelivered copy, so that finishing the earlier copy does not acknowledge it."""
        if place in self.notifications:
            self.notifications[place]._claims = None

    def prune_if_due(self) -> None:
        if len(self.notifications) > self._prune_at:
            self._prune()

    def _prune(self) -> None:
        for place in [place for place, one in self.notifications.items() if not _is_owed(one)]:
            self.notifications.pop(place)._claims = None
        self._prune_at = 2 * len(self.notifications) + PRUNE_SLACK

    def _claimed(self) -> list[tuple[int, Notification, Claims]]:
        return [(place, one, one._claims or {}) for place, one in self.notifications.items()]

    # Readers

    def fill(self, readers: Collection[Inbox]) -> None:
        """Rebuild these inboxes' queues, in the order of arrival. A client-wide inbox must be the only one."""
        self._prune()
        self._handing = None, None, {}  # the readers may have other subscriptions now
        wide = next((reader for reader in readers if reader.is_wide), None)
        claimed = sorted(self._claimed())
        numbers = {number for _, _, claims in claimed for number in claims}  # a reader may have far more
        reader_of = {number: reader for reader in readers for number in reader.numbers & numbers}
        for reader in readers:
            reader.clear()
        for _, notification, claims in claimed:
            waiting = {wide or reader_of.get(number) for number, claim in claims.items() if claim is QUEUED}
            for reader in filter(None, waiting):
                reader.queue.append(notification)

    def hand(self, reader: Inbox, notification: Notification, is_prefetch: bool = False) -> None:
        """Record that a reader has taken this from its queue. Unless it prefetches, the application has it now."""
        latest, before, after = self._handing
        claims, positions = notification._claims, notification._positions
        assert positions is not None, "a position without a durable session"
        if claims is not None:
            if claims is not before or reader is not latest:
                after = _changed(claims, claims if reader.is_wide else reader.numbers, QUEUED, reader.claim)
                self._handing = reader, claims, after
            notification._claims = after
        if not is_prefetch:
            positions.hand(notification.position)
            if positions.manual and claims is not None and not _is_waiting(after):
                positions.took(notification.position)

    def finish(self, reader: Inbox, notification: Notification) -> None:
        """Record that the application has moved on from a notification, in a session without `manual_ack`."""
        claims, positions, position = notification._claims, notification._positions, notification.position
        if claims is None or positions is None or position in positions.refused:
            return
        for claim in claims.values():
            if claim is not reader.claim:
                notification._claims = {number: one for number, one in claims.items() if one is not reader.claim}
                return
        notification._claims = None
        self.notifications.pop(positions.offset + position, None)
        positions.settle(position)

    def release(self, reader: Inbox, max_deliver: int) -> None:
        """Queue again what a reader has not finished. The caller must `fill` the inboxes that now have it."""
        self._prune()
        for _, notification, claims in self._claimed():
            if reader.claim not in claims.values():
                continue
            positions = notification._of_session()
            if positions.is_handed(notification.position):
                if not positions.requeue(notification.position, max_deliver):
                    continue  # it is refused, so the broker sends another copy or makes it a dead letter
                notification.redelivered = notification._is_suspect = True
            notification._claims = _changed(claims, claims, reader.claim, QUEUED)

    def discard(self, numbers: Collection[int], state: object = None) -> None:
        """Give up the claims of subscriptions that the application has closed, or only those in one state."""
        for place, notification, claims in self._claimed():
            left = {one: claim for one, claim in claims.items() if one not in numbers or state not in (None, claim)}
            if len(left) == len(claims):
                continue
            notification._claims = left
            positions, position = notification._of_session(), notification.position
            if positions.manual and positions.is_handed(position):
                if not _is_waiting(left):
                    positions.took(position)  # the application may still acknowledge or reject it
            elif not left:
                del self.notifications[place]
                notification._claims = None
                positions.settle(position)

    # Returning notifications to the broker

    def give_back(self, numbers: Collection[int], unread: Collection[int], request: int) -> set[int]:
        """Start returning these subscriptions' new arrivals, and what is queued for the `unread` ones among them.

        Returns:
            The places of all the notifications that these subscriptions are returning.
        """
        self.returning |= dict.fromkeys(numbers, request)
        places = set()
        for place, notification, claims in self._claimed():
            notification._claims = _changed(claims, unread, QUEUED, RETURNING)
            if any(claim is RETURNING and one in numbers for one, claim in notification._claims.items()):
                places.add(place)
        return places

    def given_back(self, numbers: Collection[int]) -> None:
        """Drop what these subscriptions have returned, because the broker has confirmed that it keeps it."""
        self.discard(numbers, RETURNING)
        for number in numbers:
            del self.returning[number]

    def keep_returned(self, numbers: Collection[int]) -> None:
        """Undo `give_back`. The caller must `fill` the subscriptions' inboxes."""
        for _, notification, claims in self._claimed():
            notification._claims = _changed(claims, numbers, RETURNING, QUEUED)
        for number in numbers:
            del self.returning[number]

    def waiting_for(self, reader: Inbox) -> list[Notification]:
        """Return the unread notifications of an inbox, including those that it is returning."""
        return [
            notification
            for _, notification, claims in self._claimed()
            if any(claim in (QUEUED, RETURNING) and one in reader.numbers for one, claim in claims.items())
        ]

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
        for place, notification in self.notifications.items():
            if place < end and not reader.numbers.isdisjoint(notification._claims or ()) and _is_owed(notification):
                yield notification


def held_back(claims: Claims) -> Claims:
    """Return the claims of a new copy that the application must not get."""
    return _changed(claims, claims, QUEUED, HELD_BACK)


def _changed(claims: Claims, numbers: Collection[int], before: object, after: object) -> Claims:
    return {one: after if claim is before and one in numbers else claim for one, claim in claims.items()}


def _is_waiting(claims: Claims) -> bool:
    return QUEUED in claims.values() or RETURNING in claims.values()


def _is_owed(notification: Notification) -> bool:
    """Return whether a notification is still to be read or acknowledged."""
    positions, claims = notification._of_session(), notification._claims or {}
    if positions.is_outstanding(notification.position):
        return positions.over is None or not positions.manual or _is_waiting(claims)
    # Acknowledging it on one stream does not hide it from the others, unless `release` has queued it again.
    return _is_waiting(claims) and not notification._is_suspect
