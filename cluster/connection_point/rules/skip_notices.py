"""Counts the readings that rules skip, and sends occasional notices about them.

A notice goes to the rule's subscriber, to the operator's log for a named condition, and through all connection points
to the subscribers of a shared rule. Notices bypass the session's queue and are not stored, so they change neither the
numbering of results nor flow control. The interval between the notices of one rule and reason doubles each time.
"""

from collections.abc import Callable

import msgspec

from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import SKIPPED_FOR, Counters
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.rule_subscription import RuleSubscription, SkipNotice
from cluster.connection_point.state.table import ClientTable
from cluster.helpers.deadlines import NO_DEADLINE, Deadline
from cluster.messages import Log
from cluster.messages.relay import SharedRuleSkipped
from cluster.wire.frames import Skipped
from cluster.wire.results import PUBLISHER_PREFIX, SHARED_PREFIX, publisher_of

CHECK_MS = 500
FIRST_INTERVAL_MS, LONGEST_INTERVAL_MS = 60_000, 3_600_000
ROUTINE = ("cleared", "no_reading", "private")
"""The harmless reasons for skipping a reading. They are counted, but the subscriber is not notified."""


class SkipNotices:
    """The pending notices about skipped readings for all rules of one connection point.

    Args:
        relay: Sends a message to the connection point with the given slot, which may be this one.
    """

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        out: Output,
        counters: Counters,
        relay: Callable[[int, SharedRuleSkipped], None],
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._table = table
        self._out = out
        self._counters = counters
        self._relay = relay
        self._pending: dict[RuleSubscription[Session], None] = {}
        self._checked_ms = 0

    def collect(self, subscription: RuleSubscription[Session]) -> None:
        """Move a rule's counts of skipped readings to the metrics and to its next notices."""
        assert subscription.running_rule is not None, "only a running rule skips readings"
        for reason, count, detail in subscription.running_rule.skips.take():
            self._counters["rule_skipped"] += count
            self._counters[SKIPPED_FOR[reason]] += count
            if reason not in ROUTINE:
                notice = subscription.notices.setdefault(reason, SkipNotice())
                notice.count, notice.detail = notice.count + count, detail
                notice.total += count
                self._pending[subscription] = None

    def tick(self) -> None:
        now_ms = self._clock.now_ms
        if now_ms - self._checked_ms < CHECK_MS:
            return
        self._checked_ms = now_ms
        for subscription in list(self._pending):
            if subscription.parsed is None or subscription.running_rule is None:
                del self._pending[subscription]
                continue
            if subscription.session.connection is None or subscription.session.greeting is not None:
                continue  # a durable subscriber gets the notices when it returns
            for reason, notice in subscription.notices.items():
                if notice.count and now_ms >= notice.due_ms:
                    rule, has_used = subscription.parsed.rule, subscription.has_used
                    frame = Skipped(subscription.number, reason, notice.count, notice.detail, rule, has_used)
                    self._send(subscription.session, frame)
                    notice.interval_ms = min(2 * notice.interval_ms or FIRST_INTERVAL_MS, LONGEST_INTERVAL_MS)
                    notice.count, notice.due_ms = 0, now_ms + notice.interval_ms
            if not any(notice.count for notice in subscription.notices.values()):
                del self._pending[subscription]

    def deadline_ms(self) -> Deadline:
        return self._checked_ms + CHECK_MS if self._pending else NO_DEADLINE

    def _send(self, session: Session, frame: Skipped) -> None:
        name = publisher_of(session.client_id).removeprefix(PUBLISHER_PREFIX)
        if not session.is_condition:
            self._write(session, frame)
        elif not name.startswith(SHARED_PREFIX):
            self._out.append(Log(f"condition {name}: {frame.text}"))
        elif self._membership.view is not None:
            message = SharedRuleSkipped(name, frame.reason, frame.count, frame.detail, frame.rule, frame.has_used)
            for slot in self._membership.view.connection_points:
                self._relay(slot, message)

    def received(self, message: SharedRuleSkipped) -> None:
        """Send a shared rule's notice to the rule's subscribers at this connection point."""
        fields = message.reason, message.count, message.detail, message.rule, message.has_used
        for session, number in self._table.shared_rules.subscribers(message.name):
            self._write(session, Skipped(number, *fields))

    def _write(self, session: Session, frame: Skipped) -> None:
        if session.takes_notices and session.greeting is None:
            self._out.write(session, msgspec.structs.replace(frame, time_us=self._clock.time_us))
