"""Receives the sessions without a disk (`memory_cargo.py`).

An SDK client's new session is ARRIVING from its login with `Hello.moving`. The donor's offer only checks that it is
still there, and that no recovery has happened since. Otherwise the client is disconnected, and opens another. That
loses nothing, because the old session gets every publication until its cut.

The cut takes effect with the client's MoveOver, because only the client knows whether it has read all of the old
connection. If not, its rules restart, and the SDK removes the duplicates.
"""

from collections.abc import Collection

from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.clients.connections import Connections
from cluster.connection_point.queue.deduplication import inherit_marks
from cluster.connection_point.queue.marks import Base, SessionMarks
from cluster.connection_point.retained.initial import Initial
from cluster.connection_point.retained.service import RetainedService
from cluster.connection_point.routing.changes import PendingChanges
from cluster.connection_point.rules.rule_resumption import RuleResumption
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.rule_subscription import RuleSubscription
from cluster.connection_point.state.table import ClientTable
from cluster.helpers.empty import NO_DICT
from cluster.messages.handover import AboutHandover, CancelMove, MemoryCut, SdkOffer, ShareMarks
from cluster.messages.ids import SESSION_MASK
from cluster.wire.frames import MOVE_RESTARTS, Bye


class MemoryReceiver:
    def __init__(
        self,
        membership: Membership,
        table: ClientTable,
        channel: PeerChannel,
        connections: Connections,
        resumption: RuleResumption,
        changes: PendingChanges,
        retained: RetainedService,
    ) -> None:
        self._membership = membership
        self._table = table
        self._channel = channel
        self._connections = connections
        self._resumption = resumption
        self._changes = changes
        self._retained = retained
        self._bases: dict[int, dict[int, Base]] = {}  # by donor and handover, until the offer

    def shared(self, donor: int, message: ShareMarks) -> None:
        base = {(publisher, instance): upto for publisher, instance, upto in message.marks}
        self._bases[donor] = dict.fromkeys(message.handovers, base)

    def take_base(self, donor: int, handover: int) -> Base:
        return self._bases.get(donor, {}).pop(handover, NO_DICT)

    def offered(self, donor: int, handover: int, client_id: str, offer: SdkOffer) -> None:
        session = self._table.by_client_id.get(client_id)
        is_held, base = False, self.take_base(donor, handover)
        if session is not None and (session.key, session.instance) == (offer.successor, offer.instance):
            if session.arrival is not None:
                session.residence.arrive(donor, handover)
                session.arrival.base = base
            is_held = not self._close_if_doubtful(session)
        self._channel.send(donor, AboutHandover(handover, client_id, "held" if is_held else "refused"))

    def cancelled(self, donor: int, message: CancelMove) -> None:
        """Make a client try again, if a recovery has cancelled its handover. That may precede the offer."""
        session = self._table.by_client_id.get(message.client_id)
        if session is not None and self._table.moves_itself(session):
            residence = session.residence
            if residence.peer is None or (residence.peer, residence.handover) == (donor, message.handover):
                self._close_if_doubtful(session)

    def _close_if_doubtful(self, session: Session) -> bool:
        if session.arrival is None or not session.arrival.is_doubtful:
            return False
        assert session.connection is not None, "listed without a connection"
        self._connections.refuse(self._table.connections[session.connection], Bye("moved", MOVE_RESTARTS))
        return True

    def transferred(self, donor: int, handover: int, client_id: str, cut: MemoryCut) -> None:
        """Store the donor's cut until the client sends MoveOver. Reply `taken` even if the session has ended."""
        session = self._table.by_client_id.get(client_id)
        is_offered = session is not None and (session.residence.peer, session.residence.handover) == (donor, handover)
        if session is not None and session.arrival is not None and is_offered:
            session.arrival.cut = cut
        self._channel.send(donor, AboutHandover(handover, client_id, "taken"))

    def move_over(self, session: Session, *, is_whole: bool) -> None:
        """Handle MoveOver. `is_whole` says whether the client has read its old connection to the end."""
        if session.arrival is not None and self._table.moves_itself(session):
            self.take_over(session, session.arrival.cut if is_whole else None)

    def take_over(self, session: Session, cut: MemoryCut | None, shared: Collection[int] = ()) -> None:
        """Queue the buffered notifications that the donor has not delivered, and resume or restart the rules."""
        arrival, session.arrival = session.arrival, None
        assert arrival is not None, f"{session.client_id} is at home"
        session.residence.take_over()
        session.residence.confirm()  # the coordinator keeps no home for it
        received = ([], [], NO_DICT) if cut is None else (cut.marks, cut.matches, arrival.base)
        inherit_marks(session.queue, *received)
        delivered = SessionMarks(*received)
        for chunk in arrival.release(session.guard):
            if len(new := delivered.deduplicate(chunk, shared)):
                session.outbox.push(new)
        self._table.touched[session.key & SESSION_MASK] = session
        if cut is None or cut.receives != session.rules_permission:
            self._resumption.take_over(session, b"", SessionMarks(), self._give_retained)
        else:
            self._resumption.take_over(session, cut.rule_states, SessionMarks(*received), self._give_retained)

    def _give_retained(self, subscription: RuleSubscription[Session]) -> None:
        """Feed the retained messages to a restarted rule."""
        session, number = subscription.session, subscription.number
        held = session.subscriptions.held.get(number)
        if held is not None and held.normal_form is not None:
            subscription.awaits_retained = True
            session.serve(initial := Initial(number, held.normal_form))
            if not self._membership.recovering and held.change not in self._changes.in_flight:
                session.search_retained(initial, self._retained.searches)
