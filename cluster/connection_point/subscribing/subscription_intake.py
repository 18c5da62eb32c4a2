"""Handles Subscribe and Unsubscribe: validates the request, updates the matchers, and replies once they confirm."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

from cluster.config import Config
from cluster.connection_point.clients.refusal_log import RefusalLog
from cluster.connection_point.delivery.client_names import ClientNames
from cluster.connection_point.delivery.drop_reports import DropReports
from cluster.connection_point.durable import HeldSubscription
from cluster.connection_point.durable.durable_sessions import DurableSessions
from cluster.connection_point.migration.client_departure import ClientDeparture
from cluster.connection_point.past.replays import Replays
from cluster.connection_point.records import AskedSubscription, Refusal, Session
from cluster.connection_point.retained.initial import Initial
from cluster.connection_point.retained.service import RetainedService
from cluster.connection_point.rules.runner import RuleRunner
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import Counters
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.stored_policy import StoredPolicy, requested_policy
from cluster.connection_point.subscribing.changes import PendingChanges
from cluster.connection_point.subscribing.context.filters import ContextFilter
from cluster.connection_point.subscribing.context.switching import ContextSwitching
from cluster.connection_point.subscribing.filter_parsing import FilterParsing
from cluster.connection_point.subscribing.filter_task import ParsedSubscription
from cluster.connection_point.subscribing.filter_work import MERGE_US
from cluster.connection_point.subscribing.receive_permissions import ReceivePermissions
from cluster.errors import FilterError, FilterNotPermittedError, PolicyError, RefusedError
from cluster.language import decode_normal, encode_normal
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.normal import NOTHING
from cluster.language.normalise import Work
from cluster.language.queue_policy import Policy
from cluster.messages import Definition, subscription_id
from cluster.messages.ids import SESSION_MASK, SUBSCRIPTION_BITS, SUBSCRIPTION_MASK
from cluster.rules.hints import rule_hint
from cluster.rules.parsed import ParsedRule
from cluster.rules.subscription import read_lifetime, read_subscription
from cluster.wire import frames
from cluster.wire.frames import INITIAL_NONE, INITIAL_VALID
from cluster.wire.results import CLIENT_EVENTS, NAME_ATTRIBUTE

DURABLE_POLICIES = ("block", "drop_oldest")
CHANGE_US = 20
"""Estimated base CPU time of a subscription change, in microseconds. The filter's size adds to it."""
CHARACTERS_PER_US, FORM_BYTES_PER_US, COUNTED_PER_US = 2, 10, 16
"""Estimated speeds of parsing a filter, of processing its normal form, and of counting a session's subscriptions."""
CONDITION_US = 3
"""Estimated CPU time to check whether a role may receive one condition's results, in microseconds."""


class _AcceptedSubscription(NamedTuple):
    """A validated Subscribe request."""

    filter: str
    rule: ParsedRule | None
    normal_form: bytes
    contextual: ContextFilter | None  # set if the filter has `$name` variables
    policy: Policy
    stored_policy: StoredPolicy
    hint: str
    """A warning for the client if its rule can never trigger as intended, or ""."""


class SubscriptionIntake:
    def __init__(
        self,
        config: Config,
        clock: Clock,
        table: ClientTable,
        out: Output,
        counters: Counters,
        client_names: ClientNames,
        drop_reports: DropReports,
        public_conditions: Mapping[str, Definition],
        answered: deque[int],
        changes: PendingChanges,
        durable_sessions: DurableSessions,
        receive_permissions: ReceivePermissions,
        client_departure: ClientDeparture,
        retained: RetainedService,
        rule_runner: RuleRunner,
        contexts: ContextSwitching,
        filter_parsing: FilterParsing,
        replays: Replays,
    ) -> None:
        self._replays = replays
        replays.is_matched, replays.withdraw = self._is_at_matchers, self._withdraw
        self._limits = config.client_limits
        self._table = table
        self._out = out
        self._counters = counters
        self._client_names = client_names
        self._drop_reports = drop_reports
        self._public_conditions = public_conditions
        self._request_times_us = answered  # receives the arrival time of each confirmed request
        self._filter_parsing = filter_parsing
        self._has_client_events = config.log.client_events
        self._log = RefusalLog(clock, out)
        self._rule_runner = rule_runner
        self._contexts = contexts
        self._changes = changes
        self._durable_sessions = durable_sessions
        self._receive_permissions = receive_permissions
        self._client_departure = client_departure
        self._retained = retained

    def must_wait(self, session: Session, frame: frames.Subscribe) -> bool:
        """Return whether a Subscribe must wait for the worker process that parses expensive filters."""
        parsing = self._filter_parsing
        if not parsing.has_worker:
            return False
        job = parsing.subscription(session, frame.filter)
        return parsing.must_wait(session, job, frame.filter) or self._contexts.must_wait(
            session, frame.number, job.peek()
        )

    def subscribe(self, session: Session, frame: frames.Subscribe) -> int:
        """Validate a Subscribe, and open or update the subscription. Return the estimated CPU time in microseconds."""
        if not 0 <= frame.number < 1 << SUBSCRIPTION_BITS:
            raise Refusal("malformed", f"subscription number {frame.number}, allowed is below {1 << SUBSCRIPTION_BITS}")
        cost = CHANGE_US + len(frame.filter) // CHARACTERS_PER_US
        if self._counts_by_parity(session, frame.number):
            cost += len(session.subscriptions.held) // COUNTED_PER_US
        job = self._filter_parsing.subscription(session, frame.filter)
        self._filter_parsing.forget(session.connection)
        merges_before = Work.merges
        try:
            self._check_count(session, frame.number)
            _check_initial(session, frame)
            parsed = job.take()
            accepted = self._accept(session, frame, parsed)
            replay = self._replays.check(session, frame, parsed)
            self._check_quota(session, frame.number, accepted.normal_form)
        except RefusedError as error:
            self._refuse(session, frame.request, error)
            return cost + MERGE_US * (Work.merges - merges_before)
        except FilterError as error:
            self._refuse(session, frame.request, error)
            self._counters["refused_receive"] += isinstance(error, FilterNotPermittedError)
            return cost + MERGE_US * (Work.merges - merges_before)
        self._replays.open(session, frame, replay)
        self._open(session, frame, accepted)
        if accepted.hint:
            self._changes.in_flight[session.subscriptions.held[frame.number].change].warning = accepted.hint
        if not self._has_client_events and NAME_ATTRIBUTE in accepted.filter and CLIENT_EVENTS in accepted.filter:
            warning = "this cluster publishes no client events: its configuration needs log.client_events: true"
            self._changes.in_flight[session.subscriptions.held[frame.number].change].warning = warning
        elif NAME_ATTRIBUTE in accepted.filter and not session.permission.unrestricted_receive:
            cost += self._warn_of_withheld_results(session, frame.number, accepted.normal_form)
        return cost + max(len(accepted.normal_form) // FORM_BYTES_PER_US, MERGE_US * (Work.merges - merges_before))

    def _warn_of_withheld_results(self, session: Session, number: int, normal_form: bytes) -> int:
        """Warn if the user's role hides condition results that a new filter selects. Return the CPU time in µs.

        It is no error, because the role or the condition may change, and readings may have a `condition` attribute.
        """
        conditions = self._public_conditions
        warning = session.permission.results.warning(decode_normal(normal_form), conditions)
        if warning:
            self._changes.in_flight[session.subscriptions.held[number].change].warning = warning
            self._log.write(f"results withheld: client {session.client_id!r}", "", warning)
        return len(normal_form) // FORM_BYTES_PER_US + CONDITION_US * len(conditions)

    def _refuse(self, session: Session, request: int, error: RefusedError | FilterError) -> None:
        position = error.position if isinstance(error, PolicyError | FilterError) else None
        self._out.write(session, frames.Refused(request, error.code, error.reason, position, error.limit))

    def _limit(self, session: Session) -> int:
        limit, of_role = self._limits.subscriptions, session.permission.limits.subscriptions
        return limit if of_role is None else min(limit, of_role)

    def _counts_by_parity(self, session: Session, number: int) -> bool:
        """Return whether this is a new subscription of an MQTT client that has reached its subscription limit.

        For MQTT, odd-numbered subscriptions only fetch retained messages, and are counted against a separate limit.
        """
        held = session.subscriptions.held
        return number not in held and len(held) >= self._limit(session) and self._table.is_mqtt(session)

    def _check_count(self, session: Session, number: int) -> None:
        held, limit = session.subscriptions.held, self._limit(session)
        count = sum(one % 2 == number % 2 for one in held) if self._counts_by_parity(session, number) else len(held)
        if number not in held and count >= limit:
            self._counters["refused_subscriptions"] += limit < self._limits.subscriptions
            raise RefusedError(f"{limit} subscriptions are open", code="too_many", limit=limit)

    def _check_quota(self, session: Session, number: int, form: bytes) -> None:
        if refusal := session.subscriptions.held.refusal({number: form}, session.permission.limits.filter_bytes):
            reason, limit = refusal
            self._counters["refused_subscriptions"] += 1
            raise RefusedError(reason, code="too_many", limit=limit)

    def _accept(self, session: Session, frame: frames.Subscribe, parsed: ParsedSubscription) -> _AcceptedSubscription:
        """Validate the queue policy, filter and rule for this session. Raises PolicyError or FilterError."""
        limits = self._receive_permissions.limits
        policy, stored_policy = requested_policy(frame, session.permission.role, limits)
        if not frame.wakes and self._table.is_mqtt(session):
            # This subscription matches nothing. It only records that the client has asked for a source's wanted flag.
            parsed = ParsedSubscription(merges=0, filter=frame.filter, normal_form=encode_normal(NOTHING))
        if parsed.error is not None:
            raise parsed.error
        if parsed.shared is not None and not session.knows_shared_rules:
            raise FilterError("this client is too old for shared rules")
        if parsed.shared is not None and session.context_filter(frame.number) is not None:
            raise FilterError("a subscription that has had $names cannot become shared: open a new one")
        if parsed.rule is not None:
            self._rule_runner.budgets.check(session, frame.number, parsed.rule)
        elif not session.supports_rules and read_lifetime(frame.filter)[0] is not None:
            raise FilterError("this client is too old for subscriptions with a lifetime")
        rule = parsed.rule if parsed.shared is None else read_subscription(frame.filter, WIDEST_LIMITS)[1]
        hint = rule_hint(rule)
        contextual = self._contexts.read(session, frame.number, parsed)
        normal_form = parsed.normal_form if contextual is None else contextual.filed_form(session.permission, limits)
        if session.durable is not None and policy.name not in DURABLE_POLICIES:
            raise PolicyError(
                f"policy {frame.policy[:32]!r}, a durable session supports only {', '.join(DURABLE_POLICIES)}"
            )
        return _AcceptedSubscription(parsed.filter, parsed.rule, normal_form, contextual, policy, stored_policy, hint)

    def _open(self, session: Session, frame: frames.Subscribe, accepted: _AcceptedSubscription) -> None:
        """Open or update the subscription, and send it to the matchers."""
        filter, rule, normal_form, contextual, policy, stored_policy, _ = accepted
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
        if session.durable is None:
            session.outbox.set_policy(frame.number, policy)
        if wants_retained and session.durable is not None:
            session.durable.reservations.open(frame.number, Initial(frame.number, normal_form))
        elif wants_retained:
            initial = Initial(frame.number, normal_form)
            subscriptions.serving[frame.number] = subscriptions.initials[frame.number] = initial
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
        subscriptions.asked.pop(frame.number, None)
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
        if self._client_departure.session_sender.moves(session):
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
                self._retained.searches.ask(change.session, initial)
        self._changes.report_if_rebuilt()
        self._client_departure.schedule_check()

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
        for number, session in self._table.sessions.items():
            for initial in session.subscriptions.serving.values():
                held = session.subscriptions.held.get(initial.number)
                if not initial.asking and held is not None and held.change not in self._changes.in_flight:
                    self._retained.searches.ask(number, initial)


def _check_initial(session: Session, frame: frames.Subscribe) -> None:
    """Raise RefusedError if `initial` is unknown, or if a subscription's update asks for retained messages.

    A durable session may repeat the request, because the reply can be lost. It still receives them only once.
    """
    if frame.initial not in (INITIAL_NONE, INITIAL_VALID):
        raise RefusedError(f"initial {frame.initial[:32]!r}, known are {INITIAL_NONE}, {INITIAL_VALID}", code="initial")
    if frame.initial == INITIAL_VALID and frame.number in session.subscriptions.held and session.durable is None:
        reason = f"subscription {frame.number} is already open; only a new one can have initial {INITIAL_VALID}"
        raise RefusedError(reason, code="initial")
