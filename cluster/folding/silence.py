"""`silent`, `expect`: tells when nothing came of a key for so long, and when something comes again."""

from __future__ import annotations

from typing import Any

from cluster.folding.condition import ConditionRow, ConditionRule
from cluster.folding.query import Query
from cluster.folding.rows import ROW_SIZE, Arrival, FoldLimits, FoldRow, Rule, Told, seconds_text, size_of
from cluster.folding.windows import NEVER
from cluster.language.context import Context


class SilenceRow(FoldRow, array_like=True, tag=11):
    """heard_us: when something came last, or the key was first expected. newest: what that was."""

    heard_us: int = 0
    is_silent: bool = False
    is_expected: bool = False
    newest: Arrival | None = None


class SilenceRule(Rule):
    """Tells "silent" and "back"."""

    def __init__(self, query: Query, limits: FoldLimits, context: Context) -> None:
        assert query.silent is not None
        self._silent_us = query.silent

    def new(self, at_us: int) -> SilenceRow:
        """Return the row of a new key."""
        return SilenceRow(time_us=at_us, heard_us=at_us, due_us=at_us + self._silent_us)

    def expect(self, row: SilenceRow) -> None:
        """Note that the row's key is expected, though nothing was heard of it."""
        row.is_expected = True

    def take(self, row: SilenceRow, arrival: Arrival, attributes: dict[str, Any], at_us: int) -> list[Told]:
        """Take a reading."""
        told = [Told("back", at_us, arrival, since_us=row.heard_us)] if row.is_silent else []
        row.heard_us, row.is_silent, row.newest = at_us, False, arrival
        row.due_us = self.deadline(at_us, self._silent_us)
        return told

    def fire(self, row: SilenceRow, at_us: int) -> list[Told]:
        """Tell that nothing has come."""
        row.is_silent, row.due_us = True, NEVER
        return [Told("silent", at_us, row.newest, since_us=row.heard_us)]

    def postpone(self, row: SilenceRow, by_us: int) -> bool:
        """Move the moment at which the key counts as silent."""
        if row.is_silent:
            return False
        row.due_us += by_us
        return True

    def is_empty(self, row: SilenceRow) -> bool:
        """Return False: the row is needed to notice that nothing comes."""
        return False

    def forgettable(self, row: SilenceRow) -> bool:
        """Tell whether the key does not stand in `expect`."""
        return not row.is_expected

    def describe(self, row: SilenceRow, now_us: int) -> str:
        """Say when something came last."""
        return f"something came {seconds_text(now_us - row.heard_us)} ago"

    def size(self, row: SilenceRow) -> int:
        """Return about how many bytes the row takes."""
        return ROW_SIZE + size_of(row.newest)

    def current(self, row: SilenceRow) -> list[Told]:
        """Return "silent" where nothing comes."""
        return [Told("silent", row.time_us, row.newest, since_us=row.heard_us)] if row.is_silent else []


class WatchedRow(FoldRow, array_like=True, tag=12, kw_only=True):
    """The row of a condition and that of its `silent`, for one key."""

    condition: ConditionRow
    silence: SilenceRow


class WatchedConditionRule(Rule):
    """`when` and `silent` together: a condition, and whether anything comes at all. Neither changes the other."""

    def __init__(self, query: Query, limits: FoldLimits, context: Context) -> None:
        self.condition = ConditionRule(query, limits, context)
        self.silence = SilenceRule(query, limits, context)

    def new(self, at_us: int) -> WatchedRow:
        """Return the row of a new key."""
        row = WatchedRow(time_us=at_us, condition=self.condition.new(at_us), silence=self.silence.new(at_us))
        row.due_us = row.silence.due_us
        return row

    def expect(self, row: WatchedRow) -> None:
        """Note that the row's key is expected, though nothing was heard of it."""
        row.silence.is_expected = True

    def take(self, row: WatchedRow, arrival: Arrival, attributes: dict[str, Any], at_us: int) -> list[Told]:
        """Take a reading."""
        told = self.silence.take(row.silence, arrival, attributes, at_us)
        told += self.condition.take(row.condition, arrival, attributes, at_us)
        row.due_us = min(row.silence.due_us, row.condition.due_us)
        return told

    def fire(self, row: WatchedRow, at_us: int) -> list[Told]:
        """Do what is due for either."""
        told: list[Told] = []
        if row.condition.due_us <= at_us:
            told += self.condition.fire(row.condition, at_us)
        if row.silence.due_us <= at_us:
            told += self.silence.fire(row.silence, at_us)
        row.due_us = min(row.silence.due_us, row.condition.due_us)
        return told

    def set_pause(self, pause: tuple[int, int]) -> None:
        """Note the pause for both."""
        self.pause = self.condition.pause = self.silence.pause = pause

    def postpone(self, row: WatchedRow, by_us: int) -> bool:
        """Move the deadlines of both."""
        moved = self.condition.postpone(row.condition, by_us) | self.silence.postpone(row.silence, by_us)
        row.due_us = min(row.silence.due_us, row.condition.due_us)
        return moved

    def is_empty(self, row: WatchedRow) -> bool:
        """Return False: the row is needed to notice that nothing comes."""
        return False

    def forgettable(self, row: WatchedRow) -> bool:
        """Tell whether neither needs the row."""
        return self.condition.forgettable(row.condition) and self.silence.forgettable(row.silence)

    def describe(self, row: WatchedRow, now_us: int) -> str:
        """Say how both stand."""
        condition, silence = self.condition, self.silence
        return f"{condition.describe(row.condition, now_us)}; {silence.describe(row.silence, now_us)}"

    def size(self, row: WatchedRow) -> int:
        """Return about how many bytes the row takes."""
        return ROW_SIZE + self.condition.size(row.condition) + ROW_SIZE

    def current(self, row: WatchedRow) -> list[Told]:
        """Return what holds now."""
        return self.condition.current(row.condition) + self.silence.current(row.silence)
