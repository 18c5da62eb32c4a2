"""Dispatches messages from other broker processes and the coordinator to the parts of a connection point."""

from collections import deque
from collections.abc import Callable

import msgspec

from cluster.connection_point.conditions.running import RunningConditions
from cluster.connection_point.durable_lifecycle.operator_requests import change_sessions
from cluster.connection_point.ending_clients import end_clients
from cluster.connection_point.endpoints.arrivals import ConnectionArrivals
from cluster.connection_point.endpoints.forwarded_clients import ForwardedClients
from cluster.connection_point.endpoints.turns import Turns
from cluster.connection_point.inspection.client_list import clients_listed, subscriptions_described
from cluster.connection_point.inspection.user_usage import usage_listed
from cluster.connection_point.inspection.why import explained, part_for
from cluster.connection_point.migration.divisions import Division
from cluster.connection_point.parts import Parts
from cluster.connection_point.state.records import Connection
from cluster.connection_point.view_changes import ViewChanges
from cluster.messages import (
    CONNECTION_POINT,
    COORDINATOR_PEER,
    Abort,
    AboutHandover,
    AboutMetrics,
    Acknowledge,
    AdmitPublishers,
    AskBrokerMetrics,
    BirthsDeclared,
    BrokerMetrics,
    CancelMove,
    CancelSocket,
    Changed,
    ChangeSessions,
    ClientBegan,
    ClientsClosed,
    ClockSynced,
    Commit,
    ConditionAnswer,
    CutDone,
    Definitions,
    Deliver,
    DescribeSubscriptions,
    DisconnectClients,
    DivertClients,
    EpochEnd,
    EpochEnded,
    Explain,
    Explained,
    FromClient,
    HomeFound,
    Install,
    LatestLogin,
    ListClients,
    ListUnreadPayloads,
    ListUsage,
    Message,
    MoveClients,
    PasswordsVerified,
    Peer,
    Prepare,
    PrepareMove,
    PublishersFinished,
    PutBack,
    Rebuild,
    Recover,
    ReferralQuotas,
    Relay,
    Relayed,
    Reload,
    RestoreWill,
    Resume,
    Retire,
    RetireDevice,
    SeenLately,
    Send,
    Serve,
    SessionTaken,
    StartCondition,
    TakeoverBarrier,
    ToClient,
    TraceClient,
    TransferSession,
    Users,
    WillCopied,
)
from cluster.messages.conditions import DividePart
from cluster.messages.groups import EndPartition, MovePartitions, ToMember
from cluster.messages.hand_back import AskMembers, MembersListed, MessagesTaken, OfferMessages
from cluster.messages.handover import (
    DurableCut,
    DurableOffer,
    ExpectClients,
    ForgetMessages,
    MemoryCut,
    MqttOffer,
    SdkOffer,
    ShareMarks,
    ShareMessages,
)
from cluster.messages.ids import SESSION_MASK
from cluster.messages.interest import AboutInterest
from cluster.messages.rebalancing import ChooseClients, MeasureLoad, ShedClients
from cluster.messages.relay import FindProgress, FoundProgress, SharedRuleSkipped
from cluster.messages.reports import ReadingsWait
from cluster.messages.sessions import LoginNotices
from cluster.view import view_of
from cluster.wire.frames import Bye

FINISHED_MAX = 100_000
"""How many finished publishers may wait for the deletion of their watermarks. The table evicts any others later."""


class PeerMessages:
    """The dispatcher for messages from other broker processes (slices) and the coordinator.

    Args:
        retire: Called with the epoch when a view change has ended.
        metrics: Called with the sender's slot and each relayed message about the `$SYS` metrics.
    """

    def __init__(
        self,
        parts: Parts,
        turns: Turns,
        view_changes: ViewChanges,
        conditions: RunningConditions,
        retire: Callable[[int], None],
        forwarded: ForwardedClients,
        arrivals: ConnectionArrivals,
        metrics: Callable[[int, AboutMetrics], None],
        reload: Callable[[Reload], None],
    ) -> None:
        self._parts = parts
        self.is_closing = False
        """Whether the cluster stops, and the coordinator waits for `report_closed`."""
        self._clock = parts.clock
        self._membership = parts.membership
        self._table = parts.table
        self._out = parts.out
        self._recent = parts.recent
        self._turns = turns
        self._view_changes = view_changes
        self._conditions = conditions
        self._retire = retire
        self._forwarded = forwarded
        self._arrivals = arrivals
        self._metrics = metrics
        self._reload = reload
        self._finished: deque[tuple[str, int]] = deque(maxlen=FINISHED_MAX)

    def handle(self, peer: Peer, message: Message) -> None:
        """Dispatch a message. The most frequent ones come first."""
        parts, view_changes = self._parts, self._view_changes
        if (
            self._membership.recovering
            and self._membership.view is not None
            and isinstance(message, Prepare | Commit | Abort)
        ):
            # A view change implies that the recovery has ended. Resume was lost when an earlier incarnation died.
            self._resume(self._membership.view.epoch)
        match message:
            case Deliver():
                if (divided := parts.notification_intake.deliver(peer.slot, message)) is not None:
                    parts.out.append(PutBack(peer, *divided))
            case Acknowledge():
                # A confirmation that dates from before the last recovery is ignored, here and for Changed. The recovery
                # has resent the publication or the change, which is confirmed again.
                if message.since >= view_changes.recovered:
                    parts.publication_intake.acknowledge(message)
            case Changed(numbers, since):
                if since >= view_changes.recovered:
                    parts.subscription_intake.changed(numbers)
            case CutDone():
                parts.replays.cut_done(peer.slot, message)
            case ClockSynced():
                parts.clock_sync.answered(peer, message)
            case PublishersFinished(publishers):
                self._finished += publishers
                self.discard_finished()
            case SeenLately():
                parts.filter_checker.receive_statistics(message)
            case Relay():
                for sender, content in parts.channel.receive(message):
                    self._relayed(sender, content)
            case HomeFound(_, -1):  # for no connection: it confirms that a session has moved here
                parts.session_receiver.home_known(message)
            case HomeFound():
                self.go_on_reading(parts.login.home_found(message))
            case ClientBegan(client_id, login_us):
                parts.older_logins.began_elsewhere(client_id, login_us)
            case Definitions() | StartCondition():
                if isinstance(message, Definitions):
                    parts.interest.place(message.definitions)
                self._conditions.instructed(message)
            case DividePart():
                if parts.login.takes_durable:
                    parts.divisions.begin(message)
            case ShedClients() if parts.advertised is not None:
                takers = dict.fromkeys(message.takers, parts.advertised)
                parts.shedding.handle(msgspec.structs.replace(message, takers=takers))
            case MeasureLoad() | ChooseClients() | ShedClients():
                parts.shedding.handle(message)
            case ReadingsWait():
                parts.rule_runner.allowance.update(message)
            case RetireDevice():
                parts.retirement.retire_for_coordinator(message)
            case ConditionAnswer():
                parts.condition_requests.answered(message)
            case ToMember() | EndPartition():
                parts.groups.handle(message)
            case MovePartitions(slots):
                parts.client_moves.move_partitions(parts.groups.sessions_for(slots))
            case Users():
                parts.receive_permissions.install(parts.authentication.install(message))
                # Not left to the next tick, because the next list may have a removed name again.
                parts.durable_sessions.end_orphans(parts.resident_sessions)
            case PasswordsVerified(fingerprints):
                parts.gate.verified.add(fingerprints)
            case Reload():
                self._reload(message)
            case ReferralQuotas():
                self._out.append(Send(peer, parts.login.referrals.set_quotas(message)))
            case SessionTaken():
                parts.older_logins.taken(message)
            case LatestLogin(login_us):
                parts.login_order.observe(login_us)
            case TakeoverBarrier():
                parts.takeovers.received(message)
            case WillCopied(will_id):
                parts.will_copies.confirmed(will_id)
            case RestoreWill():
                parts.wills.restore_copy(message)
            case Install() | Prepare() | Commit() | Abort() | Retire() | EpochEnd() | Recover() | Rebuild() | Resume():
                self._change_view(peer, message)
            case MoveClients() | AdmitPublishers() | Serve() | DisconnectClients():
                self._change_service(message)
            case (
                Explain()
                | ListClients()
                | DescribeSubscriptions()
                | ListUnreadPayloads()
                | TraceClient()
                | ChangeSessions()
                | ListUsage()
            ):
                self._answer_operator(peer, message)
            case _:
                raise AssertionError(
                    f"{Peer(CONNECTION_POINT, self._membership.slot)} got {type(message).__name__} from {peer}"
                )

    def _change_view(self, peer: Peer, message: Message) -> None:
        """Handle a step of a view change or a recovery."""
        parts, view_changes = self._parts, self._view_changes
        match message:
            case Install():
                view_changes.install(view_of(message))
            case Prepare():
                view_changes.prepare(view_of(message))
            case Commit(epoch):
                view_changes.commit(epoch)
            case Abort(epoch):
                view_changes.abort(epoch)
            case Retire(epoch):
                self._retire(epoch)
            case EpochEnd(epoch):
                # A slow lane can deliver the marker of an interrupted view change during a later one. Notifications
                # that the later one must wait for are then still behind it.
                if epoch >= view_changes.recovered:
                    parts.view_barrier.epoch_end(peer.slot, epoch)
                self._out.append(Send(peer, EpochEnded(epoch)))
            case Recover():
                view_changes.recover(view_of(message))
            case Rebuild():
                view_changes.rebuild(message)
            case Resume(epoch):
                self._resume(epoch)

    def _change_service(self, message: Message) -> None:
        """Start or stop serving clients."""
        parts = self._parts
        match message:
            case MoveClients(_, number, staying, True) if (
                parts.client_moves.has_stranded_subscribers(staying) or self._forwarded.has_expiring_subscribers()
            ):
                parts.client_departure.refuse(number)
            case MoveClients(addresses, number, staying, spares_subscribers):
                parts.client_departure.spares_subscribers = spares_subscribers
                addresses = addresses if parts.advertised is None else [parts.advertised]
                parts.handovers.cancel_all(Division)
                parts.client_departure.move_clients(addresses, number, staying)
                parts.availability.update()
                self._forwarded.leave(addresses)
                parts.client_moves.tick()
            case AdmitPublishers():
                parts.publication_intake.credit.is_cluster_starting = False
                parts.wills.serve(self._table.sessions.values())
            case Serve():
                parts.publication_intake.credit.is_cluster_starting = message.holds_publishers
                self._membership.cluster, parts.replays.stored = message.cluster, message.stored
                self._membership.lineage = message.lineage
                parts.client_moves.stay()
                parts.login.stops, parts.run_tokens.may_hold = False, True
                # The restored sessions get their subscriptions and permissions before the last two calls admit clients.
                parts.durable_sessions.register()
                parts.receive_permissions.apply_to_restored()
                parts.retirement.erase_in_restored_rules(message.erasures)
                if not message.holds_publishers:
                    parts.wills.serve(self._table.sessions.values())
                parts.retained.handover.stay()
                parts.interest.serve()
                parts.availability.serve()
                self._forwarded.serve()
            case DisconnectClients(True) if parts.client_moves.has_spared_subscribers():
                parts.client_departure.refuse()
            case DisconnectClients(is_leaving):
                parts.login.stops = True  # or disconnected clients would reconnect before the port closes
                parts.availability.update()
                parts.journal.tick()  # no other tick may follow
                if not is_leaving:
                    self.is_closing = True
                    parts.run_tokens.stop_holding()
                    parts.wills.stop(self._table.connections.values())
                for connection in list(self._table.connections.values()):
                    if is_leaving and connection.is_mqtt:
                        parts.wills.hold(connection)
                    parts.connections.refuse(connection, Bye("shutdown", "the cluster stops"))
                parts.connections.loss_log.flush()

    def discard_finished(self) -> None:
        """Delete the watermarks of finished publishers, unless a receiver may need them to find its duplicates."""
        if self._finished and not self._parts.client_departure.may_have_copies():
            self._parts.notification_intake.discard_publishers(list(self._finished))
            self._finished.clear()

    def report_closed(self) -> None:
        """Let the cluster stop, once its wills, client events and QoS 2 messages are acknowledged, or cannot be."""
        parts = self._parts
        intake = parts.publication_intake
        is_busy = intake.outcomes.awaited or intake.unstored.held or parts.wills.is_publishing
        is_busy = is_busy or parts.connections.events.is_busy
        if not is_busy or self._membership.recovering or parts.journal.waits_for:
            self.is_closing = False
            self._out.append(Send(COORDINATOR_PEER, ClientsClosed()))

    def _answer_operator(self, peer: Peer, message: Message) -> None:
        parts = self._parts
        match message:
            case Explain():
                self._out.append(Send(peer, self._explained(message)))
            case ListClients():
                self._out.append(
                    Send(peer, clients_listed(message, self._membership.slot, self._table, self._clock.now_ms))
                )
            case DescribeSubscriptions():
                self._out.append(Send(peer, subscriptions_described(message, self._table)))
            case ListUnreadPayloads(question):
                self._out.append(Send(peer, Explained(question, msgspec.json.encode(parts.payloads.losses.report()))))
            case TraceClient(question):
                entries = msgspec.json.encode(parts.connections.traces.poll(message))
                self._out.append(Send(peer, Explained(question, entries)))
            case ChangeSessions(command="sink_barrier"):
                parts.sink_barriers.answer(message, self._view_changes.recovered)
            case ChangeSessions(command="end_clients"):
                end_clients(message, parts)
            case ChangeSessions():
                change_sessions(
                    message,
                    self._table,
                    parts.resident_sessions,
                    parts.durable_sessions,
                    parts.watermarks,
                    self._out,
                    parts.counters,
                )
            case ListUsage():
                self._out.append(Send(peer, usage_listed(message, self._table, parts.filter_work, self._clock.now_ms)))

    def go_on_reading(self, connection: Connection | None) -> None:
        """Process the frames that a client sent while its login was pending."""
        if connection is not None and connection.backlog:
            self._turns.work(connection)

    def _resume(self, epoch: int) -> None:
        self._view_changes.resume(epoch)
        for sender, content in self._parts.channel.resume():
            self._relayed(sender, content)

    def _relayed(self, sender: int, content: Relayed) -> None:
        parts = self._parts
        match content:
            case FromClient() | ToClient():
                self._forwarded.received(sender, content)
            case AskBrokerMetrics() | BrokerMetrics():
                self._metrics(sender, content)
            case _ if isinstance(content, AboutInterest):
                parts.interest.received(sender, content)
            case SharedRuleSkipped():
                parts.rule_runner.notices.received(content)
            case FindProgress() | FoundProgress():
                parts.rule_runner.forwarders.received(content)
            case LoginNotices():
                parts.notice_board.received(sender, content)
            case BirthsDeclared():
                parts.births.received(content)
            case ExpectClients(slot, addresses):
                if self._membership.is_beside(slot):
                    self._out.append(DivertClients(slot, addresses))
            case AskMembers():
                parts.takers.list_members(sender, content)
            case MembersListed():
                parts.holder.listed(sender, content)
            case OfferMessages():
                parts.takers.take(sender, content)
            case MessagesTaken():
                parts.holder.taken(content)
            case ShareMarks():
                parts.memory_receiver.shared(sender, content)
            case ShareMessages():
                parts.session_receiver.messages.shared(sender, content)
            case ForgetMessages():
                parts.session_receiver.messages.forget(sender, content)
            case AboutHandover():
                parts.handovers.received(sender, content)
            case PrepareMove() | TransferSession() | CancelMove():
                self._receive_handover(sender, content)
            case CancelSocket(client_id, ending):
                parts.session_receiver.cancel_socket(client_id, ending)
            case _:
                parts.retained.received(sender, content, leaving=parts.client_departure.is_closed)
        parts.client_departure.schedule_check()

    def _receive_handover(self, sender: int, content: PrepareMove | TransferSession | CancelMove) -> None:
        """Pass a donor's message to the receiver of its kind of state."""
        parts = self._parts
        match content:
            case PrepareMove(handover, client_id, is_cut, DurableOffer() as durable_offer):
                parts.session_receiver.offered(sender, handover, client_id, durable_offer, is_cut=is_cut)
            case PrepareMove(handover, _, _, MqttOffer() as mqtt_offer):
                self._arrivals.offered(sender, handover, mqtt_offer)
            case PrepareMove(handover, client_id, _, SdkOffer() as sdk_offer):
                parts.memory_receiver.offered(sender, handover, client_id, sdk_offer)
            case TransferSession(handover, client_id, DurableCut() as durable_cut):
                parts.session_receiver.transferred(sender, handover, client_id, durable_cut)
            case TransferSession(handover, client_id, MemoryCut() as memory_cut):
                parts.memory_receiver.transferred(sender, handover, client_id, memory_cut)
            case CancelMove():
                for receiver in (parts.session_receiver, self._arrivals, parts.memory_receiver):
                    receiver.cancelled(sender, content)

    def _explained(self, request: Explain) -> Explained:
        session = self._table.sessions.get(request.client & SESSION_MASK)
        if session is not None and session.key != request.client:
            session = None
        if session is not None and session.is_condition:
            session = part_for(request, session, self._table.sessions.values(), self._clock.time_us)
        publisher = self._table.by_client_id.get(request.publisher)
        pending = self._parts.changes.in_flight.__contains__
        own_form = self._parts.receive_permissions.own_form
        return explained(request, self._recent, session, self._table, publisher, pending, own_form, self._clock.time_us)
