"""The `at_most` rule: passes the first N readings per key in each period. `spans.py` defines the periods."""

from typing import Any

from cluster.language.context import Context
from cluster.rules.parsed import ParsedRule
from cluster.rules.rows import ROW_SIZE, RuleInput, RuleLimits, RuleResult, RuleType, SavedRow, seconds_text
from cluster.rules.spans import Calendar, Months
from cluster.rules.windows import NEVER


class QuotaRow(SavedRow, array_like=True, tag=14):
    """The per-key state of an `at_most` rule. `passed` counts the readings passed in the period ending at `due_us`."""

    passed: int = 0


class QuotaRule(RuleType):
    """Rate-limits each key: emits a "reading" result until the period's quota is used up."""

    def __init__(self, parsed: ParsedRule, limits: RuleLimits, context: Context) -> None:
        assert parsed.at_most is not None
        assert isinstance(parsed.within, int | Months)
        self._at_most, self._calendar = parsed.at_most, Calendar(parsed.within, parsed.timezone)

    def new(self, at_us: int) -> QuotaRow:
        return QuotaRow(time_us=at_us)

    def take(self, row: QuotaRow, arrival: RuleInput, attributes: dict[str, Any], at_us: int) -> list[RuleResult]:
        if row.due_us == NEVER:
            row.passed, row.due_us = 0, self._calendar.end_us(at_us)
        if row.passed == self._at_most:
            return []
        row.passed += 1
        return [RuleResult("reading", at_us, arrival)]

    def fire(self, row: QuotaRow, at_us: int) -> list[RuleResult]:
        row.passed, row.due_us = 0, NEVER
        return []

    def is_empty(self, row: QuotaRow) -> bool:
        return not row.passed

    def describe(self, row: QuotaRow, now_us: int) -> str:
        remaining = seconds_text(row.due_us - now_us)
        return f"{row.passed} of {self._at_most} delivered; the next period begins in {remaining}"

    def size(self, row: QuotaRow) -> int:
        return ROW_SIZE
