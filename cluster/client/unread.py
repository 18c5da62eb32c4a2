"""Finds streams that nobody reads, so that they neither starve the others nor stop publishers.

All streams of a client share one credit: what lies unread in one of them, the others cannot use. A forgotten stream, or
a subscription that an earlier program has left, would take all of it in the end. So `Unread` looks at the streams from
time to time. When half of the credit lies unread, it chooses streams that have stood still, the fullest first, and has
them *set aside*:

    a durable session   the cluster keeps what they match on its disk, within the session's quota, as for a client that
                        is away, and what lies here unread goes back there. When the stream is read it all comes again.
                        A subscription with initial="valid" is first given all that is valid.
    any other           what lies in the stream, and what comes for it, uses no credit any more. It stays here, up to
                        KEPT_WINDOWS times the window; beyond that the subscription's policy decides (`shed`).

A slow reader is not a missing one. So a durable session's stream gets more time (LONG_LOOKS) if it has been read, or
while no other one is read. In any other session a stream that is the only one is never set aside: its policy decides
alone.

A stream with policy `block` that nobody reads cannot block for ever. Once it is full here, it holds publishers up until
it has stood still for FORGOTTEN_LOOKS, or LONG_LOOKS. From then on its oldest notifications are dropped, counted as
"unread", until somebody reads.
"""

from __future__ import annotations

from collections.abc import Collection

from cluster.client.delivery import Delivery
from cluster.client.inbox import Inbox
from cluster.language.queue_policy import DISCONNECT

LOOK_S = 0.1
"""Time between two looks, about."""
QUIET_LOOKS = 5
"""A stream that has stood still for so many looks counts as one that nobody reads."""
LONG_LOOKS = 100
"""The same for a stream that has been read, or while no other one is read."""
FORGOTTEN_LOOKS = 30
"""For so many looks a full stream that was never read may hold publishers up, while others are read."""


class Unread:
    """Looks after the streams of one client."""

    def __init__(self, delivery: Delivery) -> None:
        self._delivery = delivery

    def look(self, waiting: Collection[Inbox]) -> list[Inbox]:
        """Return the streams to set aside now. In a session that is not durable this has set them aside already.

        waiting: the streams that somebody waits for.
        """
        delivery = self._delivery
        crowded = delivery.crowded
        if delivery.wide is not None or not (crowded or delivery.set_aside_any):
            return []
        inboxes = delivery.inboxes
        for inbox in inboxes:
            self._note(inbox)
        if delivery.positions is not None:
            return self._of_session(inboxes, waiting) if crowded else []
        reading = any(inbox.was_read or inbox in waiting for inbox in inboxes)
        for inbox in inboxes:
            inbox.patience = FORGOTTEN_LOOKS if reading and not inbox.was_read else LONG_LOOKS
            if inbox.aside:
                self._look_after(inbox)
        return self._set_aside(inboxes) if crowded and len(inboxes) > 1 else []

    def _note(self, inbox: Inbox) -> None:
        head = inbox.queue[0] if inbox.queue else None
        if head is not None and head is inbox.head:
            inbox.idle += 1
            return
        inbox.was_read = inbox.was_read or inbox.head is not None
        inbox.head, inbox.idle, inbox.overflows = head, 0, False

    # A durable session -------------------------------------------------------------------------------------------

    def _of_session(self, inboxes: Collection[Inbox], waiting: Collection[Inbox]) -> list[Inbox]:
        """Return the stream of a durable session to set aside: one at a time.

        With each one the broker is told which of the same notifications the other streams have had.
        """
        for inbox in sorted(inboxes, key=lambda one: -len(one.queue)):
            others = any(one is not inbox and (one.was_read or one in waiting) for one in inboxes)
            patience = QUIET_LOOKS if others and not inbox.was_read else LONG_LOOKS
            if inbox.idle >= patience and not inbox.aside:
                return [inbox]
        return []

    # Any other ---------------------------------------------------------------------------------------------------

    def _set_aside(self, inboxes: Collection[Inbox]) -> list[Inbox]:
        chosen = []
        for inbox in sorted(inboxes, key=lambda one: -len(one.queue)):
            if not self._delivery.crowded:
                break
            if inbox.idle >= QUIET_LOOKS and not inbox.aside and not self._holds(inbox):
                self._delivery.set_aside(inbox)
                chosen.append(inbox)
        return chosen

    def _holds(self, inbox: Inbox) -> bool:
        """Return whether the stream is full, and its policy wants publishers to wait for it."""
        if len(inbox.queue) < self._delivery.buffer_limit or inbox.lossy:
            return False
        if inbox.policy == DISCONNECT:
            return True
        inbox.overflows = inbox.idle >= inbox.patience
        return not inbox.overflows

    def _look_after(self, inbox: Inbox) -> None:
        """Undo setting a stream aside if it is read again, or so full that publishers are to wait for it."""
        emptied = inbox.idle == 0 and len(inbox.queue) <= self._delivery.full_window // 4
        if emptied or self._holds(inbox):
            self._delivery.share_again(inbox)
