"""Warns in the log and in the health verdict (`cluster/health/verdict.py`) before a connection point reaches a limit.

Of the limits that apply to each session or rule, only those are checked that have been active since the last check, or
were near their limit then. The cost therefore does not grow with the number of idle sessions.

The fullest quotas are reported as well, for the coordinator's check before a move (`coordinator/budgets.py`).
"""

from collections.abc import Callable, Iterator
from operator import attrgetter

from cluster.conditions.parts import part_of
from cluster.config import Config
from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.inspection.payers import RecentPayers
from cluster.connection_point.parts import Parts
from cluster.health.verdict import (
    MEMORY,
    NEAR_PERCENT,
    OF_CLIENT,
    QUOTA_LIMIT_GAUGE,
    QUOTA_USED_GAUGE,
    RECENT_S,
    LimitUse,
)
from cluster.messages import Log
from cluster.wire.results import PUBLISHER_PREFIX, SHARED_PREFIX

LOG_AGAIN_MS = 3_600_000
MEMORY_EVERY_MS = 10_000  # a measurement can take a millisecond
USERS_PER_CHECK, QUOTAS_REPORTED = 200, 32


class LimitWatch:
    def __init__(self, config: Config, parts: Parts) -> None:
        self._config = config
        self._parts = parts
        self.queues: dict[DurableSession, None] = {}
        """The durable sessions to check next."""
        self.gauges = {"limit_used_percent": 0, "memory_used_percent": 0}
        self._logged_ms: dict[tuple[str, bool, bool], int] = {}
        """When each warning was last logged, by `LimitUse.kind` and by whether the limit was reached."""
        self._counts: dict[str, int] = {}
        """Each count of refusals at the last check."""
        self._refused_ms: dict[tuple[str, str], int] = {}
        """When each limit last refused something, by setting and subject, if that was within RECENT_S."""
        self._queue_payers = RecentPayers(parts.queue_budget.paid)
        self._spare_payers = RecentPayers(parts.sessions.spare_space.paid)
        self._unchecked_users: list[str] = []
        """The users whose quotas the current pass has yet to check, last first."""
        self._reported_users: list[str] = []  # the users in the last report, who are checked every time
        self.memory_fill: Callable[[], float] = lambda: 0.0
        """Returns the used fraction of the machine's or container's memory. The shell sets it."""
        self._memory, self._memory_due_ms = 0.0, 0  # the last result of `memory_fill`, and when to call it again

    def check(self) -> None:
        """Update `gauges`, and log each limit that is nearly or fully used."""
        now_ms = self._parts.clock.now_ms
        self._refused_ms = {key: at_ms for key, at_ms in self._refused_ms.items() if now_ms - at_ms < 1000 * RECENT_S}
        has_dropped = self._has_risen("dropped", self._parts.counters["dropped_quota"])
        uses = [*self._shared_limits(), *self._queues(has_dropped), *self._rules()]
        users = self._users_to_check()
        self.gauges = {
            "limit_used_percent": max([use.percent for use in uses if use.setting != MEMORY]),
            "memory_used_percent": int(100 * self._memory),
        } | self._quota_gauges(users)
        if self._parts.connections.possible:
            self.gauges["connections_possible"] = self._parts.connections.possible
        self._warn(uses, now_ms)

    def _warn(self, uses: list[LimitUse], now_ms: int) -> None:
        """Report the worst use of each kind of limit that is nearly reached, in the gauges and in the log."""
        fullest: dict[tuple[str, bool], LimitUse] = {}
        for use in [one for one in uses if one.percent >= NEAR_PERCENT]:
            other = fullest.get(use.kind, use)
            if (use.is_fault, use.percent) >= (other.is_fault, other.percent):
                fullest[use.kind] = use
        for use in fullest.values():
            self.gauges |= use.gauges
            warning = *use.kind, use.percent >= 100
            if warning not in self._logged_ms or now_ms - self._logged_ms[warning] >= LOG_AGAIN_MS:
                self._logged_ms[warning] = now_ms
                self._parts.out.append(Log(f"{use.text}; {use.advice}"))

    def _users_to_check(self) -> list[str]:
        """Each device may be a user, so the unreported users take turns."""
        accounts = self._parts.receive_permissions.filter_quotas.accounts
        waiting = self._unchecked_users = self._unchecked_users or list(accounts)
        users = list(dict.fromkeys(self._reported_users + waiting[-USERS_PER_CHECK:]))
        del waiting[-USERS_PER_CHECK:]
        return users

    def _quota_gauges(self, users: list[str]) -> dict[str, int]:
        """Return the fullest quotas, from 1 % on."""
        parts, accounts = self._parts, self._parts.receive_permissions.filter_quotas.accounts
        quotas = [(*one, "") for one in parts.retained.store.result_quotas()]  # (name, used, limit, user)
        for user in users:
            if (account := accounts.get(user)) is not None:
                held = {
                    "connections": parts.login.connections_of(user),
                    "durable_sessions": parts.resident_sessions.count_of(user),
                    "valid_publications": parts.retained.store.count_of(user),
                    "filter_bytes": account.size,
                }
                for key, used in held.items():
                    quotas.append((f"limits.{key}:user {user!r}", used, getattr(account.limits, key), user))
        # Devices that each use the one connection of their role must not crowd out a fleet with a common login.
        ranked = [
            (used > 1, used / limit, name, used, limit, user)
            for name, used, limit, user in quotas
            if limit and 100 * used >= limit
        ]
        gauges, self._reported_users = {}, []
        for _, _, name, used, limit, user in sorted(ranked)[-QUOTAS_REPORTED:]:
            gauges[QUOTA_USED_GAUGE + name], gauges[QUOTA_LIMIT_GAUGE + name] = used, limit
            self._reported_users.append(user)
        return gauges

    def _has_risen(self, name: str, count: int) -> bool:
        """Record a counter's value, and return whether it has risen since the last check."""
        former, self._counts[name] = self._counts.get(name, 0), count
        return count > former

    def _note(self, setting: str, fill: float, subject: str = "", *, has_refused: bool) -> LimitUse:
        """Return how full a limit is. If a shared limit has refused a request, record when, for the health verdict."""
        if has_refused and not subject.startswith(OF_CLIENT):
            self._refused_ms[setting, subject] = self._parts.clock.now_ms
        return LimitUse(setting, subject, int(100 * fill), (setting, subject) in self._refused_ms)

    def _shared_limits(self) -> Iterator[LimitUse]:
        """Yield the use of each limit that all sessions share. A *fill* is the used fraction of a limit."""
        parts, durable = self._parts, self._config.durable
        connections, sessions, budgets = parts.connections, parts.resident_sessions, parts.rule_runner.budgets
        yield self._note(*connections.fill(), has_refused=self._has_risen("connections", connections.refused_at_limit))
        if parts.clock.now_ms >= self._memory_due_ms:
            self._memory, self._memory_due_ms = self.memory_fill(), parts.clock.now_ms + MEMORY_EVERY_MS
        yield self._note(MEMORY, self._memory, has_refused=False)
        limit, setting = durable.session_limit
        if limit:  # 0 turns durable sessions off
            yield self._note(setting, len(sessions) / limit, has_refused=self._has_risen("sessions", sessions.refused))
        yield self._queue_budget()
        yield from self._spare_space()
        budgets.adjust()
        yield self._note("folding.bytes", budgets.fill, has_refused=budgets.rows.has_refused)
        budgets.rows.has_refused = False
        has_refused = self._has_risen("valid", parts.retained.store.refused)
        for setting, fill, subject in parts.retained.store.fills():
            yield self._note(setting, fill, subject, has_refused=has_refused)

    def _queue_budget(self) -> LimitUse:
        budget, now_ms = self._parts.queue_budget, self._parts.clock.now_ms
        # Queues that may not drop exceed the limit instead, and hold back their publishers.
        is_exhausted = budget.usage.shortage is not None and budget.usage.shortage.is_exhausted
        fill = budget.usage.messages.bytes / self._config.durable.total_bytes
        use = self._note("durable.total_bytes", fill, has_refused=bool(budget.paid) or is_exhausted)
        return self._queue_payers.named_in(use, now_ms)

    def _spare_space(self) -> Iterator[LimitUse]:
        """Yield the limit only if it has cost messages. That is no fault, because only slow subscribers lose them."""
        spare = self._parts.sessions.spare_space
        use = LimitUse("flow.spare_bytes", "", 100 * spare.used // (spare.limit or 1))
        if (use := self._spare_payers.named_in(use, self._parts.clock.now_ms)).payers:
            yield use

    def _queues(self, has_dropped: bool) -> Iterator[LimitUse]:
        limits, sessions, self.queues = self._config.durable, self.queues, {}
        for session in filter(attrgetter("unsettled"), sessions):
            fill, setting = max(
                (session.unsettled / limits.queue_messages, "durable.queue_messages"),
                (session.held_bytes / limits.queue_bytes, "durable.queue_bytes"),
            )
            if 100 * fill >= NEAR_PERCENT:  # an ended session is empty
                self.queues[session] = None
                yield self._note(setting, fill, _subject(session.client_id), has_refused=has_dropped or fill > 1)

    def _rules(self) -> Iterator[LimitUse]:
        rule_runner = self._parts.rule_runner
        rules = rule_runner.active
        if rules is None:  # restored rules may already be near a limit
            sessions = self._parts.table.sessions.values()
            rules = {rule: None for session in sessions for rule in session.rule_subscriptions.values()}
        rule_runner.active = {}
        for subscription in rules:
            if subscription.running_rule is not None:
                table = subscription.running_rule.table
                fill, setting = table.nearest_limit()
                has_refused, table.has_refused = table.has_refused, False
                if 100 * fill >= NEAR_PERCENT:
                    rule_runner.active[subscription] = None
                    yield self._note(setting, fill, _subject(subscription.session.client_id), has_refused=has_refused)


def _subject(client_id: str) -> str:
    if client_id.startswith(PUBLISHER_PREFIX) and not client_id.startswith(PUBLISHER_PREFIX + SHARED_PREFIX):
        return f"condition {part_of(client_id)[0]}"
    return f"{OF_CLIENT}{client_id!r}"
