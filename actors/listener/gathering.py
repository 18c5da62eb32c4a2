"""Delays the small messages of many clients by a few milliseconds, so that the cluster handles them as one batch.

A batch causes seven wakeups in four processes, which cost about 0.5 ms of CPU time whether it holds one publication or
fifty. Devices send one reading at a time, so without this delay almost every reading would be a batch of its own.

A read is *sporadic* if it is small and its client was idle before it. Only sporadic reads are delayed, and only while
their rate is high. No latency is added in a quiet cluster, for a high-volume client, or for a client that sends its
next message as soon as it gets a reply.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import accumulate, islice

from cluster.messages import ClientBytes, ClientReads, Event

SMALL_BYTES = 2048
SILENT_US = 40_000
"""A client's small message is delayed for batching only if the client had been silent for at least this long."""
MANY_READS = 30
COUNTED_US = 100_000
"""Batching starts once idle clients together send MANY_READS small messages within this time (300 per second)."""
READS_PER_MS = 8
"""Maximum socket reads in a batch, per millisecond of batching delay. A larger batch takes too long to process."""
TURN_READS = 256
"""Maximum socket reads processed per event loop iteration, so that a burst from 10,000 devices neither stalls other
clients nor overflows a subscriber's queue.
"""
TURN_BYTES = 32 << 10
"""Maximum client bytes passed to the state machine per event loop iteration while socket reads are backlogged."""


class Gathering:
    """Passes client reads to the state machine, immediately or in batches, preserving each client's order."""

    def __init__(self, dispatch: Callable[[Event], None]) -> None:
        self._dispatch = dispatch
        self.wait_ms = 0
        """Maximum time that a client's bytes are delayed for batching. 0 disables batching."""
        self._waiting: dict[int, ClientBytes] = {}
        self._heard_us: dict[int, int] = {}
        """Time of each connection's last read."""
        self._timer: asyncio.Handle | None = None
        self._count = self._counted_from_us = 0
        self._is_busy = self._is_due = False

    def take(self, read: ClientBytes) -> None:
        """Pass a client's bytes to the state machine immediately, or keep them for the next batch."""
        connection, data, now_us = read
        silent_us = now_us - self._heard_us.get(connection, now_us)
        self._heard_us[connection] = now_us
        if connection in self._waiting:
            earlier = self._waiting[connection]
            if len(self._waiting) > TURN_READS and len(earlier.data) + len(data) <= SMALL_BYTES:
                # The state machine is overloaded. Merge the reads, because dispatching them singly costs more.
                self._waiting[connection] = ClientBytes(connection, earlier.data + data, now_us)
                return
            self._dispatch(self._waiting.pop(connection))
        if silent_us < SILENT_US or len(data) > SMALL_BYTES or not self.wait_ms or not self._count_sporadic(now_us):
            self._dispatch(read)
            return
        self._waiting[connection] = read
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self.wait_ms / 1000, self._dispatch_batch)
        elif len(self._waiting) >= min(READS_PER_MS * self.wait_ms, TURN_READS) and not self._is_due:
            self._timer.cancel()
            self._dispatch_soon()

    def _count_sporadic(self, now_us: int) -> bool:
        """Count a small read from a mostly idle client, and return whether such reads are frequent enough to batch."""
        self._count += 1
        in_time = 0 <= now_us - self._counted_from_us <= COUNTED_US
        if self._count >= MANY_READS or not in_time:
            self._is_busy, self._count, self._counted_from_us = in_time, 0, now_us
        return self._is_busy

    def _dispatch_soon(self) -> None:
        self._timer, self._is_due = asyncio.get_running_loop().call_soon(self._dispatch_batch), True

    def _dispatch_batch(self) -> None:
        """Dispatch the oldest waiting reads, and schedule the rest for the next loop iterations."""
        self._timer, self._is_due = None, False
        count = len(self._waiting)
        if count > TURN_READS:
            sizes = accumulate(len(read.data) for read in islice(self._waiting.values(), TURN_READS))
            count = sum(size <= TURN_BYTES for size in sizes)
        reads = list(map(self._waiting.pop, list(islice(self._waiting, count))))
        if reads:
            self._dispatch(ClientReads(reads))
        if self._waiting:
            self._dispatch_soon()

    def closed(self, connection: int) -> None:
        """Pass on any bytes of a closed connection that are still waiting for a batch, and drop its state."""
        self._heard_us.pop(connection, None)
        if connection in self._waiting:
            self._dispatch(self._waiting.pop(connection))
