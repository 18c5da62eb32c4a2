"""Constructs the parts of a connection point in dependency order."""

import hashlib
from collections import deque
from collections.abc import Callable

from cluster.config import Config
from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.clients.clock_sync import ClockSync
from cluster.connection_point.clients.connections import Connections
from cluster.connection_point.clients.deletions import Deletions
from cluster.connection_point.clients.drop_reports import DropReports
from cluster.connection_point.clients.login_order import LoginOrder
from cluster.connection_point.clients.notice_board import NoticeBoard
from cluster.connection_point.clients.refusal_log import RefusalLog
from cluster.connection_point.clients.sessions import SessionFactory
from cluster.connection_point.conditions.requests import ConditionRequests
from cluster.connection_point.delivery.initial_delivery import InitialDelivery
from cluster.connection_point.delivery.notification_intake import NotificationIntake
from cluster.connection_point.delivery.notification_writer import NotificationWriter
from cluster.connection_point.delivery.prompt_subscribers import PromptSubscribers
from cluster.connection_point.delivery.run_tokens import RunTokens
from cluster.connection_point.delivery.write_budget import WriteBudget
from cluster.connection_point.durable_lifecycle.durable_sessions import DurableSessions
from cluster.connection_point.durable_lifecycle.expected_readers import ExpectedReaders
from cluster.connection_point.durable_lifecycle.groups import GroupRelay
from cluster.connection_point.durable_lifecycle.queue_budget import QueueBudget
from cluster.connection_point.durable_lifecycle.retiring import SinkBarriers
from cluster.connection_point.filters.filter_quota import FilterQuotas
from cluster.connection_point.hand_back.holder import Holder
from cluster.connection_point.hand_back.leavers import LeavingMembers
from cluster.connection_point.hand_back.takers import Takers
from cluster.connection_point.interest.tracker import InterestTracker
from cluster.connection_point.journal import RemovePublisher
from cluster.connection_point.login.authentication import Authentication
from cluster.connection_point.login.availability import Availability
from cluster.connection_point.login.login import Login
from cluster.connection_point.login.older_logins import OlderLogins
from cluster.connection_point.login.takeovers import Takeovers
from cluster.connection_point.migration.barrier import Barrier
from cluster.connection_point.migration.client_departure import ClientDeparture
from cluster.connection_point.migration.client_moves import ClientMoves
from cluster.connection_point.migration.divisions import Divisions
from cluster.connection_point.migration.handover import Handovers
from cluster.connection_point.migration.memory_receiver import MemoryReceiver
from cluster.connection_point.migration.release import ConnectionRelease
from cluster.connection_point.migration.session_receiver import SessionReceiver
from cluster.connection_point.migration.shedding import Shedding
from cluster.connection_point.mqtt.births import Births
from cluster.connection_point.mqtt.detached_publishers import DetachedPublishers
from cluster.connection_point.mqtt.mqtt_sessions import MqttSessions
from cluster.connection_point.mqtt.payload_rules import payload_reader
from cluster.connection_point.mqtt.will_copies import WillCopies
from cluster.connection_point.mqtt.will_holds import WillHolds
from cluster.connection_point.mqtt.will_watch import WillWatch
from cluster.connection_point.mqtt.wills import Wills
from cluster.connection_point.past.replays import Replays
from cluster.connection_point.publishing.finished_publishers import FinishedPublishers
from cluster.connection_point.publishing.publication_intake import PublicationIntake
from cluster.connection_point.queue.recent import Recent
from cluster.connection_point.queue.silent_publishers import PointWatermarks
from cluster.connection_point.retained.service import RetainedService
from cluster.connection_point.routing.changes import PendingChanges
from cluster.connection_point.routing.client_names import ClientNames
from cluster.connection_point.routing.forwarder import Forwarder
from cluster.connection_point.rules.retirement import Retirement
from cluster.connection_point.rules.rule_resumption import RuleResumption
from cluster.connection_point.rules.runner import RuleRunner
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import new_counters
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Connection
from cluster.connection_point.state.resident_sessions import ResidentSessions
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.subscribing.context.barrier import MatcherBarrier
from cluster.connection_point.subscribing.context.switching import ContextSwitching
from cluster.connection_point.subscribing.filter_checker import FilterChecker
from cluster.connection_point.subscribing.filter_parsing import FilterParsing
from cluster.connection_point.subscribing.filter_work import FilterWork
from cluster.connection_point.subscribing.receive_permissions import ReceivePermissions
from cluster.connection_point.subscribing.subscription_checks import SubscriptionChecks
from cluster.connection_point.subscribing.subscription_intake import SubscriptionIntake
from cluster.interest.directory import SourceDirectory
from cluster.messages import Definition
from cluster.users.gate import Gate
from cluster.users.imitations import Imitations

TRACKED_PUBLISHERS = 1_000_000
"""Maximum number of publishers whose last delivered sequence is tracked, at about 200 bytes each."""
ANSWERED_KEPT = 4096


class Parts:
    """All parts of a connection point except the dispatchers (`client_requests.py`, `peer_messages.py`, `turns.py`).

    Args:
        gone: Called with each closed connection, which may still have a session attached.
    """

    def __init__(
        self, slot: int, incarnation: int, config: Config, key: bytes, gone: Callable[[Connection, str], None]
    ) -> None:
        # Shared state.
        clock = self.clock = Clock()
        membership = self.membership = Membership(slot)
        table = self.table = ClientTable()
        resident_sessions = self.resident_sessions = ResidentSessions(config)
        journal = self.journal = resident_sessions.journal
        out = self.out = Output(table, journal)
        channel = self.channel = PeerChannel(incarnation, clock, membership, out)
        counters = self.counters = new_counters()
        gate = self.gate = Gate(key)
        watermarks = self.watermarks = PointWatermarks(
            TRACKED_PUBLISHERS, lambda publisher: journal.write(RemovePublisher(*publisher))
        )
        recent = self.recent = Recent()
        client_names = self.client_names = ClientNames(config.output.path is not None)
        clocks = self.clock_sync = ClockSync(
            clock, membership, out, lambda: self.matcher_barrier.former, has_output=config.output.path is not None
        )
        self.source_directory = SourceDirectory(
            f"{slot}.{incarnation}.{hashlib.sha256(b'sources' + key).hexdigest()[:8]}"
        )
        drop_reports = DropReports(clock, table, out, counters)
        self.public_conditions: dict[str, Definition] = {}
        """The definitions of the public conditions, by name.

        A condition is public if it may read all publications. Others are private to the user who defined them.
        """
        self.answered: deque[int] = deque(maxlen=ANSWERED_KEPT)
        """Request times of recently confirmed subscription changes, in microseconds since 1970, for latency metrics."""

        # Persistent state.
        self.payloads = payload_reader(config, lambda: clock.time_us / 1e6)
        self.births = Births(clock, membership, channel, journal, self.payloads.sparkplug)
        rule_runner = self.rule_runner = RuleRunner(
            clock=clock,
            membership=membership,
            table=table,
            out=out,
            counters=counters,
            config=config,
            journal=journal,
            channel=channel,
            payloads=self.payloads,
        )
        imitations = self.imitations = Imitations(
            lambda publisher: gate.owner_permission(publisher, None), config.client_limits.string_bytes
        )
        replays = self.replays = Replays(
            config=config,
            clock=clock,
            membership=membership,
            table=table,
            out=out,
            counters=counters,
            journal=journal,
            rule_runner=rule_runner,
            clocks=clocks,
            imitations=imitations,
        )

        # The path from clients to access points.
        retained = self.retained = RetainedService(
            slot=slot, incarnation=incarnation, config=config, send=channel.send, journal=journal
        )
        self.retirement = Retirement(clock, out, journal, rule_runner, retained.erasure)
        retained.searches.is_congested = channel.is_congested
        rule_runner.retained_fills = retained.store.fills
        retained.searches.rename_imitations = imitations.stored
        forwarder = self.forwarder = Forwarder(out)
        publication_intake = self.publication_intake = PublicationIntake(
            config=config,
            clock=clock,
            membership=membership,
            table=table,
            out=out,
            counters=counters,
            recent=recent,
            journal=journal,
            retained=retained,
            forwarder=forwarder,
            payloads=self.payloads,
            imitations=imitations,
        )
        interest = self.interest = InterestTracker(
            config=config,
            clock=clock,
            membership=membership,
            table=table,
            out=out,
            channel=channel,
            listing=self.source_directory,
        )
        changes = self.changes = PendingChanges(
            membership=membership,
            table=table,
            out=out,
            incarnation=incarnation,
            forwarder=forwarder,
            journal=journal,
            on_change=interest.subscription_changed,
            on_uplink=retained.replacing.watch,
        )

        # The lifecycle and migration of connections and sessions.
        connections = self.connections = Connections(
            config=config,
            clock=clock,
            table=table,
            out=out,
            counters=counters,
            gate=gate,
            drop_reports=drop_reports,
            report_deferred=publication_intake.report_deferred,
            gone=gone,
        )
        view_barrier = self.view_barrier = Barrier(membership, out)
        handovers = self.handovers = Handovers(
            incarnation, clock, membership, channel, journal, view_barrier, watermarks
        )
        divisions = self.divisions = Divisions(
            threshold=config.folding.divide_keys,
            clock=clock,
            membership=membership,
            table=table,
            out=out,
            handovers=handovers,
            watermarks=watermarks,
            resident_sessions=resident_sessions,
            changes=changes,
            rule_runner=rule_runner,
        )
        resumption = self.rule_resumption = RuleResumption(table, rule_runner)
        departure = self.client_departure = ClientDeparture(
            clock=clock,
            membership=membership,
            table=table,
            out=out,
            changes=changes,
            retained=retained,
            barrier=view_barrier,
            handovers=handovers,
        )
        sessions = self.sessions = SessionFactory(
            config=config,
            clock=clock,
            membership=membership,
            table=table,
            out=out,
            counters=counters,
            recent=recent,
            incarnation=incarnation,
            publication_intake=publication_intake,
        )
        finished = self.finished_publishers = FinishedPublishers(
            clock=clock, membership=membership, out=out, outcomes=publication_intake.outcomes, retained=retained.store
        )
        self.detached_publishers = DetachedPublishers(
            clock=clock,
            membership=membership,
            table=table,
            sessions=sessions,
            intake=publication_intake,
            finished=finished,
        )
        retained.report = self.detached_publishers.report
        order = self.login_order = LoginOrder(membership, table)
        board = self.notice_board = NoticeBoard(incarnation, membership, channel)
        self.will_watch = WillWatch(clock, membership, order, board, counters, RefusalLog(clock, out))
        channel.on_restart.append(self.will_watch.remove_all)
        self.will_copies = WillCopies(clock, out)
        wills = self.wills = Wills(
            clock=clock,
            out=out,
            gate=gate,
            journal=journal,
            order=order,
            board=board,
            watch=self.will_watch,
            holds=WillHolds(clock, config.mqtt.will_hold_s),
            copies=self.will_copies,
            publishers=self.detached_publishers,
            finished=finished,
            counters=counters,
            log=connections.refusal_log,
        )
        mqtt_sessions = self.mqtt_sessions = MqttSessions(
            table=table,
            out=out,
            journal=journal,
            publishers=self.detached_publishers,
            finished=finished,
            clocks=clocks,
            order=order,
        )
        run_tokens = self.run_tokens = RunTokens(table, out, journal)
        self.deletions = Deletions(counters, connections.loss_log)
        self.holder = Holder(config, clock, membership, channel, journal, self.deletions)
        leavers = self.leavers = LeavingMembers(clock, table, changes, self.holder, view_barrier.after)
        self.takers = Takers(table, channel, journal)
        reader_wait_ms = connections.stall_ms if config.durable.await_readers else lambda _: 0
        durable_sessions = self.durable_sessions = DurableSessions(
            tokens=run_tokens,
            leavers=leavers,
            readers=ExpectedReaders(clock, table, resident_sessions, reader_wait_ms),
            deletions=self.deletions,
            clock=clock,
            membership=membership,
            table=table,
            out=out,
            gate=gate,
            watermarks=watermarks,
            client_names=client_names,
            resident_sessions=resident_sessions,
            sessions=sessions,
            mqtt_sessions=mqtt_sessions,
            wills=wills,
            publication_intake=publication_intake,
            changes=changes,
            client_departure=departure,
            handovers=handovers,
            retained=retained,
            rule_runner=rule_runner,
            replays=replays,
        )
        receive_permissions = self.receive_permissions = ReceivePermissions(
            clock=clock,
            membership=membership,
            table=table,
            out=out,
            gate=gate,
            filter_quotas=FilterQuotas(config.client_limits),
            config=config,
            changes=changes,
            durable_sessions=durable_sessions,
            rule_runner=rule_runner,
        )
        release = self.release = ConnectionRelease(
            clock, membership, table, counters, connections, publication_intake, wills, clocks, leavers
        )
        # A will whose deletion is not on disk would be published when the slot is used again.
        departure.has_duties = lambda: (
            wills.is_busy or not journal.is_written or leavers.delays_departure() or connections.events.is_busy
        )
        departure.before_leaving = connections.loss_log.flush
        self.memory_receiver = MemoryReceiver(membership, table, channel, connections, resumption, changes, retained)
        self.client_moves = ClientMoves(
            clock=clock,
            membership=membership,
            table=table,
            channel=channel,
            journal=journal,
            divisions=divisions,
            departure=departure,
            release=release,
            barrier=view_barrier,
            handovers=handovers,
            memory_receiver=self.memory_receiver,
            lifetimes=rule_runner.lifetimes,
            counters=counters,
            end_durable=durable_sessions.end_moved,
        )
        self.shedding = Shedding(clock, table, out, self.client_moves)
        self.session_receiver = SessionReceiver(
            clock=clock,
            membership=membership,
            table=table,
            out=out,
            channel=channel,
            client_names=client_names,
            resident_sessions=resident_sessions,
            sessions=sessions,
            changes=changes,
            durable_sessions=durable_sessions,
            receive_permissions=receive_permissions,
            client_departure=departure,
            retained=retained,
            rule_resumption=resumption,
            replays=replays,
            wills=wills,
        )
        authentication = self.authentication = Authentication(
            clock=clock,
            membership=membership,
            table=table,
            out=out,
            counters=counters,
            gate=gate,
            connections=connections,
        )
        self.takeovers = Takeovers(
            clock=clock,
            membership=membership,
            table=table,
            out=out,
            publishers=self.detached_publishers,
            orphaned=self.publication_intake.outcomes.orphaned_clients,
            clocks=clocks,
        )
        self.release.could_overtake = self.takeovers.could_overtake
        self.older_logins = OlderLogins(
            table=table,
            out=out,
            order=order,
            board=board,
            watch=self.will_watch,
            connections=connections,
            takeovers=self.takeovers,
            resident_sessions=resident_sessions,
            durable_sessions=durable_sessions,
            wills=wills,
            client_departure=departure,
            handovers=handovers,
        )
        board.handle = self.older_logins.handle
        self.login = Login(
            clock=clock,
            membership=membership,
            table=table,
            out=out,
            counters=counters,
            config=config,
            connections=connections,
            authentication=authentication,
            sessions=sessions,
            resident_sessions=resident_sessions,
            durable_sessions=durable_sessions,
            receive_permissions=receive_permissions,
            client_departure=departure,
            takeovers=self.takeovers,
            order=order,
            older_logins=self.older_logins,
            board=board,
            wills=wills,
            clocks=clocks,
        )
        self.login.referrals.announcers = interest.known.by_client
        self.availability = Availability(out, self.login)
        self.advertised = config.client_port.advertise
        """The only address that clients may be sent to; None to name the other connection points."""

        # Subscriptions and notification delivery.
        self.filter_work = FilterWork(clock, table, counters)
        parsing = self.filter_parsing = FilterParsing(table, out, receive_permissions.limits)
        self.matcher_barrier: MatcherBarrier = MatcherBarrier(membership, changes, sessions)
        contexts = self.contexts = ContextSwitching(
            clock=clock,
            membership=membership,
            table=table,
            out=out,
            counters=counters,
            limits=receive_permissions.limits,
            changes=changes,
            barrier=self.matcher_barrier,
            retained=retained,
            filter_work=self.filter_work,
            filter_parsing=parsing,
            rule_runner=rule_runner,
        )
        self.subscription_checks = SubscriptionChecks(
            config=config,
            log=RefusalLog(clock, out),
            table=table,
            counters=counters,
            public_conditions=self.public_conditions,
            receive_permissions=receive_permissions,
            rule_runner=rule_runner,
            contexts=contexts,
            filter_parsing=parsing,
            replays=replays,
        )
        self.subscription_intake = SubscriptionIntake(
            checks=self.subscription_checks,
            leavers=leavers,
            table=table,
            out=out,
            client_names=client_names,
            drop_reports=drop_reports,
            answered=self.answered,
            changes=changes,
            durable_sessions=durable_sessions,
            receive_permissions=receive_permissions,
            client_departure=departure,
            retained=retained,
            rule_runner=rule_runner,
            contexts=contexts,
            replays=replays,
        )
        self.condition_requests = ConditionRequests(
            clock=clock,
            membership=membership,
            table=table,
            out=out,
            config=config,
            filter_work=self.filter_work,
            filter_parsing=self.filter_parsing,
            permissions=receive_permissions,
        )
        self.groups = GroupRelay(clock, table, out, self.resident_sessions, self.durable_sessions, view_barrier.after)
        self.sink_barriers = SinkBarriers(self.journal, out, view_barrier.after)
        self.filter_checker = FilterChecker(clock, table, out)
        self.initial_delivery = InitialDelivery(
            config=config,
            table=table,
            out=out,
            counters=counters,
            watermarks=watermarks,
            journal=journal,
            retained=retained,
            rule_runner=rule_runner,
        )
        self.queue_budget = QueueBudget(resident_sessions.usage, table, connections.loss_log)
        self.prompt_subscribers = PromptSubscribers(config, clock, table, run_tokens)
        self.write_budget = WriteBudget(clock, table.connections, channel.is_congested)
        self.notification_writer = NotificationWriter(
            budget=self.write_budget,
            prompt=self.prompt_subscribers,
            deletions=self.deletions,
            config=config,
            clock=clock,
            table=table,
            out=out,
            counters=counters,
            recent=recent,
            drop_reports=drop_reports,
            connections=connections,
            tokens=run_tokens,
            initial_delivery=self.initial_delivery,
        )
        self.notification_intake = NotificationIntake(
            table=table,
            counters=counters,
            watermarks=watermarks,
            journal=journal,
            tokens=run_tokens,
            rule_runner=rule_runner,
            replays=replays,
            writer=self.notification_writer,
            prompt=self.prompt_subscribers,
            leavers=leavers,
            rule_keys=config.folding.keys,
        )
