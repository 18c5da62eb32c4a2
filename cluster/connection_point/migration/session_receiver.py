"""Receives durable sessions from a connection point that is to leave (`session_sender.py`). Each goes through these
steps:

    coming     The session's subscriptions come, piece by piece.
    opening    They are on disk, and the matchers are asked to hold them under a number of this connection point.
    held       The matchers do. What the subscriptions match is kept for the session, at positions far above those of
               its former home, which is told, again and again until it goes on.
    finishing  Everything that the former home has is here, and is being written in one portion.
    (home)     That is on disk: this is the session's home. The coordinator is told first, then the former home.

A crash here loses nothing that was promised: a session from opening on is found on disk, and for any other the former
home sends its subscriptions again.

A move that is given up ends with KeepSession, which may be lost. The receiver then repeats its answer until the former
home sends KeepSession again, or has left the view. A connection point leaves only when it has no session any more, so
in that case the session has moved elsewhere or ended, and the copy here is discarded.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial

import msgspec

from cluster.connection_point.clients.sessions import Sessions
from cluster.connection_point.delivery.client_names import ClientNames
from cluster.connection_point.durable import DurableSession, HeldSubscription, StoredNotification
from cluster.connection_point.durable.durable_sessions import DurableSessions
from cluster.connection_point.durable.resident_sessions import ResidentSessions
from cluster.connection_point.migration.client_departure import ClientDeparture
from cluster.connection_point.records import Session
from cluster.connection_point.rules.fold_resumption import FoldResumption
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.subscribing.changes import Changes
from cluster.connection_point.subscribing.receive_permissions import ReceivePermissions
from cluster.connection_point.valid.validity import Validity
from cluster.language.context import Context
from cluster.messages import (
    ACCESS_POINT,
    COORDINATOR_PEER,
    AboutHandover,
    BringSession,
    DurableMoved,
    HandSession,
    HomeFound,
    KeepSession,
    Peer,
    Relay,
    Send,
    client_key,
    subscription_id,
)
from cluster.view.routing import access_point_of

TELL_AGAIN_MS = 1_000

_entries_decoder = msgspec.msgpack.Decoder(list[tuple[int, StoredNotification]])


@dataclass(slots=True)
class ArrivingSession:
    """A session that is to move here. source: its present home.

    subscriptions: those received so far, up to the piece at `place`.
    session:       set when all subscriptions are here; it is on disk with the journal's portion `portion`.
    frozen:        its present home takes nothing more for it.
    handed:        the pieces received so far of everything else that the session has.
    """

    source: int
    handover: int
    after: int
    place: int = 0
    subscriptions: dict[int, HeldSubscription] = field(default_factory=dict)
    session: Session | None = None
    portion: int = 0
    held: bool = False
    frozen: bool = False
    told_ms: int = 0
    handed: list[HandSession] = field(default_factory=list)
    finishing: bool = False


class SessionReceiver:
    """Receives sessions.

    _arrivals: client id -> the session that is to move here.
    _taken:    client id -> (former home, handover) of sessions that have moved here, until the coordinator confirms
               that it knows; it was last told at `_told_ms`.
    """

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        out: Output,
        client_names: ClientNames,
        resident_sessions: ResidentSessions,
        sessions: Sessions,
        changes: Changes,
        durable_sessions: DurableSessions,
        receive_permissions: ReceivePermissions,
        client_departure: ClientDeparture,
        validity: Validity,
        fold_resumption: FoldResumption,
    ) -> None:
        self._fold_resumption = fold_resumption
        self._clock = clock
        self._membership = membership
        self._table = table
        self._out = out
        self._client_names = client_names
        self._resident_sessions = resident_sessions
        self._journal = resident_sessions.journal
        self._sessions = sessions
        self._changes = changes
        self._durable_sessions = durable_sessions
        self._receive_permissions = receive_permissions
        self._client_departure = client_departure
        self._validity = validity
        self._arrivals: dict[str, ArrivingSession] = {}
        self._taken: dict[str, tuple[int, int]] = {}
        self._told_ms = 0

    def restore(self) -> None:
        """Go on with the sessions that an earlier incarnation had opened."""
        for durable in self._resident_sessions.arriving:
            assert durable.arriving is not None, "at home"
            arrival = self._arrivals[durable.client_id] = ArrivingSession(*durable.arriving, durable.after())
            arrival.session = self._table.sessions[durable.number]

    def received(self, sender: int, content: BringSession | HandSession | KeepSession) -> None:
        """Take a message of the former home."""
        match content:
            case BringSession():
                self._bring(sender, content)
            case HandSession():
                self._hand(sender, content)
            case KeepSession(handover, client_id):
                arrival = self._arrivals.get(client_id)
                if arrival is not None and arrival.handover == handover and not arrival.finishing:
                    self._forget(client_id, arrival)

    def _answer(self, slot: int, handover: int, client_id: str, word: str, place: int = 0) -> None:
        if not self._membership.recovering and self._membership.view is not None:
            self._out.relay(Relay(self._membership.slot, [slot], AboutHandover(handover, client_id, word, place)))

    def _is_home(self, sender: int, handover: int, client_id: str) -> bool:
        """Tell whether this is the session's home already; if so, the sender hears it once the coordinator knows."""
        durable = self._resident_sessions.find(client_id)
        if durable is None:
            return False
        if durable.frozen_to is not None:
            return True  # it has come from here, which this one does not know yet, and is to come back; asked again
        self._taken[client_id] = sender, handover
        self._tell_coordinator()
        return True

    def _bring(self, sender: int, message: BringSession) -> None:
        client_id = message.client_id
        if self._is_home(sender, message.handover, client_id):
            return
        arrival = self._arrivals.get(client_id)
        if arrival is not None and arrival.finishing:
            return
        if arrival is not None and arrival.handover != message.handover:
            if arrival.session is not None and message.frozen and arrival.source == sender:
                # Another incarnation of a home that takes nothing any more: what is here is the only copy.
                durable = arrival.session.as_durable
                arrival.handover = message.handover
                durable.arriving = sender, message.handover
                self._journal.changed(durable)
                arrival.handed = []
            else:
                self._forget(client_id, arrival)
                arrival = None
        if arrival is None:
            if self._client_departure.takes_none and not message.frozen:
                self._answer(sender, message.handover, client_id, "refused")
                return
            arrival = self._arrivals[client_id] = ArrivingSession(sender, message.handover, message.after)
        arrival.frozen = arrival.frozen or message.frozen
        if arrival.session is not None:
            if arrival.held:
                self._tell_held(client_id, arrival)
            return
        if message.place == arrival.place:
            arrival.place += 1
            for number, filter, policy, normal_form in message.subscriptions:
                arrival.subscriptions[number] = HeldSubscription(filter, policy, normal_form)
            if message.last:
                self._open(client_id, arrival, message.context)
                return
        self._answer(sender, arrival.handover, client_id, "next", arrival.place)

    def _open(self, client_id: str, arrival: ArrivingSession, context: Context) -> None:
        assert self._membership.view is not None, "a session before a view"
        number = self._sessions.number()
        durable = self._resident_sessions.arrive(number, client_id)
        durable.context.update(context)
        durable.arrive(arrival.after, arrival.source, arrival.handover, arrival.subscriptions)
        key = client_key(self._membership.slot, number)
        access_point = Peer(ACCESS_POINT, access_point_of(self._membership.view, key))
        session = arrival.session = self._durable_sessions.detached(durable, access_point)
        self._fold_resumption.open_held(session)
        arrival.portion = self._journal.present
        changes = []
        for own, held in sorted(durable.subscriptions.items()):
            session.subscriptions.held[own] = self._changes.create(
                number, None, None, subscription_id(key, own), held.normal_form
            )
            changes.append(session.subscriptions.held[own])
        if changes:
            self._client_names.name(key, client_id)
            self._changes.send(session.access_point, changes)
        self._receive_permissions.apply_to_offline(session)

    def _forget(self, client_id: str, arrival: ArrivingSession) -> None:
        del self._arrivals[client_id]
        if arrival.session is not None:
            self._durable_sessions.discard(arrival.session)

    # What is owed ------------------------------------------------------------------------------------------------

    def _hand(self, sender: int, message: HandSession) -> None:
        client_id = message.client_id
        if self._is_home(sender, message.handover, client_id):
            return
        arrival = self._arrivals.get(client_id)
        if arrival is None or arrival.handover != message.handover or arrival.session is None:
            self._answer(sender, message.handover, client_id, "unknown")
            return
        if arrival.finishing:
            return
        if message.place == len(arrival.handed):
            arrival.handed.append(message)
            if message.last:
                self._finish(client_id, arrival)
                return
        self._answer(sender, arrival.handover, client_id, "next", len(arrival.handed))

    def _finish(self, client_id: str, arrival: ArrivingSession) -> None:
        session, pieces = arrival.session, arrival.handed
        assert session is not None, "handed over before it was opened"
        durable = session.as_durable
        arrival.finishing = True
        entries = [entry for piece in pieces if piece.entries for entry in _entries_decoder.decode(piece.entries)]
        marks = [mark for piece in pieces for mark in piece.marks]
        durable.take_over(pieces[0].state, pieces[0].deliveries, entries, marks)
        if session.folds:
            states = b"".join(piece.folds for piece in pieces)
            self._fold_resumption.take_over(session, states, {mark[:2]: mark[2] for mark in marks})
        arrival.handed = []
        self._journal.then(partial(self._is_here, client_id, arrival, durable))

    def _is_here(self, client_id: str, arrival: ArrivingSession, durable: DurableSession) -> None:
        """Make this the session's home, now that everything of it is on disk."""
        del self._arrivals[client_id]
        self._resident_sessions.take_over(durable)
        self._table.touched[durable.number] = self._table.sessions[durable.number]
        if not self._membership.recovering:
            for initial in durable.serving.values():
                if not initial.asking:
                    self._validity.ask(durable.number, initial)  # the matchers have it here
        durable.is_known_here = False
        self._taken[client_id] = arrival.source, arrival.handover
        self._tell_coordinator()

    def _tell_coordinator(self) -> None:
        self._told_ms = self._clock.now_ms
        for client_id in self._taken:
            self._out.append(Send(COORDINATOR_PEER, DurableMoved(client_id)))

    def home_known(self, message: HomeFound) -> None:
        """Let the former home forget a session, as the coordinator knows that it has moved here."""
        if message.home == self._membership.slot and message.client_id in self._taken:
            source, handover = self._taken.pop(message.client_id)
            durable = self._resident_sessions.find(message.client_id)
            if durable is not None:
                durable.is_known_here = True
            self._answer(source, handover, message.client_id, "taken")

    # Rounds and time ---------------------------------------------------------------------------------------------

    def step(self) -> None:
        """Tell former homes of the sessions whose subscriptions are on disk here and held by the matchers."""
        for client_id, arrival in self._arrivals.items():
            session = arrival.session
            if session is None or arrival.held or self._membership.recovering or not session.subscriptions.in_force:
                continue
            if self._journal.has(arrival.portion) and not self._durable_sessions.awaits(session):
                arrival.held = True
                self._tell_held(client_id, arrival)

    def _tell_held(self, client_id: str, arrival: ArrivingSession) -> None:
        arrival.told_ms = self._clock.now_ms
        # A connection point that is to leave itself refuses, unless the former home can't take the move back any more.
        word = "refused" if self._client_departure.takes_none and not arrival.frozen else "held"
        self._answer(arrival.source, arrival.handover, client_id, word)

    def tick(self, now_ms: int) -> None:
        """Send again what may have been lost, and discard the sessions whose former home has left."""
        view = self._membership.view
        if self._membership.recovering or view is None:
            return
        for client_id, arrival in list(self._arrivals.items()):
            if arrival.source not in view.connection_points and not arrival.finishing:
                self._forget(client_id, arrival)
            elif arrival.held and not arrival.handed and now_ms - arrival.told_ms >= TELL_AGAIN_MS:
                self._tell_held(client_id, arrival)
        if self._taken and now_ms - self._told_ms >= TELL_AGAIN_MS:
            self._tell_coordinator()
