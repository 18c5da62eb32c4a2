"""Publishes on behalf of a client without using its connection: a will, or a message from an earlier connection.

Each such publication gets a temporary session, which lasts until the acknowledgement. So permissions, replacing keys
and recoveries treat it like any other publication.
"""

from collections import Counter, deque
from collections.abc import Callable
from typing import NamedTuple

from cluster.connection_point.clients.sessions import SessionFactory
from cluster.connection_point.publishing.finished_publishers import FinishedPublishers
from cluster.connection_point.publishing.publication_intake import NO_CONNECTION, PublicationIntake
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import decrement
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.records import ClientPublications, Session
from cluster.connection_point.state.table import ClientTable
from cluster.messages import client_key
from cluster.users.permission import EVERYTHING_ALLOWED, Permission
from cluster.wire import columns
from cluster.wire.frames import ACKNOWLEDGE_MATCHED, Publish
from cluster.wire.mqtt_state import DetachedPublication
from cluster.wire.results import CLIENT_EVENTS, PUBLISHER_PREFIX
from cluster.wire.sequences import Key


class _Unsent(NamedTuple):
    session: Session
    frame: Publish
    deleted_key: str  # the key of the retained message that the publication deletes, or ""
    done: Callable[[], None] | None


class DetachedPublishers:
    """Tracks publications made without a client connection, such as wills, until they are acknowledged."""

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        sessions: SessionFactory,
        intake: PublicationIntake,
        finished: FinishedPublishers,
    ) -> None:
        self._finished = finished
        self._clock = clock
        self._membership = membership
        self._table = table
        self._sessions = sessions
        self._intake = intake
        self._waiting: deque[_Unsent] = deque()  # publications wait here during a recovery
        self.in_flight: list[tuple[Session, Callable[[], None] | None]] = []
        self._pending: Counter[str] = Counter()
        """The number of unacknowledged publications, by client id."""
        self._notice_us = 0  # the time of the last notice, made strictly increasing

    def has_pending(self, client_id: str) -> bool:
        """Return whether a publication on behalf of the client is not yet acknowledged."""
        return client_id in self._pending

    def begin_pending(self, client_id: str) -> None:
        self._pending[client_id] += 1

    def end_pending(self, client_id: str) -> None:
        decrement(self._pending, client_id)

    def instances(self) -> set[Key]:
        """Return the publisher instances that have an unacknowledged publication here."""
        sessions = [session for session, _ in self.in_flight] + [unsent.session for unsent in self._waiting]
        return {(session.client_id, session.instance) for session in sessions}

    def publish(
        self,
        client_id: str,
        session_key: int | None,
        permission: Permission,
        publication: DetachedPublication,
        done: Callable[[], None] | None = None,
    ) -> None:
        """Publish on behalf of a client, and call `done` when the publication is acknowledged."""
        valid_ms, key, payload = publication.valid_for_ms, publication.key, publication.payload
        frame = _frame(publication.sequence, [payload], valid_ms, [key] if valid_ms else [])
        # A will follows the connection's publications, and a retransmission goes to the exit point of its original.
        home = self._membership.slot if publication.home is None else publication.home
        deleted_key = "" if valid_ms else key
        self._publish(client_id, publication.instance, frame, done, session_key, permission, deleted_key, home)

    def report_clients(self, instance: int, first: int, events: list[bytes], done: Callable[[], None]) -> None:
        """Publish a batch of client events, and call `done` when it is acknowledged."""
        self.report_results(PUBLISHER_PREFIX + CLIENT_EVENTS, instance, first, events, done)

    def report_results(
        self, publisher: str, instance: int, first: int, results: list[bytes], done: Callable[[], None]
    ) -> None:
        """Publish results in the name of a condition, and call `done` when they are acknowledged."""
        self._publish(publisher, instance, _frame(first, results, 0, []), done)

    def report(self, publisher: str, notice: bytes, done: Callable[[], None] | None) -> None:
        """Publish a notice for uplinks (`wire/retention.py`), and call `done` when it is acknowledged."""
        # Like a will, each notice has a publisher instance of its own, so that it needs no order with the others.
        self._notice_us = max(self._notice_us + 1, self._clock.time_us)
        instance = self._notice_us << 11 | self._membership.slot  # unique: a slot fits in 11 bits
        self._publish(publisher, instance, _frame(1, [notice], 0, []), done)
        self._finished.add((publisher, instance))

    def _publish(
        self,
        client_id: str,
        instance: int,
        frame: Publish,
        done: Callable[[], None] | None,
        routing_key: int | None = None,  # the session key that selects the access point
        permission: Permission = EVERYTHING_ALLOWED,
        deleted_key: str = "",
        home: int | None = None,  # the slot that selects the exit point
    ) -> None:
        if routing_key is None:
            routing_key = client_key(self._membership.slot, 0)
        number = self._sessions.number()
        key = client_key(self._membership.slot, number)
        session = Session(
            connection=None,
            client_id=client_id,
            key=key,
            instance=instance,
            access_point=self._membership.access_point(routing_key),
            outbox=self._sessions.outbox(1),
            permission=permission,
            routing_key=routing_key,
            publications=ClientPublications(key, is_mqtt=True, home=home, granted_window=len(frame.lengths) // 4),
        )
        self._intake.register(number, session)
        self.begin_pending(client_id)
        self._waiting.append(_Unsent(session, frame, deleted_key, done))
        if not self._membership.recovering:
            self._send_waiting()

    def check(self, client: Session, publication: DetachedPublication) -> None:
        """Raise NotPermittedError if the connected client may not send this publication."""
        self._intake.published(client, publication.payload)

    def _send_waiting(self) -> None:
        while self._waiting:
            session, frame, deleted_key, done = self._waiting.popleft()
            if deleted_key:
                self._intake.unpublish_key(session, NO_CONNECTION, 0, deleted_key)
            self._intake.publish(session, frame, self._clock.time_us)
            self.in_flight.append((session, done))

    def resume(self) -> None:
        """After a recovery, resend the unacknowledged publications and send the waiting ones."""
        in_flight = [session for session, _ in self.in_flight]
        for session in (*in_flight, *(session for session, *_ in self._waiting)):
            # Use the client's own access point, so that its later publications cannot overtake this one.
            client = self._table.by_client_id.get(session.client_id, session)
            session.access_point = self._membership.access_point(client.key)
        self._intake.send_unacknowledged(in_flight)
        self._send_waiting()

    def end_acknowledged(self) -> None:
        """End the temporary publishing sessions whose publications are acknowledged."""
        in_flight, self.in_flight = self.in_flight, []
        for session, done in in_flight:
            if session.publications.unacknowledged:
                self.in_flight.append((session, done))
                continue
            self._intake.disconnected(session)
            self._intake.end(session)
            self.end_pending(session.client_id)
            if done is not None:
                done()


def _frame(first: int, publications: list[bytes], valid_for_ms: int, keys: list[str]) -> Publish:
    lengths = columns.pack(columns.UINT32, map(len, publications))
    return Publish(first, ACKNOWLEDGE_MATCHED, lengths, b"".join(publications), valid_for_ms, 0, keys)
