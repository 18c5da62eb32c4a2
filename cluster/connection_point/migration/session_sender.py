"""A connection point that is to leave sends its durable sessions to others that stay. `session_receiver.py` is the
other side. Each session goes through these steps:

    bringing   The new home gets the session's subscriptions and has the matchers hold them there too. From then on what
               they match is on disk at both homes.
    held       The new home has confirmed that. When all sessions are held, the coordinator is asked for a view change
               that changes no slices: it separates what is matched before from what is matched after.
    freezing   That view change is over. Everything that was matched before it has come here, everything after it is the
               new home's. This home takes nothing more for its durable sessions, and writes that to disk.
    handing    That is on disk. Clients are sent away, and all that a session has goes to the new home, together with
               how far this connection point has received each publisher, so that the new home can leave out doubles.
    (gone)     The new home has everything on disk, and the coordinator knows it as the session's home.

Before freezing, the move can be taken back, and the new home forgets what it was brought. From freezing on, it is
always completed. If this connection point dies, its next incarnation finds the frozen sessions on disk and sends
everything again; if the new home dies, what it has lost is sent again too. At any time the session has exactly one
home: this one, until the new one has all of it on disk.

From bringing on, a client that asks to change its subscriptions has to wait. All sessions are frozen at once, only
while none arrives here, and no new one begins before they are gone; so one record on disk of how far publishers were
received is right for all of them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.clients.connections import Connections
from cluster.connection_point.durable.resident_sessions import ResidentSessions
from cluster.connection_point.records import Session
from cluster.connection_point.rules.fold_resumption import moved_folds
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.table import ClientTable
from cluster.messages import AboutHandover, BringSession, HandSession, KeepSession
from cluster.messages.ids import first_number
from cluster.wire.frames import Bye
from cluster.wire.sequences import Watermarks

RETRY_MS = 1_000
"""The pause before another attempt when no connection point can accept a session."""


@dataclass(slots=True)
class DepartingSession:
    """A session on its way to another connection point.

    receiver: its new home; None while there is none. refused: connection points that are to leave as well.
    pieces:   what the receiver is being sent; the piece at `place` was sent at `asked_ms` and is not answered.
    """

    session: Session
    handover: int
    receiver: int | None = None
    refused: set[int] = field(default_factory=set)
    retry_ms: int | None = 0
    """When to send BringSession; None while the receiver's reply is awaited."""
    held: bool = False


class SessionSender:
    """Sends all durable sessions away. end: called with a session that has arrived at its new home.

    frozen:   nothing more is taken for these sessions, and that is on disk.
    _freezes: the move can't be taken back. _flushes: a view change has begun since all sessions were held.
    """

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        channel: PeerChannel,
        watermarks: Watermarks,
        incarnation: int,
        resident_sessions: ResidentSessions,
        connections: Connections,
        end: Callable[[Session], None],
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._table = table
        self._channel = channel
        self._watermarks = watermarks
        self._resident_sessions = resident_sessions
        self._journal = resident_sessions.journal
        self._connections = connections
        self._end = end
        self._next = first_number(incarnation)
        self._hands: dict[str, DepartingSession] = {}
        self._addresses: list[str] = []
        self._flushes = False
        self._freezes = False
        self.frozen = False
        self._marks = Watermarks(0)
        channel.on_restart.append(self._start_over)

    @property
    def forgotten(self) -> bool:
        """Whether the end of every session is on disk, so that no later incarnation finds one."""
        return self._journal.has(self._resident_sessions.last_end)

    @property
    def underway(self) -> bool:
        """Whether some session is on its way, or is about to be."""
        return bool(self._hands)

    @property
    def all_held(self) -> bool:
        """Whether every session is held by its new home, so that the coordinator is to begin the view change that
        separates what each home delivers. It changes no slices."""
        if self._freezes or self._resident_sessions.arriving:
            return False
        return bool(self._hands) and all(hand.held for hand in self._hands.values())

    @property
    def settled(self) -> bool:
        """Whether the move can't be taken back any more."""
        return self._freezes

    def restore(self) -> None:
        """Go on sending the sessions that an earlier incarnation has frozen."""
        for client_id in self._resident_sessions.client_ids:
            durable = self._resident_sessions.find(client_id)
            assert durable is not None, "just listed"
            if durable.frozen_to is not None:
                self._freezes = self.frozen = True
                self._add(self._table.sessions[durable.number]).receiver = durable.frozen_to
        self._marks = self._watermarks.copy()

    def begin(self, addresses: list[str]) -> None:
        """Send all sessions away. addresses: of connection points that tell clients where their session is."""
        self._addresses = addresses
        if self._freezes:
            return
        for client_id in self._resident_sessions.client_ids:
            durable = self._resident_sessions.find(client_id)
            if client_id not in self._hands and durable is not None:
                self._bring(self._add(self._table.sessions[durable.number]))

    def stay(self) -> None:
        """Take the move back, as this connection point stays. Without effect from freezing on."""
        if self._freezes:
            return
        hands, self._hands = self._hands, {}
        for hand in hands.values():
            self._cancel(hand)
        self._flushes = False

    def ended(self, session: Session) -> None:
        """Take note that a session has ended here."""
        hand = self._hands.pop(session.client_id, None)
        if hand is not None and not self.frozen:
            self._cancel(hand)
        if not self._hands:
            self._freezes = self.frozen = self._flushes = False

    def _cancel(self, hand: DepartingSession) -> None:
        if hand.receiver is not None:
            self._channel.send(hand.receiver, KeepSession(hand.handover, hand.session.client_id))

    def _add(self, session: Session) -> DepartingSession:
        self._next += 1
        hand = self._hands[session.client_id] = DepartingSession(session, self._next)
        return hand

    # To the other home -------------------------------------------------------------------------------------------

    def _bring(self, hand: DepartingSession) -> None:
        """Send the session's subscriptions to its new home; choose one first, if there is none."""
        self._flushes = False
        durable = hand.session.as_durable
        if hand.receiver is None:
            view = self._membership.view
            others = [] if view is None else [slot for slot in view.connection_points if slot != self._membership.slot]
            able = [slot for slot in others if slot not in hand.refused]
            if not able:
                hand.refused.clear()  # asked again in a while: others are to come, or some of these will stay after all
                hand.retry_ms = self._clock.now_ms + RETRY_MS
                return
            hand.receiver = able[durable.number % len(able)]
        subscriptions = [(number, *held) for number, held in sorted(durable.subscriptions.items())]
        hand.held, hand.retry_ms = False, None
        message = BringSession(
            hand.handover, durable.client_id, self.frozen, durable.after(), subscriptions, dict(durable.context)
        )
        self._channel.send(hand.receiver, message)

    def _hand(self, hand: DepartingSession) -> None:
        """Send the session's stored data to its new home."""
        assert hand.receiver is not None, "a frozen session without a receiver"
        durable = hand.session.as_durable
        state, deliveries, entries = durable.handed()
        marks = [(*origin, upto) for origin, upto in (self._marks if durable.marks is None else durable.marks).items()]
        encoded, folds = msgspec.msgpack.encode(entries), moved_folds(hand.session)
        message = HandSession(hand.handover, durable.client_id, state, deliveries, encoded, marks, folds)
        self._channel.send(hand.receiver, message)

    def _start_over(self, slot: int) -> None:
        """Repeat the migrations to a connection point that has been restarted."""
        for hand in self._hands.values():
            if hand.receiver == slot and (self.frozen or not hand.held):
                hand.retry_ms = 0

    def _give_up(self, hand: DepartingSession) -> None:
        """Give up the attempt with this new home; the next `_bring` chooses another one."""
        self._next += 1
        hand.handover = self._next
        hand.receiver, hand.held = None, False

    def received(self, sender: int, answer: AboutHandover) -> None:
        """Take the new home's answer; one to a former attempt is told to forget the session."""
        hand = self._hands.get(answer.client_id)
        if hand is None or hand.handover != answer.handover:
            has_only_copy = hand is not None and self._freezes and sender == hand.receiver
            if answer.word in ("held", "refused") and not has_only_copy:
                self._channel.send(sender, KeepSession(answer.handover, answer.client_id))
            return
        if sender != hand.receiver:
            return
        match answer.word:
            case "busy":
                hand.retry_ms = self._clock.now_ms + RETRY_MS
            case "held" if not hand.held:
                hand.held, hand.retry_ms = True, None
                if self.frozen:
                    self._hand(hand)
            case "refused" if not self._freezes:
                self._cancel(hand)
                hand.refused.add(sender)
                self._give_up(hand)
                self._bring(hand)
            case "unknown" if self.frozen and hand.held:
                self._bring(hand)
            case "taken":
                self._end(hand.session)
            case _:
                pass

    # The cut -----------------------------------------------------------------------------------------------------

    def view_change(self) -> None:
        """Take note that a view change begins."""
        self._flushes = self.all_held

    def void(self) -> None:
        """Take note that a recovery has cut off the view change."""
        self._flushes = False

    def flushed(self) -> None:
        """Freeze the sessions, if the view change that has ended began after all of them were held."""
        if not self._flushes or not self.all_held:
            return
        self._flushes = False
        self._freezes = True
        for hand in self._hands.values():
            assert hand.receiver is not None, "held by nobody"
            hand.session.as_durable.freeze(hand.receiver)
        self._journal.then(self._freeze)

    def _freeze(self) -> None:
        """Send the clients away and hand the sessions over, now that freezing them is on disk."""
        self.frozen = bool(self._hands)
        self._marks = self._watermarks.copy()
        for hand in list(self._hands.values()):
            session = hand.session
            session.as_durable.frozen = True
            if session.connection is not None:
                address = next((one for one in self._addresses if one), "")
                code = "redirect" if address else "unavailable"
                bye = Bye(code, "the durable session moves to another connection point", address)
                self._connections.refuse(self._table.connections[session.connection], bye)
            self._hand(hand)

    # Time --------------------------------------------------------------------------------------------------------

    def tick(self, now_ms: int) -> None:
        """Send again what is not answered."""
        if self._membership.recovering or self._membership.view is None:
            return
        for hand in list(self._hands.values()):
            if not self._freezes and hand.receiver not in (None, *self._membership.view.connection_points):
                self._give_up(hand)  # the receiver has left the cluster
                self._bring(hand)
            elif hand.retry_ms is not None and now_ms >= hand.retry_ms:
                self._bring(hand)
