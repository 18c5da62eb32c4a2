"""Stores the packet identifiers of a persistent MQTT session.

They belong to the durable session, so they survive a crash and move with it. `cluster/mqtt/exchanges.py` and
`receipts.py` use them. A *receipt* records an incoming QoS 2 message, so that it is published only once.
"""

from collections.abc import Callable, Mapping
from functools import partial

from msgspec.structs import replace

from cluster.connection_point.clients.clock_sync import ClockSync
from cluster.connection_point.clients.login_order import LoginOrder
from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.journal import Journal
from cluster.connection_point.mqtt.detached_publishers import DetachedPublishers
from cluster.connection_point.publishing.finished_publishers import FinishedPublishers, has_receipt
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Connection, Refusal, Session
from cluster.connection_point.state.table import ClientTable
from cluster.errors import NotPermittedError
from cluster.helpers import fast_paths
from cluster.mqtt.plain_reading import MANY_PUBACKS
from cluster.wire.frames import BeginSession, Done, KeepIdentifiers, KeptIdentifiers, PublishAgain, Refused
from cluster.wire.mqtt_state import IDENTIFIERS, MqttState, ReceivedMessage, SentRange, login_time_of


def unhindered_session(connection: Connection) -> DurableSession | None:
    """Return a connection's persistent session, unless its frames would wait for their turn or be traced."""
    if connection.session is None or connection.backlog or connection.traces or connection.full_ms is not None:
        return None
    durable = connection.session.durable
    return durable if fast_paths.ENABLED and durable is not None and durable.mqtt is not None else None


def record_sent(durable: DurableSession, sent: SentRange) -> None:
    """Record exchanges that have begun without a frame.

    They cause no write, because their identifiers follow from their positions, also when a restart sends them again.
    """
    state = durable.mqtt
    assert state is not None, "not an MQTT session"
    if state.sent_range is not None and not state.sent_range.is_followed_by(sent):
        state.list_range()
    state.sent_range = sent if state.sent_range is None else state.sent_range.joined(sent)
    durable.journal.expects_pubacks |= len(sent.copies) >= MANY_PUBACKS and not durable.progress.is_half_free


class MqttSessions:
    """Manages the MQTT state of all durable sessions at a connection point."""

    def __init__(
        self,
        table: ClientTable,
        out: Output,
        journal: Journal,
        publishers: DetachedPublishers,
        finished: FinishedPublishers,
        clocks: ClockSync,
        order: LoginOrder,
    ) -> None:
        self._order = order
        self._table = table
        self._out = out
        self._journal = journal
        self._publishers = publishers
        self._finished = finished
        self._clocks = clocks

    def restored(self, durable: DurableSession) -> None:
        """Report that a restart has ended a session's MQTT connection."""
        state = durable.mqtt
        if state is None or state.instance is None:
            return
        self._order.observe(login_time_of(state.instance))
        if not has_receipt(state, state.instance):
            self._finished.interrupted.append((durable.client_id, state.instance))

    def greet(self, session: Session, durable: DurableSession) -> None:
        """Send the packet identifiers in use to an MQTT client's new connection."""
        state = durable.mqtt or (MqttState() if durable.losses.has_gap else None)
        if state is None or session.connection is None:
            return
        if not self._table.connections[session.connection].is_mqtt:
            if state.closed:  # an SDK client may reuse the numbers of these subscriptions
                state.closed = {}
                durable.settlement.narrow_all(durable.subscriptions)
                durable.save()
            return
        state.list_range()
        gone = sorted({one.position for one in state.sent.values() if one.position not in durable.queue.entries})
        has_expired = session.ends_with_connection
        frame = KeptIdentifiers(state.sent, state.received, gone, has_expired, state.closed, durable.losses.has_gap)
        self._out.write(session, frame)

    def handle(
        self, connection: Connection, session: Session, frame: KeepIdentifiers | BeginSession | PublishAgain
    ) -> None:
        """Handle a frame that only MQTT connections may send. Raises Refusal."""
        durable = session.durable
        if durable is None or not connection.is_mqtt:
            raise Refusal("malformed", f"{type(frame).__name__} is for kept sessions of MQTT")
        if isinstance(frame, PublishAgain):
            self._publish_again(connection, session, frame)
            return
        if isinstance(frame, BeginSession):
            self._begin(session, frame)
            return
        state = durable.mqtt = durable.mqtt or MqttState()
        # Nothing waits for the identifiers of outgoing QoS 1 messages, or for freed ones.
        durable.save(can_wait=not (frame.request or frame.received))
        if frame.sent:
            state.list_range()
            _update(state.sent, frame.sent)
        if frame.received:
            home = session.publications.home  # a retransmission must reach the same exit point
            _update(state.received, {key: one and replace(one, home=home) for key, one in frame.received.items()})
        if frame.received and any(one is not None and not one.is_acknowledged for one in frame.received.values()):
            connection.publishes_after = self._journal.present  # a QoS 2 receipt is stored before its publication
        if frame.request:
            self._journal.then(partial(self._done, connection, frame.request))
            if session.lag is not None:  # this wait is not the subscriber's
                self._table.touched[durable.number] = session

    def _begin(self, session: Session, frame: BeginSession) -> None:
        durable = session.as_durable
        state = durable.mqtt = durable.mqtt or MqttState()
        state.list_range()
        # Otherwise the login has saved all this.
        if state.instance != session.instance or (frame.begins_anew and (state.sent or state.received or state.closed)):
            durable.save()
        if frame.begins_anew:
            state.sent, state.received, state.closed = {}, {}, {}
        state.instance, session.ends_with_connection = session.instance, frame.ends_with_connection

    def settle(self, durable: DurableSession, ended: range | dict[int, int]) -> None:
        """Apply PUBACKs, as their Settle and KeepIdentifiers frames do. `ended` is from `Exchanges.take_pubacks`."""
        state = durable.mqtt
        assert state is not None, "not an MQTT session"
        if isinstance(ended, range) and state.sent_range is not None and state.sent_range.first == ended.start:
            state.sent_range = state.sent_range.without(len(ended))
            durable.settlement.acknowledge_range(ended.start, ended.stop - 1)
        else:
            if isinstance(ended, range):  # only the stored exchanges have been listed
                ended = {(position - 1) % IDENTIFIERS + 1: position for position in ended}
            were_sent = durable.settlement.acknowledge(ended.values())
            assert were_sent, f"{durable.client_id} has an exchange for a position that was never sent: {ended}"
            if not ended.keys() <= state.sent.keys():
                state.list_range()
            _update(state.sent, dict.fromkeys(ended))
        can_wait = durable.progress.is_half_free
        durable.journal.changed(durable, can_wait=can_wait)
        durable.journal.expects_pubacks &= can_wait  # this subscriber must not wait for a slower one
        session = self._table.sessions[durable.number]
        session.stalled_ms = None
        if session.needs_flush:
            self._table.touched[durable.number] = session

    def _publish_again(self, connection: Connection, session: Session, frame: PublishAgain) -> None:
        try:
            self._publishers.check(session, frame.publication)
        except NotPermittedError as error:
            self._out.write(session, Refused(frame.request, error.code, str(error), None, None))
        else:
            again, state = frame.publication, session.as_durable.mqtt or MqttState()
            message_id = again.instance, again.sequence
            receipts = {key: one for key, one in state.received.items() if (one.instance, one.sequence) == message_id}

            def done() -> None:
                self._confirm(session.as_durable, receipts)
                # The client's next publications wait for this reply, and may go to another exit point's log.
                self._clocks.after(connection.number, partial(self._done, connection, frame.request))

            self._publishers.publish(session.client_id, session.key, session.permission, again, done)

    def confirmation(self, session: Session, state: MqttState) -> Callable[[], None]:
        """Return an action that marks the QoS 2 messages that an ended connection has published as acknowledged.

        Their retransmissions are then only answered. Publishing them again would not do for a shared group, which
        detects duplicates only in memory, and may choose another member.
        """
        own = session.publications
        receipts = {
            key: one
            for key, one in state.received.items()
            if one.instance == session.instance
            and one.sequence < (own.next_sequence or 0)
            and one.sequence not in own.refused.reasons  # the client has yet to learn of the refusal
            and one.sequence not in own.refused_receipts
        }
        return partial(self._confirm, session.as_durable, receipts)

    def _confirm(self, durable: DurableSession, receipts: Mapping[int, ReceivedMessage]) -> None:
        session, state = self._table.sessions.get(durable.number), durable.mqtt
        if session is None or session.durable is not durable or state is None:
            return
        for packet_id, one in receipts.items():
            if state.received.get(packet_id) == one and not one.is_acknowledged:
                state.received[packet_id] = replace(one, is_acknowledged=True)
                durable.save()

    def _done(self, connection: Connection, request: int) -> None:
        if connection.session is not None:
            self._out.write(connection.session, Done(request))


def _update[Stored](stored: dict[int, Stored], changes: Mapping[int, Stored | None]) -> None:
    for packet_id, one in changes.items():
        if one is None:  # the packet identifier is free again
            stored.pop(packet_id, None)
        else:
            stored[packet_id] = one
    if not stored:
        stored.clear()  # frees the hash table
