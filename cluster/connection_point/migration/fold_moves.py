"""Moves the state of rules with a client whose session is not durable, when its connection point leaves.

For a while such a client has two sessions (`client_departure.py`):

    1. It logs in at the new connection point with `Hello.moving` and opens its subscriptions. Their rules keep what
       matches in their backlogs, and tell nothing.
    2. It names the new session to the former connection point (`Moved.successor`), whose rules go on as before.
    3. When all that was underway has come there and is written to the client, those rules stop. Their state goes to the
       new connection point in pieces (HandFolds), each sent until it is answered. Then the client gets Bye.
    4. The client says MoveOver at the new connection point. If it has read up to that Bye and the whole state is there,
       the rules go on (`fold_resumption.py`). Otherwise they begin anew and tell `restarted`.

The client decides the last step because it alone knows whether it has got all that the former rules told.
"""

from __future__ import annotations

from functools import partial

import msgspec

from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.records import Session
from cluster.connection_point.rules.fold_resumption import FoldResumption
from cluster.connection_point.rules.folded_subscription import FoldedSubscription, MovedFold
from cluster.connection_point.rules.session_rules import Sequences
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.subscribing.changes import Changes
from cluster.connection_point.valid.initial import Initial
from cluster.connection_point.valid.validity import Validity
from cluster.messages import ClientKey, FoldsTaken, HandFolds, slot_of
from cluster.messages.ids import SESSION_MASK


class _MovedRules(msgspec.Struct, array_like=True):
    """The rules of a session. receives: `Session.folded_under`. marks: how far they have taken each publisher."""

    receives: str | None
    marks: Sequences
    folds: dict[int, MovedFold]


_moved_rules = msgspec.msgpack.Decoder(_MovedRules).decode


class FoldMoves:
    """Both ends of such moves. _underway: by the key of the session that leaves."""

    def __init__(
        self,
        membership: Membership,
        table: ClientTable,
        channel: PeerChannel,
        resumption: FoldResumption,
        changes: Changes,
        validity: Validity,
    ) -> None:
        self._membership = membership
        self._table = table
        self._channel = channel
        self._resumption = resumption
        self._changes = changes
        self._validity = validity
        self._in_flight: dict[int, tuple[Session, int]] = {}
        """By session key: the sessions whose state is being sent, each with the receiver's slot."""
        channel.on_restart.append(self._abandon)

    # At the connection point that leaves -----------------------------------------------------------------------------

    def moved(self, session: Session, successor: int | None) -> None:
        """Take Moved. After a second one nothing is handed over: that session may have missed readings."""
        self.move_over(session, is_whole=False)
        is_usable = not session.moved and session.durable is None
        session.rules.successor = successor if is_usable else None

    def hand_over(self, session: Session) -> bool:
        """Stop the rules of a client that has got all they told, and send their state; tell whether that is done."""
        rules = session.rules
        if session.folds and rules.successor is not None and not rules.are_stopped:
            rules.are_stopped = True
            slot = slot_of(ClientKey(rules.successor))
            if self._is_member(slot):
                folds = {number: folded.moved() for number, folded in session.folds.items()}
                state = msgspec.msgpack.encode(_MovedRules(rules.receives, rules.marks(), folds))
                self._in_flight[session.key] = session, slot
                message = HandFolds(session.key, rules.successor, session.client_id, session.instance, state)
                self._channel.send(slot, message)
        return session.key not in self._in_flight

    def taken(self, reply: FoldsTaken) -> None:
        """Let the client be disconnected, now that its rule state has arrived."""
        if reply.former in self._in_flight:
            self._finish(reply.former)

    def tick(self) -> None:
        """Stop waiting for receivers that have left the cluster."""
        for slot in {slot for _, slot in self._in_flight.values() if not self._is_member(slot)}:
            self._abandon(slot)

    def _is_member(self, slot: int) -> bool:
        return self._membership.view is not None and slot in self._membership.view.connection_points

    def _abandon(self, slot: int) -> None:
        for key in [key for key, (_, receiver) in self._in_flight.items() if receiver == slot]:
            self._finish(key)

    def _finish(self, key: int) -> None:
        session, _ = self._in_flight.pop(key)
        if self._table.sessions.get(key & SESSION_MASK) is session:
            self._table.touched[key & SESSION_MASK] = session

    # At the new connection point -------------------------------------------------------------------------------------

    def receive(self, sender: int, message: HandFolds) -> None:
        """Keep a piece for the client's new session, and say how much of the state is here."""
        session = self._table.by_client_id.get(message.client_id)
        if session is not None and (session.key, session.instance) == (message.successor, message.instance):
            coming = session.rules.coming
            if coming is not None and coming.state is None:
                coming.state = message.state
        self._channel.send(sender, FoldsTaken(message.former))

    def move_over(self, session: Session, *, is_whole: bool) -> None:
        """Let the rules of a client that has moved here go on. is_whole: it has got all that the former ones told."""
        rules = session.rules
        coming, rules.coming = rules.coming, None
        if coming is None:
            return
        states: dict[int, MovedFold] = {}
        if is_whole and coming.state is not None:
            moved = _moved_rules(coming.state)
            if moved.receives == rules.receives:
                states, rules.taken_before = moved.folds, moved.marks
        for folded in [one for one in session.folds.values() if one.awaits_state]:
            restarted = partial(self._give_valid, wanted=folded.awaits_valid)
            self._resumption.resume(folded, states.get(folded.number), rules.taken_before, restarted)

    def _give_valid(self, folded: FoldedSubscription[Session], *, wanted: bool) -> None:
        """Give a rule that begins anew what is valid, if its client has asked for that."""
        subscriptions, number = folded.session.subscriptions, folded.number
        held = subscriptions.held.get(number)
        if wanted and held is not None and held.normal_form is not None:
            folded.awaits_valid = True
            initial = subscriptions.serving[number] = subscriptions.initials[number] = Initial(number, held.normal_form)
            if not self._membership.recovering and held.change not in self._changes.in_flight:
                self._validity.ask(folded.session.key & SESSION_MASK, initial)
