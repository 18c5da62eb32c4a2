"""Handles Subscribe and Unsubscribe: has the request validated, updates the matchers, and replies once they confirm."""

from collections import deque

import msgspec

from cluster.connection_point.clients.drop_reports import DropReports
from cluster.connection_point.durable_lifecycle.durable_sessions import DurableSessions
from cluster.connection_point.hand_back.leavers import LeavingMembers
from cluster.connection_point.migration.client_departure import ClientDeparture
from cluster.connection_point.past.replays import Replays
from cluster.connection_point.queue.interface import HeldSubscription
from cluster.connection_point.retained.initial import Initial, frame_of
from cluster.connection_point.retained.service import RetainedService
from cluster.connection_point.routing.changes import PendingChanges
from cluster.connection_point.routing.client_names import ClientNames
from cluster.connection_point.rules.runner import RuleRunner
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import AskedSubscription, Refusal, Session
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.subscribing.context.switching import ContextSwitching
from cluster.connection_point.subscribing.filter_work import MERGE_US
from cluster.connection_point.subscribing.receive_permissions import ReceivePermissions
from cluster.connection_point.subscribing.subscription_checks import (
    FORM_BYTES_PER_US,
    AcceptedSubscription,
    SubscriptionChecks,
)
from cluster.errors import FilterError, PolicyError, RefusedError
from cluster.helpers import fast_paths
from cluster.language import encode_normal
from cluster.language.normal import NOTHING
from cluster.language.normalise import Work
from cluster.messages import subscription_id
from cluster.messages.ids import SESSION_MASK, SUBSCRIPTION_BITS, SUBSCRIPTION_MASK
from cluster.mqtt.subscribing import FETCHER_BIT
from cluster.wire import frames
from cluster.wire.frames import INITIAL_VALID


class SubscriptionIntake:
    def __init__(
        self,
        checks: SubscriptionChecks,
        table: ClientTable,
        out: Output,
        client_names: ClientNames,
        drop_reports: DropReports,
        answered: deque[int],
        changes: PendingChanges,
        durable_sessions: DurableSessions,
        receive_permissions: ReceivePermissions,
        client_departure: ClientDeparture,
        retained: RetainedService,
        rule_runner: RuleRunner,
        contexts: ContextSwitching,
        replays: Replays,
        leavers: LeavingMembers,
    ) -> None:
        self._leavers = leavers
        self._replays = replays
        replays.is_matched, replays.withdraw = self._is_at_matchers, self._withdraw
        self._checks = checks
        self._table = table
        self._out = out
        self._client_names = client_names
        self._drop_reports = drop_reports
        self._request_times_us = answered  # receives the arrival time of each confirmed request
        self._rule_runner = rule_runner
        self._contexts = contexts
        self._changes = changes
        self._durable_sessions = durable_sessions
        self._receive_permissions = receive_permissions
        self._client_departure = client_departure
        self._retained = retained

    def subscribe(self, session: Session, frame: frames.Subscribe) -> int:
        """Validate a Subscribe, and open or update the subscription. Return the estimated CPU time in microseconds."""
        if not 0 <= frame.number < 1 << SUBSCRIPTION_BITS:
            raise Refusal("malformed", f"subscription number {frame.number}, allowed is below {1 << SUBSCRIPTION_BITS}")
        cost, merges_before = self._checks.base_cost_us(session, frame), Work.merges
        try:
            accepted, replay = self._checks.check(session, frame)
        except (RefusedError, FilterError) as error:
            position = error.position if isinstance(error, PolicyError | FilterError) else None
            self._out.write(session, frames.Refused(frame.request, error.code, error.reason, position, error.limit))
            return cost + MERGE_US * (Work.merges - merges_before)
        self._replays.open(session, frame, replay)
        self._open(session, frame, accepted)
        warning, warning_us = self._checks.warning(session, accepted)
        self._changes.in_flight[session.subscriptions.held[frame.number].change].warning = warning
        filter_us = max(len(accepted.normal_form) // FORM_BYTES_PER_US, MERGE_US * (Work.merges - merges_before))
        return cost + warning_us + filter_us

    def _open(self, session: Session, frame: frames.Subscribe, accepted: AcceptedSubscription) -> None:
        """Open or update the subscription, and send it to the matchers."""
        filter, rule, normal_form, contextual, policy, stored_policy, _ = msgspec.structs.astuple(accepted)
        subscriptions = session.subscriptions
        wants_retained = asks_for_retained = frame.initial == INITIAL_VALID and frame.number not in subscriptions.held
        text = self._rule_runner.start_lifetime(session, frame.number, frame.filter)
        session.queue.save_subscription(frame.number, HeldSubscription(text, stored_policy, normal_form))
        if rule is not None or session.rule_subscriptions:
            self._rule_runner.open(
                session, frame.number, rule, filter=filter, again=frame.again, wants_retained=wants_retained
            )
            if rule is not None and session.rule_subscriptions[frame.number].awaits_state:
                wants_retained = False  # the migrating rule state already includes the retained messages
        assert session.connection is not None, "a request needs a connection"
        now_us = self._table.connections[session.connection].now_us
        subscriptions.asked[frame.number] = AskedSubscription(filter, stored_policy, now_us)
        subscriptions.set_live(frame.number, True)
        self._leavers.subscribed(session, frame.number)
        if session.durable is None:
            session.outbox.set_policy(frame.number, policy)
        if wants_retained:
            session.serve(Initial(frame.number, normal_form))
            if session.durable is not None and frame.number & FETCHER_BIT and self._table.is_mqtt(session):
                subscriptions.fetchers = subscriptions.fetchers or {}
                subscriptions.fetchers[frame.number] = session.durable.queue.next - 1
        self._send_change(session, frame.request, frame.number, normal_form)
        if contextual is not None:
            # Pass `asks_for_retained`, which stays true even if migrated rule state supplied the retained messages.
            self._contexts.open(session, frame.number, contextual, wants_retained=asks_for_retained, again=frame.again)

    def unsubscribe(self, session: Session, frame: frames.Unsubscribe) -> None:
        """Close a subscription, and remove it from the matchers. If it is not open, reply immediately."""
        subscriptions = session.subscriptions
        if frame.number not in subscriptions.held:
            self._out.write(session, frames.Done(frame.request))
            return
        self._leavers.unsubscribed(session, frame.number)
        subscriptions.asked.pop(frame.number, None)
        subscriptions.fetchers.pop(frame.number, None)
        self._replays.close(session, frame.number)
        self._rule_runner.lifetimes.close(session, frame.number)
        initial = subscriptions.serving.get(frame.number)
        if initial is not None:
            self._retained.searches.forget(session.key & SESSION_MASK, initial)
            self._table.touched[session.key & SESSION_MASK] = session
        if session.durable is not None:
            session.durable.close(frame.number)
        elif initial is not None:
            del subscriptions.serving[frame.number]
        self._send_change(session, frame.request, frame.number, None)
        del subscriptions.held[frame.number]  # last, because `PendingChanges.create` reads the filter's size from it

    def _is_at_matchers(self, session: Session, number: int) -> bool:
        """Return whether the matchers have an open subscription's current filter."""
        is_pending = session.subscriptions.held[number].change in self._changes.in_flight
        return not is_pending and not self._durable_sessions.awaits(session)

    def _withdraw(self, session: Session, number: int, refusal: frames.Refused) -> bool:
        """Close a new subscription, and then refuse its request. Return False if its session must not change now."""
        if not session.may_change:
            return False
        self.unsubscribe(session, frames.Unsubscribe(refusal.request, number))
        self._changes.in_flight[session.subscriptions.closing[number]].refusal = refusal
        return True

    def end_expired(self) -> None:
        """Stop matching for the subscriptions whose lifetime has just ended."""
        for one in self._rule_runner.expire():
            self._changes.renew(one.session, one.number, encode_normal(NOTHING))

    def _send_change(self, session: Session, request: int, number: int, normal_form: bytes | None) -> None:
        closed = number if normal_form is None else None
        subscription = subscription_id(session.key, number)
        change = self._changes.create(session.key & SESSION_MASK, request, closed, subscription, normal_form)
        if normal_form is not None:
            self._client_names.name(session.key, session.client_id)
            session.subscriptions.held[number] = change
        else:
            session.subscriptions.closing = session.subscriptions.closing or {}
            session.subscriptions.closing[number] = change.change
        pending = self._changes.in_flight[change.change]
        assert session.connection is not None, "a request needs a connection"
        connection = self._table.connections[session.connection]
        pending.asked_us = connection.now_us
        if session.durable is not None:
            pending.connection = session.connection
        if pending.journal_batch and normal_form is not None:  # the client's next publication must meet the new filter
            connection.publishes_after = pending.journal_batch
        self._changes.send(session.access_point, [change])

    def changed(self, numbers: list[int]) -> None:
        """Complete the subscription changes that the matchers have confirmed, and reply to their clients."""
        for change in self._changes.answered(numbers):
            self._receive_permissions.answered(change.message.change)
            session = self._table.sessions.get(change.session)
            if session is not None and session.durable is not None:
                session.subscriptions.unanswered -= 1
                self._durable_sessions.greet(session)
            if session is None or change.request is None:
                continue
            self._request_times_us.append(change.asked_us)
            closed = change.closed
            subscriptions = session.subscriptions
            if closed is not None and subscriptions.closing.get(closed) == change.message.change:
                del subscriptions.closing[closed]
            if closed is not None and closed not in subscriptions.held:  # unless it was opened again meanwhile
                self._finish_closing(session, closed)
                self._table.touched[change.session] = session
            done = change.refusal or frames.Done(change.request, change.warning)
            number = change.message.subscription & SUBSCRIPTION_MASK
            is_current = closed is None and change.connection in (None, session.connection)
            if is_current and isinstance(done, frames.Done) and self._replays.holds(session, number, done):
                continue  # the replay of stored publications sends the reply later
            if session.durable is None:
                self._drop_reports.send(session)  # report earlier drops under the previous policy
            if change.connection in (None, session.connection):
                self._out.write(session, done)
            initial = subscriptions.serving.get(number)
            if initial is not None and not initial.asking:
                self._serve_retained(session, initial)
        self._changes.report_if_rebuilt()
        self._client_departure.schedule_check()

    def _serve_retained(self, session: Session, initial: Initial) -> None:
        """Start the search for a confirmed subscription's retained messages, unless there are none at all."""
        subscriptions, number, searches = session.subscriptions, initial.number, self._retained.searches
        # Durable sessions and rules need the search even if it finds nothing. A durable session has reserved queue
        # positions for the retained messages, and a rule waits until the search has ended.
        is_plain = session.durable is None and number not in session.rule_subscriptions and session.greeting is None
        if not (fast_paths.ENABLED and is_plain and searches.finds_nothing and not session.outbox.queued):
            session.search_retained(initial, searches)
            return
        del subscriptions.serving[number], subscriptions.initials[number]
        if not subscriptions.initials:
            subscriptions.initials.clear()  # frees the hash table
        self._table.touched[session.key & SESSION_MASK] = session  # later subscriptions may have waited for this one
        if number & FETCHER_BIT or not self._table.is_mqtt(session):  # MQTT needs the end only to close a fetcher
            self._out.write(session, frame_of(number, [], last=True))

    def _finish_closing(self, session: Session, number: int) -> None:
        subscriptions = session.subscriptions
        subscriptions.set_live(number, False)
        self._replays.discard(session, number)
        self._rule_runner.close(session, number)
        self._contexts.close(session, number)
        # Only now: until the matchers confirm, retained messages could still arrive as live duplicates.
        subscriptions.initials.pop(number, None)
        subscriptions.closed_any = subscriptions.closed_now = True

    def ask_for_retained(self) -> None:
        """Resume the deliveries of retained messages that a recovery has interrupted."""
        for session in self._table.sessions.values():
            for initial in session.subscriptions.serving.values():
                held = session.subscriptions.held.get(initial.number)
                if not initial.asking and held is not None and held.change not in self._changes.in_flight:
                    session.search_retained(initial, self._retained.searches)
