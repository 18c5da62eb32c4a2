"""The limits on the keys and memory of rules, for each session and for the whole connection point."""

from __future__ import annotations

import msgspec

from cluster.config import FoldingSettings
from cluster.connection_point.records import Session
from cluster.errors import FilterError
from cluster.rules.event_time import CLOCK_SIZE
from cluster.rules.parsed import ParsedRule
from cluster.rules.rows import BYTES_SETTING, ROW_SIZE, RuleBudget, RuleLimits
from cluster.rules.table import KEY_FILL
from cluster.users.names import sharer_of


class RuleBudgets:
    """Tracks the memory that rules use, and refuses a new rule if a memory limit is reached."""

    def __init__(self, settings: FoldingSettings) -> None:
        self.limits = RuleLimits(settings.keys, settings.parts, settings.forget_s * 1_000_000)
        self._client_keys, self._client_bytes = settings.client_keys, settings.client_bytes
        self._settings = settings
        self._is_doubled = False  # see `adjust`
        self.rows = RuleBudget(settings.total_keys, settings.bytes)  # for rule state, which has a row per key
        self.backlogs = RuleBudget(1, settings.bytes)  # for buffered readings, which count as bytes but not as keys
        """`rows` and `backlogs` are the totals of this connection point, which the sessions' budgets draw on."""
        self._budgets: dict[int, tuple[RuleBudget, RuleBudget]] = {}
        """For each session, the memory budgets for its rule state and for its backlogs."""

    def check(self, session: Session, number: int, parsed: ParsedRule) -> None:
        """Raise FilterError if the client does not support rules, or if the memory budget allows no new rule."""
        if not session.supports_rules:
            raise FilterError("this client is too old for rules ('then ...')")
        budget, _ = self._budgets.get(session.key) or self._new_budgets(session)
        if number not in session.rule_subscriptions and (not budget.has_capacity or budget.fill >= 1):
            budget.record_refusal()
            raise FilterError("the memory limit for rule state is reached", limit=self._client_bytes)
        former = session.rule_subscriptions.get(number)
        if (former is None or former.parsed != parsed) and (expected := len(parsed.expected_keys())):
            needed = expected * (ROW_SIZE if parsed.at is None else ROW_SIZE + CLOCK_SIZE)
            freed = 0 if former is None or former.running_rule is None else former.running_rule.size
            if budget.fill_with(needed - freed) > 1:
                budget.record_refusal()
                reason = f"the keys of 'expect' do not fit in the memory limit for rule state ({BYTES_SETTING})"
                raise FilterError(reason, limit=self._client_bytes)

    def set_limits(self, settings: FoldingSettings) -> None:
        """Change the limits on keys and memory, also for the running rules."""
        msgspec.structs.force_setattr(self.limits, "keys", settings.keys)  # all rules share this object
        self._client_keys, self._client_bytes = settings.client_keys, settings.client_bytes
        self._settings = settings
        self.adjust()
        self.backlogs.resize(1, settings.bytes)
        for for_rows, for_backlog in self._budgets.values():
            for_rows.resize(settings.client_keys, settings.client_bytes)
            for_backlog.resize(1, settings.client_bytes)

    def adjust(self, *, has_arrived: bool = False) -> None:
        """Double `folding.bytes` if a move has brought more state than stays exact within it, until the state fits.

        The coordinator refuses such a move, but state can grow after its check. Further moves add nothing.
        """
        settings = self._settings
        self._is_doubled = (has_arrived or self._is_doubled) and self.rows.size >= settings.exact_bytes
        self.rows.resize(settings.total_keys, settings.bytes * (2 if self._is_doubled else 1))

    def _new_budgets(self, session: Session) -> tuple[RuleBudget, RuleBudget]:
        is_owned = session.permission.user or (session.durable is not None and session.durable.is_owned)
        user = sharer_of(session.client_id) if is_owned or session.is_condition else ""
        for_rows = RuleBudget(self._client_keys, self._client_bytes, self.rows, user)
        return for_rows, RuleBudget(1, self._client_bytes, self.backlogs, user)

    @property
    def fill(self) -> float:
        """How close `folding.bytes` is to refusing new keys to large clients, which have seven eighths of it."""
        return self.rows.fill / (7 / 8 * KEY_FILL)

    def of(self, session: Session) -> tuple[RuleBudget, RuleBudget]:
        """Return a session's memory budgets for rule state and for buffered readings, creating them if necessary."""
        if session.key not in self._budgets:
            self._budgets[session.key] = self._new_budgets(session)
        return self._budgets[session.key]

    def forget(self, session: Session) -> None:
        self._budgets.pop(session.key, None)
