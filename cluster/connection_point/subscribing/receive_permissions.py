"""Joins the permission of its user to each subscription, and changes that when the permission changes.

A client receives what both its filter and the permission let through. The matchers get the two as one normal form and
know nothing of users. From the moment at which a permission changes:

    1. a guard (`guard.py`) stands at the client's queue
    2. each subscription gets its new normal form, as if the client had updated it: so nothing is lost or doubled. A few
       at a time, as the work is done between the requests of all clients
    3. when the matchers have confirmed the last one, the coordinator is told that the users are in force here

Normal forms that come from disk, or from another connection point with a session, were made under a permission that may
have changed since. They are worked out anew, behind a guard, unless there never were any users.

Each role has its own groups of shared subscriptions. With another role they change their groups, in step 2.

A session that is durable stays when its user is disabled, and ends when the user is removed.
"""

from __future__ import annotations

from collections import deque

from cluster.conditions.definition import shared_definition, shared_form, shared_name
from cluster.config import Config
from cluster.connection_point.delivery.guard import CLOCKS_US, Guard
from cluster.connection_point.delivery.shared_groups import follow_role, group_member
from cluster.connection_point.durable.durable_sessions import DurableSessions
from cluster.connection_point.records import Session
from cluster.connection_point.rules.folds import Folds
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.subscribing.changes import Changes
from cluster.connection_point.subscribing.context.filters import Filing
from cluster.connection_point.subscribing.filter_quota import FilterQuotas
from cluster.connection_point.subscribing.filter_task import permitted_form
from cluster.errors import FilterError
from cluster.folding.subscription import is_shared, read_subscription
from cluster.language import encode_normal
from cluster.language.filter import read_filter
from cluster.language.normal import NOTHING
from cluster.messages import COORDINATOR_PEER, Again, Send, UsersInForce
from cluster.messages.ids import SESSION_MASK
from cluster.users.gate import Gate, owner_of
from cluster.users.permission import EVERYTHING_ALLOWED, Permission

RENEWED_AT_ONCE = 10
RENEWED_BYTES = 10_000
"""Normal forms that are worked out in a round, as far as the last one does not go over the bytes: about a millisecond,
or as long as the costliest filter that is allowed takes."""
RENEWALS_UNDERWAY = 200
"""At most; the other changes that may be underway are for requests of clients."""


class ReceivePermissions:
    """Keeps the normal forms of all subscriptions in line with the permissions.

    _waiting:  sessions with subscriptions that are still to get another normal form: `ClientSubscriptions.outdated`.
    _underway: by number, the changes that the matchers have not confirmed, each with its session and the guard that
               waits for it.
    _is_told:  whether the coordinator knows that the present users are in force here.
    renewed_shared: a subscription with a shared rule has got a new normal form; whoever reads this clears it.
    """

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        out: Output,
        gate: Gate,
        filter_quotas: FilterQuotas,
        config: Config,
        changes: Changes,
        durable_sessions: DurableSessions,
        folds: Folds,
    ) -> None:
        self._folds = folds
        self._clock = clock
        self._membership = membership
        self._table = table
        self._out = out
        self._gate = gate
        self._filter_quotas = filter_quotas
        self._changes = changes
        self._durable_sessions = durable_sessions
        self.limits = config.filter_limits
        self._waiting: deque[Session] = deque()
        self._underway: dict[int, tuple[Session, Guard | None]] = {}
        self._is_told = True
        self.renewed_shared = False

    def own_form(self, session: Session, number: int) -> bytes:
        """Return the normal form of a subscription's filter without the permission, as far as the present limits let it
        be worked out."""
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

    # Which permission a session has -------------------------------------------------------------------------------

    def hold(self, session: Session, permission: Permission) -> None:
        """Let this permission hold for a session from here on."""
        subscriptions = session.subscriptions
        session.permission = permission
        self._charge(session, permission.user)
        if permission.user:
            session.queue.mark_owned()
        former, subscriptions.permission = subscriptions.permission, permission
        if former is None and not subscriptions.held and not subscriptions.closed_any:
            return  # the session is new
        if former is not None and former.receives == permission.receives:
            self._folds.see_permission(session)
            if former.role != permission.role and subscriptions.shared_any:
                subscriptions.outdated.update(number for number, held in subscriptions.held.items() if held.member)
                self._waiting.append(session)
            return
        guard = session.guard = None if permission.unrestricted_receive else Guard(permission)
        session.outbox.sift(None if guard is None else guard.admitted)
        self._folds.see_permission(session)
        subscriptions.outdated = set(subscriptions.held)
        for change in subscriptions.closing.values():
            self._await(session, change)
        self._waiting.append(session)

    def _charge(self, session: Session, user: str) -> None:
        session.subscriptions.held.charge_to(self._filter_quotas.account(user) if user else None)

    def install(self, changed: set[str]) -> None:
        """Take note that the users have changed; changed: as `Authentication.install` returns it."""
        self._is_told = False
        for session in list(self._table.sessions.values()) if changed else ():
            if session.connection is not None:
                self.hold(session, self._table.connections[session.connection].permission)
            elif owner_of(session.client_id) in changed:
                self.take_up(session)
        self._see_in_force()

    def take_up(self, session: Session) -> None:
        """Let the present permission hold for a durable session without a connection.

        Where its user has none, it waits: the user may be disabled, be somebody who is not in the file and has to log
        in first, or be added later, if the session is older than the users.
        """
        permission = self._gate.permission(owner_of(session.client_id), session.guest)
        if permission is None:
            self._charge(session, owner_of(session.client_id))
            return
        if permission is EVERYTHING_ALLOWED and session.durable is not None and not session.durable.is_owned:
            session.subscriptions.permission = permission  # its normal forms were made without users as well
        self.hold(session, permission)

    def take_up_restored(self) -> None:
        """Do that for all sessions from disk, now that it is known who the users are."""
        for session in self._table.sessions.values():
            if session.subscriptions.permission is None:
                self.take_up(session)

    # New normal forms ---------------------------------------------------------------------------------------------

    def step(self) -> None:
        """Give some more subscriptions their new normal forms, as far as earlier ones are confirmed."""
        if not self._waiting or self._membership.recovering:
            return
        count = size = 0
        while self._waiting and len(self._underway) < RENEWALS_UNDERWAY and not self._changes.full:
            if count >= RENEWED_AT_ONCE or size >= RENEWED_BYTES:
                self._out.append(Again())
                break
            session = self._waiting[0]
            if self._table.sessions.get(session.key & SESSION_MASK) is session and session.subscriptions.outdated:
                size += self._renew(session, session.subscriptions.outdated.pop())
                count += 1
                continue
            self._waiting.popleft()
            self._see_renewed(session, session.guard)
        self._see_in_force()

    def _renew(self, session: Session, number: int) -> int:
        """Give a subscription the normal form that it has under the present permission; return what it cost, in
        bytes."""
        held = session.subscriptions.held.get(number)
        if held is None or held.normal_form is None:
            # It was closed meanwhile, and the matchers find it by its former normal form until they know.
            self._await(session, session.subscriptions.closing.get(number, 0))
            return 0
        spelling = session.spelling(number)
        with_names = session.context_filter(number)
        if with_names is None:
            form = self._renewed_form(session, spelling, held.normal_form)
        else:
            form = with_names.filed_form(session.permission, self.limits)
        self._await(session, self._changes.renew(session, number, form))
        if held.member is not None:
            self._renew_group(session, number)
        return len(spelling) + len(form)

    def _renew_group(self, session: Session, number: int) -> None:
        """Move a shared subscription to the group of its user's present role, unless it is there."""
        follow_role(session, number)
        held = session.subscriptions.held[number]
        if held.member != group_member(session, number):
            change = self._changes.note(session.key & SESSION_MASK, None, None, held.subscription, held.normal_form)
            session.subscriptions.held[number] = change
            self._changes.send(session.access_point, [change])
            self._await(session, change.change)

    def _renewed_form(self, session: Session, spelling: str, former: bytes) -> bytes:
        """Return the normal form under the present permission.

        Where that would be too large, the matchers get the filter alone; and what they have, if the filter itself is
        beyond the limits by now. Then the guard does the rest.
        """
        if is_shared(spelling, self.limits):
            # Another permission has another condition, which may not run yet.
            self.renewed_shared = True
            try:
                return shared_form(shared_definition(spelling, session.permission.receives, self.limits))
            except FilterError:
                return encode_normal(NOTHING)
        form = former
        try:
            found = read_filter(spelling, self.limits)
            form = encode_normal(found.normal_form)
            return permitted_form(found, session.permission, self.limits)
        except FilterError as error:
            if form is not former and error.limit is None:
                return encode_normal(NOTHING)
        if session.guard is not None:
            session.guard.stays = True
        return form

    def _await(self, session: Session, change: int) -> None:
        """Let the session's guard wait until this change is confirmed, if it is not."""
        if change in self._changes.underway and self._underway.get(change) != (session, session.guard):
            self._underway[change] = session, session.guard
            if session.guard is not None:
                session.guard.unanswered += 1

    def answered(self, change: int) -> None:
        """Take note that the matchers have confirmed a change of any subscription."""
        found = self._underway.pop(change, None)
        if found is None:
            return
        session, guard = found
        if guard is not None:
            guard.unanswered -= 1
        self._see_renewed(session, guard)
        self._see_in_force()

    def _see_renewed(self, session: Session, guard: Guard | None) -> None:
        """Let what is taken in from here on pass the guard, if the matchers have all new normal forms of a session."""
        if session.subscriptions.outdated:
            return
        if guard is session.guard and guard is not None and not guard.unanswered and not guard.stays:
            guard.until_us = min(guard.until_us, self._clock.time_us + CLOCKS_US)
        self._durable_sessions.greet(session)

    def _see_in_force(self) -> None:
        """Tell the coordinator, once, when the present users are in force for everything that is here."""
        if not self._is_told and not self._waiting and not self._underway:
            self._is_told = True
            self._out.append(Send(COORDINATOR_PEER, UsersInForce(self._gate.version)))
