"""From SetContext to Done: all subscriptions of a client change to the new values in one step.

The promise: all of a client's filters judge a publication by the same context, one that was in force while the
publication was underway. Values within the slack are put in force at once. For other values:

    1. widen    the matchers get "old or new" for each subscription concerned
    2. switch   when they have confirmed all of them, the new values are put in force here, and the client gets Done
    3. narrow   behind a barrier (`barrier.py`), the matchers get the new filters alone

The hard case is a publication that was matched before step 1 and arrives here after step 2, as confirmations do not
pass the exit points. If it has any hit, all refiled subscriptions are checked, so it is judged by the new values alone.
If it has none, it is judged by the old values alone: the barrier ensures that no matcher had dropped those.

Requests that come meanwhile are merged into one change. A change is a generator that yields what its last piece of work
has cost, or WAIT; so clients take turns, however many subscriptions they have. Until step 2 the client's requests to
open and close subscriptions wait. A subscription with initial="valid" is given what is valid after each switch, and
the next change waits for that.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Iterator
from dataclasses import dataclass, field
from functools import partial

from cluster.connection_point.journal import Journal
from cluster.connection_point.migration.client_departure import ClientDeparture
from cluster.connection_point.records import Session
from cluster.connection_point.rules.folds import Folds
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import Counters
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.subscribing.changes import Changes
from cluster.connection_point.subscribing.context.barrier import MatcherBarrier
from cluster.connection_point.subscribing.context.filters import ContextFilter, ContextFilters, Filing, SharedPredicate
from cluster.connection_point.subscribing.filter_parsing import FilterParsing
from cluster.connection_point.subscribing.filter_task import ParsedSubscription
from cluster.connection_point.subscribing.filter_work import MERGE_US, FilterWork
from cluster.connection_point.valid.initial import Initial, frame_of
from cluster.connection_point.valid.validity import Validity
from cluster.errors import FilterError
from cluster.language import FilterLimits
from cluster.language.context import changed_context
from cluster.language.normalise import Work
from cluster.language.slack import is_within_slack, with_slack
from cluster.language.tree import Scalar, Tree
from cluster.messages import Again
from cluster.messages.ids import SESSION_MASK
from cluster.wire.frames import Done, Refused, SetContext

WAIT = 0
REQUEST_US, BIND_US, FILE_US = 20, 10, 20
"""About what it costs to take a request, to bind a predicate, and to make or send a filing."""
TURN_US, ROUND_US = 500, 3000
"""Work for one client at a time, and for all in one round; the last piece may go over it."""
WAITING_MOST = 256
"""Requests of one client that wait for their turn."""
CLOCKS_US = 1_000_000
"""How far the clock of another connection point may be ahead."""


@dataclass(slots=True)
class ContextRequests:
    """What one client has asked for.

    waiting:   requests whose change has not begun, each with its connection.
    steps:     the work on them, which ends when none is left.
    is_locked: a change is before its switch, so the client's subscriptions must stay as they are.
    """

    session: Session
    waiting: deque[tuple[int | None, SetContext]] = field(default_factory=deque)
    steps: Iterator[int] = field(init=False)
    is_locked: bool = False


@dataclass(slots=True)
class ContextChange:
    """A change that was checked. exact, filed: the predicates that change. filings: by number of the subscription."""

    context: dict[str, Scalar]
    exact: dict[SharedPredicate, Tree] = field(default_factory=dict)
    filed: dict[SharedPredicate, Tree] = field(default_factory=dict)
    filings: dict[int, Filing] = field(default_factory=dict)


class ContextSwitching:
    """Changes the contexts of all clients. _busy: by session, those with work to do, in the order of their turns."""

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        out: Output,
        counters: Counters,
        limits: FilterLimits,
        changes: Changes,
        barrier: MatcherBarrier,
        journal: Journal,
        validity: Validity,
        filter_work: FilterWork,
        filter_parsing: FilterParsing,
        client_departure: ClientDeparture,
        folds: Folds,
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._table = table
        self._out = out
        self._counters = counters
        self._limits = limits
        self._changes = changes
        self._barrier = barrier
        self._journal = journal
        self._validity = validity
        self._filter_work = filter_work
        self._filter_parsing = filter_parsing
        self._client_departure = client_departure
        self._folds = folds
        self._busy: dict[int, ContextRequests] = {}

    # Subscriptions ---------------------------------------------------------------------------------------------------

    def must_wait(self, session: Session, number: int, parsed: ParsedSubscription) -> bool:
        """Tell whether `read` has to wait for the worker that parses costly filters."""
        template = _template_of(session, number, parsed)
        if template is None:
            return False
        try:
            jobs = _filters_of(session).proposed(template).jobs(session.permission, self._limits)
        except FilterError:
            return False  # `read` raises it again
        return any(self._filter_parsing.must_wait(session, job, parsed.filter) for job in jobs)

    def read(self, session: Session, number: int, parsed: ParsedSubscription) -> ContextFilter | None:
        """Return a subscription's new filter, for `open`; None if it needs no check here. Raises FilterError."""
        template = _template_of(session, number, parsed)
        return None if template is None else _filters_of(session).checked(template, session.permission, self._limits)

    def open(self, session: Session, number: int, filter: ContextFilter, *, valid: bool, again: bool) -> None:
        """Put a filter in force that has just been sent to the matchers.

        valid: it is new, with initial="valid". again: it was open on an earlier connection.
        """
        filters = _filters_of(session)
        filters.add(number, filter)
        if valid:
            filters.valid.add(number)
        if valid and again and session.durable is None and number not in session.folds:
            # The client drops what the earlier connection has brought, perhaps under other values and for other
            # subscriptions. So the next change gives everything anew, and the client leaves out what it has had.
            filters.unserved.add(number)
        self._unconfirmed(filters).append(session.subscriptions.held[number].change)

    def close(self, session: Session, number: int) -> None:
        """Forget a subscription whose end the matchers have confirmed."""
        if session.context_filters is not None:
            session.context_filters.remove(number)
            session.context_filters.valid.discard(number)
            session.context_filters.unserved.discard(number)

    def is_locked(self, session: Session) -> bool:
        """Tell whether the client's requests to open, update and close subscriptions have to wait."""
        requests = self._busy.get(session.key & SESSION_MASK)
        return requests is not None and requests.is_locked

    # Turns -----------------------------------------------------------------------------------------------------------

    def is_full(self, session: Session) -> bool:
        """Tell whether the client's next SetContext has to wait in its socket."""
        requests = self._busy.get(session.key & SESSION_MASK)
        return requests is not None and len(requests.waiting) >= WAITING_MOST

    def set_context(self, session: Session, frame: SetContext) -> int:
        """Take a request, and begin with it if the client has no other; return what that cost, in microseconds."""
        cost = REQUEST_US + len(frame.values)
        requests = self._busy.get(session.key & SESSION_MASK)
        if requests is None:
            requests = ContextRequests(session, deque([(session.connection, frame)]))
            requests.steps = self._serve(requests)
            cost += self._turn(requests)
        else:
            requests.waiting.append((session.connection, frame))
        return cost

    def step(self) -> None:
        """Go on with the changes that are underway; called once a round."""
        if not self._busy or self._membership.recovering:
            return
        spent = 0
        for number in list(self._busy):
            requests = self._busy.pop(number)
            if self._table.sessions.get(number) is requests.session:
                spent += self._turn(requests)
            if spent >= ROUND_US:
                break
        if spent:
            self._out.append(Again())

    def _turn(self, requests: ContextRequests) -> int:
        """Work for a client that is not in `_busy`, and put it at the end if work is left; return the cost."""
        session = requests.session
        # While a durable session moves, both its homes must keep the same context.
        is_moving = session.durable is not None and self._client_departure.session_sender.underway
        spent = 0
        while spent < TURN_US and not is_moving:
            cost = next(requests.steps, None)
            if cost is None:
                return spent
            if cost == WAIT:
                break
            spent += cost
        self._busy[session.key & SESSION_MASK] = requests
        return spent

    # One client ------------------------------------------------------------------------------------------------------

    def _serve(self, requests: ContextRequests) -> Iterator[int]:
        session, waiting = requests.session, requests.waiting
        filters = _filters_of(session)
        singly = 0  # after a merged change was refused, its requests are tried one by one
        while waiting:
            while not filters.valid.isdisjoint(session.subscriptions.serving):
                yield WAIT
            connection = session.connection
            taken = [waiting.popleft() for _ in range(1 if singly else len(waiting))]
            singly = max(0, singly - 1)
            frames = [frame for asker, frame in taken if asker == connection]
            requests.is_locked = True
            try:
                change = yield from self._plan(session, filters, frames)
            except FilterError as error:
                if len(taken) > 1:
                    waiting.extendleft(reversed(taken))
                    singly = len(taken)
                else:
                    self._answer(
                        session, connection, Refused(frames[0].request, error.code, error.reason, None, error.limit)
                    )
                requests.is_locked = False
                yield REQUEST_US
                continue
            yield from self._widen(session, filters, change)
            # A later connection was told the old context in its Welcome, and asks again if it wants the new one.
            is_wanted = bool(frames) and connection == session.connection
            if is_wanted:
                self._switch(session, filters, change)
                self._confirm(session, frames)
            requests.is_locked = False
            yield REQUEST_US
            if change.filings:
                yield from self._narrow(session, filters, change, keep=1 if is_wanted else 0)

    def _plan(
        self, session: Session, filters: ContextFilters, frames: list[SetContext]
    ) -> Generator[int, None, ContextChange]:
        """Work out what the requests change, and change nothing. Raises FilterError."""
        old = session.context
        new = dict(old)
        for frame in frames:
            new = changed_context({} if frame.whole else new, frame.values)
            yield 1 + len(frame.values)
        names = {name for name in old | new if repr(old.get(name)) != repr(new.get(name))}
        change = ContextChange(new)
        held = session.subscriptions.held
        number = 0
        try:
            for one in list(filters.predicates.values()):
                if names.isdisjoint(one.names) or not one.users:
                    yield 1
                    continue
                number = next(iter(one.users))
                exact = change.exact[one] = one.open.bound(new)
                if not is_within_slack(exact, one.filed, widens=one.open.widens):
                    change.filed[one] = with_slack(exact, widens=one.open.widens)
                yield BIND_US
            for number in sorted({user for one in change.filed for user in one.users if user in held}):
                filing = change.filings[number] = filters.by_number[number].filing(change.filed)
                yield from self._normalise(session, number, filing)
        except FilterError as error:
            raise FilterError(f"subscription {number}: {error.reason}", limit=error.limit) from error
        self._check_quota(session, change)
        return change

    def _check_quota(self, session: Session, change: ContextChange) -> None:
        """Raise FilterError if the new values enlarge the user's filters beyond their quota."""
        limit = session.permission.limits.filter_bytes
        if limit is not None:
            sizes = {number: len(one.form(session.permission, self._limits)) for number, one in change.filings.items()}
            if reason := session.subscriptions.held.refusal(sizes, limit):
                self._counters["refused_subscriptions"] += 1
                raise FilterError(reason, limit=limit)

    def _normalise(self, session: Session, number: int, filing: Filing) -> Iterator[int]:
        """Work out a filing's normal form, within the user's budget for filters. Raises FilterError."""
        connection = None if session.connection is None else self._table.connections[session.connection]
        text, parsing = session.spelling(number), self._filter_parsing
        while connection is not None and self._filter_work.must_wait(connection, text):
            yield WAIT
        cost = TURN_US  # for finding out that the filter is costly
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
            yield self._file(session, number, filters.by_number[number])
            filters.changes.append(session.subscriptions.held[number].change)
        while self._unconfirmed(filters):
            yield WAIT

    def _switch(self, session: Session, filters: ContextFilters, change: ContextChange) -> None:
        if filters.unserved and session.durable is None:
            filters.forget_had(filters.unserved)
        valid = filters.unserved | {number for one in change.exact for number in one.users & filters.valid}
        for number in sorted(valid & session.subscriptions.held.keys()):
            self._give_valid(session, filters, number)
        filters.switch(change.exact, change.filed, self._clock.time_us)
        if change.filings:
            filters.distrust(change.filings, self._clock.time_us + CLOCKS_US)
        session.context.clear()  # in place: the session's folds read this dict
        session.context.update(change.context)
        self._folds.context_changed(session)
        session.queue.save()

    def _give_valid(self, session: Session, filters: ContextFilters, number: int) -> None:
        """Begin to look for what is valid for a subscription; called just before the new values are put in force."""
        subscriptions, filter = session.subscriptions, filters.by_number[number]
        if number in session.queue.aside:
            filters.unserved.add(number)  # nobody reads it, so what it is given would use up the others' credit
            return
        filter.served = None if number in filters.unserved else filters.exact(number)
        filters.unserved.discard(number)
        initial = Initial(number, filter.filed_form(session.permission, self._limits))
        initial.live_has_gaps = True
        if number in subscriptions.initials:
            initial.resume(subscriptions.initials[number].given())
        if session.durable is not None:
            session.durable.serve(number, initial)
        else:
            subscriptions.serving[number] = subscriptions.initials[number] = initial
            self._out.write(session, frame_of(number, [], last=False))  # before Done, so that `caught_up` waits
        self._validity.ask(session.key & SESSION_MASK, initial)

    def _narrow(self, session: Session, filters: ContextFilters, change: ContextChange, keep: int) -> Iterator[int]:
        """Leave the matchers one filing of each subscription. keep: 0 for the old one, 1 for the new one."""
        barrier = self._barrier.next
        while not self._barrier.has_passed(barrier):
            yield WAIT
        for number, filing in change.filings.items():
            while self._changes.full:
                yield WAIT
            filter = filters.by_number.get(number)
            if filter is not None and filing in filter.filings and number in session.subscriptions.held:
                filter.filings = [filter.filings[keep]]
                yield self._file(session, number, filter)

    def _file(self, session: Session, number: int, filter: ContextFilter) -> int:
        """Send a subscription's filings to the matchers, unless they have them; return the cost."""
        form = filter.filed_form(session.permission, self._limits)
        self._changes.renew(session, number, form)
        return FILE_US + len(form) // 100

    def _unconfirmed(self, filters: ContextFilters) -> deque[int]:
        """Return `filters.changes`, from the first one on that the matchers have not confirmed."""
        while filters.changes and filters.changes[0] not in self._changes.underway:
            filters.changes.popleft()
        return filters.changes

    def _confirm(self, session: Session, frames: list[SetContext]) -> None:
        for frame in frames:
            if session.durable is None:
                self._out.write(session, Done(frame.request))
            else:
                self._journal.then(partial(self._answer, session, session.connection, Done(frame.request)))

    def _answer(self, session: Session, connection: int | None, answer: Done | Refused) -> None:
        if connection == session.connection:
            self._out.write(session, answer)


def _template_of(session: Session, number: int, parsed: ParsedSubscription) -> Tree | None:
    """Return the tree of the new filter if the subscription uses `$names` or used them before; otherwise None."""
    return parsed.template if not parsed.normal_form or session.context_filter(number) is not None else None


def _filters_of(session: Session) -> ContextFilters:
    """Return the session's filters with names; a session gets that object when it first needs it."""
    if session.context_filters is None:
        valid = set() if session.durable is None else session.durable.context_valid
        session.context_filters = ContextFilters(session.context, valid)
    return session.context_filters
