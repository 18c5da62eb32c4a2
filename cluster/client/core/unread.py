"""Detect unread streams, so that they neither starve the client's other streams nor block publishers.

All streams of a client share one receive window, which a forgotten stream would eventually fill. `Unread` inspects the
streams periodically. When unread notifications use half the window, it sets idle streams aside, fullest first:

    durable session   The broker keeps the stream's notifications on disk, within the session's quota, and the client
                      returns those it has buffered. All are redelivered once the stream is read. A subscription with
                      initial="valid" first receives all its retained messages.
    other sessions    The stream's notifications stop using the window. The client buffers up to KEPT_WINDOWS windows
                      of them, and then applies the subscription's policy (`Inbox.shed`).

To tolerate slow readers, a durable stream gets more time (LONG_LOOKS) if it has ever been read, or if no other stream
is being read. In other sessions, a client's only stream is set aside only when it is abandoned, or when the broker
disconnects the client as slow.

A full, unread stream with the policy `block` blocks publishers for at most FORGOTTEN_LOOKS or LONG_LOOKS inspections.
After that, its oldest notifications are dropped and counted as "unread" until it is read again.
"""

from collections.abc import Collection

from cluster.client.core.delivery import Delivery
from cluster.client.core.inbox import Inbox
from cluster.language.queue_policy import BLOCK, DISCONNECT

QUIET_LOOKS = 5
"""A stream from which nothing is read during this many periodic checks counts as unread."""
LONG_LOOKS = 100
"""The longer idle timeout for a stream, in periodic checks.

It applies if the stream has been read before, or if no other stream is being read.
"""
FORGOTTEN_LOOKS = 30
"""How long a stream that was never read may block publishers, in periodic checks.

It applies when the stream's buffer is full and other streams are being read.
"""


class Unread:
    def __init__(self, delivery: Delivery) -> None:
        self._delivery = delivery
        self._acknowledged = 0  # `Positions.upto` at the last inspection

    def disconnected_as_slow(self) -> None:
        """Keep the unread streams of an ordinary session from blocking publishers again, until they are read."""
        delivery = self._delivery
        if delivery.positions is None:
            for inbox in delivery.inboxes if delivery.wide is None else [delivery.wide]:
                has_past = any(map(delivery.cursor_of, inbox.numbers))  # it blocks nobody, and must not drop
                if inbox.policy == BLOCK and inbox.first is not None and not inbox.aside and not has_past:
                    inbox.head, inbox.idle, inbox.overflows = inbox.first, LONG_LOOKS, True
                    delivery.set_aside(inbox)

    def look(self, waiting: Collection[Inbox]) -> list[Inbox]:
        """Detect the streams that the application is not reading, and return their inboxes.

        Unless the session is durable, they are also excluded from flow control.

        Args:
            waiting: The inboxes on which a reader is currently waiting.
        """
        delivery = self._delivery
        crowded = delivery.crowded
        wide = delivery.wide
        if (wide is not None and not wide.aside) or not (crowded or delivery.set_aside_any):
            return []
        inboxes = delivery.inboxes if wide is None else [wide]
        for inbox in inboxes:
            self._track_progress(inbox)
        if delivery.positions is not None:
            before, self._acknowledged = self._acknowledged, delivery.positions.upto
            if len(inboxes) == 1 and before != self._acknowledged:
                inboxes[0].idle = 0  # its reader works through a batch from `take`
            return self._choose_durable(inboxes, waiting) if crowded else []
        is_any_read = any(inbox.was_read or inbox in waiting for inbox in inboxes)
        for inbox in inboxes:
            inbox.idle_limit = FORGOTTEN_LOOKS if is_any_read and not inbox.was_read else LONG_LOOKS
            if inbox.aside:
                self._resume_if_needed(inbox)
        return (
            self._set_aside(inboxes)
            if crowded and (len(inboxes) > 1 or any(one.is_abandoned for one in inboxes))
            else []
        )

    def _track_progress(self, inbox: Inbox) -> None:
        """Count an inspection as idle if the same notification is still first in the queue."""
        head = inbox.first
        if head is not None and head is inbox.head:
            inbox.idle += 1
            return
        inbox.was_read = inbox.was_read or inbox.head is not None
        inbox.head, inbox.idle, inbox.overflows = head, 0, False

    # Durable sessions

    def _choose_durable(self, inboxes: Collection[Inbox], waiting: Collection[Inbox]) -> list[Inbox]:
        """Return at most one unread stream of a durable session, which the broker should pause.

        Each needs its own SetAside request, which lists the shared notifications that other streams have received.
        """
        for inbox in sorted(inboxes, key=lambda one: -len(one.queue)):
            is_other_read = any(one is not inbox and (one.was_read or one in waiting) for one in inboxes)
            idle_limit = QUIET_LOOKS if is_other_read and not inbox.was_read else LONG_LOOKS
            if inbox.idle >= idle_limit and not inbox.aside:
                return [inbox]
        return []

    # Other sessions

    def _set_aside(self, inboxes: Collection[Inbox]) -> list[Inbox]:
        chosen = []
        for inbox in sorted(inboxes, key=lambda one: -len(one.queue)):
            if not self._delivery.crowded:
                break
            if inbox.idle >= QUIET_LOOKS and not inbox.aside and not self._check_backpressure(inbox):
                self._delivery.set_aside(inbox)
                chosen.append(inbox)
        return chosen

    def _check_backpressure(self, inbox: Inbox) -> bool:
        """Return whether the stream's buffer is full and its policy requires backpressure. Updates `overflows`."""
        if inbox.is_abandoned:  # not closed: the program may read it later through `Client.notifications`
            inbox.overflows = True
            return False
        if len(inbox.queue) < self._delivery.buffer_limit or inbox.lossy:
            return False
        if inbox.policy == DISCONNECT:
            return True
        inbox.overflows = inbox.idle >= inbox.idle_limit
        return not inbox.overflows

    def _resume_if_needed(self, inbox: Inbox) -> None:
        """Re-enable flow control for a stream that is being read again, or that must apply backpressure."""
        emptied = inbox.idle == 0 and len(inbox.queue) <= self._delivery.full_window // 4
        if emptied or self._check_backpressure(inbox):
            self._delivery.share_again(inbox)
