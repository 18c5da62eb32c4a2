"""The parts of a connection point, put together. Each is given the others that it uses, so it is made after them."""

from __future__ import annotations

from collections.abc import Callable

from cluster.config import Config
from cluster.connection_point.clients.authentication import Authentication
from cluster.connection_point.clients.connections import Connections
from cluster.connection_point.clients.login import Login
from cluster.connection_point.clients.sessions import Sessions
from cluster.connection_point.delivery.notification_intake import NotificationIntake
from cluster.connection_point.delivery.notification_writer import NotificationWriter
from cluster.connection_point.durable.durable_sessions import DurableSessions
from cluster.connection_point.durable.resident_sessions import ResidentSessions
from cluster.connection_point.migration.client_departure import ClientDeparture
from cluster.connection_point.migration.fold_moves import FoldMoves
from cluster.connection_point.migration.session_receiver import SessionReceiver
from cluster.connection_point.migration.session_sender import SessionSender
from cluster.connection_point.mqtt.detached_publishers import DetachedPublishers
from cluster.connection_point.mqtt.mqtt_clients import payload_reader
from cluster.connection_point.mqtt.mqtt_sessions import MqttSessions
from cluster.connection_point.publishing.forwarder import Forwarder
from cluster.connection_point.publishing.publication_intake import PublicationIntake
from cluster.connection_point.records import Connection
from cluster.connection_point.rules.conditions.requests import ConditionRequests
from cluster.connection_point.rules.fold_resumption import FoldResumption
from cluster.connection_point.rules.folds import Folds
from cluster.connection_point.shared import Shared
from cluster.connection_point.subscribing.changes import Changes
from cluster.connection_point.subscribing.context.barrier import MatcherBarrier
from cluster.connection_point.subscribing.context.switching import ContextSwitching
from cluster.connection_point.subscribing.filter_judge import FilterJudge
from cluster.connection_point.subscribing.filter_parsing import FilterParsing
from cluster.connection_point.subscribing.filter_work import FilterWork
from cluster.connection_point.subscribing.receive_permissions import ReceivePermissions
from cluster.connection_point.subscribing.subscription_intake import SubscriptionIntake
from cluster.connection_point.valid.initial_delivery import InitialDelivery
from cluster.connection_point.valid.validity import Validity


class Parts:
    """All parts but those that pass on what comes in: `client_requests.py`, `peer_messages.py`, `turns.py`.

    gone: called with a connection that is no more, which may still have its session.
    """

    def __init__(
        self, slot: int, incarnation: int, config: Config, key: bytes, gone: Callable[[Connection], None]
    ) -> None:
        # What all look at, and what is on disk.
        shared = self.shared = Shared(slot, config, key)
        resident_sessions = self.resident_sessions = ResidentSessions(config)
        journal = self.journal = resident_sessions.journal
        folds = self.folds = Folds(shared, config, journal)
        resumption = self.fold_resumption = FoldResumption(shared, folds)

        # From clients to access points.
        validity = self.validity = Validity(slot, incarnation, config, shared.relay, journal)
        forwarder = self.forwarder = Forwarder(shared)
        publication_intake = self.publication_intake = PublicationIntake(
            shared, journal, validity, forwarder, payload_reader(config)
        )
        changes = self.changes = Changes(shared, incarnation, forwarder)

        # Connections and sessions: how they begin, move to another connection point, and end.
        connections = self.connections = Connections(shared, publication_intake.tell, gone)
        departure = self.client_departure = ClientDeparture(shared, changes, validity)
        sessions = self.sessions = Sessions(shared, incarnation, publication_intake)
        self.detached_publishers = DetachedPublishers(shared, sessions, publication_intake)
        mqtt_sessions = self.mqtt_sessions = MqttSessions(shared, journal, self.detached_publishers)
        durable_sessions = self.durable_sessions = DurableSessions(
            shared, resident_sessions, sessions, mqtt_sessions, publication_intake, changes, departure, validity, folds
        )
        receive_permissions = self.receive_permissions = ReceivePermissions(
            shared, config, changes, durable_sessions, folds
        )
        self.session_sender = SessionSender(shared, incarnation, resident_sessions, connections, durable_sessions.end)
        departure.with_sessions(self.session_sender)
        self.session_receiver = SessionReceiver(
            shared,
            resident_sessions,
            sessions,
            changes,
            durable_sessions,
            receive_permissions,
            departure,
            validity,
            resumption,
        )
        authentication = self.authentication = Authentication(shared, connections)
        self.login = Login(
            shared,
            config,
            connections,
            authentication,
            sessions,
            resident_sessions,
            durable_sessions,
            receive_permissions,
            departure,
        )

        # What clients subscribe to, and what they are sent.
        self.filter_work = FilterWork(shared)
        parsing = self.filter_parsing = FilterParsing(shared, receive_permissions.limits)
        self.barrier = MatcherBarrier(shared, changes, sessions)
        contexts = self.contexts = ContextSwitching(
            shared,
            receive_permissions.limits,
            changes,
            self.barrier,
            journal,
            validity,
            self.filter_work,
            parsing,
            departure,
            folds,
        )
        self.subscription_intake = SubscriptionIntake(
            shared,
            changes,
            journal,
            durable_sessions,
            receive_permissions,
            departure,
            validity,
            folds,
            contexts,
            parsing,
        )
        self.condition_requests = ConditionRequests(
            shared, config, self.filter_work, self.filter_parsing, receive_permissions
        )
        self.filter_judge = FilterJudge(shared)
        self.initial_delivery = InitialDelivery(shared, journal, validity, folds)
        self.notification_intake = NotificationIntake(shared, journal, folds)
        self.fold_moves = FoldMoves(shared, resumption, changes, validity)
        self.notification_writer = NotificationWriter(
            shared, connections, self.notification_intake, self.initial_delivery, self.fold_moves
        )
