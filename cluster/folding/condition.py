"""`when`, `until`, `lasting`, `ended_for`: tells when a condition begins and when it ends.

    OFF      -- when --> PENDING    it has begun, and is told if it lasts
    PENDING  -- until --> OFF       it was too short
    PENDING  -- lasting is over --> ON, "entered"
    ON       -- until --> ENDING
    ENDING   -- when --> ON         the pause was too short
    ENDING   -- ended_for is over --> OFF, "left"

`until` left out is where `when` is false. What is unknown changes nothing. Windows lose values by the clock, so that a
condition may begin or end without a reading.
"""

from __future__ import annotations

from typing import Any

import msgspec

from cluster.folding.compiled import NOTHING, Attributes, RowMemory
from cluster.folding.query import Query
from cluster.folding.rows import ROW_SIZE, Arrival, FoldLimits, FoldRow, Rule, Told, seconds_text, size_of
from cluster.folding.windows import NEVER, Kept
from cluster.language.context import Context

OFF, PENDING, ON, ENDING = range(4)


class ConditionRow(FoldRow, array_like=True, tag=10):
    """state_us: when the present state ends by the clock. since_us: when the condition began; when it ended, if ENDING.
    newest: the reading that came last."""

    state: int = OFF
    state_us: int = NEVER
    since_us: int = 0
    newest: Arrival | None = None
    memory: list[Kept] = msgspec.field(default_factory=list)


class ConditionRule(Rule):
    """Tells "entered" and "left"."""

    def __init__(self, query: Query, limits: FoldLimits, context: Context) -> None:
        assert query.when is not None
        self._memory = RowMemory(query.when, query.until, most=limits.parts, context=context)
        self._when = self._memory.compile(query.when)
        self._until = None if query.until is None else self._memory.compile(query.until)
        self._lasting_us = query.lasting or 0
        self._ended_for_us = query.ended_for or 0

    def new(self, at_us: int) -> ConditionRow:
        """Return the row of a new key."""
        return ConditionRow(time_us=at_us, memory=self._memory.new())

    def take(self, row: ConditionRow, arrival: Arrival, attributes: dict[str, Any], at_us: int) -> list[Told]:
        """Take a reading."""
        row.newest = arrival
        if self._memory.used:
            self._memory.expire(row.memory, at_us)
            self._memory.add(row.memory, attributes, at_us)
        return self._judge(row, attributes, at_us)

    def fire(self, row: ConditionRow, at_us: int) -> list[Told]:
        """End the present state if it is over, then let windows lose what is too old."""
        told = self._end_state(row, at_us)
        if self._memory.used:
            self._memory.expire(row.memory, at_us)
            return told + self._judge(row, NOTHING, at_us)
        row.due_us = row.state_us
        return told

    def _judge(self, row: ConditionRow, attributes: Attributes, at_us: int) -> list[Told]:
        told: list[Told] = []
        if row.state == OFF or row.state == ENDING:
            if self._when(attributes, row.memory) is True:
                if row.state == OFF:
                    row.state, row.state_us, row.since_us = PENDING, self.deadline(at_us, self._lasting_us), at_us
                    told = self._end_state(row, at_us)
                else:
                    row.state, row.state_us = ON, NEVER
        elif self._is_over(row, attributes):
            if row.state == PENDING:
                row.state, row.state_us = OFF, NEVER
            else:
                row.state, row.state_us, row.since_us = ENDING, self.deadline(at_us, self._ended_for_us), at_us
                told = self._end_state(row, at_us)
        row.due_us = min(row.state_us, self._memory.next_us(row.memory)) if self._memory.used else row.state_us
        return told

    def _is_over(self, row: ConditionRow, attributes: Attributes) -> bool:
        if self._until is None:
            return self._when(attributes, row.memory) is False
        return self._until(attributes, row.memory) is True

    def _end_state(self, row: ConditionRow, at_us: int) -> list[Told]:
        if row.state_us > at_us:
            return []
        entered = row.state == PENDING
        row.state, row.state_us = (ON, NEVER) if entered else (OFF, NEVER)
        self._memory.told(row.memory)
        return [Told("entered" if entered else "left", at_us, row.newest, since_us=row.since_us)]

    def postpone(self, row: ConditionRow, by_us: int) -> bool:
        """Move the end of `lasting` or `ended_for`. Windows stay: an old reading is old, pause or not."""
        if row.state_us == NEVER:
            return False
        row.state_us += by_us
        row.due_us = min(row.state_us, self._memory.next_us(row.memory))
        return True

    def is_empty(self, row: ConditionRow) -> bool:
        """Tell whether a new row would do as well."""
        return row.state == OFF and not self._memory.used

    def forgettable(self, row: ConditionRow) -> bool:
        """Tell whether the condition is off: one that holds is kept, however long nothing comes."""
        return row.state == OFF

    def describe(self, row: ConditionRow, now_us: int) -> str:
        """Say whether the condition holds, and when that is told."""
        since, due = seconds_text(now_us - row.since_us), seconds_text(row.state_us - now_us)
        return {
            OFF: "its condition does not hold",
            PENDING: f"its condition has held for {since}, which is told in {due} if it lasts",
            ON: f"its condition has held for {since}, which was told",
            ENDING: f"its condition ended {since} ago, which is told in {due} if it stays so",
        }[row.state]

    def size(self, row: ConditionRow) -> int:
        """Return about how many bytes the row takes."""
        return ROW_SIZE + size_of(row.newest) + self._memory.size(row.memory)

    def current(self, row: ConditionRow) -> list[Told]:
        """Return "entered" where the condition holds."""
        if row.state not in (ON, ENDING):
            return []
        return [Told("entered", row.time_us, row.newest, since_us=row.since_us)]
