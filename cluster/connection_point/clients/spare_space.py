"""Lends space to full in-memory queues that would otherwise drop what their clients did not agree to lose.

A queue is short, because it normally makes its publishers wait. A queue that may not do so would lose most of a burst,
however soon its client catches up. It therefore grows up to a durable session's quota, and returns the space when it is
empty again. All such queues of a connection point share `flow.spare_bytes`. Beyond that, the largest borrower gives
space back (`cluster/quota.py`), and drops its oldest messages. The queues that get the same batch share its payload in
memory, so it counts once.

A clean MQTT session borrows only bytes: a few large messages would fill its queue, whereas it has space for thousands
of small ones.
"""

from collections import Counter
from typing import NamedTuple

from cluster.config import Config
from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import decrement
from cluster.connection_point.state.table import ClientTable
from cluster.quota import Holding, Holdings, Standing

CHUNK_BYTES = 512
"""The memory that a queued batch takes beside its content. It dominates if readings arrive one by one."""


class _Payload(NamedTuple):
    """Identifies the payload object of a batch, without keeping it in memory."""

    address: int
    first_run: tuple[str, int, int]  # distinguishes it from an earlier object at the same address
    size: int


class _Loan(NamedTuple):
    """The space for one batch."""

    payload: _Payload
    own_bytes: int  # what it takes of the pool, besides the payload
    cost: int  # what it counts as in the ranking: less if other queues have borrowed for the same payload
    messages: int  # what it adds to the queue's limits
    size: int


class SpareSpace:
    """The space that a connection point has lent to its sessions' queues."""

    def __init__(self, config: Config, clock: Clock, table: ClientTable) -> None:
        self._quota = config.durable
        self._clock = clock
        self._table = table
        self.limit = config.flow.spare_bytes
        self.used = 0
        self._holdings = Holdings()  # by session number
        self._borrowers: Counter[_Payload] = Counter()  # the number of loans for each
        self.paid: Counter[str] = Counter()
        """The notifications that each client has lost by giving space back, until `LimitWatch` takes them."""
        self._loans: dict[int, list[_Loan]] = {}  # by session number; no list is empty
        self._collected_ms: int | None = None

    def lend(self, number: int, chunk: Chunk, is_blocking: bool) -> None:
        """Enlarge a session's queue by the batch with which it has exceeded its limit.

        Args:
            is_blocking: Whether the client has asked for the policy `block`. Otherwise it prefers recent messages,
                unless it speaks MQTT, which has no way to ask.
        """
        session = self._table.sessions.get(number)
        if (
            session is None
            or chunk.size + CHUNK_BYTES > self.limit
            or not (is_blocking or self._table.is_mqtt(session))
        ):
            return
        outbox = session.outbox
        messages = max(min(len(chunk), self._quota.queue_messages - outbox.message_limit), 0) if is_blocking else 0
        size = max(min(chunk.size, self._quota.queue_bytes - outbox.byte_limit), 0)
        is_short_of_messages = outbox.unsent()[0] > outbox.message_limit
        if not (messages if is_short_of_messages else size):
            return
        if not outbox.has_borrowed:
            self._collect(number)
        loan = self._new_loan(chunk, messages, size)
        held = self._holdings[number].amount if number in self._holdings else 0
        self._holdings.set(number, Holding(session.permission.user, held + loan.cost, Standing.BEHIND))
        self._loans.setdefault(number, []).append(loan)
        outbox.extend(messages, size)
        if self.used > self.limit:
            self._make_space()

    def _new_loan(self, chunk: Chunk, messages: int, size: int) -> _Loan:
        payload = _Payload(id(chunk.payload), chunk.runs[0], len(chunk.payload))
        own_bytes = chunk.size - payload.size + CHUNK_BYTES
        self.used += own_bytes + (0 if payload in self._borrowers else payload.size)
        self._borrowers[payload] += 1
        return _Loan(payload, own_bytes, own_bytes + payload.size // self._borrowers[payload], messages, size)

    def _end_loan(self, loan: _Loan) -> None:
        decrement(self._borrowers, loan.payload)
        self.used -= loan.own_bytes + (0 if loan.payload in self._borrowers else loan.payload.size)

    def _make_space(self) -> None:
        # Queues do not report that they are empty or gone, which would cost every session a call. So look for them
        # when space is short, at most once per tick.
        if self._collected_ms != self._clock.now_ms:
            self._collected_ms = self._clock.now_ms
            for number in [one for one in self._loans if self._has_returned(one)]:
                self._collect(number)
        while self.used > self.limit and (payer := self._holdings.payer(self.limit)) is not None:
            if self._has_returned(payer):
                self._collect(payer)
            else:
                self._recall_loan(payer)

    def _has_returned(self, number: int) -> bool:
        session = self._table.sessions.get(number)
        return session is None or not session.outbox.has_borrowed

    def _recall_loan(self, number: int) -> None:
        loan, holding = self._loans[number].pop(), self._holdings[number]
        self._end_loan(loan)
        if self._loans[number]:
            self._holdings.set(number, holding._replace(amount=holding.amount - loan.cost))
        else:
            self._collect(number)
        session = self._table.touched[number] = self._table.sessions[number]  # the flush counts and sends the drops
        if dropped := session.outbox.give_back(loan.messages, loan.size):
            self.paid[session.client_id] += dropped

    def _collect(self, number: int) -> None:
        for loan in self._loans.pop(number, ()):
            self._end_loan(loan)
        self._holdings.discard(number)
