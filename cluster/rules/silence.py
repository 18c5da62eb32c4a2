"""The `silent` rule (with `expect`): detects when a key stops sending readings, and when it resumes.

WATCHED    -- the timeout elapses --> SILENT, emits "silent"
SILENT     -- a reading --> WATCHED, emits "back"
WATCHED    -- a key that is not expected begins with a message that is no reading --> UNWATCHED
UNWATCHED  -- a reading --> WATCHED
"""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from cluster.language.context import Context
from cluster.language.tree import Scalar
from cluster.rules.condition import ConditionRow, ConditionRule
from cluster.rules.outages import Outages
from cluster.rules.parsed import ParsedRule
from cluster.rules.rows import ROW_SIZE, RuleInput, RuleLimits, RuleResult, RuleType, SavedRow, seconds_text, size_of
from cluster.rules.windows import NEVER
from cluster.wire.content import CONTENT, take_content
from cluster.wire.results import NOTE_ATTRIBUTE

WATCHED, SILENT, UNWATCHED = range(3)


class SilenceRow(SavedRow, array_like=True, tag=11):
    heard_us: int = 0
    """The time of the key's latest reading or, before the first one, the time when watching started."""
    is_silent: bool = False  # with `due_us`, the stored form of `state`
    is_expected: bool = False  # whether `expect` lists the key
    newest: RuleInput | None = None  # the key's latest reading

    @property
    def state(self) -> int:
        """The key's state, derived from the stored fields. Hot paths test `due_us` directly, to save a call."""
        return WATCHED if self.due_us != NEVER else SILENT if self.is_silent else UNWATCHED

    def become_watched(self, due_us: int) -> None:
        self.is_silent, self.due_us = False, due_us

    def become_silent(self) -> None:
        self.is_silent, self.due_us = True, NEVER

    def become_unwatched(self) -> None:
        self.due_us = NEVER  # a SILENT key stays so, because its alarm needs an end


def eviction_of(silent: RuleResult, at_us: int) -> RuleResult:
    """Return the result that ends an evicted key's silence. It repeats the attributes, to reach the same filters."""
    attributes = {} if silent.arrival is None else msgspec.msgpack.decode(silent.arrival.payload)
    take_content(attributes)
    added = {"state": "silent", NOTE_ATTRIBUTE: "the device was silent for a long time, and new ones need the space"}
    return RuleResult("retired", at_us, values=added | attributes | added)  # `added` comes first and also wins


class SilenceRule(RuleType):
    """Emits "silent" when a key has sent no reading for the timeout, and "back" on its next reading."""

    has_quiet_readings = True

    def __init__(self, parsed: ParsedRule, limits: RuleLimits, context: Context) -> None:
        assert parsed.silent is not None
        self.silent_us = parsed.silent

    def new(self, at_us: int) -> SilenceRow:
        return SilenceRow(time_us=at_us, heard_us=at_us, due_us=at_us + self.silent_us)

    def expect(self, row: SilenceRow) -> None:
        row.is_expected = True

    def take(self, row: SilenceRow, arrival: RuleInput, attributes: dict[str, Any], at_us: int) -> list[RuleResult]:
        results = []
        if row.due_us == NEVER:
            results = [RuleResult("back", at_us, arrival, since_us=row.heard_us)] if row.state == SILENT else []
            row.become_watched(at_us)
        row.newest = arrival
        self.restart_silence(row, at_us)
        return results

    def take_quiet(
        self, row: SilenceRow | None, arrival: RuleInput, attributes: dict[str, Any], at_us: int
    ) -> int | None:
        due_us = at_us + self.silent_us
        if row is None or (former := row.newest) is None or due_us < row.due_us or at_us < row.heard_us:
            return None  # also for any key that is not WATCHED
        row.newest, row.heard_us, row.due_us = arrival, at_us, due_us
        return len(arrival.payload) - len(former.payload)

    def restart_silence(self, row: SilenceRow, at_us: int) -> bool:
        if row.due_us == NEVER:
            return False
        due_us = self.deadline(at_us, self.silent_us)
        # An outage has extended the deadline. Only a new reading from after the outage may shorten it again.
        is_newest = at_us > row.heard_us and at_us >= self.outages.end_us
        row.heard_us = max(row.heard_us, at_us)
        row.due_us = due_us if is_newest else max(row.due_us, due_us)
        return True

    def fire(self, row: SilenceRow, at_us: int) -> list[RuleResult]:
        row.become_silent()
        return [RuleResult("silent", at_us, row.newest, since_us=row.heard_us)]

    def evidence_us(self, row: SilenceRow, time_of: Callable[[RuleInput], int]) -> int:
        return row.heard_us if row.state == SILENT else -NEVER

    def silence_due_us(self, row: SilenceRow) -> int:
        return row.due_us

    def fire_silence(self, row: SilenceRow) -> list[RuleResult]:
        return self.fire(row, row.due_us)

    def postpone(self, row: SilenceRow, by_us: int) -> bool:
        if row.state != WATCHED:
            return False
        row.due_us += by_us
        return True

    def postpone_silence(self, row: SilenceRow, by_us: int) -> bool:
        return self.postpone(row, by_us)

    def is_evictable(self, row: SilenceRow) -> bool:
        return not row.is_expected

    def describe(self, row: SilenceRow, now_us: int) -> str:
        return f"the last reading arrived {seconds_text(now_us - row.heard_us)} ago"

    def size(self, row: SilenceRow) -> int:
        return ROW_SIZE + size_of(row.newest)

    def current(self, row: SilenceRow) -> list[RuleResult]:
        return [RuleResult("silent", row.time_us, row.newest, since_us=row.heard_us)] if row.state == SILENT else []


class WatchedRow(SavedRow, array_like=True, tag=12, kw_only=True):
    """The per-key state of an alarm (`when` rule) that also detects silence."""

    condition: ConditionRow
    silence: SilenceRow


class WatchedConditionRule(RuleType):
    """Runs an alarm (`when`) and a silence detector (`silent`) on the same keys, independently of each other."""

    def __init__(self, parsed: ParsedRule, limits: RuleLimits, context: Context) -> None:
        self.condition = ConditionRule(parsed, limits, context)
        self.silence = SilenceRule(parsed, limits, context)
        self.has_quiet_readings = self.condition.has_quiet_readings

    def new(self, at_us: int) -> WatchedRow:
        row = WatchedRow(time_us=at_us, condition=self.condition.new(at_us), silence=self.silence.new(at_us))
        row.due_us = row.silence.due_us
        return row

    def expect(self, row: WatchedRow) -> None:
        row.silence.is_expected = True

    def take(self, row: WatchedRow, arrival: RuleInput, attributes: dict[str, Any], at_us: int) -> list[RuleResult]:
        results: list[RuleResult] = []
        if CONTENT not in attributes or self.is_sign_of_life(attributes):
            results = self.silence.take(row.silence, arrival, attributes, at_us)
        elif row.silence.newest is None and not row.silence.is_expected:
            row.silence.become_unwatched()  # a key is watched only from its first reading on
        results += self.condition.take(row.condition, arrival, attributes, at_us)
        row.due_us = min(row.silence.due_us, row.condition.due_us)
        return results

    def take_quiet(
        self, row: WatchedRow | None, arrival: RuleInput, attributes: dict[str, Any], at_us: int
    ) -> int | None:
        due_us = at_us + self.silence.silent_us
        if row is None or due_us < (silence := row.silence).due_us or at_us < silence.heard_us:
            return None
        growth = self.condition.take_quiet(row.condition, arrival, attributes, at_us)
        if growth is not None:  # the condition has no timer
            silence.newest, silence.heard_us = arrival, at_us
            row.due_us = silence.due_us = due_us
        return growth

    def fire(self, row: WatchedRow, at_us: int) -> list[RuleResult]:
        results: list[RuleResult] = []
        if row.condition.due_us <= at_us:
            results += self.condition.fire(row.condition, at_us)
        if row.silence.due_us <= at_us:
            results += self.silence.fire(row.silence, at_us)
        row.due_us = min(row.silence.due_us, row.condition.due_us)
        return results

    def silence_due_us(self, row: WatchedRow) -> int:
        return row.silence.due_us

    def fire_silence(self, row: WatchedRow) -> list[RuleResult]:
        row.due_us = row.condition.due_us
        return self.silence.fire_silence(row.silence)

    def restart_silence(self, row: WatchedRow, at_us: int) -> bool:
        changed = self.silence.restart_silence(row.silence, at_us)
        row.due_us = min(row.silence.due_us, row.condition.due_us)
        return changed

    def evidence_us(self, row: WatchedRow, time_of: Callable[[RuleInput], int]) -> int:
        return max(self.condition.evidence_us(row.condition, time_of), self.silence.evidence_us(row.silence, time_of))

    def add_to_windows(self, row: WatchedRow, attributes: dict[str, Any], at_us: int) -> None:
        self.condition.add_to_windows(row.condition, attributes, at_us)
        row.due_us = min(row.silence.due_us, row.condition.due_us)

    def is_urgent(self, row: WatchedRow | None, attributes: dict[str, Any]) -> bool:
        return self.condition.is_urgent(None if row is None else row.condition, attributes)

    def set_outages(self, outages: Outages) -> None:
        self.outages = self.condition.outages = self.silence.outages = outages

    def postpone(self, row: WatchedRow, by_us: int) -> bool:
        moved = self.condition.postpone(row.condition, by_us) | self.silence.postpone(row.silence, by_us)
        row.due_us = min(row.silence.due_us, row.condition.due_us)
        return moved

    def postpone_silence(self, row: WatchedRow, by_us: int) -> bool:
        moved = self.silence.postpone(row.silence, by_us)
        row.due_us = min(row.silence.due_us, row.condition.due_us)
        return moved

    def is_evictable(self, row: WatchedRow) -> bool:
        return self.condition.is_evictable(row.condition) and self.silence.is_evictable(row.silence)

    def retention_us(self, row: WatchedRow) -> int:
        return self.condition.retention_us(row.condition)

    def summarise(self, row: WatchedRow) -> bool:
        return self.condition.summarise(row.condition)

    def retire(self, row: WatchedRow, device: Mapping[str, Scalar], at_us: int) -> list[RuleResult] | None:
        results = self.condition.retire(row.condition, device, at_us)
        row.due_us = min(row.silence.due_us, row.condition.due_us)
        return results

    def describe(self, row: WatchedRow, now_us: int) -> str:
        condition, silence = self.condition, self.silence
        return f"{condition.describe(row.condition, now_us)}; {silence.describe(row.silence, now_us)}"

    def size(self, row: WatchedRow) -> int:
        return self.condition.size(row.condition) + ROW_SIZE * 2 // 3

    def current(self, row: WatchedRow) -> list[RuleResult]:
        return self.condition.current(row.condition) + self.silence.current(row.silence)
