"""Migrates durable sessions from a departing connection point to the remaining ones (`session_receiver.py`).

    bringing   The receiver gets the subscriptions and registers them with the matchers. From then on, both connection
               points persist the session's notifications.
    held       The receiver has confirmed. When all sessions are held, the sender requests a view change that changes
               no slices and serves as a barrier.
    freezing   The view change has ended. All earlier notifications have arrived here, and the receiver gets all later
               ones. The sender stops accepting notifications for the sessions, and persists that decision.
    handing    The sender disconnects the clients and sends each session's data. It includes the watermarks of the
               session's recent publishers, which the receiver uses to drop duplicates.
    (gone)     The receiver has persisted the data, and the coordinator has recorded it as the session's home.

A migration can be cancelled before freezing, and always completes afterwards: if either side restarts, the sender
starts again from BringSession. A session always has exactly one home, which is the sender until the receiver has
persisted all the data. Subscription changes wait for the whole migration.

All sessions are frozen together, and only while no session is migrating here. No new session starts until they are
gone, so one persisted set of watermarks is correct for all of them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.clients.connections import Connections
from cluster.connection_point.durable.recent_publishers import MarksByDigest
from cluster.connection_point.durable.resident_sessions import ResidentSessions
from cluster.connection_point.past.replays import moved_positions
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
PER_TICK = 250
"""Maximum number of sessions that are offered, and that are handed over, at once. All of them could take seconds."""


@dataclass(slots=True)
class DepartingSession:
    """A durable session that is migrating to another connection point."""

    session: Session
    handover: int
    """The id of the current attempt to migrate the session."""
    receiver: int | None = None
    refused: set[int] = field(default_factory=set)
    """The connection points, by slot, that have refused the session because they are departing too."""
    retry_ms: int | None = 0
    """When to offer the session to its receiver (BringSession message); None while the reply is awaited."""
    held: bool = False


class SessionSender:
    """The sending side of durable session migrations. Calls `end` with each session that has migrated."""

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
        self._to_hand: deque[DepartingSession] = deque()
        """The frozen sessions whose data is still to be sent."""
        self._flushes = False
        """Whether the sessions can be handed over when the current cluster view change ends.

        This requires that the receivers had confirmed every session before the change began.
        """
        self._freezes = False
        self.frozen = False
        """Whether the migrating sessions have stopped queueing notifications here, and that is recorded on disk."""
        self._marks: MarksByDigest | None = None
        """The watermarks at the time when the sessions were frozen, while they are."""
        channel.on_restart.append(self._start_over)

    @property
    def underway(self) -> bool:
        """Whether any session is migrating."""
        return bool(self._hands)

    @property
    def all_held(self) -> bool:
        """Whether the receivers have confirmed all sessions' subscriptions, so that the cutover can begin."""
        if self._freezes or self._resident_sessions.arriving:
            return False
        return bool(self._hands) and all(hand.held for hand in self._hands.values())

    @property
    def settled(self) -> bool:
        """Whether the migration can no longer be cancelled."""
        return self._freezes

    def restore(self) -> None:
        """After a restart, resume migrating the sessions that had already stopped queueing notifications here."""
        for client_id in self._resident_sessions.client_ids:
            durable = self._resident_sessions.find(client_id)
            assert durable is not None, "just listed"
            if durable.frozen_to is not None:
                self._freezes = self.frozen = True
                self._add(self._table.sessions[durable.number]).receiver = durable.frozen_to
        self._marks = MarksByDigest(self._watermarks) if self.frozen else None

    def begin(self, addresses: list[str]) -> None:
        """Start migrating all durable sessions. Their clients are later redirected to one of `addresses`."""
        self._addresses = addresses
        if self._freezes or len(self._hands) == len(self._resident_sessions):
            return
        self._flushes = False
        new = [durable.number for durable in self._resident_sessions if durable.client_id not in self._hands]
        for place, number in enumerate(new):
            hand = self._add(self._table.sessions[number])
            if place < PER_TICK:  # `tick` offers the others
                self._bring(hand)

    def stay(self) -> None:
        """Cancel all session migrations, unless the cutover (freeze) has begun."""
        if self._freezes:
            return
        hands, self._hands = self._hands, {}
        for hand in hands.values():
            self._cancel(hand)
        self._flushes = False

    def ended(self, session: Session) -> None:
        """Stop tracking a session that has ended.

        Its migration is cancelled, unless the decision to hand it over is already on disk.
        """
        hand = self._hands.pop(session.client_id, None)
        if hand is not None and not self.frozen:
            self._cancel(hand)
        if not self._hands:
            self._freezes = self.frozen = self._flushes = False
            self._marks = None
            self._to_hand.clear()

    def _cancel(self, hand: DepartingSession) -> None:
        if hand.receiver is not None:
            self._channel.send(hand.receiver, KeepSession(hand.handover, hand.session.client_id))

    def _add(self, session: Session) -> DepartingSession:
        self._next += 1
        hand = self._hands[session.client_id] = DepartingSession(session, self._next)
        return hand

    def _bring(self, hand: DepartingSession) -> None:
        """Send the session's subscriptions to its receiver, choosing a receiver if it has none."""
        self._flushes = False
        durable = hand.session.as_durable
        if hand.receiver is None:
            view = self._membership.view
            others = [] if view is None else [slot for slot in view.connection_points if slot != self._membership.slot]
            able = [slot for slot in others if slot not in hand.refused]
            if not able:
                hand.refused.clear()  # retry later: a connection point may join, or cancel its departure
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
        """Disconnect the session's client, and send its stored data to the connection point that takes it over."""
        assert hand.receiver is not None, "a frozen session without a receiver"
        if hand.session.connection is not None:
            address = next((one for one in self._addresses if one), "")
            code = "redirect" if address else "unavailable"
            bye = Bye(code, "the durable session moves to another connection point", address)
            self._connections.refuse(self._table.connections[hand.session.connection], bye)
        durable = hand.session.as_durable
        state, deliveries, entries = durable.handed()
        assert self._marks is not None, "a session is handed over before it is frozen"
        marks = (self._marks if durable.marks is None else MarksByDigest(durable.marks)).of(durable.publishers)
        encoded, folds, replays = (
            msgspec.msgpack.encode(entries),
            moved_folds(hand.session),
            moved_positions(hand.session),
        )
        message = HandSession(hand.handover, durable.client_id, state, deliveries, encoded, marks, folds, replays)
        self._channel.send(hand.receiver, message)

    def _start_over(self, slot: int) -> None:
        """Repeat the migrations to a connection point that has been restarted."""
        for hand in self._hands.values():
            if hand.receiver == slot and (self.frozen or not hand.held):
                hand.retry_ms = 0

    def _give_up(self, hand: DepartingSession) -> None:
        """Abandon the current attempt, so that the next `_bring` chooses a receiver again."""
        self._next += 1
        hand.handover = self._next
        hand.receiver, hand.held = None, False

    def received(self, sender: int, answer: AboutHandover) -> None:
        """Handle a receiver's reply. If the reply belongs to an abandoned attempt, cancel that attempt."""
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

    def view_change(self) -> None:
        """Handle the start of a cluster view change: record whether all sessions are ready for the handover.

        If they are, the handover starts when the change ends.
        """
        self._flushes = self.all_held

    def void(self) -> None:
        """Postpone the handover of the sessions until a later cluster view change.

        Called when a recovery interrupts the current view change.
        """
        self._flushes = False

    def flushed(self) -> None:
        """Handle the end of a cluster view change: start handing over the sessions if they are ready.

        Their receivers must have confirmed all of them before the change began.
        """
        if not self._flushes or not self.all_held:
            return
        self._flushes = False
        self._freezes = True
        for hand in self._hands.values():
            assert hand.receiver is not None, "held by nobody"
            hand.session.as_durable.freeze(hand.receiver)
        self._journal.then(self._freeze)

    def _freeze(self) -> None:
        """Start sending the sessions to their new connection points, now that the decision to do so is on disk."""
        self.frozen = bool(self._hands)
        self._marks = MarksByDigest(self._watermarks) if self.frozen else None
        for hand in self._hands.values():
            hand.session.as_durable.frozen = True
        self._to_hand = deque(self._hands.values())
        self._hand_some()

    def _hand_some(self) -> None:
        for _ in range(min(len(self._to_hand), PER_TICK)):
            hand = self._to_hand.popleft()
            # A session that is being offered again is sent when its receiver confirms that.
            if self._hands.get(hand.session.client_id) is hand and hand.held:
                self._hand(hand)

    def tick(self, now_ms: int) -> None:
        """Start the migration attempts that are due, and replace receivers that have left the cluster."""
        if not self._hands or self._membership.recovering or self._membership.view is None:
            return
        self._hand_some()
        members, left = {None, *self._membership.view.connection_points}, PER_TICK
        for hand in self._hands.values():
            if not self._freezes and hand.receiver not in members:
                self._give_up(hand)
                hand.retry_ms = 0
            if left and hand.retry_ms is not None and now_ms >= hand.retry_ms:
                left -= 1
                self._bring(hand)
