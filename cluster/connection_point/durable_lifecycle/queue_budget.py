"""Keeps the durable queues within `durable.total_bytes`, at the expense of the queues that `cluster/quota.py` chooses.

A queue takes every notification, and the excess is removed at the end of the round. Only then do all recipients hold a
broadcast, which would otherwise count against the first of them in full.

Queues are ranked by their *cost*, in which each message is divided among its holders. Dropping a shared message from
one queue frees only a reference, so a queue pays in small steps, and is then ranked again. Queues with the same
messages thus take turns, and each loses about as much as must go.

The ranking is built when the limit is reached, and discarded when it is no longer needed. In between, a queue is
measured again when a part of it has changed. Its cost also changes when other queues release its messages, so all
queues are measured again in turn.
"""

from collections import Counter

from cluster.connection_point.clients.loss_log import LossLog
from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.durable.usage import SharedUsage, Shortage
from cluster.connection_point.state.table import ClientTable
from cluster.quota import Holding, Standing
from cluster.users.names import sharer_of
from cluster.wire.results import PUBLISHER_PREFIX

SETTING = "durable.total_bytes"
STEPS = 16
"""A queue pays at most this fraction at a time, and is measured again after a change of this fraction of its cost."""
MEASURED_PER_S = 256
CALM_S = 60
"""The ranking is discarded after this time within the limit, or once an eighth of the limit is free."""


class QueueBudget:
    """Makes the largest durable queues pay when all together exceed their limit."""

    def __init__(self, usage: SharedUsage, table: ClientTable, loss_log: LossLog) -> None:
        self.usage = usage
        self._table = table
        self._loss_log = loss_log
        self.paid: Counter[str] = Counter()
        """The notifications that each client has lost, until `LimitWatch` takes them."""
        self._drift: dict[int, int] = {}  # by session: the bytes that it has taken and released since it was measured
        self._turns: list[int] = []  # the sessions that have yet to be measured in turn
        self._calm_s = 0

    def enforce(self) -> None:
        """Drop notifications until the queues are within the limit, or else make publishers wait."""
        usage = self.usage
        if usage.messages.bytes > usage.limit:
            self._calm_s = 0
            if usage.shortage is None:
                usage.shortage = Shortage()
                self._drift = {}
                for number, session in self._table.sessions.items():
                    if session.durable is not None and session.durable.unsettled:
                        self._measure(usage.shortage, number)
            self._collect(usage.shortage)
        if (shortage := usage.shortage) is not None:
            shortage.is_exhausted = usage.messages.bytes > usage.limit
            if not shortage.is_exhausted:
                self._flush_waiting(shortage)

    def tick(self) -> None:
        """Call every second."""
        usage = self.usage
        usage.adjust()
        if (shortage := usage.shortage) is None:
            return
        self._flush_waiting(shortage)  # their shares may have grown
        self._calm_s += 1
        if self._calm_s > CALM_S or 8 * usage.messages.bytes < 7 * usage.limit:
            usage.shortage = None
            return
        self._rank_changed(shortage)
        self._turns = self._turns or shortage.holdings.holders()
        for number in self._turns[-MEASURED_PER_S:]:
            self._measure(shortage, abs(number))
        del self._turns[-MEASURED_PER_S:]

    def _flush_waiting(self, shortage: Shortage) -> None:
        while shortage.waiting:
            if (session := self._table.sessions.get(number := shortage.waiting.pop())) is not None:
                self._table.touched[number] = session

    # Paying -----------------------------------------------------------------------------------------------------------

    def _collect(self, shortage: Shortage) -> None:
        usage, holdings = self.usage, shortage.holdings
        lost: Counter[int] = Counter()  # by session
        while (excess := usage.messages.bytes - usage.limit) > 0:
            self._rank_changed(shortage)
            if (payer := holdings.payer(usage.limit)) is None:
                break
            holding, session = holdings[payer], self._table.sessions[abs(payer)].as_durable
            standing = _standing(session, is_paused=payer < 0)
            if standing is not holding.standing:  # its reader has returned or caught up
                holdings.set(payer, holding._replace(standing=standing))
            elif count := _pay(session, excess, is_paused=payer < 0):
                lost[session.number] += count
            else:  # it has only what is in flight or blocks, at least until it changes
                holdings.set(payer, holding._replace(standing=Standing.PROTECTED))
        for number, count in lost.items():
            self._report(number, count)

    def _report(self, number: int, count: int) -> None:
        session = self._table.touched[number] = self._table.sessions[number]  # the flush counts and sends the drops
        self.paid[session.client_id] += count
        reason = f"its queue is among the largest, and has lost its oldest {count}"
        self._loss_log.add(f"messages dropped at {SETTING}", session.client_id, count, "", reason)

    # Ranking ----------------------------------------------------------------------------------------------------------

    def _rank_changed(self, shortage: Shortage) -> None:
        holdings = shortage.holdings
        while shortage.changed:
            number, size = shortage.changed.popitem()
            drift = self._drift[number] = self._drift.get(number, 0) + size
            session = self._table.sessions.get(number)
            costs = {one: holdings[one].amount for one in (number, -number) if one in holdings}
            if session is None or not costs or STEPS * drift >= min(costs.values()):
                self._measure(shortage, number)
            else:
                for holder, cost in costs.items():
                    _rank(shortage, holder, session.as_durable, cost)

    def _measure(self, shortage: Shortage, number: int) -> None:
        self._drift.pop(number, None)
        if (session := self._table.sessions.get(number)) is None:
            shortage.holdings.discard(number)
            shortage.holdings.discard(-number)
            return
        durable = session.as_durable
        _rank(shortage, number, durable, durable.queue.entries.cost())
        _rank(shortage, -number, durable, durable.paused.cost())


def _rank(shortage: Shortage, holder: int, session: DurableSession, cost: int) -> None:
    if not cost:
        shortage.holdings.discard(holder)
        return
    has_share = session.is_owned or session.client_id.startswith(PUBLISHER_PREFIX)  # a user, or the cluster's rules
    user = sharer_of(session.client_id) if has_share else ""
    shortage.holdings.set(holder, Holding(user, cost, _standing(session, is_paused=holder < 0)))


def _standing(session: DurableSession, *, is_paused: bool) -> Standing:
    if not session.residence.is_home:  # a move drops nothing
        return Standing.PROTECTED
    if is_paused or session.is_reader_away:
        return Standing.OFFLINE
    # A restricted subscriber cannot pay by waiting, so that nothing else would bound its queue.
    if session.keeps_up and (session.may_block or not session.usage.shared.is_far_over):
        return Standing.PROTECTED
    return Standing.BEHIND


def _pay(session: DurableSession, excess: int, *, is_paused: bool) -> int:
    """Drop one step from a session's queue or paused queue, and return the number of notifications."""
    before = session.unsettled
    if is_paused and session.unread is not None:
        session.unread.shrink(min(excess, session.paused.bytes // STEPS + 1))
    else:
        session.settlement.shrink(min(excess, session.queue.bytes // STEPS + 1))
    return before - session.unsettled
