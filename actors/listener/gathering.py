"""Gathers the small messages of many clients for a few milliseconds, so that they cross the layers as one batch.

A batch wakes four processes seven times, which takes about half a millisecond of processor time whether it holds one
publication or fifty. Devices send one reading at a time, so without gathering nearly each reading would be a batch.

A read is *sporadic* if it is small and its client was silent before it. Only sporadic reads wait, and only while there
are many. So there is no added delay in a quiet cluster, for a client that sends much, or for one that sends its next
message as soon as it has an answer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import accumulate, islice

from cluster.messages import ClientBytes, ClientReads, Event

SMALL_BYTES = 2048
SILENT_US = 40_000
"""A read is sporadic if it has at most SMALL_BYTES, and the client's last one was at least SILENT_US ago."""
MANY_READS = 30
COUNTED_US = 100_000
"""Sporadic reads are gathered while MANY_READS of them come within COUNTED_US: from 300 a second on."""
READS_PER_MS = 8
"""A batch is full with so many reads for each millisecond of the wait: a larger one takes too long in the layers."""
TURN_READS = 256
"""So many are handed on in one turn of the loop. If ten thousand devices send at the same moment, other clients are
served in between, and a subscriber gets the first readings before the last ones could overflow its queue."""
TURN_BYTES = 32 << 10
"""The same in bytes while more reads wait, as each may then hold several readings."""


class Gathering:
    """Hands the clients' bytes to the machine, each client's in their order.

    wait_ms:  how long a read may wait; 0 for not at all.
    _waiting: by connection, the read that waits. _heard_us: by connection, the time of its last read.
    _timer:   hands on the next batch. _is_due: it does so in the next turn.
    _count:   sporadic reads since _counted_from_us. _is_busy: the last MANY_READS came within COUNTED_US.
    """

    def __init__(self, dispatch: Callable[[Event], None]) -> None:
        self._dispatch = dispatch
        self.wait_ms = 0
        self._waiting: dict[int, ClientBytes] = {}
        self._heard_us: dict[int, int] = {}
        self._timer: asyncio.Handle | None = None
        self._count = self._counted_from_us = 0
        self._is_busy = self._is_due = False

    def take(self, read: ClientBytes) -> None:
        """Hand a read to the machine, at once or with the next batch."""
        connection, data, now_us = read
        silent_us = now_us - self._heard_us.get(connection, now_us)
        self._heard_us[connection] = now_us
        if connection in self._waiting:
            earlier = self._waiting[connection]
            if len(self._waiting) > TURN_READS and len(earlier.data) + len(data) <= SMALL_BYTES:
                # The machine is behind. To hand reads on one by one would cost it more, just when it has no time.
                self._waiting[connection] = ClientBytes(connection, earlier.data + data, now_us)
                return
            self._dispatch(self._waiting.pop(connection))
        if silent_us < SILENT_US or len(data) > SMALL_BYTES or not self.wait_ms or not self._count_sporadic(now_us):
            self._dispatch(read)
            return
        self._waiting[connection] = read
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self.wait_ms / 1000, self._hand_on)
        elif len(self._waiting) >= min(READS_PER_MS * self.wait_ms, TURN_READS) and not self._is_due:
            self._timer.cancel()
            self._hand_on_soon()

    def _count_sporadic(self, now_us: int) -> bool:
        """Count a sporadic read; return whether there are many."""
        self._count += 1
        in_time = 0 <= now_us - self._counted_from_us <= COUNTED_US
        if self._count >= MANY_READS or not in_time:
            self._is_busy, self._count, self._counted_from_us = in_time, 0, now_us
        return self._is_busy

    def _hand_on_soon(self) -> None:
        self._timer, self._is_due = asyncio.get_running_loop().call_soon(self._hand_on), True

    def _hand_on(self) -> None:
        """Hand on the reads that have waited longest; the others follow in the next turns."""
        self._timer, self._is_due = None, False
        count = len(self._waiting)
        if count > TURN_READS:
            sizes = accumulate(len(read.data) for read in islice(self._waiting.values(), TURN_READS))
            count = sum(size <= TURN_BYTES for size in sizes)
        reads = list(map(self._waiting.pop, list(islice(self._waiting, count))))
        if reads:
            self._dispatch(ClientReads(reads))
        if self._waiting:
            self._hand_on_soon()

    def closed(self, connection: int) -> None:
        """Hand on what waits of a connection that has ended, and forget it."""
        self._heard_us.pop(connection, None)
        if connection in self._waiting:
            self._dispatch(self._waiting.pop(connection))
