"""What only a durable session's streams do: give unread notifications back to the cluster, and take up what was left.

    give back   A stream that nobody reads is set aside (`unread.py`). What lies in it unread goes back to the cluster's
                disk; until the broker has confirmed that, it is kept here, with all that still comes for the stream.
    take up     The subscriptions that an earlier program has left, and this one has not opened yet, share one inbox,
                `left_behind`. Who opens one of them gets what has come for it.

Both can happen at once: the heirs of `left_behind`, while that gives back, get everything again from the broker.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable

from cluster.client.delivery import Delivery
from cluster.client.inbox import Inbox
from cluster.client.notification import Notification
from cluster.client.positions import Positions


class DurableInboxes:
    """Moves notifications of a durable session between its inboxes, and back to the broker."""

    def __init__(self, delivery: Delivery) -> None:
        self._delivery = delivery
        self._heirs: list[tuple[Inbox, Collection[int]]] = []
        """(inbox, numbers): subscriptions taken up while `left_behind` was giving their notifications back."""

    def session_began(self, positions: Positions) -> None:
        """Start a new durable session, in which no inbox is set aside."""
        delivery = self._delivery
        delivery.session_began(positions)
        self.keep_returned(delivery.inboxes)
        for inbox in delivery.inboxes:
            delivery.share_again(inbox)

    def give_back(self, inboxes: Collection[Inbox]) -> list[int]:
        """Begin to give the unread notifications of these inboxes back to the broker; `given_back` ends that.

        Returns: the positions of the other notifications that are not settled, which the application has or will get.
        """
        assert self._delivery.positions is not None, "a session that is not durable"
        unread: set[int] = set()
        for inbox in inboxes:
            inbox.aside = self._delivery.set_aside_any = True
            inbox.returned = deque((*(inbox.returned or ()), *inbox.queue))
            inbox.queue.clear()
            inbox.head = None  # which nobody has taken
            unread.update(notification.position for notification in inbox.returned)
        return [position for position in self._delivery.positions.unsettled() if position not in unread]

    def given_back(self, inbox: Inbox) -> None:
        """Forget what an inbox was giving back: the broker has confirmed that it has it."""
        returned, inbox.returned = inbox.returned or (), None
        for notification in returned:
            notification._holders -= 1
            if notification._holders == 0 and notification._positions is not None:
                notification._positions.pass_over(notification.position)
        if inbox is self._delivery.left_behind:
            heirs, self._heirs = self._heirs, []
            for heir, _ in heirs:
                self.given_back(heir)

    def keep_returned(self, inboxes: Iterable[Inbox]) -> None:
        """Put back what these inboxes were giving back: the broker does not take it, or has another session."""
        for inbox in inboxes:
            if inbox.returned is not None:
                inbox.queue.extendleft(reversed(inbox.returned))
                inbox.returned = None
                self._delivery.share_again(inbox)
        former = self._delivery.left_behind
        if former is not None and former.returned is None:
            heirs, self._heirs = self._heirs, []
            for heir, numbers in heirs:
                self._hand_on(former, numbers, heir)

    def leave_behind(self, numbers: Iterable[int]) -> None:
        """Keep what comes for these subscriptions until they are taken up."""
        if self._delivery.left_behind is None:
            self._delivery.left_behind = Inbox()
        for number in numbers:
            self._delivery.open(number, self._delivery.left_behind)

    def take_up(self, numbers: Collection[int], inbox: Inbox) -> None:
        """Give these subscriptions, which were left behind, to an inbox, with the notifications that have come."""
        former = self._delivery.left_behind
        assert former is not None, "nothing was left behind"
        for number in numbers:
            former.numbers.discard(number)
            inbox.failure = self._delivery.failures.pop(number, inbox.failure)
            self._delivery.open(number, inbox)
        if former.returned is not None:
            # All of it comes again, and what is on its way already is not to come before it.
            inbox.returned = inbox.returned or deque()
            self._heirs.append((inbox, numbers))
        self._hand_on(former, numbers, inbox)

    def collect(self, wide: Inbox) -> None:
        """Move everything that is unread to the client-wide stream, in the order of positions.

        The backlog of a resumed session arrives right after the login, so often before that stream is opened.
        """
        unread: dict[int, Notification] = {}
        for inbox in self._delivery.inboxes:
            for notification in inbox.queue:
                notification._holders -= id(notification) in unread
                unread[id(notification)] = notification
            inbox.queue.clear()
            inbox.head = None
        # What is left of a session that has ended comes first: the positions of its successor begin again.
        current = self._delivery.positions
        wide.queue.extend(sorted(unread.values(), key=lambda one: (one._positions is current, one.position)))

    def _hand_on(self, former: Inbox, numbers: Collection[int], inbox: Inbox) -> None:
        """Move what lies in `former` for these subscriptions to the inbox, in the order of positions."""
        rest = []
        came = list(inbox.queue)
        for notification in former.queue:
            ids = notification.subscription_ids
            if not former.numbers.isdisjoint(ids):
                rest.append(notification)
            else:
                notification._holders -= 1
            if any(number in numbers for number in ids):
                notification._holders += 1
                came.append(notification)
        inbox.queue.clear()
        inbox.queue.extend(sorted(came, key=lambda one: one.position))
        former.queue.clear()
        former.queue.extend(rest)
        former.head = None  # which was taken up, and not read
