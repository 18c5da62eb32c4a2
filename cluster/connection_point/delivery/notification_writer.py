"""Sends queued notifications to the clients, within each client's credit.

`prompt_subscribers.py` decides whether a client that falls behind is slow, and its queue what happens then: see
`queue/outbox.py` and `durable/`.

`write_budget.py` decides how much is sent in one round. The clients that it has made wait go first in the next one.

QoS 0 notifications for an MQTT client that keeps up skip the empty queue, once per round (`send_directly`). The limit
of one write per round lets a full socket report itself before the client is sent more.

Drops are counted at once but reported to the client in batches, because a frame per drop would cost as much as the
notification. A report is sent DROP_REPORT_MS after the previous one, or earlier if it must precede further
notifications, the answer to a subscription change, or the end of the connection.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain

from cluster.config import Config
from cluster.connection_point.clients.connections import Connections
from cluster.connection_point.clients.deletions import Deletions
from cluster.connection_point.clients.drop_reports import DropReports
from cluster.connection_point.delivery.initial_delivery import InitialDelivery
from cluster.connection_point.delivery.prompt_subscribers import PromptSubscribers
from cluster.connection_point.delivery.run_tokens import RunTokens
from cluster.connection_point.delivery.write_budget import SMALL_BYTES, WriteBudget
from cluster.connection_point.durable.batches import NotifyBatch
from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.queue.recent import Recent
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import Counters, count_drops
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Connection, Session
from cluster.connection_point.state.table import ClientTable
from cluster.helpers import fast_paths
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.messages import Again
from cluster.messages.ids import SESSION_MASK
from cluster.wire.frames import Bye

DROP_REPORT_MS = 100
"""The minimum interval between drop reports to a client that is sent nothing else."""
DIRECT_BYTES = 64 << 10
"""The maximum payload bytes that skip a client's queue in one round."""


class NotificationWriter:
    """Sends the queued notifications of the sessions whose queue or credit has changed."""

    def __init__(
        self,
        config: Config,
        clock: Clock,
        table: ClientTable,
        out: Output,
        counters: Counters,
        recent: Recent,
        drop_reports: DropReports,
        connections: Connections,
        tokens: RunTokens,
        initial_delivery: InitialDelivery,
        deletions: Deletions,
        prompt: PromptSubscribers,
        budget: WriteBudget,
    ) -> None:
        self._budget = budget
        self._prompt = prompt
        self._deletions = deletions
        self._flow = config.flow
        self._clock = clock
        self._table = table
        self._out = out
        self._counters = counters
        self._recent = recent
        self._drop_reports = drop_reports
        self._connections = connections
        self._tokens = tokens
        self._initial_delivery = initial_delivery
        self._unreported: dict[int, Session] = {}
        """The sessions, by number, whose drop report is being delayed."""
        self._sent_directly: dict[int | None, int] = {}
        """The payload bytes that `send_directly` has written to each connection in this round."""

    def send_directly(self, session: Session, chunk: Chunk) -> bool:
        """Try to write notifications straight to the client, bypassing its queue.

        Returns False if they must be queued instead. Only an MQTT client with an idle in-memory queue qualifies.
        """
        number, outbox = session.connection, session.outbox
        size = self._sent_directly.get(number, 0) + len(chunk.payload)
        if number is None or chunk.facts or size > DIRECT_BYTES or not fast_paths.ENABLED:
            return False
        connection = self._table.connections[number]
        if (
            not connection.is_mqtt
            or connection.traces
            or connection.hides_empties
            or connection.full_ms is not None
            or session.subscriptions.serving
            or not outbox.is_idle
            or (size > SMALL_BYTES and not self._budget.spend_ahead(connection, len(chunk), len(chunk.payload)))
            or not connection.endpoint.send_unacknowledged(chunk.payload, chunk.matches, chunk.numbers)
        ):
            return False
        count = len(chunk.run) >> 2  # `len(chunk)`, without the call
        self._sent_directly[number] = size
        self._counters["notifications"] += count
        self._counters["mqtt_messages"] += count
        self._recent.sent(session.key, outbox.flight.sent, [chunk])
        outbox.flight.bypass(count)
        return True

    def tick(self) -> None:
        """Mark the sessions whose delayed drop report is due, so that the next `flush` sends it."""
        self._budget.tick()
        for session in self._table.stalled.values() if self._budget.lines else ():
            if self._budget.is_waiting(session.connection):
                session.stalled_ms = None  # it is the broker that makes the publishers wait
        for number, session in list(self._unreported.items()):
            if self._table.sessions.get(number) is not session:
                del self._unreported[number]
            elif self._is_report_due(session):
                del self._unreported[number]
                self._table.touched[number] = session

    def deadline_ms(self) -> Deadline:
        return soon_if(self._unreported or (self._budget.lines and self._table.stalled))

    def _is_report_due(self, session: Session) -> bool:
        return session.drops_reported_ms is None or self._clock.now_ms - session.drops_reported_ms >= DROP_REPORT_MS

    def has_more(self) -> bool:
        """Return whether any session that has changed since the last `flush` has queued notifications."""
        return bool(self._table.touched) and any(session.queue.queued for session in self._table.touched.values())

    def flush(self) -> None:
        """Send the pending notifications and drop reports of every session that has changed since the last call."""
        self._sent_directly.clear()
        if not self._table.touched and not self._budget.lines:
            return
        touched, self._table.touched = self._table.touched, {}
        self._table.recounted.update(touched)
        self._flush_all(chain(self._turns(touched), touched.items()) if self._budget.lines else touched.items())
        if self._budget.lines and self._budget.end_round():
            self._out.append(Again())

    def _turns(self, touched: dict[int, Session]) -> Iterator[tuple[int, Session]]:
        """Yield the sessions whose wait for the budget is over, and remove them from `touched`."""
        for connection in self._budget.turns():
            if (session := connection.session) is not None:
                number = session.key & SESSION_MASK
                touched.pop(number, None)
                self._table.recounted.add(number)
                self._prompt.excuse(session)
                yield number, session

    def _flush_all(self, sessions: Iterable[tuple[int, Session]]) -> None:
        for number, session in sessions:
            subscriptions = session.subscriptions
            if subscriptions.closed_now:
                # Purge the queue once per round rather than per subscription: a client may close thousands.
                subscriptions.closed_now = False
                if session.durable is None:
                    session.outbox.keep(subscriptions.live)
                else:
                    self._deletions.report(session.client_id, session.durable.keep(subscriptions.live), "unsubscribed")
            if session.durable is not None:
                self._flush_durable(session, session.durable)
                continue
            assert session.connection is not None, f"{session.client_id} is not connected"
            connection = self._table.connections[session.connection]
            can_send = connection.full_ms is None and session.greeting is None
            if subscriptions.serving and can_send:  # retained messages precede the live ones
                self._initial_delivery.give(number, session, self._send_ahead, self._may_send_retained)
            if can_send and not subscriptions.serving and (chunks := self._take(session, connection)):
                self._send(session, chunks)
            if session.lag is not None or session.outbox.queued:
                self._prompt.observe(session)
            self._apply_overflow(number, session)
            if session.outbox.overflowed:
                self._connections.refuse(connection, self._overflow_bye())
                continue
            if session.holds:
                self._tokens.release(session)

    def _take(self, session: Session, connection: Connection) -> list[Chunk]:
        """Dequeue what a session that is not durable may be sent in this round."""
        outbox = session.outbox
        if outbox.queued_bytes <= SMALL_BYTES or not outbox.flight.credit:
            return outbox.take()
        chunks: list[Chunk] = []

        def take(most_bytes: int) -> int:
            chunks.extend(outbox.take(most_bytes=most_bytes))
            return sum(chunk.size for chunk in chunks)

        self._in_turn(session, connection, *outbox.unsent(), take)
        return chunks

    def _take_durable(self, session: Session, durable: DurableSession, connection: Connection) -> list[NotifyBatch]:
        """Dequeue what a durable session with more than SMALL_BYTES may be sent in this round."""
        progress = durable.progress
        batches: list[NotifyBatch] = []

        def take(most_bytes: int) -> int:
            before = progress.used_bytes
            batches.extend(durable.take(session.guard, most_bytes))
            return progress.used_bytes - before

        if progress.ready and progress.is_open and progress.has_credit:
            self._in_turn(session, connection, *durable.unsent(), take)
        else:  # this sends nothing, but keeps the quota from dropping what the next credit is for
            take(SMALL_BYTES)
        return batches

    def _may_send_retained(self, session: Session, count: int, size: int) -> bool:
        connection = self._table.connection_of(session)
        assert connection is not None, f"{session.client_id} is not connected"
        return not size or self._in_turn(session, connection, count, size, lambda _: size)

    def _in_turn(
        self, session: Session, connection: Connection, count: int, size: int, take: Callable[[int], int]
    ) -> bool:
        """Call `take` if it is the client's turn, and return whether it was. See `WriteBudget.write`."""
        has_turn = self._budget.write(connection, count, size, take)
        if not has_turn:
            self._prompt.excuse(session)
        return has_turn

    def _send_ahead(self, session: Session) -> None:
        """Send the notifications that precede the retained messages."""
        if chunks := session.outbox.take(session.subscriptions.ahead_upto):
            self._send(session, chunks)

    def _send(self, session: Session, chunks: list[Chunk]) -> None:
        self._drop_reports.send(session)
        self._recent.sent(session.key, session.outbox.flight.sent - sum(map(len, chunks)), chunks)
        for chunk in chunks:
            count = len(chunk)
            self._counters["notifications"] += count
            self._counters["mqtt_messages"] += count * session.publications.is_mqtt
            self._out.write(session, chunk.frame())

    def _apply_overflow(self, number: int, session: Session) -> None:
        """Apply the overflow policies to unsent notifications, count the drops, and send or schedule a report."""
        count_drops(self._counters, session.outbox.settle())
        if session.outbox.drops:
            if self._is_report_due(session):
                self._drop_reports.send(session)
            else:
                self._unreported[number] = session

    def _overflow_bye(self) -> Bye:
        limits = f"{self._flow.queue_messages} notifications or {self._flow.queue_bytes} bytes"
        return Bye("slow", f"policy disconnect: more than {limits} wait, the limit of a client's queue")

    def _flush_durable(self, session: Session, durable: DurableSession) -> None:
        if session.subscriptions.serving:
            self._initial_delivery.queue(durable.number, session, durable)
        connection = None if session.connection is None else self._table.connections[session.connection]
        is_welcomed = session.greeting is None
        if connection is not None and is_welcomed and connection.full_ms is None and connection.suspended_ms is None:
            if session.subscriptions.fetchers:
                self._initial_delivery.end_fetchers(session, durable)
            if durable.queue.bytes <= SMALL_BYTES:
                batches = durable.take(session.guard)
            else:
                batches = self._take_durable(session, durable, connection)
            # Drops go first: acknowledging a later position also settles a drop that a crash has undone.
            for drops in durable.take_drops():
                self._out.write(session, drops)
            for batch in batches:
                count = len(batch.entries)
                self._counters["notifications"] += count
                self._counters["mqtt_messages"] += count * connection.is_mqtt
                session.traffic.durable_sent += count
                positions = batch.ordinary_range if connection.is_mqtt and not connection.hides_empties else None
                if positions is None or not connection.endpoint.send_range(positions, *batch.columns()):
                    self._counters["redelivered"] += sum(batch.again)
                    self._out.write(session, batch.frame())
        if session.lag is not None or durable.progress.ready:
            self._prompt.observe(session)
        dropped, dead = durable.losses.take_counts()
        if dropped or dead:
            session.traffic.durable_dropped += dropped + dead
            self._counters["dropped"] += dropped
            self._counters["dropped_quota"] += dropped
            self._counters["dead_letters"] += dead
        if session.holds:
            self._tokens.release(session)
