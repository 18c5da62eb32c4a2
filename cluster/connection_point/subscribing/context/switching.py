"""Switches all of a client's subscriptions atomically to new values of their `$name` variables (its context).

Guarantee: all of a client's filters evaluate a publication with the same context, one that was current while the
publication was in flight. The matchers index each filter with *padding*, such as a larger radius, and a *filing* is one
such padded version. Values within the padding take effect immediately. Other changes take three steps:

    1. widen    the matchers index "old or new" for each affected subscription
    2. switch   once they have confirmed, the new values take effect here, and the client receives Done
    3. narrow   after a barrier (`barrier.py`), the matchers index only the new filters

The hard case is a publication that was matched before step 1 but arrives after step 2, which is possible because
confirmations bypass the exit points. If it matched any subscription, all reindexed subscriptions are rechecked, so only
the new values apply. If it matched none, only the old values applied: the barrier ensures that every matcher still had
them.

Requests that arrive meanwhile are merged into one change. A change is a generator that yields the cost of each unit of
work, or WAIT, so clients are scheduled fairly. Until step 2, the client's subscribe and unsubscribe requests wait.
After each switch, subscriptions with initial="valid" receive the newly matching retained messages, and the next
change waits for that.
"""

from collections import deque
from collections.abc import Generator, Iterator
from dataclasses import dataclass, field

from cluster.connection_point.filters.context_filters import ContextFilter, ContextFilters, Filing, SharedPredicate
from cluster.connection_point.filters.filter_task import ParsedSubscription
from cluster.connection_point.retained.initial import Initial, frame_of
from cluster.connection_point.retained.service import RetainedService
from cluster.connection_point.routing.changes import PendingChanges
from cluster.connection_point.rules.runner import RuleRunner
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import Counters
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.subscribing.context.barrier import MatcherBarrier
from cluster.connection_point.subscribing.filter_parsing import FilterParsing
from cluster.connection_point.subscribing.filter_work import MERGE_US, FilterWork
from cluster.errors import FilterError
from cluster.language import FilterLimits
from cluster.language.context import changed_context
from cluster.language.normalise import Work
from cluster.language.slack import is_within_slack, with_slack
from cluster.language.tree import Scalar, Tree
from cluster.messages import Again
from cluster.messages.ids import SESSION_MASK
from cluster.wire.frames import Done, Refused, SetContext

WAIT = 0  # yielded instead of a cost, to end the client's turn
OLD, NEW = 0, 1  # the positions in `ContextFilter.filings` while the matchers index both versions of a filter
REQUEST_US, BIND_US, FILE_US = 20, 10, 20
"""Estimated CPU times in µs to accept a request, to put values into a predicate, and to build or send a filter."""
TURN_US, ROUND_US = 500, 3000
"""CPU budgets in µs for applying new `$name` values: per client, and for all clients, in one scheduling round."""
MAX_WAITING = 256
"""Maximum number of queued requests per client to set `$name` values (SetContext frames)."""
CLOCK_SKEW_US = 1_000_000
"""The tolerated clock skew between connection points."""


@dataclass(slots=True)
class ContextRequests:
    session: Session
    waiting: deque[tuple[int | None, SetContext]] = field(default_factory=deque)
    """The requests that have not been started, each with its connection."""
    steps: Iterator[int] = field(init=False)
    """The generator that works through the client's requests to set `$name` values. It ends when none is left."""
    is_locked: bool = False
    """Whether new `$name` values are being prepared. The client's subscriptions must not change meanwhile."""


@dataclass(slots=True)
class ContextChange:
    """A validated update of a client's `$name` variables, ready to be applied."""

    context: dict[str, Scalar]  # the new values
    exact: dict[SharedPredicate, Tree] = field(default_factory=dict)  # the affected predicates, with those values
    padded: dict[SharedPredicate, Tree] = field(default_factory=dict)  # new padded forms, where the old ones do not fit
    filings: dict[int, Filing] = field(default_factory=dict)  # the filters to reindex, by subscription number


class ContextSwitching:
    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        out: Output,
        counters: Counters,
        limits: FilterLimits,
        changes: PendingChanges,
        barrier: MatcherBarrier,
        retained: RetainedService,
        filter_work: FilterWork,
        filter_parsing: FilterParsing,
        rule_runner: RuleRunner,
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._table = table
        self._out = out
        self._counters = counters
        self._limits = limits
        self._changes = changes
        self._barrier = barrier
        self._retained = retained
        self._filter_work = filter_work
        self._filter_parsing = filter_parsing
        self._rule_runner = rule_runner
        self.busy: dict[int, ContextRequests] = {}
        """The sessions that have pending context changes, in round-robin order."""

    # Subscriptions ---------------------------------------------------------------------------------------------------

    def must_wait(self, session: Session, number: int, parsed: ParsedSubscription) -> bool:
        """Return whether `read` must wait for the worker process that normalises expensive filters."""
        template = _template_of(session, number, parsed)
        if template is None:
            return False
        try:
            jobs = _filters_of(session).proposed(template).jobs(session.permission, self._limits)
        except FilterError:
            return False  # `read` will raise the same error
        return any(self._filter_parsing.must_wait(session, job, parsed.filter) for job in jobs)

    def read(self, session: Session, number: int, parsed: ParsedSubscription) -> ContextFilter | None:
        """Validate a subscription's filter for `open`. Return None if it has no variables. Raises FilterError."""
        template = _template_of(session, number, parsed)
        return None if template is None else _filters_of(session).checked(template, session.permission, self._limits)

    def open(self, session: Session, number: int, filter: ContextFilter, *, wants_retained: bool, again: bool) -> None:
        """Activate a filter with context variables that has just been sent to the matchers.

        Args:
            wants_retained: The subscription is new and has initial="valid".
            again: The subscription was open on an earlier connection.
        """
        filters = _filters_of(session)
        filters.add(number, filter)
        if wants_retained:
            filters.wants_retained.add(number)
        if wants_retained and again and session.durable is None and number not in session.rule_subscriptions:
            # The client drops publications that it received on the earlier connection, possibly under other values or
            # subscriptions. So the next change resends all retained matches, and the client deduplicates them.
            filters.unserved.add(number)
        self._unconfirmed(filters).append(session.subscriptions.held[number].change)

    def close(self, session: Session, number: int) -> None:
        """Remove a subscription's filter after the matchers have confirmed that it is closed."""
        if session.context_filters is not None:
            session.context_filters.remove(number)
            session.context_filters.wants_retained.discard(number)
            session.context_filters.unserved.discard(number)

    def is_locked(self, session: Session) -> bool:
        """Return whether the client's subscribe and unsubscribe requests must wait for new `$name` values to apply."""
        requests = self.busy.get(session.key & SESSION_MASK)
        return requests is not None and requests.is_locked

    # Scheduling ------------------------------------------------------------------------------------------------------

    def is_full(self, session: Session) -> bool:
        """Return whether the client's SetContext queue is full, so that its next request must stay unread."""
        requests = self.busy.get(session.key & SESSION_MASK)
        return requests is not None and len(requests.waiting) >= MAX_WAITING

    def set_context(self, session: Session, frame: SetContext) -> int:
        """Queue a SetContext request, and start it if the client has no other. Return the CPU time in microseconds."""
        cost = REQUEST_US + len(frame.values)
        requests = self.busy.get(session.key & SESSION_MASK)
        if requests is None:
            requests = ContextRequests(session, deque([(session.connection, frame)]))
            requests.steps = self._serve(requests)
            cost += self._turn(requests)
        else:
            requests.waiting.append((session.connection, frame))
        return cost

    def step(self) -> None:
        """Advance the pending context changes, in round-robin order. Called once per round."""
        if self._membership.recovering:
            return
        spent = 0
        for number in list(self.busy):
            requests = self.busy.pop(number)
            if self._table.sessions.get(number) is requests.session:
                spent += self._turn(requests)
            if spent >= ROUND_US:
                break
        if spent:
            self._out.append(Again())

    def _turn(self, requests: ContextRequests) -> int:
        """Process one client's variable updates for one time slice, and return the CPU time used.

        The client is requeued if work remains. It must not be in `_busy` when this is called.
        """
        session = requests.session
        # While a durable session migrates, the source and the destination must keep the same context.
        is_moving = not session.may_change
        spent = 0
        while spent < TURN_US and not is_moving:
            cost = next(requests.steps, None)
            if cost is None:
                return spent
            if cost == WAIT:
                break
            spent += cost
        self.busy[session.key & SESSION_MASK] = requests
        return spent

    # One client ------------------------------------------------------------------------------------------------------

    def _serve(self, requests: ContextRequests) -> Iterator[int]:
        session, waiting = requests.session, requests.waiting
        filters = _filters_of(session)
        single_retries = 0  # requests left to retry one by one after a merged change was rejected
        while waiting:
            while not filters.wants_retained.isdisjoint(session.subscriptions.serving):
                yield WAIT  # retained messages for the current values are still being delivered
            connection = session.connection
            taken = [waiting.popleft() for _ in range(1 if single_retries else len(waiting))]
            single_retries = max(0, single_retries - 1)
            frames = [frame for asker, frame in taken if asker == connection]  # skips earlier connections
            requests.is_locked = True
            try:
                change = yield from self._plan(session, filters, frames)
            except FilterError as error:
                if len(taken) > 1:
                    waiting.extendleft(reversed(taken))
                    single_retries = len(taken)
                elif connection == session.connection:
                    self._out.write(session, Refused(frames[0].request, error.code, error.reason, None, error.limit))
                requests.is_locked = False
                yield REQUEST_US
                continue
            yield from self._widen(session, filters, change)
            # If the client has reconnected, its Welcome carried the old context, so it repeats the request if needed.
            is_wanted = bool(frames) and connection == session.connection
            if is_wanted:
                self._switch(session, filters, change)
                self._confirm(session, frames)
            requests.is_locked = False
            yield REQUEST_US
            if change.filings:
                yield from self._narrow(session, filters, change, keep=NEW if is_wanted else OLD)

    def _plan(
        self, session: Session, filters: ContextFilters, frames: list[SetContext]
    ) -> Generator[int, None, ContextChange]:
        """Compute and validate the effect of new `$name` values without applying it. Raises FilterError."""
        old = session.context
        new = dict(old)
        for frame in frames:
            new = changed_context({} if frame.whole else new, frame.values)
            yield 1 + len(frame.values)
        names = {name for name in old | new if repr(old.get(name)) != repr(new.get(name))}  # `==` equates 1 and True
        change = ContextChange(new)
        held = session.subscriptions.held
        number = 0  # the subscription that an error names
        try:
            for one in list(filters.predicates.values()):
                if names.isdisjoint(one.names) or not one.subscriptions:
                    yield 1
                    continue
                number = next(iter(one.subscriptions))
                exact = change.exact[one] = one.open.bound(new)
                if not is_within_slack(exact, one.padded, widens=one.open.widens):
                    change.padded[one] = with_slack(exact, widens=one.open.widens)
                yield BIND_US
            affected = {each for predicate in change.padded for each in predicate.subscriptions if each in held}
            for number in sorted(affected):
                filing = change.filings[number] = filters.by_number[number].filing(change.padded)
                yield from self._normalise(session, number, filing)
        except FilterError as error:
            raise FilterError(f"subscription {number}: {error.reason}", limit=error.limit) from error
        self._check_quota(session, change)
        return change

    def _check_quota(self, session: Session, change: ContextChange) -> None:
        forms = {number: one.form(session.permission, self._limits) for number, one in change.filings.items()}
        if refusal := session.subscriptions.held.refusal(forms, session.permission.limits.filter_bytes):
            reason, limit = refusal
            self._counters["refused_subscriptions"] += 1
            raise FilterError(reason, limit=limit)

    def _normalise(self, session: Session, number: int, filing: Filing) -> Iterator[int]:
        """Compute a filter's normal form, subject to the user's CPU budget for filters. Raises FilterError."""
        connection = None if session.connection is None else self._table.connections[session.connection]
        text, parsing = session.spelling(number), self._filter_parsing
        while connection is not None and self._filter_work.must_wait(connection, text):
            yield WAIT
        cost = TURN_US  # the cost of the trial that found the filter expensive
        while not parsing.is_ready(filing.job(session.permission, self._limits), text):
            yield cost
            cost = WAIT
        merges = Work.merges
        try:
            filing.checked_form(session.permission, self._limits)
        finally:
            cost = FILE_US + MERGE_US * (Work.merges - merges)
            if connection is not None:
                self._filter_work.spend(connection, cost)
        yield cost

    def _widen(self, session: Session, filters: ContextFilters, change: ContextChange) -> Iterator[int]:
        for number, filing in change.filings.items():
            while self._changes.full:
                yield WAIT
            filters.by_number[number].filings.append(filing)
            yield self._send_to_matchers(session, number, filters.by_number[number])
            filters.changes.append(session.subscriptions.held[number].change)
        while self._unconfirmed(filters):
            yield WAIT

    def _switch(self, session: Session, filters: ContextFilters, change: ContextChange) -> None:
        if filters.unserved and session.durable is None:
            filters.forget_delivered(filters.unserved)
        wants_retained = filters.unserved | {
            number for one in change.exact for number in one.subscriptions & filters.wants_retained
        }
        for number in sorted(wants_retained & session.subscriptions.held.keys()):
            self._give_retained(session, filters, number)
        filters.switch(change.exact, change.padded, self._clock.time_us)
        if change.filings:
            filters.match_locally(change.filings, self._clock.time_us + CLOCK_SKEW_US)
        session.context.clear()  # update in place, because the session's rules hold a reference to this dict
        session.context.update(change.context)
        self._rule_runner.context_changed(session)
        session.queue.save()

    def _give_retained(self, session: Session, filters: ContextFilters, number: int) -> None:
        """Start fetching retained messages for a subscription. Called just before the new values take effect."""
        subscriptions, filter = session.subscriptions, filters.by_number[number]
        if number in session.queue.aside:
            # the client is not reading this subscription, so deliveries would use up the others' credit
            filters.unserved.add(number)
            return
        filter.served = None if number in filters.unserved else filters.exact(number)
        filters.unserved.discard(number)
        initial = Initial(number, filter.filed_form(session.permission, self._limits))
        initial.live_has_gaps = True
        if number in subscriptions.initials:
            initial.resume(subscriptions.initials[number].given())
        session.serve(initial)
        if session.durable is None:
            # send before Done, so that the SDK's `caught_up` waits
            self._out.write(session, frame_of(number, [], last=False))
        session.search_retained(initial, self._retained.searches)

    def _narrow(self, session: Session, filters: ContextFilters, change: ContextChange, keep: int) -> Iterator[int]:
        """Once the publications in flight are matched, leave the matchers only the OLD or the NEW filters."""
        barrier = self._barrier.next
        while not self._barrier.has_passed(barrier):
            yield WAIT
        for number, filing in change.filings.items():
            while self._changes.full:
                yield WAIT
            filter = filters.by_number.get(number)
            if filter is not None and filing in filter.filings and number in session.subscriptions.held:
                filter.filings = [filter.filings[keep]]
                yield self._send_to_matchers(session, number, filter)

    def _send_to_matchers(self, session: Session, number: int, filter: ContextFilter) -> int:
        """Send a subscription's filter to the matchers if it has changed. Return the CPU time in microseconds."""
        form = filter.filed_form(session.permission, self._limits)
        self._changes.renew(session, number, form)
        return FILE_US + len(form) // 100

    def _unconfirmed(self, filters: ContextFilters) -> deque[int]:
        """Drop the confirmed changes from the front of the client's queue of filter changes, and return the queue."""
        while filters.changes and filters.changes[0] not in self._changes.in_flight:
            filters.changes.popleft()
        return filters.changes

    def _confirm(self, session: Session, frames: list[SetContext]) -> None:
        for frame in frames:
            self._out.write_when_stored(session, Done(frame.request))


def _template_of(session: Session, number: int, parsed: ParsedSubscription) -> Tree | None:
    """Return the syntax tree of a new filter that needs `$name` variable handling, or None.

    A subscription needs it if its filter uses variables, or used them before.
    """
    return parsed.template if not parsed.normal_form or session.context_filter(number) is not None else None


def _filters_of(session: Session) -> ContextFilters:
    if session.context_filters is None:
        wants_retained = set() if session.durable is None else session.durable.share_context_retained()
        session.context_filters = ContextFilters(session.context, wants_retained)
    return session.context_filters
