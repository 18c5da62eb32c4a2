"""What one stream has yet to hand out, and what is known of how it is read."""

from __future__ import annotations

from collections import Counter, deque

from cluster.client.notification import Notification
from cluster.errors import KittiwakeError, PolicyError
from cluster.language.queue_policy import BLOCK, DISCONNECT, DROP_NEWEST, DROP_OLDEST, LATEST_PER_KEY, policy_of

UNREAD = "unread"
"""The drop reason for notifications of a `block` stream that is never read."""


class Inbox:
    """The notifications that one stream has yet to hand out.

    queue:     the notifications; the stream takes them from the left and calls `Delivery.took`.
    dropped:   how many notifications of this stream's subscriptions were dropped, by reason.
    numbers:   the subscriptions that the stream serves; kept by Delivery.
    policy, attribute: the name of their policy, and the attribute that latest_per_key goes by.
    aside:     the stream is set aside, as nobody reads it: it takes no credit from the others (`unread.py`).
    returned:  only in a durable session: notifications that are being given back to the broker; None when none are.
    head, idle, was_read: what `Unread` saw at its last look: the first notification in the queue, for how many looks
               it has been the same, and whether any notification was ever taken.
    overflows: the stream has stood still for `patience` looks, and now loses what it has no room for, whatever its
               policy.
    told:      the log has said that nobody reads the stream.
    failure:   why the broker has ended a subscription of the stream by itself; None while it goes on.
    """

    __slots__ = (
        *(
            "aside",
            "attribute",
            "closed",
            "dropped",
            "head",
            "idle",
            "failure",
            "numbers",
            "overflows",
            "patience",
            "policy",
        ),
        *("queue", "returned", "told", "was_read"),
    )

    def __init__(self, policy: str = BLOCK) -> None:
        self.queue: deque[Notification] = deque()
        self.dropped: Counter[str] = Counter()
        self.numbers: set[int] = set()
        self.closed = False
        try:
            parsed = policy_of(policy)
        except PolicyError:
            parsed = policy_of(BLOCK)  # the broker refuses it in a moment
        self.policy, self.attribute = parsed.name, parsed.attribute or ""
        self.aside = self.overflows = self.told = self.was_read = False
        self.failure: KittiwakeError | None = None
        self.returned: deque[Notification] | None = None
        self.head: Notification | None = None
        self.idle = self.patience = 0

    @property
    def lossy(self) -> bool:
        """Whether the policy allows notifications to be dropped."""
        return self.policy not in (BLOCK, DISCONNECT)

    def shed(self, most: int, totals: Counter[str]) -> None:
        """Drop what is over the limit in a stream that is set aside, after something has come for it."""
        queue = self.queue
        if len(queue) <= most or not (self.lossy or self.overflows):
            return
        if self.policy == DROP_NEWEST:
            while len(queue) > most:
                queue.pop()
                self._count(totals, DROP_NEWEST)
            return
        if self.policy == LATEST_PER_KEY:
            self._outdate(totals)
            most -= most // 4  # so that it is not gone through again with each that comes
        if len(queue) > most:
            reason = UNREAD if self.overflows else DROP_OLDEST
            while len(queue) > most:
                queue.popleft()
                self._count(totals, reason)
        self.head = queue[0]

    def _outdate(self, totals: Counter[str]) -> None:
        """Leave only the newest for each value of the attribute."""
        known: set[tuple[bool, object]] = set()
        kept: deque[Notification] = deque()
        for notification in reversed(self.queue):
            value = notification.attributes.get(self.attribute)
            key = (isinstance(value, bool), value)  # to Python True is 1
            if key in known:
                self._count(totals, LATEST_PER_KEY)
            else:
                known.add(key)
                kept.appendleft(notification)
        self.queue.clear()
        self.queue.extend(kept)

    def _count(self, totals: Counter[str], reason: str) -> None:
        self.dropped[reason] += 1
        totals[reason] += 1
