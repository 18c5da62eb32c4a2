"""Transfers the rule state and the marks of a non-durable session when its SDK client moves.

While it moves, the client has two sessions (`client_departure.py`):

1. The client logs in at the new connection point with `Hello.moving` and subscribes again. The new session and its
   rules buffer the matching publications, and emit nothing.
2. The client reports its new session to the old connection point (`Moved.successor`), whose rules keep running.
3. Once all notifications in flight are written to the client, the old rules stop. Their state is sent to the new
   connection point (TransferRules), and then the client receives Bye.
4. The client sends MoveOver to the new connection point. If the client received that Bye and the state has arrived, the
   rules resume (`rule_resumption.py`). Otherwise they start empty and emit `restarted`. The buffered notifications
   are queued (`state/overlap.py`).

The client triggers step 4, because only the client knows whether it received all output of the old rules.
"""

from __future__ import annotations

from functools import partial

import msgspec

from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.retained.initial import Initial
from cluster.connection_point.retained.service import RetainedService
from cluster.connection_point.routing.changes import PendingChanges
from cluster.connection_point.rules.rule_resumption import RuleResumption
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.rule_subscription import MovedRule, RuleSubscription
from cluster.connection_point.state.session_rules import Retained, Sequences
from cluster.connection_point.state.table import ClientTable
from cluster.messages import ClientKey, RulesTaken, TransferRules, slot_of
from cluster.messages.ids import SESSION_MASK


class _MovedRules(msgspec.Struct, array_like=True):
    """The serialised state of a session's rules."""

    receives: str | None
    """The receive permission under which the state was computed."""
    marks: Sequences
    """The last sequence that the session and its rules have received from each recent publisher."""
    rule_states: dict[int, MovedRule]
    retained: list[Retained]
    unsettled: list[Retained]


_moved_rules = msgspec.msgpack.Decoder(_MovedRules).decode


def moved_rules(session: Session) -> bytes:
    """Serialise the state of a session's rules and retained messages, for `ComingState.state`."""
    rules = session.rules
    rule_states = {number: subscription.moved() for number, subscription in session.rule_subscriptions.items()}
    unsettled = [*rules.unsettled, *(session.overlap.unsettled if session.overlap else ())]
    return msgspec.msgpack.encode(_MovedRules(rules.receives, rules.marks(), rule_states, [*rules.retained], unsettled))


class RuleMoves:
    """Sends and receives the rule state of moving clients."""

    def __init__(
        self,
        membership: Membership,
        table: ClientTable,
        channel: PeerChannel,
        resumption: RuleResumption,
        changes: PendingChanges,
        retained: RetainedService,
    ) -> None:
        self._membership = membership
        self._table = table
        self._channel = channel
        self._resumption = resumption
        self._changes = changes
        self._retained = retained
        self._in_flight: dict[int, tuple[Session, int]] = {}
        """By session key: the sessions whose state is being sent, each with the receiver's slot."""
        channel.on_restart.append(self._abandon)

    # At the departing connection point -------------------------------------------------------------------------------

    def moved(self, session: Session, successor: int | None) -> None:
        """Record the session to which a client has moved. A second move cancels the transfer of its rule state."""
        self.move_over(session, is_whole=False)
        is_usable = not session.moved and session.durable is None
        session.rules.successor, session.rules.last_successor = successor if is_usable else None, successor

    def hand_over(self, session: Session) -> bool:
        """Stop a session's rules and send their state; return whether the client can be disconnected.

        Call this only after all output of the rules has been written to the client.
        """
        rules = session.rules
        if session.subscriptions.held and rules.successor is not None and not rules.are_stopped:
            rules.are_stopped = True
            slot = slot_of(ClientKey(rules.successor))
            if self._membership.has_slot(slot):
                state = moved_rules(session)
                self._in_flight[session.key] = session, slot
                message = TransferRules(session.key, rules.successor, session.client_id, session.instance, state)
                self._channel.send(slot, message)
        return session.key not in self._in_flight

    def taken(self, reply: RulesTaken) -> None:
        """Let the client be disconnected, now that its rule state has arrived."""
        if reply.former in self._in_flight:
            self._finish(reply.former)

    def tick(self) -> None:
        """Stop waiting for rule state transfers to connection points that have left the cluster."""
        for slot in {slot for _, slot in self._in_flight.values() if not self._membership.has_slot(slot)}:
            self._abandon(slot)

    def _abandon(self, slot: int) -> None:
        for key in [key for key, (_, receiver) in self._in_flight.items() if receiver == slot]:
            self._finish(key)

    def _finish(self, key: int) -> None:
        session, _ = self._in_flight.pop(key)
        if self._table.sessions.get(key & SESSION_MASK) is session:
            self._table.touched[key & SESSION_MASK] = session

    # At the new connection point -------------------------------------------------------------------------------------

    def receive(self, sender: int, message: TransferRules) -> None:
        """Store the rule state for the client's new session, and acknowledge it even if that session is gone."""
        session = self._table.by_client_id.get(message.client_id)
        if session is not None and (session.key, session.instance) == (message.successor, message.instance):
            coming = session.rules.coming
            if coming is not None and coming.state is None:
                coming.state = message.state
        self._channel.send(sender, RulesTaken(message.former))

    def move_over(self, session: Session, *, is_whole: bool) -> None:
        """Resume or restart the rules of a client that has moved here.

        Args:
            is_whole: Whether the client received all output of its old rules. If not, the rules restart.
        """
        rules = session.rules
        coming, rules.coming = rules.coming, None
        if coming is None:
            return
        moved = _moved_rules(coming.state) if is_whole and coming.state is not None else None
        self._release(session, moved)
        states: dict[int, MovedRule] = {}
        if moved is not None and moved.receives == rules.receives:
            states, rules.taken_before = moved.rule_states, moved.marks
            rules.retained = rules.retained | dict.fromkeys(moved.retained, self._retained.now_ms)
        for subscription in [one for one in session.rule_subscriptions.values() if one.awaits_state]:
            restarted = partial(self._give_retained, wanted=subscription.awaits_retained)
            self._resumption.resume(subscription, states.get(subscription.number), rules.taken_before, restarted)

    def _release(self, session: Session, moved: _MovedRules | None) -> None:
        """Queue the buffered notifications, except those that the old session is known to have delivered."""
        if (overlap := session.overlap) is None:
            return  # it has expired, and so had nothing buffered
        if moved is not None:
            overlap.unsettled = set(moved.unsettled)
            if not session.publications.is_mqtt:  # an MQTT client's socket has brought its marks
                overlap.take_over([(*origin, upto) for origin, upto in moved.marks.items()], [], ())
        for chunk in overlap.release(session.guard):
            session.outbox.push(chunk)
        self._table.touched[session.key & SESSION_MASK] = session

    def _give_retained(self, subscription: RuleSubscription[Session], *, wanted: bool) -> None:
        """Feed the retained messages to a restarted rule, if its client requested them."""
        subscriptions, number = subscription.session.subscriptions, subscription.number
        held = subscriptions.held.get(number)
        if wanted and held is not None and held.normal_form is not None:
            subscription.awaits_retained = True
            initial = subscriptions.serving[number] = subscriptions.initials[number] = Initial(number, held.normal_form)
            if not self._membership.recovering and held.change not in self._changes.in_flight:
                self._retained.searches.ask(subscription.session.key & SESSION_MASK, initial)
