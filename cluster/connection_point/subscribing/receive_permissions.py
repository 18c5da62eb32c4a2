"""Combines each subscription's filter with its user's receive permission, and reapplies it when the permission changes.

The matchers get the filter and the permission as one normal form, and know nothing about users. When a permission
changes:

    1. a guard (`queue/guard.py`) immediately filters the client's queue by the new permission
    2. each subscription is updated with its new normal form, a few per round, without loss or duplication
    3. once the matchers have confirmed all updates, the coordinator is notified that the new users file is in effect

Normal forms that are recovered from disk or migrate here may reflect an outdated permission. They are recomputed in the
same way, unless authentication has never been enabled.

Shared-subscription groups are per role, so step 2 also moves subscriptions to the groups of a new role. A durable
session survives when its user is disabled, and ends when the user is removed.
"""

from collections import deque

from cluster.conditions.definition import shared_definition, shared_form, shared_name
from cluster.config import Config
from cluster.connection_point.durable_lifecycle.durable_sessions import DurableSessions
from cluster.connection_point.filters.context_filters import Filing
from cluster.connection_point.filters.filter_quota import FilterQuotas
from cluster.connection_point.filters.filter_task import permitted_form
from cluster.connection_point.queue.guard import CLOCKS_US, Guard
from cluster.connection_point.routing.changes import PendingChanges
from cluster.connection_point.routing.shared_groups import follow_role
from cluster.connection_point.rules.runner import RuleRunner
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.errors import FilterError
from cluster.helpers.empty import NO_SET
from cluster.language import encode_normal
from cluster.language.filter import read_filter
from cluster.language.normal import NOTHING
from cluster.messages import COORDINATOR_PEER, Again, Send, UsersInForce
from cluster.messages.ids import SESSION_MASK
from cluster.mqtt.subscribing import without_carried
from cluster.rules.subscription import is_shared, read_subscription
from cluster.users.gate import Gate
from cluster.users.names import owner_of
from cluster.users.permission import EVERYTHING_ALLOWED, Permission

RENEWED_AT_ONCE = 10
RENEWED_BYTES = 10_000
"""Limits on the number and bytes of filters rebuilt per scheduling round after a permission change.

The byte limit is approximate. The limits amount to about 1 ms of work.
"""
RENEWALS_IN_FLIGHT = 200
"""Maximum unconfirmed updates caused by permission changes. The remaining capacity is left for client requests."""


class ReceivePermissions:
    """Keeps the normal forms of all subscriptions consistent with their users' current permissions."""

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        out: Output,
        gate: Gate,
        filter_quotas: FilterQuotas,
        config: Config,
        changes: PendingChanges,
        durable_sessions: DurableSessions,
        rule_runner: RuleRunner,
    ) -> None:
        self._rule_runner = rule_runner
        self._clock = clock
        self._membership = membership
        self._table = table
        self._out = out
        self._gate = gate
        self.filter_quotas = filter_quotas
        self._changes = changes
        self._durable_sessions = durable_sessions
        self.limits = config.filter_limits
        self.waiting: deque[Session] = deque()
        """Sessions that still have subscriptions to update."""
        self._in_flight: dict[int, tuple[Session, Guard | None]] = {}
        """For each unconfirmed update, by change number: its session, and the guard that filters meanwhile."""
        self._is_reported = True
        """Whether the coordinator has been notified that the current users file is in effect here."""
        self.renewed_shared = False
        """Set when a permission change affects a shared rule's subscription. `ConditionRequests` clears it."""

    def own_form(self, session: Session, number: int) -> bytes:
        """Return the normal form of a subscription's filter without the user's permission.

        If the filter exceeds the current limits, return the form that the matchers have instead.
        """
        form = session.subscriptions.held[number].normal_form
        assert form is not None, "a closed subscription"
        if session.context_filters is not None and number in session.context_filters.by_number:
            exact = Filing(session.context_filters.exact(number))
            return exact.form(EVERYTHING_ALLOWED, self.limits) or encode_normal(NOTHING)
        if session.permission.unrestricted_receive and not shared_name(form):
            return form
        try:
            filter, _ = read_subscription(session.spelling(number), self.limits)
            return encode_normal(read_filter(filter, self.limits).normal_form)
        except FilterError:
            return form

    # Applying a permission ----------------------------------------------------------------------------------------

    def apply(self, session: Session, permission: Permission) -> None:
        """Apply a permission to a session, and schedule the update of its subscriptions if necessary."""
        subscriptions = session.subscriptions
        session.permission = permission
        # A condition's queue is read by the broker itself, so its user cannot make it slow.
        if (may_block := permission.may_block or session.is_condition) != session.queue.may_block:
            session.queue.set_may_block(may_block)
            if session.holds:
                self._table.touched[session.key & SESSION_MASK] = session
        self._charge_filters_to(session, permission.user)
        if subscriptions.held.account is not None:
            subscriptions.held.account.limits = permission.limits
            subscriptions.held.account.is_restricted = not permission.unrestricted_receive
        if permission.user:
            session.queue.mark_owned(permission.identity)
        former, subscriptions.permission = subscriptions.permission, permission
        if former is None and not subscriptions.held and not subscriptions.closed_any:
            return  # the session is new
        if former is not None and former.receives == permission.receives:
            self._rule_runner.check_permission(session)
            if subscriptions.shared_any and former.group_scope != permission.group_scope:
                members = {number for number, held in subscriptions.held.items() if held.member}
                subscriptions.outdated = members | subscriptions.outdated
                self._schedule(session)
            return
        guard = session.guard = None if permission.unrestricted_receive else Guard(permission)
        if session.durable is None:
            session.outbox.sift(None if guard is None else guard.admitted)
        self._rule_runner.check_permission(session)
        subscriptions.outdated = set(subscriptions.held) or NO_SET
        for change in subscriptions.closing.values():
            self._guard_until_confirmed(session, change)
        self._schedule(session)

    def _schedule(self, session: Session) -> None:
        # The updates of durable sessions wait for the disk, so they must not be ahead of the others.
        (self.waiting.appendleft if session.durable is None else self.waiting.append)(session)

    def _charge_filters_to(self, session: Session, user: str) -> None:
        session.subscriptions.held.charge_to(None if session.is_condition else self.filter_quotas.account(user))

    def install(self, changed: set[str]) -> None:
        """Reapply permissions after the users file has changed. `changed` names the affected users."""
        self._is_reported = False
        for session in list(self._table.sessions.values()) if changed else ():
            if session.connection is not None:
                self.apply(session, self._table.connections[session.connection].permission)
            elif owner_of(session.client_id) in changed:
                self.apply_to_offline(session)
        self._report_if_applied()

    def apply_to_offline(self, session: Session) -> None:
        """Apply its owner's current permission to a disconnected durable session.

        If the owner has no permission, the session waits. The user may be disabled, may be an external user who must
        log in first, or may be added later. The session of a removed user waits to be deleted.
        """
        permission = self._gate.owner_permission(session.client_id, session.guest)
        if permission is None or (session.durable is not None and session.durable.has_lost_owner(self._gate)):
            self._charge_filters_to(session, owner_of(session.client_id))
            return
        if permission is EVERYTHING_ALLOWED and session.durable is not None and not session.durable.is_owned:
            session.subscriptions.permission = permission  # its filters were also normalised without authentication
        self.apply(session, permission)

    def apply_to_restored(self) -> None:
        """Apply permissions to all sessions recovered from disk, once the users are known."""
        for session in self._table.sessions.values():
            if session.subscriptions.permission is None:
                self.apply_to_offline(session)

    # Updating normal forms ----------------------------------------------------------------------------------------

    def step(self) -> None:
        """Update the next batch of subscriptions with outdated permissions, within the limit on unconfirmed changes."""
        if not self._membership.can_route:
            return
        count = size = 0
        while self.waiting and not self._changes.full:
            session = self.waiting[0]
            # Changes that wait for the disk must not use up the limit for sessions that need no disk.
            if len(self._in_flight) >= RENEWALS_IN_FLIGHT + (self._changes.gated if session.durable is None else 0):
                break
            if count >= RENEWED_AT_ONCE or size >= RENEWED_BYTES:
                self._out.append(Again())
                break
            if self._table.sessions.get(session.key & SESSION_MASK) is session and session.subscriptions.outdated:
                size += self._renew(session, session.subscriptions.outdated.pop())
                session.subscriptions.outdated = session.subscriptions.outdated or NO_SET
                count += 1
                continue
            self.waiting.popleft()
            self._check_renewed(session, session.guard)
        self._report_if_applied()

    def _renew(self, session: Session, number: int) -> int:
        """Update a subscription's normal form for the current permission. Return the bytes processed, as its cost."""
        held = session.subscriptions.held.get(number)
        if held is None or held.normal_form is None:
            # The subscription was closed, but its old normal form still matches until the removal is confirmed.
            self._guard_until_confirmed(session, session.subscriptions.closing.get(number, 0))
            return 0
        spelling = session.spelling(number)
        context_filter = session.context_filter(number)
        if self._rule_runner.lifetimes.has_expired(session, number):
            form = encode_normal(NOTHING)
        elif context_filter is None:
            form = self._renewed_form(session, spelling, held.normal_form)
        else:
            form = context_filter.filed_form(session.permission, self.limits)
        self._guard_until_confirmed(session, self._changes.renew(session, number, form))
        if held.member is not None:
            self._renew_group(session, number)
        return len(spelling) + len(form)

    def _renew_group(self, session: Session, number: int) -> None:
        """Move a shared subscription to the group of its user's current role, if necessary."""
        follow_role(session, number)
        if change := self._changes.update_member(session, number):
            self._guard_until_confirmed(session, change)

    def _renewed_form(self, session: Session, spelling: str, former: bytes) -> bytes:
        """Return a subscription's normal form under the current permission.

        If that is too large, return the filter alone; if the filter itself now exceeds the limits, return `former`. In
        both cases the guard stays in place and enforces the permission.
        """
        if is_shared(spelling, self.limits):
            # A different permission maps to a different shared condition, which may not be running yet.
            self.renewed_shared = True
            try:
                return shared_form(shared_definition(spelling, session.permission.receives, self.limits))
            except FilterError:
                return encode_normal(NOTHING)
        form = former
        try:
            parsed = read_filter(without_carried(spelling, self.limits), self.limits)
            form = encode_normal(parsed.normal_form)
            return permitted_form(parsed, session.permission, self.limits)
        except FilterError as error:
            is_filter_valid = form is not former  # so the error comes from `permitted_form`
            if is_filter_valid and error.limit is None:  # the permission excludes all that the filter matches
                return encode_normal(NOTHING)
        if session.guard is not None:
            session.guard.stays = True
        return form

    def _guard_until_confirmed(self, session: Session, change: int) -> None:
        """Keep checking the session's notifications against its permission until the matchers confirm this change."""
        if change in self._changes.in_flight and self._in_flight.get(change) != (session, session.guard):
            self._in_flight[change] = session, session.guard
            if session.guard is not None:
                session.guard.unanswered += 1

    def answered(self, change: int) -> None:
        """Handle the matchers' confirmation of a subscription change. Changes unrelated to permissions are ignored."""
        renewal = self._in_flight.pop(change, None)
        if renewal is None:
            return
        session, guard = renewal
        if guard is not None:
            guard.unanswered -= 1
        self._check_renewed(session, guard)
        self._report_if_applied()

    def _check_renewed(self, session: Session, guard: Guard | None) -> None:
        """End the local permission check of a session's notifications once the matchers enforce the new permission.

        Publications that were accepted earlier are still checked.
        """
        if session.subscriptions.outdated:
            return
        if guard is session.guard and guard is not None and not guard.unanswered and not guard.stays:
            guard.until_us = min(guard.until_us, self._clock.time_us + CLOCKS_US)  # allows for clock skew
        self._durable_sessions.greet(session)  # its Welcome may have waited for these updates

    def _report_if_applied(self) -> None:
        """Notify the coordinator once, when the current users file is in effect for every session here."""
        if not self._is_reported and not self.waiting and not self._in_flight:
            self._is_reported = True
            self._out.append(Send(COORDINATOR_PEER, UsersInForce(self._gate.version)))
