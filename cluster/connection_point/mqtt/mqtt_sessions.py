"""What the home of a kept MQTT session does beyond a durable session: it stores packet identifiers and the will.

Both are part of the session's state, so they survive a crash and move with the session. `cluster/mqtt/exchanges.py` and
`receipts.py` say what the identifiers are for. The will is published when the client has been away for its delay, or
when the session ends before that [3.1.2-8]. After a crash or a move the delay begins anew.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TypeVar

from cluster.connection_point.durable import DurableSession
from cluster.connection_point.journal import Journal
from cluster.connection_point.mqtt.detached_publishers import DetachedPublishers
from cluster.connection_point.records import Connection, Refusal, Session
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.table import ClientTable
from cluster.errors import NotPermittedError
from cluster.users.gate import Gate, owner_of
from cluster.wire.frames import Done, KeepIdentifiers, KeptIdentifiers, PublishAgain, Refused, SetWill
from cluster.wire.mqtt_state import DetachedPublication, GuestLogin, MqttState

TICK_MS = 50
"""How old the clock's time may be when a connection ends; a will must not come early by that."""

Stored = TypeVar("Stored")


class MqttSessions:
    """The MQTT part of all durable sessions of a connection point.

    _early: wills of restored sessions that have ended before it was known who the users are; None once that is known.
    """

    def __init__(
        self,
        clock: Clock,
        table: ClientTable,
        out: Output,
        gate: Gate,
        journal: Journal,
        publishers: DetachedPublishers,
    ) -> None:
        self._clock = clock
        self._table = table
        self._out = out
        self._gate = gate
        self._journal = journal
        self._publishers = publishers
        self._early: list[tuple[Session, DetachedPublication, GuestLogin | None]] | None = []

    def serve(self) -> None:
        """Begin to publish wills, as the connection point knows the users and lets clients in."""
        early, self._early = self._early, None
        for session, will, guest in early or ():
            self._publish(session, will, guest)

    def greet(self, session: Session, durable: DurableSession) -> None:
        """Tell an MQTT client's new connection which packet identifiers are in use."""
        state = durable.mqtt
        if state is not None and session.connection is not None and self._table.connections[session.connection].is_mqtt:
            gone = sorted({one.position for one in state.sent.values() if not durable.owes(one.position)})
            self._out.write(session, KeptIdentifiers(state.sent, state.received, gone))

    def handle(self, connection: Connection, session: Session, frame: KeepIdentifiers | SetWill | PublishAgain) -> None:
        """Do what the client's MQTT connection asks for. Raises Refusal."""
        if isinstance(frame, PublishAgain) and not frame.request and connection.is_mqtt:
            # A will outlives its connection, so that it is sent again if a slice crashes before it is acknowledged.
            self._publishers.publish(session, session.permission, frame.publication)
            return
        durable = session.durable
        if durable is None or not connection.is_mqtt:
            raise Refusal("malformed", f"{type(frame).__name__} is for kept sessions of MQTT")
        if isinstance(frame, PublishAgain):
            self._publish_again(connection, session, frame)
            return
        if isinstance(frame, SetWill) and frame.begins_anew:
            self.publish_will(session)
            durable.mqtt = None
        state = durable.mqtt = durable.mqtt or MqttState()
        self._journal.changed(durable)
        if isinstance(frame, SetWill):
            state.will, state.will_delay_s = frame.will, frame.delay_s
            state.guest = None if frame.will is None else connection.guest
            return
        _update(state.sent, frame.sent)
        _update(state.received, frame.received)
        if any(one is not None and not one.is_acknowledged for one in frame.received.values()):
            connection.publishes_after = self._journal.present
        if frame.request:
            self._journal.then(partial(self._done, connection, frame.request))

    def _publish_again(self, connection: Connection, session: Session, frame: PublishAgain) -> None:
        try:
            self._publishers.check(session, frame.publication)
        except NotPermittedError as error:
            self._out.write(session, Refused(frame.request, error.code, str(error), None, None))
        else:
            done = partial(self._done, connection, frame.request)
            self._publishers.publish(session, session.permission, frame.publication, done)

    def _done(self, connection: Connection, request: int) -> None:
        if connection.session is not None:
            self._out.write(connection.session, Done(request))

    def publish_will_if_due(self, durable: DurableSession) -> None:
        """Publish the will of a session whose client has been away for long enough."""
        state = durable.mqtt
        if state is None or state.will is None or durable.window or self._early is not None:
            return
        away_ms = 0 if durable.detached_ms is None else self._clock.now_ms - durable.detached_ms
        if not state.will_delay_s or away_ms > 1000 * state.will_delay_s + TICK_MS:
            self.publish_will(self._table.sessions[durable.number])

    def publish_will(self, session: Session) -> None:
        """Publish a session's will, unless it has none, it has moved away, or its user may not be here any more."""
        durable = session.durable
        if durable is None or durable.mqtt is None or durable.mqtt.will is None or durable.frozen_to is not None:
            return
        will, durable.mqtt.will = durable.mqtt.will, None
        self._journal.changed(durable)
        if self._early is None:
            self._publish(session, will, durable.mqtt.guest)
        else:
            self._early.append((session, will, durable.mqtt.guest))

    def _publish(self, session: Session, will: DetachedPublication, guest: GuestLogin | None) -> None:
        permission = self._gate.permission(owner_of(session.client_id), guest)
        if permission is not None:
            self._publishers.publish(session, permission, will)


def _update(stored: dict[int, Stored], changes: Mapping[int, Stored | None]) -> None:
    for packet_id, one in changes.items():
        if one is None:
            stored.pop(packet_id, None)
        else:
            stored[packet_id] = one
