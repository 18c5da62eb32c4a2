"""Move a durable session's unread notifications between the streams' queues (inboxes), or back to the broker.

    give back   When an unread stream is set aside (`unread.py`), its notifications return to the broker's disk. They
                are kept in `Inbox.returned`, with any new arrivals, until the broker confirms. The broker does not move
                what the application already has, so a redelivery of that stays in the queue, even across a reconnect.
    take up     An earlier program's subscriptions share the inbox `left_behind` until this program resumes them.
                Resuming one moves its notifications to the new stream's inbox.

If a subscription is resumed while `left_behind` is giving back, the broker redelivers all its notifications.
A notification's `_holders` counts the inboxes that have it, so every move must adjust that count.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable

from cluster.client.core.delivery import Delivery
from cluster.client.core.inbox import Inbox
from cluster.client.core.notification import Notification
from cluster.client.core.positions import Positions


class DurableInboxes:
    """Moves a durable session's notifications between the streams' queues (inboxes), and back to the broker."""

    def __init__(self, delivery: Delivery) -> None:
        self._delivery = delivery
        self._resumed: list[tuple[Inbox, Collection[int]]] = []
        """The new inbox and the numbers of subscriptions that were resumed while `left_behind` was giving back."""

    def session_began(self, positions: Positions) -> None:
        """Start a new durable session, in which every stream takes part in flow control again."""
        delivery = self._delivery
        delivery.session_began(positions)
        self.keep_returned(delivery.inboxes)
        for inbox in delivery.inboxes:
            delivery.share_again(inbox)

    def give_back(self, inboxes: Collection[Inbox]) -> list[int]:
        """Start returning these streams' unread notifications to the broker's disk, to free the receive window.

        Returns:
            The positions of all other unacknowledged notifications, which the client keeps.
        """
        assert self._delivery.positions is not None, "a session that is not durable"
        unread: set[int] = set()
        for inbox in inboxes:
            inbox.returned = inbox.returned or deque()
            if not inbox.aside:
                inbox.returned.extend(inbox.queue)
                inbox.queue.clear()
                inbox.head = None  # so that emptying the queue does not count as reading
            inbox.aside = self._delivery.set_aside_any = True
            unread.update(notification.position for notification in inbox.returned)
        return [position for position in self._delivery.positions.unsettled() if position not in unread]

    def given_back(self, inbox: Inbox) -> None:
        """Discard the unread notifications that were returned to the broker, once it confirms that it has them."""
        returned, inbox.returned = inbox.returned or (), None
        for notification in returned:
            notification._holders -= 1
            if notification._holders == 0 and notification._positions is not None:
                notification._positions.pass_over(notification.position)
        if self._delivery.can_defer_ends:
            # Ending the stream now would delete this backlog. The broker reports the end again after redelivering it.
            inbox.failure = None
            if inbox is self._delivery.left_behind:
                self._delivery.failures.clear()
        if inbox is self._delivery.left_behind:
            resumed, self._resumed = self._resumed, []
            for new_inbox, _ in resumed:
                self.given_back(new_inbox)

    def keep_returned(self, inboxes: Iterable[Inbox]) -> None:
        """Cancel returning unread notifications to the broker, and put them back in their queues.

        This happens when the broker refuses the request or the session changes.
        """
        for inbox in inboxes:
            if inbox.returned is not None:
                inbox.queue.extendleft(reversed(inbox.returned))
                inbox.returned = None
                self._delivery.share_again(inbox)
        left_behind = self._delivery.left_behind
        if left_behind is not None and left_behind.returned is None:
            resumed, self._resumed = self._resumed, []
            for new_inbox, numbers in resumed:
                self._move_queued(left_behind, numbers, new_inbox)

    def leave_behind(self, numbers: Iterable[int]) -> None:
        """Park a restored session's subscriptions in `Delivery.left_behind` until the application resumes them."""
        if self._delivery.left_behind is None:
            self._delivery.left_behind = Inbox()
        for number in numbers:
            self._delivery.open(number, self._delivery.left_behind)

    def take_up(self, numbers: Collection[int], inbox: Inbox) -> None:
        """Attach restored subscriptions to this inbox, along with their queued notifications."""
        left_behind = self._delivery.left_behind
        assert left_behind is not None, "nothing was left behind"
        for number in numbers:
            left_behind.numbers.discard(number)
            inbox.failure = self._delivery.failures.pop(number, inbox.failure)
            self._delivery.open(number, inbox)
        if left_behind.returned is not None:
            # The broker will redeliver everything, so notifications already in flight must not overtake that.
            inbox.returned = inbox.returned or deque()
            self._resumed.append((inbox, numbers))
        self._move_queued(left_behind, numbers, inbox)

    def put_back(self, numbers: Collection[int], inbox: Inbox) -> None:
        """Undo `take_up` for an inbox that is about to be closed."""
        left_behind = self._delivery.left_behind
        assert left_behind is not None, "nothing was left behind"
        if inbox.failure is not None:
            self._delivery.failures |= dict.fromkeys(numbers, inbox.failure)
        inbox.numbers.difference_update(numbers)
        self.leave_behind(numbers)
        self._resumed = [(new_inbox, its_numbers) for new_inbox, its_numbers in self._resumed if new_inbox is not inbox]
        if inbox.returned and left_behind.returned is not None:
            left_behind.returned.extend(inbox.returned)
            inbox.returned = None
        self._move_queued(inbox, numbers, left_behind)

    def collect(self, wide: Inbox) -> None:
        """Move all unread notifications, in order, to the queue of the client-wide stream (`Client.notifications`).

        A resumed session's backlog arrives right after the login, often before the application opens that stream.
        """
        unread: dict[int, Notification] = {}
        for inbox in (*self._delivery.inboxes, *self._delivery.detached):
            for notification in inbox.queue:
                notification._holders -= id(notification) in unread  # several inboxes become one holder
                unread[id(notification)] = notification
            inbox.queue.clear()
            inbox.head = None
        # Notifications from an ended session go first, because the new session restarts the positions.
        current = self._delivery.positions
        wide.queue.extend(sorted(unread.values(), key=lambda one: (one._positions is current, one.position)))

    def scatter(self, wide: Inbox) -> None:
        """Undo `collect` for the client-wide stream, which is about to be closed."""
        delivery = self._delivery
        ended = {number: inbox for inbox, numbers in delivery.detached.items() for number in numbers}
        for notification in reversed(wide.queue):
            inboxes = {delivery.inbox_of(number) or ended.get(number) for number in notification.subscription_ids}
            for inbox in filter(None, inboxes):
                notification._holders += 1
                inbox.queue.appendleft(notification)

    def _move_queued(self, source: Inbox, numbers: Collection[int], target: Inbox) -> None:
        """Move these subscriptions' notifications from `source` to `target`, in position order."""
        staying = []
        merged = list(target.queue)
        known = set(map(id, merged))  # a notification for several subscriptions can be in both queues
        for notification in source.queue:
            ids = notification.subscription_ids
            if not source.numbers.isdisjoint(ids):
                staying.append(notification)
            else:
                notification._holders -= 1
            if id(notification) not in known and any(number in numbers for number in ids):
                notification._holders += 1
                merged.append(notification)
        target.queue.clear()
        target.queue.extend(sorted(merged, key=lambda one: one.position))
        source.queue.clear()
        source.queue.extend(staying)
        source.head = None  # so that the move does not count as reading
