"""Receives durable sessions from another connection point, the source (`session_sender.py`).

    opening    PrepareMove has arrived. The subscriptions are persisted and registered with the matchers.
    held       Both are done, and the source is notified. New notifications are queued at positions far above the
               source's, so that they follow the source's backlog.
    finishing  TransferSession has arrived, and its data is being written in one journal batch.
    (home)     The data is on disk, and the session belongs here. The coordinator is notified first, then the source.
               That waits for a connection that moves too, so that neither side leaves while its socket is in flight.

The replies (`AboutHandover.word`) are `held`, `taken` (the source may delete the session), `busy` (retry later),
`refused` (choose another receiver) and `unknown` (offer the session again).

After a crash, the receiver restores the persisted sessions and reports them as held again, and the source repeats its
unanswered requests. The receiver discards its copy on CancelMove, or when the source leaves the view. A source leaves
only when it has no sessions, so by then the session has ended or migrated elsewhere.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

import msgspec

from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.clients.sessions import SessionFactory
from cluster.connection_point.durable import moving
from cluster.connection_point.durable.entries import StoredNotification
from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.durable_lifecycle.durable_sessions import DurableSessions
from cluster.connection_point.migration.client_departure import ClientDeparture
from cluster.connection_point.migration.release import STEP_MS
from cluster.connection_point.past.replays import Replays
from cluster.connection_point.queue.interface import HeldSubscription
from cluster.connection_point.retained.service import RetainedService
from cluster.connection_point.routing.changes import PendingChanges
from cluster.connection_point.routing.client_names import ClientNames
from cluster.connection_point.routing.shared_groups import shared_numbers
from cluster.connection_point.rules.rule_resumption import RuleResumption
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.resident_sessions import ResidentSessions
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.stored_policy import parse_policy
from cluster.connection_point.subscribing.receive_permissions import ReceivePermissions
from cluster.messages import (
    ACCESS_POINT,
    COORDINATOR_PEER,
    AboutHandover,
    CancelMove,
    DurableMoved,
    HomeFound,
    Peer,
    PrepareMove,
    Send,
    TransferSession,
    client_key,
    subscription_id,
)
from cluster.view.routing import access_point_of
from cluster.wire.mqtt_state import GuestLogin

NOTIFY_AGAIN_MS = 1_000

_entries_decoder = msgspec.msgpack.Decoder(list[tuple[int, StoredNotification]])


@dataclass(slots=True)
class ArrivingSession:
    """A durable session that is migrating here from the connection point in slot `source`."""

    source: int
    handover: int  # the id of the source's attempt
    session: Session
    held: bool = False
    """Whether the sending connection point knows that the session's subscriptions are active here."""
    frozen: bool = False
    """Whether the source connection point has stopped queueing notifications, so the migration must complete."""
    is_refused: bool = False  # whether the last reply was `refused`, because this connection point is leaving too
    finishing: bool = False
    """Whether the stored data has arrived and is being written."""


class SessionReceiver:
    """The receiving side of durable session migrations."""

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        out: Output,
        channel: PeerChannel,
        client_names: ClientNames,
        resident_sessions: ResidentSessions,
        sessions: SessionFactory,
        changes: PendingChanges,
        durable_sessions: DurableSessions,
        receive_permissions: ReceivePermissions,
        client_departure: ClientDeparture,
        retained: RetainedService,
        rule_resumption: RuleResumption,
        replays: Replays,
    ) -> None:
        self._replays = replays
        self._rule_resumption = rule_resumption
        self._clock = clock
        self._membership = membership
        self._table = table
        self._out = out
        self._channel = channel
        channel.on_restart.append(self._repeat_held)
        self._client_names = client_names
        self._resident_sessions = resident_sessions
        self._journal = resident_sessions.journal
        self._sessions = sessions
        self._changes = changes
        self._durable_sessions = durable_sessions
        self._receive_permissions = receive_permissions
        self._client_departure = client_departure
        self._retained = retained
        self._arrivals: dict[str, ArrivingSession] = {}
        self._opening: dict[str, ArrivingSession] = {}
        """The arrivals that have not been reported as held."""
        self._owed_replies: dict[str, tuple[int, int]] = {}
        """By client id: (source, attempt id) of completed migrations that the source does not know of yet."""
        self._notified_ms = 0  # when the coordinator was last notified of those
        self._confirmed_ms: dict[str, int] = {}
        """Since when each of those that the coordinator has confirmed waits for its socket."""

    def restore(self) -> None:
        """Resume the incoming session migrations that were on disk at the restart."""
        for durable in self._resident_sessions.arriving:
            assert durable.arriving is not None, "at home"
            self._arrivals[durable.client_id] = ArrivingSession(*durable.arriving, self._table.sessions[durable.number])
        self._opening = dict(self._arrivals)

    def received(self, sender: int, content: PrepareMove | TransferSession | CancelMove) -> None:
        match content:
            case PrepareMove():
                self._prepare(sender, content)
            case TransferSession():
                self._store_transfer(sender, content)
            case CancelMove(handover, client_id):
                arrival = self._arrivals.get(client_id)
                if arrival is not None and arrival.handover == handover and not arrival.finishing:
                    self._discard(client_id, arrival)

    def cancel_socket(self, client_id: str, will_hold_s: int) -> None:
        """Stop waiting for a socket that could not be passed. Its will is held only as for any other reconnect."""
        if (durable := self._resident_sessions.find_any(client_id)) is not None:
            self._table.sessions[durable.number].awaits_socket = False
            if durable.mqtt is not None:
                durable.mqtt.will_hold_s = min(durable.mqtt.will_hold_s, will_hold_s)

    def _answer(self, slot: int, handover: int, client_id: str, word: str) -> None:
        self._channel.send(slot, AboutHandover(handover, client_id, word))

    def _answer_if_transferred(self, sender: int, handover: int, client_id: str) -> bool:
        """Reply and return True if this connection point already has all of the session's data."""
        durable, arrival = self._resident_sessions.find(client_id), self._arrivals.get(client_id)
        if durable is None and (arrival is None or not arrival.finishing):
            return False
        if durable is None or durable.frozen_to is not None:
            # The data is still being written, or the session is coming back before its departure has been confirmed.
            self._answer(sender, handover, client_id, "busy")
            return True
        self._report_taken(client_id, sender, handover)
        return True

    def _prepare(self, sender: int, message: PrepareMove) -> None:
        """Open a copy of the offered session, or answer again if the source repeats its offer."""
        client_id = message.client_id
        if self._answer_if_transferred(sender, message.handover, client_id):
            return
        arrival = self._arrivals.get(client_id)
        has_copy = arrival is not None and arrival.source == sender
        if message.frozen and not has_copy:
            # The source freezes a session only after a copy is stored here. So this session has already arrived, and
            # has since ended or moved on, while a crash restored the source's old copy. Accepting that copy would
            # duplicate the session, or bring the session back without its newer notifications.
            self._answer(sender, message.handover, client_id, "taken")
            return
        if arrival is not None and arrival.handover != message.handover:
            if message.frozen:
                # The source restarted after freezing the session. Keep this copy: only it has the newer notifications.
                durable = arrival.session.as_durable
                arrival.handover = message.handover
                durable.arriving = sender, message.handover
                durable.save()
            else:
                self._discard(client_id, arrival)
                arrival = None
        if arrival is None:
            if self._client_departure.is_closed:
                self._answer(sender, message.handover, client_id, "refused")
                return
            arrival = self._open(sender, message)
        arrival.frozen = arrival.frozen or message.frozen
        if arrival.held:
            self._report_held(client_id, arrival)

    def _open(self, sender: int, message: PrepareMove) -> ArrivingSession:
        client_id = message.client_id
        assert self._membership.view is not None, "a session before a view"
        number = self._sessions.number()
        durable = self._resident_sessions.arrive(number, client_id)
        durable.context.update(message.context)
        subscriptions = {
            subscription: HeldSubscription(text, parse_policy(policy), form)
            for subscription, text, policy, form in message.subscriptions
        }
        moving.arrive(durable, message.after, sender, message.handover, subscriptions)
        key = client_key(self._membership.slot, number)
        access_point = Peer(ACCESS_POINT, access_point_of(self._membership.view, key))
        session = self._durable_sessions.detached(durable, access_point)
        session.guest = None if message.guest is None else GuestLogin(*message.guest)
        self._replays.open_held(session)
        self._rule_resumption.open_held(session)
        arrival = self._arrivals[client_id] = ArrivingSession(sender, message.handover, session)
        self._journal.close_gate()  # also for a session without subscriptions
        self._opening[client_id] = arrival
        changes = []
        for subscription, held in sorted(durable.subscriptions.items()):
            cluster_id = subscription_id(key, subscription)
            session.subscriptions.held[subscription] = self._changes.create(
                number, request=None, closed=None, subscription=cluster_id, normal_form=held.normal_form
            )
            changes.append(session.subscriptions.held[subscription])
        if changes:
            self._client_names.name(key, client_id)
            self._changes.send(session.access_point, changes)
        self._receive_permissions.apply_to_offline(session)
        return arrival

    def _discard(self, client_id: str, arrival: ArrivingSession) -> None:
        del self._arrivals[client_id]
        self._opening.pop(client_id, None)
        self._durable_sessions.discard(arrival.session)

    def _store_transfer(self, sender: int, message: TransferSession) -> None:
        """Merge the source's stored data into the copy of the session."""
        client_id = message.client_id
        if self._answer_if_transferred(sender, message.handover, client_id):
            return
        arrival = self._arrivals.get(client_id)
        if arrival is None or arrival.handover != message.handover:
            self._answer(sender, message.handover, client_id, "unknown")
            return
        session, durable = arrival.session, arrival.session.as_durable
        arrival.finishing, session.awaits_socket = True, message.brings_socket
        entries, shared, given = _entries_decoder.decode(message.entries), shared_numbers(session), set(message.given)
        moving.take_over(
            durable, message.state, message.deliveries, entries, message.marks, shared=shared, given=given or ()
        )
        if message.away_ms is not None and self._clock.now_ms:
            durable.detached_ms = self._clock.now_ms - message.away_ms  # its offline time continues
        self._replays.take_over(session, message.replays)
        if session.rule_subscriptions:
            marks = {(publisher, instance): sequence for publisher, instance, sequence in message.marks}
            self._rule_resumption.take_over(session, message.rule_states, marks)
        self._journal.then(partial(self._on_arrived, client_id, arrival, durable))

    def _on_arrived(self, client_id: str, arrival: ArrivingSession, durable: DurableSession) -> None:
        """Take ownership of a session whose data is now on disk."""
        del self._arrivals[client_id]
        self._opening.pop(client_id, None)
        self._resident_sessions.take_over(durable)
        self._durable_sessions.deadlines.watch(durable)
        self._table.touched[durable.number] = self._table.sessions[durable.number]
        if not self._membership.recovering:
            for initial in durable.reservations.serving.values():
                if not initial.asking:
                    self._retained.searches.ask(durable.number, initial)  # the matchers already have the subscription
        durable.is_known_here = False  # it must not move on before the coordinator knows that it is here
        self._report_taken(client_id, arrival.source, arrival.handover)

    def _report_taken(self, client_id: str, source: int, handover: int) -> None:
        """Notify the coordinator that a session is now stored here. `tick` repeats that until it is confirmed."""
        if not self._owed_replies:
            self._notified_ms = self._clock.now_ms
        self._owed_replies[client_id] = source, handover
        self._out.append(Send(COORDINATOR_PEER, DurableMoved(client_id)))

    def home_known(self, message: HomeFound) -> None:
        """Let the source delete a migrated session, once the coordinator has recorded that it is now stored here."""
        if message.home == self._membership.slot and message.client_id in self._owed_replies:
            self._confirmed_ms.setdefault(message.client_id, self._clock.now_ms)
            self._reply_once_socket_is_here(message.client_id)

    def _reply_once_socket_is_here(self, client_id: str) -> None:
        if (durable := self._resident_sessions.find(client_id)) is not None:
            session = self._table.sessions[durable.number]
            if session.awaits_socket and self._clock.now_ms - self._confirmed_ms[client_id] <= STEP_MS:
                return
            durable.is_known_here, session.awaits_socket = True, False
        del self._confirmed_ms[client_id]
        self._answer(*self._owed_replies.pop(client_id), client_id, "taken")

    def step(self) -> None:
        """Report to the sending connection point which incoming sessions now have their subscriptions active."""
        for client_id in list(self._confirmed_ms) if self._confirmed_ms else ():
            self._reply_once_socket_is_here(client_id)
        for client_id, arrival in list(self._opening.items()) if self._opening else ():
            session = arrival.session
            if self._membership.recovering or not session.subscriptions.in_force:
                continue
            if not self._durable_sessions.awaits(session):
                arrival.held = True
                del self._opening[client_id]
                self._report_held(client_id, arrival)

    def _report_held(self, client_id: str, arrival: ArrivingSession) -> None:
        arrival.is_refused = self._must_refuse(arrival)
        self._answer(arrival.source, arrival.handover, client_id, "refused" if arrival.is_refused else "held")

    def _must_refuse(self, arrival: ArrivingSession) -> bool:
        """Return whether this connection point is leaving too, and the source can still cancel the migration."""
        return self._client_departure.is_closed and not (arrival.frozen or arrival.finishing)

    def _repeat_held(self, slot: int) -> None:
        """Repeat the `held` replies to a restarted source, which then continues or cancels each migration."""
        for client_id, arrival in self._arrivals.items():
            if arrival.source == slot and arrival.held and not arrival.finishing:
                self._report_held(client_id, arrival)

    def tick(self, now_ms: int) -> None:
        """Run the periodic checks on incoming session migrations.

        A session is dropped if its source has left the cluster, and refused if this connection point is departing too.
        Completed migrations are reported again until the coordinator confirms them.
        """
        view = self._membership.view
        if self._membership.recovering or view is None:
            return
        for client_id, arrival in list(self._arrivals.items()):
            if arrival.source not in view.connection_points and not arrival.finishing:
                self._discard(client_id, arrival)
            elif arrival.held and not arrival.is_refused and self._must_refuse(arrival):
                self._report_held(client_id, arrival)  # or two departing connection points could deadlock
        if self._owed_replies and now_ms - self._notified_ms >= NOTIFY_AGAIN_MS:
            self._notified_ms = now_ms
            self._out += [Send(COORDINATOR_PEER, DurableMoved(client_id)) for client_id in self._owed_replies]
