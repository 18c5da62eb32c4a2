"""Decides whether a subscriber's backlog is its own fault or the broker's, and so whether it may lose messages.

A subscriber gets one window of notifications per round trip. Part of that trip is its *own time*: the network, and its
handling of the notifications. The rest is the broker's: the wait until the acknowledgements are read, their commit, and
a move of the session. The side that takes more than half of the trip is the limit. `SessionQueue.is_prompt` has the
result:

    state    the queue                                                       is left
    prompt   drops nothing; above half of its limit, its publishers wait     when the debt reaches GRACE_US
    slow     applies the subscription's policy, and delays nobody for that   when the debt is paid

The *debt* is the own time beyond half of the elapsed time. A subscriber begins as prompt, because a burst can fill its
queue before anything is measured. One that has stopped thus delays publishers for at most twice GRACE_US, and only if
half of its queue fills that fast. A tiny window is always slow, because its round trips would occupy the broker.

The own time is measured as TCP measures a round trip, for one window at a time. The shell cannot know when an
acknowledgement has arrived, so the whole time for which it may have been unread counts as the broker's. In a saturated
process, a slow subscriber can therefore seem prompt. Its publishers then wait, the process gets idle time, and the
measurement becomes exact. Each such mistake doubles the debt, so that the next one comes later.

Only the publishers that a subscriber receives wait for it. Their acknowledgements are withheld, and in a busy process
they also miss their turns in the backlog (`received_publishers.py`). The time of those turns goes to the subscriber,
not to the other publishers. A *narrow* subscriber, whose window is below AMPLE_WINDOW, is limited by its round trip and
not by the CPU. Its publishers miss no turn, and it gets less of their time. The shell also shortens its trip, by
reading its acknowledgements between the steps of a batch.
"""

from collections.abc import Collection
from operator import itemgetter
from typing import NamedTuple

from cluster.config import Config
from cluster.connection_point.delivery.received_publishers import ReceivedPublishers
from cluster.connection_point.delivery.run_tokens import RunTokens, Token
from cluster.connection_point.durable.settlement import Reader
from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.queue.interface import WINDOW_MIN
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.lag import Lag, Trip
from cluster.connection_point.state.records import Connection, Session
from cluster.connection_point.state.table import ClientTable
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.messages.ids import SESSION_MASK
from cluster.mqtt.exchanges import WindowUse

GRACE_US, DEBT_US_MAX = 100_000, 5_000_000
MISTAKE_US = 2_000_000
"""A subscriber that is slow again within this time was taken for prompt by mistake."""
STUCK_US = 5_000_000
"""A subscriber that acknowledges nothing for this long is slow, whatever the cause.

This ends a deadlock in which a moving client waits for its own publications, which its full queue holds back.
"""
FORWARDER_US = 100_000
"""The time that a busy connection point is assumed to add to each round trip of a client that it forwards."""
RETURN_MS = 10_000
"""How long after its disconnection a session that has moved is taken to be reconnecting."""
AMPLE_WINDOW = 100
"""A smaller window makes delivery much dearer. It counts as tiny in a role that sets `stall_ms` to 0."""
PROVEN_US, QUEUED_WINDOWS, QUEUED_MIN = 3 * GRACE_US, 4, 512
"""After this time, a backlog's limit is this many windows. They keep the subscriber busy, and more only add latency."""
CATCH_UP = 4
"""A subscriber with an older backlog gets one of this many notifications from it, before its publishers wait."""
HURRIED_MAX = 16
"""The most narrow subscribers that the shell reads between steps. Each costs a system call per step."""

_publisher = itemgetter(0)


class _Window(NamedTuple):
    acknowledged: int  # the client's total
    in_flight: int
    size: int
    fill: float  # the fraction of it that waits for the client
    answers: int = 1  # how often in a round trip the broker must read it


class PromptSubscribers:
    """Keeps the queues of prompt subscribers from dropping, and makes their publishers wait instead."""

    def __init__(self, config: Config, clock: Clock, table: ClientTable, tokens: RunTokens) -> None:
        self._config = config
        self._clock = clock
        self._table = table
        self._tokens = tokens
        self.holding: dict[int, Session] = {}
        """The sessions, by number, for which publishers have waited since the last tick."""
        self.awaited: dict[int, Session] = {}
        """The sessions with a `lag`, by connection. The shell times its turns for them, and reads them first."""
        self.hurried: list[int] = []
        """The connections of narrow subscribers for which publishers wait. The shell reads them between steps."""
        self.received = ReceivedPublishers(clock, table)

    def unhindered(self, connections: Collection[int]) -> Collection[int]:
        """Return those of the backlog's connections that may have their turn, in their order."""
        return self.received.without(connections, self._behind()) if self.holding else connections

    def hindered_publishers(self) -> int:
        """Return for how many local publishers the subscriber that holds the most is owed the time.

        A narrow subscriber's publishers count half, because it leaves a part of that time unused.
        """
        if not self.holding:
            return 0
        return max(self.received.most(self._behind()), self.received.most(self._behind(narrow=True)) // 2)

    def _behind(self, *, narrow: bool = False) -> list[int]:
        """Return the sessions that make publishers wait because the process has too little time for them."""
        holding = self.holding.items() if self._clock.is_busy else ()
        return [at for at, one in holding if one.lag and one.lag.holds and is_narrow(one) == narrow]

    def hold(self, session: Session, chunk: Chunk | None, tokens: list[Token], runs: list[int]) -> None:
        """Make the publishers of the newest notifications wait, if a prompt subscriber's queue is too long.

        Args:
            chunk: The notifications that have just been queued, or None if the runs are duplicates.
        """
        if not session.queue.is_prompt:
            return
        number, excess = session.key & SESSION_MASK, self._excess(session)
        if excess > 0 and (session.connection is not None or self._is_moving(session)):
            lag = session.lag or self._watch(session, 0 if chunk is None else len(chunk))
            if excess > lag.older:
                position = _sent(session) + session.queue.unsent()[0]
                self._tokens.hold_until_sent(lag, position, [tokens[run] for run in runs])
                self.holding[number] = session
                self.received.watch(number)
        if number in self.received.records and chunk is not None:
            self.received.add(number, map(_publisher, chunk.runs))

    def observe(self, session: Session) -> None:
        """Measure a session that has been sent all that it can take, and release the publishers that may go on."""
        queue, lag, connection = session.queue, session.lag, self._table.connection_of(session)
        if lag is None:
            # With credit left, the notifications wait only for the disk.
            if not queue.is_prompt or connection is None or (queue.has_credit() and connection.full_ms is None):
                return
            lag = self._watch(session, 0)
        elif not queue.unsent()[0] or (connection is None and not self._is_moving(session)):
            self._forget(session, lag)
            return
        elif lag.connection != session.connection:
            lag = self._watch(session, 0)
        window, now_us = _window(session, connection), self._clock.round_us
        progress, lag.acknowledged = max(window.acknowledged - lag.acknowledged, 0), window.acknowledged
        if progress:
            lag.progress_us = now_us
        self._measure(lag, window, connection)
        smallest = AMPLE_WINDOW if session.permission.limits.stall_ms == 0 else WINDOW_MIN
        if window.size < smallest or now_us - lag.progress_us > STUCK_US:
            lag.debt_us = max(lag.debt_us, GRACE_US)
        elif now_us - lag.began_us > PROVEN_US and connection is not None and lag.window != window.size:
            self._prove(session, lag, window.size)
        self._decide(session, lag)
        excess = self._excess(session)
        lag.older = max(min(lag.older - progress / CATCH_UP, excess), 0)
        if queue.is_prompt and excess > lag.older:
            self._tokens.release_sent(lag, _sent(session) + queue.unsent()[0] - excess + lag.older)
        else:
            self._tokens.release_sent(lag)

    def excuse(self, session: Session) -> None:
        """Record that a session has waited for the broker until now, so that it could acknowledge nothing."""
        if session.lag is not None:
            session.lag.progress_us = self._clock.round_us

    def tick(self) -> None:
        """Let the next flush observe the sessions that hold publishers, also if their clients are silent."""
        sessions = self._table.sessions
        narrow = [one.connection for one in self.holding.values() if one.connection is not None and is_narrow(one)]
        self.hurried[:] = narrow[:HURRIED_MAX]
        if self.received.records:
            self.received.tick()
        self.holding = {at: one for at, one in self.holding.items() if one.lag and one.lag.holds and at in sessions}
        self._table.touched |= self.holding

    def deadline_ms(self) -> Deadline:
        return soon_if(self.holding or self.hurried)

    def disconnected(self, connection: Connection) -> None:
        self.awaited.pop(connection.number, None)

    def _watch(self, session: Session, newer: int) -> Lag:
        """Begin to measure a session's connection. Publishers wait only for the `newer` last notifications."""
        former, now_us = session.lag, self._clock.round_us
        acknowledged = _window(session, self._table.connection_of(session)).acknowledged
        lag = session.lag = Lag(session.connection, acknowledged, now_us, now_us, now_us)
        # A queue in memory has an older backlog only beyond its limit, where publishers must wait anyway.
        lag.older = 0 if session.durable is None else max(self._excess(session) - newer, 0)
        if former is not None:
            self._tokens.release_sent(former)
        if session.connection is not None:
            self.awaited[session.connection] = session
        return lag

    def _forget(self, session: Session, lag: Lag) -> None:
        self._tokens.release_sent(lag)
        self.awaited.pop(lag.connection or 0, None)
        session.lag, session.queue.is_prompt = None, True

    def _prove(self, session: Session, lag: Lag, window: int) -> None:
        """Lower the limit of a backlog that has lasted to a few windows."""
        former_excess = max(self._excess(session), 0)
        lag.window = window
        if is_narrow(session):  # it needs seconds for the difference, in which its publishers would stand still
            lag.older += max(self._excess(session) - former_excess, 0)

    def _measure(self, lag: Lag, window: _Window, connection: Connection | None) -> None:
        """Add the own time since the last call to the debt, and time the next window once the last is acknowledged."""
        now_us = self._clock.round_us
        debt_us = lag.debt_us - (now_us - lag.observed_us) / 2
        is_full = connection is not None and connection.full_ms is not None
        if (trip := lag.trip) is not None:
            unread_us = self._clock.turn_us + FORWARDER_US * (connection is not None and connection.has_busy_forwarder)
            own_us = max(now_us - window.answers * unread_us - trip.counted_us, 0)
            trip.counted_us += own_us
            debt_us += lag.fill * own_us
            if lag.acknowledged >= trip.upto and not is_full:
                lag.trip = None
        lag.fill = 1 if is_full else window.fill
        if lag.trip is None and lag.fill:
            lag.trip = Trip(lag.acknowledged + window.in_flight, now_us)
            lag.time_round_trip(now_us)
        lag.debt_us, lag.observed_us = min(max(debt_us, 0), max(lag.penalty_us, GRACE_US)), now_us

    def _decide(self, session: Session, lag: Lag) -> None:
        queue, now_us = session.queue, self._clock.round_us
        if queue.is_prompt and lag.debt_us >= GRACE_US:
            was_mistake = lag.penalty_us and now_us - lag.prompt_us < MISTAKE_US
            lag.debt_us = lag.penalty_us = min(2 * lag.penalty_us, DEBT_US_MAX) if was_mistake else GRACE_US
            queue.is_prompt = False
            queue.trim()
        elif not queue.is_prompt and not lag.debt_us:
            queue.is_prompt, lag.prompt_us = True, now_us
            lag.older = max(self._excess(session), 0)

    def _excess(self, session: Session) -> int:
        """Return how many unsent notifications are beyond half of the queue's limit, in number or in size."""
        flow, quota = self._config.flow, self._config.durable
        if session.durable is None:
            messages, size = flow.queue_messages, flow.queue_bytes
        elif session.connection is None:  # it is moving, and may use its quota meanwhile
            messages, size = quota.queue_messages, quota.queue_bytes
        else:
            messages, size = min(flow.queue_messages, quota.queue_messages), min(flow.queue_bytes, quota.queue_bytes)
        if session.lag is not None and session.lag.window:
            messages = min(messages, max(QUEUED_WINDOWS * session.lag.window, QUEUED_MIN))
        unsent, unsent_bytes = session.queue.unsent()
        # One always fits, or the publisher of a large file would wait until the last of a fleet has had its turn.
        return unsent - max(min(messages, size * unsent // (unsent_bytes or 1)) // 2, min(unsent, 1))

    def _is_moving(self, session: Session) -> bool:
        """Return whether a session lacks its connection because the broker moves it."""
        durable = session.durable
        if durable is None or durable.marks is None or durable.progress.has_had_connection:
            return False
        if durable.settlement.reader is Reader.EXPECTED:  # its policy makes the publishers wait
            return False
        return durable.detached_ms is None or self._clock.now_ms - durable.detached_ms < RETURN_MS


def is_narrow(session: Session) -> bool:
    """Return whether a subscriber has a lasting backlog, and a window so small that its round trip is the limit."""
    return session.lag is not None and 0 < session.lag.window < AMPLE_WINDOW


def _sent(session: Session) -> int:
    return session.outbox.taken + session.traffic.durable_sent


def _window(session: Session, connection: Connection | None) -> _Window:
    if connection is None:
        return _Window(0, 0, AMPLE_WINDOW, 0)
    use = WindowUse() if connection.endpoint.mqtt is None else connection.endpoint.mqtt.window_use()
    if session.durable is None:
        flight = session.outbox.flight
        acknowledged, in_flight, size = flight.consumed, flight.sent - flight.consumed, flight.window
        if use.reached_maximum:  # a clean session's endpoint applies it
            in_flight = size = use.reached_maximum
        usable = size if flight.credit else in_flight  # the limit in bytes may be reached first
    else:
        progress = session.durable.progress
        in_flight, size, usable = len(progress.flight), progress.window, progress.usable_window
        acknowledged = _sent(session) - in_flight
    # The broker takes no acknowledgements from a connection that it has suspended.
    fill = max(in_flight - use.unwritten, 0) / max(usable, in_flight, 1) if connection.suspended_ms is None else 0
    return _Window(acknowledged, in_flight, size, fill, use.answers)
