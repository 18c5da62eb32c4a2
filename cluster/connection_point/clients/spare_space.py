"""Lends space to full in-memory queues that would otherwise drop what their clients did not agree to lose.

A queue is short, because it normally makes its publishers wait. A queue that may not do so would lose most of a burst,
however soon its client catches up. It therefore grows up to a durable session's quota, and returns the space when it is
empty again. All such queues of a connection point share `flow.spare_bytes`, and each user has a share of that.

A clean MQTT session borrows only bytes: a few large messages would fill its queue, whereas it has space for thousands
of small ones.
"""

from typing import NamedTuple

from cluster.config import Config
from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.table import ClientTable
from cluster.quota import Quota

CHUNK_BYTES = 512
"""The memory that a queued batch takes beside its content. It dominates if readings arrive one by one."""


class _Loan(NamedTuple):
    user: str
    bytes: int


class SpareSpace:
    """The space that a connection point has lent to its sessions' queues."""

    def __init__(self, config: Config, clock: Clock, table: ClientTable) -> None:
        self._quota = config.durable
        self._clock = clock
        self._table = table
        self._pool = Quota(config.flow.spare_bytes)
        self._loans: dict[int, _Loan] = {}  # by session number
        self._collected_ms: int | None = None

    def lend(self, number: int, chunk: Chunk, is_blocking: bool) -> None:
        """Enlarge a session's queue by the batch with which it has exceeded its limit, if there is space.

        Args:
            is_blocking: Whether the client has asked for the policy `block`. Otherwise it prefers recent messages,
                unless it speaks MQTT, which has no way to ask.
        """
        session = self._table.sessions.get(number)
        if session is None or not (is_blocking or self._table.is_mqtt(session)):
            return
        outbox, user = session.outbox, session.permission.user
        messages = max(min(len(chunk), self._quota.queue_messages - outbox.message_limit), 0) if is_blocking else 0
        size = max(min(chunk.size, self._quota.queue_bytes - outbox.byte_limit), 0)
        is_short_of_messages = outbox.unsent()[0] > outbox.message_limit
        if not (messages if is_short_of_messages else size):
            return
        if not outbox.has_borrowed:
            self._collect(number)
        charge = chunk.size + CHUNK_BYTES
        if self._take(user, charge):
            self._loans[number] = _Loan(user, charge + self._loans.get(number, _Loan(user, 0)).bytes)
            outbox.extend(messages, size)

    def _take(self, user: str, size: int) -> bool:
        # Queues do not report that they are empty or gone, which would cost every session a call. So look for them
        # when space is short, at most once per tick.
        if self._pool.used + size > self._pool.limit and self._collected_ms != self._clock.now_ms:
            self._collected_ms = self._clock.now_ms
            sessions = self._table.sessions
            for number in [one for one in self._loans if one not in sessions or not sessions[one].outbox.has_borrowed]:
                self._collect(number)
        return self._pool.take(user, size)

    def _collect(self, number: int) -> None:
        if (loan := self._loans.pop(number, None)) is not None:
            self._pool.release(*loan)
