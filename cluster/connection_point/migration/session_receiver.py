"""Receives durable sessions and parts of conditions from another connection point, the donor (`handover.py`).

    OPENING   PrepareMove has arrived. The subscriptions are being stored, and registered with the matchers.
    HELD      Both are done, and the donor is notified. New notifications are stored at positions far above the donor's,
              so that they follow its backlog.
    REFUSED   The same, but this connection point is leaving too, and asks the donor to cancel if it still can.
    STORING   TransferSession has arrived, and the cut is being written in one journal batch.

The session then belongs here. The coordinator is notified first, and then the donor gets `taken`. That waits for a
socket that moves too, so that neither side leaves while it is in flight.

After its own crash, the receiver restores the copies and reports them as held again. It does the same for a restarted
donor, which cancels the handover if it has no cut, and otherwise repeats its offer under a new number. The copy is kept
for that offer, and a session that has arrived already is just reported as taken.

A copy is discarded on CancelMove, or when the donor leaves the view. A donor leaves only when it has no sessions, so by
then the session has ended or moved elsewhere.
"""

from dataclasses import dataclass
from enum import Enum, auto
from functools import partial

from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.clients.sessions import SessionFactory
from cluster.connection_point.durable import moving
from cluster.connection_point.durable_lifecycle.durable_sessions import DurableSessions
from cluster.connection_point.migration.client_departure import ClientDeparture
from cluster.connection_point.migration.handover import STEP_MS
from cluster.connection_point.migration.moving_messages import ReceivedMessages
from cluster.connection_point.mqtt.wills import Wills
from cluster.connection_point.past.replays import Replays
from cluster.connection_point.queue.interface import HeldSubscription
from cluster.connection_point.queue.marks import SessionMarks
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
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.messages import (
    COORDINATOR_PEER,
    AboutHandover,
    CancelMove,
    DurableMoved,
    HomeFound,
    Send,
    client_key,
    subscription_id,
)
from cluster.messages.handover import DurableCut, DurableOffer, Ending, Word
from cluster.wire.mqtt_state import GuestLogin

NOTIFY_AGAIN_MS = 1_000


class CopyState(Enum):
    OPENING = auto()
    HELD = auto()
    REFUSED = auto()
    STORING = auto()


@dataclass(slots=True)
class Copy:
    """A durable session that is moving here from the connection point in slot `donor`."""

    donor: int
    handover: int
    session: Session
    state: CopyState = CopyState.OPENING
    is_cut: bool = False
    """Whether the donor is known to have cut the session, so that the move must complete."""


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
        wills: Wills,
    ) -> None:
        self._wills = wills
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
        self.messages = ReceivedMessages(membership, channel, resident_sessions.messages)
        self._copies: dict[str, Copy] = {}  # by client id
        self._opening: dict[str, Copy] = {}  # those that are OPENING
        self._owed_replies: dict[str, tuple[int, int]] = {}
        """By client id: (donor, handover) of the completed moves that the donor does not know of yet."""
        self._notified_ms = 0  # when the coordinator was last notified of those
        self._confirmed_ms: dict[str, int] = {}
        """Since when each of those that the coordinator has confirmed waits for its socket."""

    def restore(self) -> None:
        """Restore the copies that were on disk at the restart."""
        for durable in self._resident_sessions.arriving:
            donor, handover = durable.residence.peer, durable.residence.handover
            assert donor is not None, "a stored copy without a donor"
            self._copies[durable.client_id] = Copy(donor, handover, self._table.sessions[durable.number])
        self._opening = dict(self._copies)

    def cancelled(self, donor: int, message: CancelMove) -> None:
        copy = self._copies.get(message.client_id)
        if copy is not None and (copy.donor, copy.handover) == (donor, message.handover):
            self._discard(copy)

    def cancel_socket(self, client_id: str, ending: Ending) -> None:
        """Stop waiting for a socket that could not be passed."""
        if (durable := self._resident_sessions.find_any(client_id)) is not None:
            self._wills.socket_failed(self._table.sessions[durable.number], ending)
            durable.residence.socket_settled()

    def _answer(self, slot: int, handover: int, client_id: str, word: Word) -> None:
        self._channel.send(slot, AboutHandover(handover, client_id, word))

    def _answer_if_transferred(self, donor: int, handover: int, client_id: str) -> bool:
        """Reply and return True if this connection point already has all of the session's data."""
        durable, copy = self._resident_sessions.find(client_id), self._copies.get(client_id)
        if durable is None and (copy is None or copy.state is not CopyState.STORING):
            return False
        if durable is None or durable.residence.is_cut:
            # The data is still being written, or the session is coming back before its departure has been confirmed.
            self._answer(donor, handover, client_id, "busy")
        else:
            self._report_taken(client_id, donor, handover)
        return True

    def offered(self, donor: int, handover: int, client_id: str, offer: DurableOffer, *, is_cut: bool) -> None:
        """Open a copy of the offered session, or answer again if the donor repeats its offer."""
        if self._answer_if_transferred(donor, handover, client_id):
            return
        copy = self._copies.get(client_id)
        if is_cut and (copy is None or copy.donor != donor):
            # The donor cuts a session only after a copy is stored here. So this session has already arrived, and has
            # since ended or moved on, while a crash restored the donor's cut. Accepting that would duplicate the
            # session, or bring it back without its newer notifications.
            self._answer(donor, handover, client_id, "taken")
            return
        if copy is not None and (copy.donor, copy.handover) != (donor, handover):
            if is_cut:  # the donor has restarted, and only this copy has the newer notifications
                copy.handover = handover
                copy.session.residence.arrive(donor, handover)
                copy.session.queue.save()
            else:
                self._discard(copy)
                copy = None
        if copy is None:
            if self._client_departure.is_closed:
                self._answer(donor, handover, client_id, "refused")
                return
            copy = self._open(donor, handover, client_id, offer)
        copy.is_cut |= is_cut
        if copy.state is not CopyState.OPENING:
            self._report_held(copy)

    def _open(self, donor: int, handover: int, client_id: str, offer: DurableOffer) -> Copy:
        number = self._sessions.number()
        durable = self._resident_sessions.arrive(number, client_id)
        durable.context.update(offer.context)
        durable.settlement.blocks_all = offer.blocks_all
        subscriptions = {
            subscription: HeldSubscription(text, parse_policy(policy), form)
            for subscription, text, policy, form in offer.subscriptions
        }
        moving.arrive(durable, offer.after, donor, handover, subscriptions)
        key = client_key(self._membership.slot, number)
        session = self._durable_sessions.detached(durable, self._membership.access_point(key))
        session.guest = None if offer.guest is None else GuestLogin(*offer.guest)
        self._replays.open_held(session)
        self._rule_resumption.open_held(session)
        copy = self._copies[client_id] = self._opening[client_id] = Copy(donor, handover, session)
        self._journal.close_gate()  # also for a session without subscriptions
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
        return copy

    def _discard(self, copy: Copy) -> None:
        if copy.state is not CopyState.STORING:
            del self._copies[copy.session.client_id]
            self._opening.pop(copy.session.client_id, None)
            self._durable_sessions.discard(copy.session)

    def transferred(self, donor: int, handover: int, client_id: str, cut: DurableCut) -> None:
        """Merge the donor's cut into the copy of the session."""
        if self._answer_if_transferred(donor, handover, client_id):
            return
        copy = self._copies.get(client_id)
        if copy is None or copy.handover != handover:
            self._answer(donor, handover, client_id, "unknown")
            return
        copy.state, session, durable = CopyState.STORING, copy.session, copy.session.as_durable
        self._opening.pop(client_id, None)
        entries, shared = self.messages.notifications_of(donor, cut.segments), shared_numbers(session)
        moving.take_over(
            durable, cut.state, cut.deliveries, entries, cut.marks, shared=shared, awaits_socket=cut.brings_socket
        )
        if cut.away_ms is not None:
            durable.detached_ms = self._clock.now_ms - cut.away_ms  # its offline time continues
        self._wills.take_over(session)
        self._replays.take_over(session, cut.replays)
        if session.rule_subscriptions:
            self._rule_resumption.take_over(session, cut.rule_states, SessionMarks(cut.marks))
        self._journal.then(partial(self._on_arrived, copy))

    def _on_arrived(self, copy: Copy) -> None:
        """Take ownership of a session whose data is now on disk."""
        durable = copy.session.as_durable
        del self._copies[durable.client_id]
        self._resident_sessions.take_over(durable)
        self._durable_sessions.deadlines.watch(durable)
        self._changes.update_groups(copy.session)  # it is no longer a copy
        self._table.touched[durable.number] = copy.session
        if not self._membership.recovering:
            for initial in durable.reservations.serving.values():
                if not initial.asking:  # the matchers already have the subscription
                    copy.session.search_retained(initial, self._retained.searches)
        self._report_taken(durable.client_id, copy.donor, copy.handover)

    def _report_taken(self, client_id: str, donor: int, handover: int) -> None:
        """Notify the coordinator that a session is now stored here. `tick` repeats that until it is confirmed."""
        if not self._owed_replies:
            self._notified_ms = self._clock.now_ms
        self._owed_replies[client_id] = donor, handover
        self._out.append(Send(COORDINATOR_PEER, DurableMoved(client_id)))

    def home_known(self, message: HomeFound) -> None:
        """Let the donor delete a migrated session, once the coordinator has recorded that it is now stored here."""
        if message.home == self._membership.slot and message.client_id in self._owed_replies:
            self._confirmed_ms.setdefault(message.client_id, self._clock.now_ms)
            self._reply_once_socket_is_here(message.client_id)

    def _reply_once_socket_is_here(self, client_id: str) -> None:
        if (durable := self._resident_sessions.find(client_id)) is not None:
            if durable.residence.awaits_socket and self._clock.now_ms - self._confirmed_ms[client_id] <= STEP_MS:
                return
            durable.residence.confirm()
        del self._confirmed_ms[client_id]
        self._answer(*self._owed_replies.pop(client_id), client_id, "taken")

    def step(self) -> None:
        """Report to the donors which copies now have their subscriptions active."""
        for client_id in list(self._confirmed_ms) if self._confirmed_ms else ():
            self._reply_once_socket_is_here(client_id)
        for client_id, copy in list(self._opening.items()) if self._opening and not self._membership.recovering else ():
            if copy.session.subscriptions.in_force and not self._durable_sessions.awaits(copy.session):
                del self._opening[client_id]
                self._report_held(copy)

    def _report_held(self, copy: Copy) -> None:
        copy.state = CopyState.REFUSED if self._must_refuse(copy) else CopyState.HELD
        word: Word = "held" if copy.state is CopyState.HELD else "refused"
        self._answer(copy.donor, copy.handover, copy.session.client_id, word)

    def _must_refuse(self, copy: Copy) -> bool:
        return self._client_departure.is_closed and not copy.is_cut

    def _repeat_held(self, slot: int) -> None:
        for copy in self._copies.values():
            if copy.donor == slot and copy.state in (CopyState.HELD, CopyState.REFUSED):
                self._report_held(copy)

    def tick(self, now_ms: int) -> None:
        """Discard or refuse the copies that cannot be completed, and repeat the reports to the coordinator."""
        if not self._membership.can_route:
            return
        if self.messages.by_donor:
            self.messages.tick()
        for copy in list(self._copies.values()):
            if not self._membership.has_slot(copy.donor):
                self._discard(copy)
            elif copy.state is CopyState.HELD and self._must_refuse(copy):
                self._report_held(copy)  # or two departing connection points could deadlock
        if self._owed_replies and now_ms - self._notified_ms >= NOTIFY_AGAIN_MS:
            self._notified_ms = now_ms
            self._out += [Send(COORDINATOR_PEER, DurableMoved(client_id)) for client_id in self._owed_replies]

    def deadline_ms(self) -> Deadline:
        return soon_if(self._copies or self._owed_replies or self._confirmed_ms)
