"""Answers a client's request to check its filter and rule against the attribute names and types of recent publications.

The attribute statistics come from the coordinator, and are cached for FRESH_MS so that many clients share one request.
A client receives only the verdict on its own filter. Users with a restricted receive permission are refused, because
the verdict reveals something about all publications.
"""

import contextlib

import msgspec

from cluster.conditions.definition import shared_name
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.subscribing.filter_work import MERGE_US
from cluster.errors import FilterError
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.language import Seen, decode_normal, encode_normal, fit_of
from cluster.language.filter import read_filter
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.normal import NOTHING
from cluster.language.normalise import Work
from cluster.messages import COORDINATOR_PEER, AskSeen, SeenLately, Send
from cluster.rules.needs import fit_with_rule
from cluster.rules.parsed import ParsedRule
from cluster.rules.subscription import read_subscription
from cluster.wire import frames

FRESH_MS = 1_000
CHECK_US = 100
"""Estimated base CPU time of a filter check in microseconds. Each 100 bytes of encoded filter add one more."""
WAITING_MAX = 10_000
ANSWERED_AT_ONCE = 20
"""Maximum filter checks answered per tick. With many attribute names, a check takes several milliseconds."""

_decode = msgspec.msgpack.Decoder(Seen).decode


class FilterChecker:
    """Checks subscriptions' filters against recently published attributes, to detect typos and type errors."""

    def __init__(self, clock: Clock, table: ClientTable, out: Output) -> None:
        self._clock = clock
        self._table = table
        self._out = out
        self._waiting: list[tuple[Session, int | None, int, bytes, ParsedRule | None]] = []
        """Unanswered requests: (session, connection, request id, normal form, rule)."""
        self._seen = Seen()
        """The cached attribute statistics, received at `_seen_ms`."""
        self._seen_ms: int | None = None
        self._asked_ms: int | None = None
        """When the pending request for statistics was sent; None if there is none."""

    def check(self, session: Session, frame: frames.CheckFit) -> int:
        """Check a filter against recent publications' attributes. Return the estimated CPU time in microseconds."""
        if not session.permission.unrestricted_receive:
            reason = "only users who may receive everything can check a filter against recent publications"
            self._out.write(session, frames.Refused(frame.request, "permission", reason, None, None))
            return CHECK_US
        held = session.subscriptions.held.get(frame.number)
        form = None if held is None else held.normal_form
        if form is None or len(self._waiting) >= WAITING_MAX:
            reason = (
                f"subscription {frame.number} is not open" if form is None else "too many filter checks are pending"
            )
            code = "closed" if form is None else "too_many"
            self._out.write(session, frames.Refused(frame.request, code, reason, None, None))
            return CHECK_US
        if form == encode_normal(NOTHING):
            reason = f"subscription {frame.number} matches nothing in the present context: is every $name set?"
            self._out.write(session, frames.Refused(frame.request, "context", reason, None, None))
            return CHECK_US
        rule = session.rule_subscriptions[frame.number].parsed if frame.number in session.rule_subscriptions else None
        merges_before = Work.merges
        if shared_name(form):  # that form selects the rule's results, so check the filter in the subscription's text
            with contextlib.suppress(FilterError):  # a client's own filter with `$names` can have the same form
                filter, rule = read_subscription(session.spelling(frame.number), WIDEST_LIMITS)
                form = encode_normal(read_filter(filter, WIDEST_LIMITS).normal_form)
        self._waiting.append((session, session.connection, frame.request, form, rule))
        if self._seen_ms is not None and self._clock.now_ms - self._seen_ms <= FRESH_MS:
            self._answer()
        elif self._asked_ms is None:
            self._ask()
        return CHECK_US + len(form) // 100 + MERGE_US * (Work.merges - merges_before)

    def _ask(self) -> None:
        self._asked_ms = self._clock.now_ms
        self._out.append(Send(COORDINATOR_PEER, AskSeen()))

    def tick(self) -> None:
        if self._asked_ms is None:
            self._answer()
        elif self._clock.now_ms - self._asked_ms > FRESH_MS:
            self._ask()

    def deadline_ms(self) -> Deadline:
        return soon_if(self._waiting or self._asked_ms is not None)

    def receive_statistics(self, message: SeenLately) -> None:
        self._seen = _decode(message.seen)
        self._seen_ms, self._asked_ms = self._clock.now_ms, None
        self._answer()

    def _answer(self) -> None:
        waiting, self._waiting = self._waiting[:ANSWERED_AT_ONCE], self._waiting[ANSWERED_AT_ONCE:]
        for session, connection, request, form, rule in waiting:
            open_now = None if connection is None else self._table.connections.get(connection)
            if open_now is None or open_now.session is not session:
                continue
            fit = fit_of(decode_normal(form), self._seen)
            if rule is not None:
                fit = fit_with_rule(fit, rule, self._seen)
            misfits = [
                (one.attribute, one.readings, one.having, list(one.found), list(one.wanted), one.alike)
                for one in fit.misfits
            ]
            self._out.write(session, frames.FitChecked(request, fit.possible, self._seen.readings, misfits))
