"""Decides when a durable session's queue makes publishers wait.

A publisher waits until the queue *admits* the last of its notifications that can block. That depends on the reader:

    reader      a notification is admitted
    connected   when it and the unsent ones before it are within `flow.queue_messages` and `flow.queue_bytes`
    expected    when the whole queue is within its quota
    away        at once; the quota drops the oldest instead

Only a `block` subscription's notifications can block, except at the limit for all sessions (`usage.py`). If no queue
can drop for that limit, the large ones admit a notification only once they have sent it.
"""

from cluster.connection_point.durable.delivery_progress import DeliveryProgress
from cluster.connection_point.durable.entries import Envelope
from cluster.connection_point.durable.queue import UnsettledQueue
from cluster.connection_point.durable.settlement import Reader, Settlement
from cluster.connection_point.queue.residence import Residence


class Backpressure:
    __slots__ = ("_progress", "_queue", "_residence", "_settlement")

    def __init__(
        self, queue: UnsettledQueue, progress: DeliveryProgress, settlement: Settlement, residence: Residence
    ) -> None:
        self._queue = queue
        self._progress = progress
        self._settlement = settlement
        self._residence = residence

    def last_blocking(self, positions: range, envelopes: list[Envelope]) -> int:
        """Return the last of these new positions for which a publisher may have to wait, or 0 if there is none."""
        settlement, queue, flow = self._settlement, self._queue, self._progress.flow
        if settlement.reader is Reader.AWAY:
            return 0
        is_short = queue.entries.count < flow.queue_messages and queue.bytes <= flow.queue_bytes
        if is_short and settlement.reader is Reader.CONNECTED and queue.usage.shared.shortage is None:
            return 0
        examined = None
        for position, envelope in zip(reversed(positions), reversed(envelopes), strict=True):
            if envelope is not examined and settlement.blocks((examined := envelope).numbers):
                return position
        return 0

    def admits(self, position: int) -> bool:
        """Return whether the publishers of the notifications up to this position may go on."""
        reader, queue = self._settlement.reader, self._queue
        if not position or reader is Reader.AWAY or not self._settlement.may_block:
            return True
        if queue.usage.shared.shortage is not None and self._waits_for_shared_limit(position):
            return False
        if reader is Reader.EXPECTED:
            return not queue.is_over_quota
        flow = self._progress.flow
        return self._unsent_fit(position, flow.queue_messages, flow.queue_bytes)

    def _waits_for_shared_limit(self, position: int) -> bool:
        queue, progress = self._queue, self._progress
        if self._residence.is_in_transit or not queue.usage.holds_publishers():
            return False
        # A client may acknowledge only after its own publication is acknowledged. So waiting for what it has been sent
        # could deadlock two clients that answer each other, and is the last resort.
        waits_until_sent = progress.is_connected and not queue.usage.shared.is_far_over
        head = progress.next_to_send() if waits_until_sent else queue.entries.oldest
        return head is not None and head.position <= position

    def _unsent_fit(self, last: int, most: int, most_bytes: int) -> bool:
        """Return whether the notifications from the next one to send up to position `last` are within both limits."""
        queue = self._queue
        if queue.entries.count <= most and queue.bytes <= most_bytes:
            return True
        head = self._progress.next_to_send()
        return head is None or queue.entries.fit(head.position, last, most, most_bytes)

    def space(self) -> int:
        """Return how many notifications can be added before the queue is half-way to dropping or blocking."""
        queue, progress, flow = self._queue, self._progress, self._progress.flow
        if not queue.half_empty:
            return 0
        if not progress.is_connected:
            return queue.space_to_half
        if not self._unsent_fit(queue.next, len(queue), (flow.queue_bytes - 1) // 2):
            return 0
        unsent = len(queue) - len(progress.flight)
        return min(queue.space_to_half, (flow.queue_messages + 1) // 2 - unsent)
