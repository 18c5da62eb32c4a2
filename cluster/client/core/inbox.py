"""The notification queue of one stream."""

from collections import Counter, deque

from cluster.client.core.notification import Notification
from cluster.errors import KittiwakeError, PolicyError
from cluster.language.queue_policy import BLOCK, DISCONNECT, DROP_NEWEST, DROP_OLDEST, LATEST_PER_KEY, policy_of

UNREAD = "unread"
"""The drop reason for notifications that overflow an unread stream with the policy `block`."""


class Inbox:
    """One stream's queue of unread notifications, and the state used to detect that it is not being read.

    Attributes:
        queue: The stream pops notifications from the left and passes them to `Delivery.took` or `Unsettled.hand`.
        fetched: Notifications that a blocking stream has moved out of `queue`. Its reader's thread pops them.
        dropped: The number of dropped notifications, by reason.
        skipped: The number of readings that the rules of the stream's subscriptions have skipped, by reason.
        numbers: The stream's subscription numbers, maintained by `Delivery`.
        is_wide: Whether it receives the notifications of all subscriptions.
        attribute: The key attribute of a `latest_per_key` policy.
        aside: Whether the stream is set aside as unread, and so uses no shared credit (`unread.py`).
        claim: Marks the durable notifications that this stream has taken. The inbox itself would form a cycle.
        is_returning: Whether durable notifications of the stream are being given back to the broker.
        head: The value of `first` at the last inspection.
        idle: The number of inspections for which `head` has not changed.
        was_read: Whether an inspection has ever seen the stream make progress.
        overflows: Whether the stream was idle for `idle_limit` inspections, and now drops regardless of its policy.
        is_abandoned: Whether the application has no reference to the stream any more.
        failure: Why the broker ended one of the stream's subscriptions, or None.
    """

    __slots__ = (
        *("aside", "attribute", "closed", "dropped", "head", "idle", "failure", "numbers", "overflows", "idle_limit"),
        "claim",
        *("fetched", "is_abandoned", "is_returning", "is_wide", "policy", "queue", "skipped", "warned", "was_read"),
    )

    def __init__(self, policy: str = BLOCK) -> None:
        self.queue: deque[Notification] = deque()
        self.fetched: deque[Notification] = deque()
        self.dropped: Counter[str] = Counter()
        self.skipped: Counter[str] = Counter()
        self.numbers: set[int] = set()
        self.claim = object()
        self.closed = self.is_abandoned = self.is_returning = self.is_wide = False
        try:
            parsed = policy_of(policy)
        except PolicyError:
            parsed = policy_of(BLOCK)  # the broker will refuse the subscription
        self.policy, self.attribute = parsed.name, parsed.attribute or ""
        self.aside = self.overflows = self.warned = self.was_read = False
        self.failure: KittiwakeError | None = None
        self.head: Notification | None = None
        self.idle = self.idle_limit = 0

    @property
    def first(self) -> Notification | None:
        """The notification that the application reads next."""
        try:
            return self.fetched[0]
        except IndexError:  # testing the length first would race with the reader's thread
            return self.queue[0] if self.queue else None

    @property
    def end(self) -> KittiwakeError | None:
        """The `failure`, unless the notifications before it are being given back; see `Delivery.given_back`."""
        return None if self.is_returning else self.failure

    @property
    def lossy(self) -> bool:
        return self.policy not in (BLOCK, DISCONNECT)

    def clear(self) -> None:
        self.queue.clear()
        self.head = None  # so that this does not count as reading

    def shed(self, most: int, totals: Counter[str]) -> None:
        """Drop notifications until at most `most` are queued, if the overflow policy allows it.

        The drops are added to `totals`, by reason.
        """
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
            most -= most // 4  # leave headroom, so that the queue is not scanned on every arrival
        if len(queue) > most:
            reason = UNREAD if self.overflows else DROP_OLDEST
            while len(queue) > most:
                queue.popleft()
                self._count(totals, reason)
        self.head = self.first  # so that dropping does not count as reading

    def _outdate(self, totals: Counter[str]) -> None:
        """Keep only the newest notification for each value of the key attribute."""
        known: set[tuple[bool, object]] = set()
        kept: deque[Notification] = deque()
        for notification in reversed(self.queue):
            value = notification.attributes.get(self.attribute)
            key = (isinstance(value, bool), value)  # distinguishes True from 1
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
