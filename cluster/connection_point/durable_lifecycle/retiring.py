"""Finds out when a sink's retiring queue is *drained*: it has delivered all that its successors may have missed.

That is what was matched before they subscribed. A barrier brings it here, the subscriptions read what they have left
in the output, and the sink settles the queue up to there. After a restart or a move, these steps begin again.
"""

from collections import deque
from collections.abc import Callable

import msgspec

from cluster.connection_point.journal import Journal
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.messages import COORDINATOR_PEER, ChangeSessions, Explained, Send

SKEW_US = 60_000_000
"""How far a subscription that stays behind must read past the barrier, because rows have other machines' times."""
BARRIERS_KEPT = 1024


class SinkBarriers:
    """Answers `Admin._sink_barrier`. The sink polls, because a barrier can take longer than a request may."""

    def __init__(self, journal: Journal, out: Output, after_barrier: Callable[[Callable[[], None]], None]) -> None:
        self._journal = journal
        self._out = out
        self._after_barrier = after_barrier
        self._passed: deque[str] = deque(maxlen=BARRIERS_KEPT)

    def answer(self, request: ChangeSessions, recovery_epoch: int) -> None:
        name = msgspec.json.decode(request.arguments, type=str)
        has_passed = not name or name in self._passed
        if not has_passed:
            self._after_barrier(lambda: self._passed.append(name))
        document = msgspec.json.encode({"has_passed": has_passed, "recovery_epoch": recovery_epoch})
        self._journal.then(lambda: self._out.append(Send(COORDINATOR_PEER, Explained(request.question, document))))


class RetiringQueue:
    def __init__(self, session: Session, clock: Clock, after_barrier: Callable[[Callable[[], None]], None]) -> None:
        self._session = session
        self._clock = clock
        self._after_barrier = after_barrier
        self._barrier_us: int | None = None
        self._end: int | None = None  # the first position that need not be delivered

    def advance(self) -> bool:
        """Take the next step, and return whether the queue is drained."""
        durable = self._session.as_durable
        if self._barrier_us is None:
            self._after_barrier(self._pass_barrier)  # asked again each time, because a recovery drops the request
            return False
        behind = [one for one in self._session.subscriptions.replays.values() if one.is_behind and one.failure is None]
        if durable.paused.entries or durable.residence.is_cut:  # its notifications will get other positions
            self._end = None
        elif self._end is None and all(one.cursor.time_us > self._barrier_us + SKEW_US for one in behind):
            self._end = durable.queue.next
        return self._end is not None and next(iter(durable.queue.entries), self._end) >= self._end

    def _pass_barrier(self) -> None:
        self._barrier_us = self._barrier_us or self._clock.time_us
