"""Stores the extra state of a persistent MQTT session: its packet identifiers and its will.

Both belong to the durable session, so they survive a crash and move with it. `cluster/mqtt/exchanges.py` and
`receipts.py` use the identifiers. A *receipt* records an incoming QoS 2 message, so that it is published only once.

The will is published once the client has been offline for the will delay, or when the session ends earlier [3.1.2-8].
The delay restarts after a crash. A *hold* delays the will of a client that the broker itself has disconnected
(`held_wills.py`).

A will that is due moves from the session to a note (`notes.py`) in one write, and the note is deleted when the will is
acknowledged. After a crash the will is published again under the same id, so that subscribers get it once.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TypeVar

from msgspec.structs import replace

from cluster.connection_point.clients.clock_sync import ClockSync
from cluster.connection_point.clients.login_order import LoginOrder
from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.journal import Journal
from cluster.connection_point.mqtt.detached_publishers import DetachedPublishers
from cluster.connection_point.mqtt.stored_wills import StoredWills
from cluster.connection_point.mqtt.wills import Wills, WillWatch
from cluster.connection_point.notes import DueWill, PublicationId, remove_note, save_note
from cluster.connection_point.publishing.finished_publishers import FinishedPublishers, has_receipt
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Connection, Refusal, Session
from cluster.connection_point.state.table import ClientTable
from cluster.errors import NotPermittedError
from cluster.helpers import fast_paths
from cluster.messages.sessions import LoginNotice
from cluster.users.gate import Gate
from cluster.users.names import owner_of
from cluster.users.permission import Permission
from cluster.wire.frames import Done, KeepIdentifiers, KeptIdentifiers, PublishAgain, Refused, SetWill
from cluster.wire.mqtt_state import MqttState, ReceivedMessage, login_time_of

TICK_MS = 50
"""Added to every will delay, because the clock may be one tick behind and a will must never be published early."""
RETURNING_MAX_MS = 600_000
"""For how long after a start returning devices can prolong the hold of the other devices' wills."""

Stored = TypeVar("Stored")


def unhindered_session(connection: Connection) -> DurableSession | None:
    """Return a connection's persistent session, unless its frames would wait for their turn or be traced."""
    if connection.session is None or connection.backlog or connection.traces or connection.full_ms is not None:
        return None
    durable = connection.session.durable
    return durable if fast_paths.ENABLED and durable is not None and durable.mqtt is not None else None


class MqttSessions:
    """Manages the MQTT state of all durable sessions at a connection point."""

    def __init__(
        self,
        clock: Clock,
        table: ClientTable,
        out: Output,
        gate: Gate,
        journal: Journal,
        publishers: DetachedPublishers,
        finished: FinishedPublishers,
        clocks: ClockSync,
        order: LoginOrder,
        wills: Wills,
        watch: WillWatch,
        stored_wills: StoredWills,
    ) -> None:
        self.stored_wills = stored_wills
        self._order = order
        self._wills = wills
        self._watch = watch
        self._clock = clock
        self._table = table
        self._out = out
        self._gate = gate
        self._journal = journal
        self._publishers = publishers
        self._finished = finished
        self._clocks = clocks
        self.is_serving = False
        """Whether the cluster has admitted publishers. Wills wait for that."""
        self.has_restored_holds = False  # whether any will has been held since before the start
        self._serving_ms = self._returning_until_ms = 0  # when serving began, and until when the holds are prolonged

    @property
    def is_fleet_returning(self) -> bool:
        """Whether held wills wait beyond their time, because their devices may be queued behind other logins."""
        return self._clock.now_ms < min(self._returning_until_ms, self._serving_ms + RETURNING_MAX_MS)

    def count_return(self, hold_s: int) -> None:
        """Record the login of a device whose will was held for `hold_s`.

        After a start, the other wills wait until no device has returned for a third of the hold. With a hold of 30 s,
        a return at second 28 prolongs it to second 38. A return after the holds have ended does not revive them.
        """
        now_ms = self._clock.now_ms
        self._serving_ms = self._serving_ms or now_ms  # the time is unknown before the first tick
        if self.has_restored_holds and now_ms < max(self._serving_ms + 1000 * hold_s, self._returning_until_ms):
            self._returning_until_ms = max(self._returning_until_ms, now_ms + 1000 * hold_s // 3)

    def restored(self, durable: DurableSession) -> None:
        """Report that a restart has ended a session's MQTT connection."""
        state = durable.mqtt
        if state is None or state.instance is None:
            return
        self._order.observe(login_time_of(state.instance))
        if not has_receipt(state, state.instance):
            self._finished.interrupted.append((durable.client_id, state.instance))

    def serve(self) -> None:
        """Start publishing wills, now that their permissions can be checked and their receivers are ready."""
        if not self.is_serving:
            self.is_serving, self._serving_ms = True, self._clock.now_ms
            for session in self._table.sessions.values():
                if session.durable is not None and session.durable.will_hold_s:
                    session.durable.detached_ms = None  # a slow start must not use up the hold
                    self.has_restored_holds = True
            for will_id, due in list(self._table.due_wills.items()):
                self.publish_noted(will_id, due)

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
        gone = sorted({one.position for one in state.sent.values() if one.position not in durable.queue.entries})
        has_expired = session.ends_with_connection
        frame = KeptIdentifiers(state.sent, state.received, gone, has_expired, state.closed, durable.losses.has_gap)
        self._out.write(session, frame)

    def handle(self, connection: Connection, session: Session, frame: KeepIdentifiers | SetWill | PublishAgain) -> None:
        """Handle a frame that only MQTT connections may send. Raises Refusal."""
        if isinstance(frame, PublishAgain) and not frame.request and connection.is_mqtt:  # a will has no request
            # Detach the will from its connection, so that it is resent if a slice fails before the acknowledgement.
            notice = self._wills.describe(session.client_id, session.login_us)
            delete_stored = self.stored_wills.take(connection)
            self._wills.publish(notice, session.key, session.permission, frame.publication, delete_stored)
            return
        durable = session.durable
        if durable is None or not connection.is_mqtt:
            raise Refusal("malformed", f"{type(frame).__name__} is for kept sessions of MQTT")
        if isinstance(frame, PublishAgain):
            self._publish_again(connection, session, frame)
            return
        if isinstance(frame, SetWill):
            self._set_will(connection, session, frame)
            return
        state = durable.mqtt = durable.mqtt or MqttState()
        # Nothing waits for the identifiers of outgoing QoS 1 messages, or for freed ones.
        durable.save(can_wait=not (frame.request or frame.received))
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

    def _set_will(self, connection: Connection, session: Session, frame: SetWill) -> None:
        """Replace a session's will, at CONNACK or DISCONNECT. A login that is abandoned earlier leaves the old will."""
        durable = session.as_durable
        if frame.begins_anew:
            if not durable.will_hold_s:
                self.publish_will(session, is_first_publication=True)
            durable.mqtt = None
        state = durable.mqtt = durable.mqtt or MqttState()
        # Otherwise the login has saved all this.
        if state.will or frame.will or state.will_hold_s or state.instance != session.instance:
            durable.save()
        session.ends_with_connection = frame.ends_with_connection
        state.instance = session.instance
        state.will, state.will_delay_s, state.will_hold_s = frame.will, frame.delay_s, 0
        state.guest = None if frame.will is None else connection.guest
        self._watch.logged_in(session.client_id, session.login_us)

    def settle(self, durable: DurableSession, positions: dict[int, int]) -> None:
        """Apply PUBACKs, as their Settle and KeepIdentifiers frames do. `positions` is by packet identifier."""
        assert durable.mqtt is not None, "not an MQTT session"
        were_sent = durable.settlement.acknowledge(positions.values())
        assert were_sent, f"{durable.client_id} has an exchange for a position that was never sent: {positions}"
        for packet_id in positions:
            durable.mqtt.sent.pop(packet_id, None)
        durable.mqtt.sent = durable.mqtt.sent or {}  # frees the hash table
        can_wait = durable.progress.is_half_free
        durable.journal.changed(durable, can_wait=can_wait)
        durable.journal.expects_pubacks &= can_wait  # this subscriber must not wait for a slower one
        session = self._table.sessions[durable.number]
        session.stalled_ms = None
        if durable.unsettled or session.subscriptions.serving or session.subscriptions.replays:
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
        if session is None or session.durable is not durable or durable.residence.is_cut or state is None:
            return
        for packet_id, one in receipts.items():
            if state.received.get(packet_id) == one and not one.is_acknowledged:
                state.received[packet_id] = replace(one, is_acknowledged=True)
                durable.save()

    def _done(self, connection: Connection, request: int) -> None:
        if connection.session is not None:
            self._out.write(connection.session, Done(request))

    def publish_will_if_due(self, durable: DurableSession) -> None:
        """Publish a session's will if its client has been offline for the will delay."""
        state = durable.mqtt
        if state is None or state.will is None or durable.is_connected or not self.is_serving:
            return
        if state.will_hold_s and self.is_fleet_returning:
            return
        away_ms = 0 if durable.detached_ms is None else self._clock.now_ms - durable.detached_ms
        delay_s = max(state.will_delay_s, state.will_hold_s)
        if not delay_s or away_ms > 1000 * delay_s + TICK_MS:
            self.publish_will(self._table.sessions[durable.number])

    def take_will(self, session: Session) -> DueWill | None:
        """Remove and return a session's will, unless the session has moved away."""
        durable = session.durable
        if durable is None or (state := durable.mqtt) is None or state.will is None or durable.residence.is_cut:
            return None
        will, state.will = state.will, None
        durable.save()
        identity = durable.identity if durable.is_owned else None
        return DueWill(will, session.key, state.guest, identity)

    def publish_will(self, session: Session, *, is_first_publication: bool = False) -> None:
        """Publish a session's will, if any.

        Args:
            is_first_publication: A new connection has just replaced the session. The will then goes ahead of that
                connection's publications on their route, so it must not wait for the other connection points.
        """
        if (due := self.take_will(session)) is None:
            return
        will_id = session.client_id, due.will.instance, due.will.sequence
        self._journal.write(save_note(will_id, due))
        if is_first_publication and self.is_serving and (permission := self._permission(session.client_id, due)):
            self._publishers.publish(session.client_id, session.key, permission, due.will, self._begin(will_id, due))
        else:
            self.publish_noted(will_id, due)

    def publish_noted(self, will_id: PublicationId, due: DueWill, notice: LoginNotice | None = None) -> None:
        """Publish a will that is stored as a note, as soon as the cluster serves. A held one has a `notice` already."""
        client_id, _, _ = will_id
        if not self.is_serving:
            self._table.due_wills[will_id] = due
            return
        notice = notice or self._wills.describe(client_id, due.login_us)
        self._wills.publish(
            notice, due.session_key, self._permission(client_id, due), due.will, self._begin(will_id, due)
        )

    def _permission(self, client_id: str, due: DueWill) -> Permission | None:
        is_removed = due.identity is not None and self._gate.has_removed(owner_of(client_id), due.identity)
        return None if is_removed else self._gate.owner_permission(client_id, due.guest)

    def _begin(self, will_id: PublicationId, due: DueWill) -> Callable[[], None]:
        """Count a noted will as pending, and return the action that deletes its note."""
        self._table.due_wills[will_id] = due
        # The client's next login waits for the note's deletion, within the limit of `login/takeovers.py`, so that a
        # crash does not repeat the will after the client's "online".
        self._publishers.begin_pending(will_id[0])
        return partial(self._delete_note, will_id)

    def _delete_note(self, will_id: PublicationId) -> None:
        self._journal.write(remove_note(will_id))
        self._journal.then(partial(self._note_deleted, will_id))

    def _note_deleted(self, will_id: PublicationId) -> None:
        self._table.due_wills.pop(will_id, None)
        client_id, instance, _ = will_id
        self._publishers.end_pending(client_id)
        self._finished.add((client_id, instance))


def _update(stored: dict[int, Stored], changes: Mapping[int, Stored | None]) -> None:
    for packet_id, one in changes.items():
        if one is None:  # the packet identifier is free again
            stored.pop(packet_id, None)
        else:
            stored[packet_id] = one
    if not stored:
        stored.clear()  # frees the hash table
