"""The `only` rule: passes the readings that satisfy a condition, which may depend on earlier readings.

Before a key's first result, `told(x)` is unknown. The first reading with a usable `x` is then passed as the baseline.
A number also replaces a baseline that is not a number, such as "unavailable", which no number can be compared to.
"""

from typing import Any

import msgspec

from cluster.language.context import Context
from cluster.rules.compiled import RowMemory
from cluster.rules.parsed import ParsedRule
from cluster.rules.rows import ROW_SIZE, ExpressionRule, RuleInput, RuleLimits, RuleResult, SavedRow
from cluster.rules.windows import Accumulator, NewestValue


class OnlyRow(SavedRow, array_like=True, tag=16):
    has_emitted: bool = False
    memory: list[Accumulator] = msgspec.field(default_factory=list)


class OnlyRule(ExpressionRule):
    """Emits a "reading" result for each reading that satisfies the condition."""

    def __init__(self, parsed: ParsedRule, limits: RuleLimits, context: Context) -> None:
        assert parsed.only is not None
        self._memory = RowMemory(parsed.only, limit=limits.parts, context=context)
        self._only = self._memory.compile(parsed.only)
        self._told_names = self._memory.told_names

    def new(self, at_us: int) -> OnlyRow:
        return OnlyRow(time_us=at_us, memory=self._memory.new())

    def take(self, row: OnlyRow, arrival: RuleInput, attributes: dict[str, Any], at_us: int) -> list[RuleResult]:
        if self._memory.is_stateful:
            self._memory.expire(row.memory, at_us)
            self._memory.add(row.memory, attributes, at_us)
        holds = self._only(attributes, row.memory)
        if holds is None and self._told_names:
            holds = self._is_baseline(row, attributes)
        if holds is not True:
            return []
        if self._memory.is_stateful:
            row.has_emitted = True
            self._memory.record_result(row.memory)
        return [RuleResult("reading", at_us, arrival)]

    def _is_baseline(self, row: OnlyRow, attributes: dict[str, Any]) -> bool:
        values = [*map(self._memory.without_lost_fixes(attributes).get, self._told_names)]
        if None in values:
            return False
        if row.has_emitted:
            return any(
                isinstance(one, NewestValue) and _is_number(one.newest) and not _is_number(one.told)
                for one in row.memory
            )
        # Text is a baseline only if the condition can be evaluated with it: `x != told(x)` can, `x - told(x)` cannot.
        trial = [NewestValue(one.newest, one.newest) if isinstance(one, NewestValue) else one for one in row.memory]
        return all(map(_is_number, values)) or self._only(attributes, trial) is not None

    def is_empty(self, row: OnlyRow) -> bool:
        return not self._memory.is_stateful

    def describe(self, row: OnlyRow, now_us: int) -> str:
        return "its condition does not hold for this reading"

    def size(self, row: OnlyRow) -> int:
        return ROW_SIZE + self._memory.size(row.memory)


def _is_number(value: object) -> bool:
    return type(value) is int or type(value) is float
