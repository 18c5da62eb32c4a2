"""The `when` rule, an alarm: emits a result when a condition starts to hold for a key, and another when it ends.

Each key has this state machine:

    OFF      -- `when` is true --> PENDING                       the condition has started, but is not reported yet
    PENDING  -- `when` is false or `until` is true --> OFF       it did not hold for `lasting`
    PENDING  -- `lasting` elapses --> ON, emits "entered"
    ON       -- `until` is true --> ENDING
    ENDING   -- `until` is false --> ON                          the end did not hold for `ended_for`
    ENDING   -- `ended_for` elapses --> OFF, emits "left"

`until` defaults to "`when` is false". An unknown result causes no transition. Values expire from windows over time, so
a condition can start or end without a reading. It is then evaluated with the attributes of the key's newest reading.

An empty list can end a condition, because `any` is false for it and `all` is true. It starts none: a battery without
cells would otherwise raise `all(cells) < 3`.
"""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from cluster.language.context import Context
from cluster.language.empties import EMPTY
from cluster.language.expression import Quantified, walk
from cluster.language.tree import Scalar
from cluster.rules.compiled import Attributes, Evaluator, Memory, RowMemory
from cluster.rules.parsed import ParsedRule
from cluster.rules.rows import (
    ROW_SIZE,
    ExpressionRule,
    RuleInput,
    RuleLimits,
    RuleResult,
    SavedRow,
    decode_attributes,
    seconds_text,
    size_of,
)
from cluster.rules.windows import NEVER, Accumulator

OFF, PENDING, ON, ENDING = range(4)
_NO_MEMORY: list[Accumulator] = []


class ConditionRow(SavedRow, array_like=True, tag=10):
    state: int = OFF
    report_us: int = NEVER
    """When the pending start or end of the alarm is due to be reported, after `lasting` or `ended_for`."""
    since_us: int = 0
    """When the condition started."""
    newest: RuleInput | None = None  # the key's latest reading
    memory: list[Accumulator] = msgspec.field(default_factory=list)
    ended_us: int = 0
    """When the condition last ended. Before format 5, `since_us` held this time in the state ENDING."""


def _not_started_by_empty_lists(when: Evaluator) -> Evaluator:
    def holds(attributes: Attributes, memory: Memory) -> Any:
        result = when(attributes, memory)
        if EMPTY not in attributes:
            return result
        if (as_missing := when({**attributes, EMPTY: None}, memory)) is not None:  # as with `is not true`
            return as_missing
        return False if result is False else None

    return holds


class ConditionRule(ExpressionRule):
    """Emits "entered" when a key's condition starts, and "left" when it ends."""

    def __init__(self, parsed: ParsedRule, limits: RuleLimits, context: Context) -> None:
        assert parsed.when is not None
        self._memory = RowMemory(parsed.when, parsed.until, limit=limits.parts, context=context, decides_empty=True)
        self._when = self._memory.compile(parsed.when)
        if any(isinstance(node, Quantified) for node in walk(parsed.when)):
            self._when = _not_started_by_empty_lists(self._when)
        self._until = None if parsed.until is None else self._memory.compile(parsed.until)
        self._lasting_us = parsed.lasting or 0
        self._ended_for_us = parsed.ended_for or 0
        self.has_quiet_readings = not self._memory.is_stateful

    def new(self, at_us: int) -> ConditionRow:
        return ConditionRow(time_us=at_us, memory=self._memory.new())

    def take(self, row: ConditionRow, arrival: RuleInput, attributes: dict[str, Any], at_us: int) -> list[RuleResult]:
        former, row.newest = row.newest, arrival
        if self._memory.is_stateful:
            self._memory.expire(row.memory, at_us)
            self._memory.add(row.memory, attributes, at_us)
        results = self._evaluate(row, attributes, at_us)
        is_lost = self._memory.positions and self._memory.without_lost_fixes(attributes) is not attributes
        if former and is_lost and not results and self._when(attributes, row.memory) is None:
            row.newest = former  # a later result must have the last position, and not this lost fix
        return results

    def take_quiet(
        self, row: ConditionRow | None, arrival: RuleInput, attributes: dict[str, Any], at_us: int
    ) -> int | None:
        if row is None:  # an unknown result would count as a skipped reading
            return 0 if self._when(attributes, _NO_MEMORY) is False else None
        former = row.newest
        if former is None or (self._memory.positions and self._when(attributes, _NO_MEMORY) is None):
            return None
        if row.state == OFF:
            is_unchanged = self._when(attributes, _NO_MEMORY) is not True
        else:
            is_unchanged = row.state == ON and self._has_ended(attributes, _NO_MEMORY) is False
        if not is_unchanged:
            return None
        row.newest = arrival
        return len(arrival.payload) - len(former.payload)

    def fire(self, row: ConditionRow, at_us: int) -> list[RuleResult]:
        """Report the condition's start or end if its delay is over, then expire window values and re-evaluate."""
        results = self._report_if_due(row, at_us)
        if self._memory.next_us(row.memory) <= at_us:
            assert row.newest is not None, "a window has values only after a reading"
            self._memory.expire(row.memory, at_us)
            attributes = decode_attributes(row.newest.payload)
            # If both conditions hold, each expiring value would otherwise start or end the alarm again.
            if row.state != OFF or self._until is None or self._until(attributes, row.memory) is not True:
                return results + self._evaluate(row, attributes, at_us)
        row.due_us = min(row.report_us, self._memory.next_us(row.memory))
        return results

    def adopt(self, row: ConditionRow, former: ConditionRule | None, *, needs_proof: bool) -> None:
        """Evaluate the newest reading in a row of an earlier version of the rule (`carrying.py`).

        Args:
            former: That version, or None to discard the row's windows.
            needs_proof: Whether the alarm ends unless `when` is true. An unknown result would keep it for ever.
        """
        memory, row.memory = row.memory, self._memory.new()
        if row.newest is None:
            return
        attributes = decode_attributes(row.newest.payload)
        self._memory.add(row.memory, attributes, row.time_us)
        if former is not None:
            self._memory.inherit(row.memory, former._memory, memory)
        self.reconsider(row, attributes, needs_proof=needs_proof)

    def reconsider(self, row: ConditionRow, attributes: Attributes, *, needs_proof: bool) -> None:
        """Evaluate the newest reading again after an edit, without emitting results."""
        if needs_proof and self._when(attributes, row.memory) is not True:
            row.state, row.report_us = OFF, NEVER
        self._evaluate(row, attributes, row.time_us)

    def _evaluate(self, row: ConditionRow, attributes: Attributes, at_us: int) -> list[RuleResult]:
        results: list[RuleResult] = []
        if row.state == OFF:
            if self._when(attributes, row.memory) is True:
                row.state, row.report_us, row.since_us = PENDING, self.deadline(at_us, self._lasting_us), at_us
                results = self._report_if_due(row, at_us)
        elif row.state == PENDING:
            if self._when(attributes, row.memory) is False or (
                self._until is not None and self._until(attributes, row.memory) is True
            ):
                row.state, row.report_us = OFF, NEVER
        elif row.state == ON:
            if self._has_ended(attributes, row.memory):
                row.state, row.report_us, row.ended_us = ENDING, self.deadline(at_us, self._ended_for_us), at_us
                results = self._report_if_due(row, at_us)
        elif self._has_ended(attributes, row.memory) is False:  # in ENDING; an unknown result changes nothing
            row.state, row.report_us = ON, NEVER
        row.due_us = min(row.report_us, self._memory.next_us(row.memory)) if self._memory.is_stateful else row.report_us
        return results

    def _has_ended(self, attributes: Attributes, memory: list[Accumulator]) -> bool | None:
        """Return whether the alarm's end condition holds, or None if that is unknown.

        If `until` is unknown, a true `when` still shows that the alarm goes on.
        """
        over: bool | None = None if self._until is None else self._until(attributes, memory)
        if over is not None:
            return over
        holds = self._when(attributes, memory)
        if holds:
            return False
        return True if holds is False and self._until is None else None

    def evidence_us(self, row: ConditionRow, time_of: Callable[[RuleInput], int]) -> int:
        return -NEVER if row.state == OFF or row.newest is None else time_of(row.newest)

    def add_to_windows(self, row: ConditionRow, attributes: dict[str, Any], at_us: int) -> None:
        self._memory.add(row.memory, attributes, at_us)
        row.due_us = min(row.report_us, self._memory.next_us(row.memory))

    def is_urgent(self, row: ConditionRow | None, attributes: dict[str, Any]) -> bool:
        if self._memory.is_stateful or self._lasting_us or self._ended_for_us:
            return False
        if row is None or row.state == OFF:
            return self._when(attributes, []) is True
        return self._has_ended(attributes, []) is True

    def _report_if_due(self, row: ConditionRow, at_us: int) -> list[RuleResult]:
        if row.report_us > at_us:
            return []
        entered = row.state == PENDING
        row.state, row.report_us = (ON, NEVER) if entered else (OFF, NEVER)
        self._memory.record_result(row.memory)
        since_us = row.since_us if entered else row.ended_us or row.since_us
        return [RuleResult("entered" if entered else "left", at_us, row.newest, since_us=since_us)]

    def postpone(self, row: ConditionRow, by_us: int) -> bool:
        """Extend the delay before the condition's start or end is reported. Window values still expire on time."""
        if row.report_us == NEVER:
            return False
        row.report_us += by_us
        row.due_us = min(row.report_us, self._memory.next_us(row.memory))
        return True

    def retire(self, row: ConditionRow, device: Mapping[str, Scalar], at_us: int) -> list[RuleResult] | None:
        """Stop counting a device in `how_many`, and evaluate the condition without it."""
        results = super().retire(row, device, at_us)
        if results is None or row.newest is None:
            return results
        return results + self._evaluate(row, decode_attributes(row.newest.payload), at_us)

    def is_empty(self, row: ConditionRow) -> bool:
        return row.state == OFF and not self._memory.is_stateful

    def is_evictable(self, row: ConditionRow) -> bool:
        """Return whether the condition is off. A key with an active condition is never evicted for being idle."""
        return row.state == OFF

    def describe(self, row: ConditionRow, now_us: int) -> str:
        since_us = row.ended_us if row.state == ENDING and row.ended_us else row.since_us
        since, due = seconds_text(now_us - since_us), seconds_text(row.report_us - now_us)
        return {
            OFF: "its condition does not hold",
            PENDING: f"its condition has held for {since}, and will be reported in {due} if it lasts",
            ON: f"its condition has held for {since}, and was reported",
            ENDING: f"its condition ended {since} ago, and will be reported in {due} unless it resumes",
        }[row.state]

    def size(self, row: ConditionRow) -> int:
        return ROW_SIZE + size_of(row.newest) + self._memory.size(row.memory)

    def current(self, row: ConditionRow) -> list[RuleResult]:
        if row.state not in (ON, ENDING):
            return []
        return [RuleResult("entered", row.time_us, row.newest, since_us=row.since_us)]
