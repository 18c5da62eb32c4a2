"""The `every` rule, which batches: it buffers a subscription's readings and releases them once per period.

An urgent reading is released immediately, after the buffered readings of the same publisher, which preserves
per-publisher order. No reading is dropped, except that `latest` keeps only the newest for each value of an attribute.
`spans.py` defines the periods.
"""

from typing import Any

import msgspec

from cluster.helpers.timestamps import seconds_at
from cluster.language.context import Context
from cluster.rules.compiled import RowMemory
from cluster.rules.keys import Key, key_of_values
from cluster.rules.parsed import ParsedRule
from cluster.rules.rows import (
    BYTES_SETTING,
    ROW_SIZE,
    ExpressionRule,
    RuleInput,
    RuleLimits,
    RuleResult,
    SavedRow,
    full,
    seconds_text,
    size_of,
)
from cluster.rules.spans import Calendar, Months
from cluster.rules.windows import NEVER, Accumulator

PUBLISHER_SIZE, ENTRY_SIZE, NAME_SIZE = 300, 80, 180
"""Estimated bytes of buffer overhead per publisher, per reading, and per distinct value of the `latest` attribute."""


class PeriodRow(SavedRow, array_like=True, tag=15):
    """The buffer of an `every` rule: the readings that wait for the end of the period."""

    buffered: dict[str, dict[int, RuleInput]] = msgspec.field(default_factory=dict)
    """The buffered readings, by publisher and then by arrival index."""
    newest_of: dict[Key, tuple[str, int]] = msgspec.field(default_factory=dict)
    """With `latest station`, for example, maps each station to its newest reading: (publisher, arrival index)."""
    next_index: int = 0  # the arrival index of the next reading
    count: int = 0  # the number of buffered readings
    bytes: int = 0
    """The estimated memory of the buffered readings, and of the keys of `newest_of`."""
    memory: list[Accumulator] = msgspec.field(default_factory=list)  # the state of the functions in `urgent`

    def __post_init__(self) -> None:
        self.bytes = sum(map(len, self.newest_of))
        self.bytes += sum(size_of(arrival) for buffered in self.buffered.values() for arrival in buffered.values())


class PeriodRule(ExpressionRule):
    """Emits buffered readings as "reading" at the end of each period, and urgent ones immediately as "urgent"."""

    def __init__(self, parsed: ParsedRule, limits: RuleLimits, context: Context) -> None:
        assert isinstance(parsed.every, int | Months)
        self._calendar, self._limit = Calendar(parsed.every, parsed.timezone), limits.parts
        self._latest, self._at = parsed.latest, parsed.at
        self._memory = RowMemory(parsed.urgent, limit=limits.parts, context=context)
        self._urgent = None if parsed.urgent is None else self._memory.compile(parsed.urgent)

    def new(self, at_us: int) -> PeriodRow:
        """Return an empty buffer. This rule has a single key."""
        return PeriodRow(time_us=at_us, memory=self._memory.new())

    def take(self, row: PeriodRow, arrival: RuleInput, attributes: dict[str, Any], at_us: int) -> list[RuleResult]:
        """Buffer a reading, or emit it if it is urgent. A full buffer is flushed early, so nothing is lost."""
        if self._memory.is_stateful:
            self._memory.expire(row.memory, at_us)
            self._memory.add(row.memory, attributes, at_us)
        if self._urgent is not None and self._urgent(attributes, row.memory) is True:
            results = self._release(row, [arrival.publisher], at_us)
            results.append(RuleResult("urgent", at_us, arrival))
            self._memory.record_result(row.memory)
            return results
        if self._latest is not None:
            if self._is_superseded(row, attributes):
                return []
            self._drop_superseded(row, arrival, attributes.get(self._latest))
        row.buffered.setdefault(arrival.publisher, {})[row.next_index] = arrival
        row.next_index += 1
        row.count += 1
        row.bytes += size_of(arrival)
        if row.count >= self._limit and self._latest is None:
            return self._release(row, list(row.buffered), at_us)
        if row.due_us == NEVER:
            row.due_us = self._calendar.end_us(at_us)
        return []

    def is_urgent(self, row: PeriodRow | None, attributes: dict[str, Any]) -> bool:
        return self._urgent is not None and not self._memory.is_stateful and self._urgent(attributes, []) is True

    def _is_superseded(self, row: PeriodRow, attributes: dict[str, Any]) -> bool:
        """With `at` and `latest station`, for example: return whether a newer reading of this station is buffered."""
        if self._at is None or self._latest is None:
            return False
        name: Any = attributes.get(self._latest)
        publisher, index = row.newest_of.get(key_of_values((name,)), ("", -1))  # the default finds no reading
        buffered = row.buffered.get(publisher, {}).get(index)
        if buffered is None:
            return False
        buffered_s = seconds_at(msgspec.msgpack.decode(buffered.payload)[self._at]) or 0
        return (seconds_at(attributes[self._at]) or 0) < buffered_s

    def _drop_superseded(self, row: PeriodRow, arrival: RuleInput, name: Any) -> None:
        """Drop the buffered reading that a new one supersedes: with `latest station`, the one from the same station."""
        key = key_of_values((name,))
        if key not in row.newest_of:
            row.bytes += len(key)
        else:
            publisher, index = row.newest_of[key]
            if old := row.buffered.get(publisher, {}).pop(index, None):  # an urgent reading may have released it
                row.count -= 1
                row.bytes -= size_of(old)
        row.newest_of[key] = arrival.publisher, row.next_index

    def _release(self, row: PeriodRow, publishers: list[str], at_us: int) -> list[RuleResult]:
        """Emit the buffered readings of these publishers, in arrival order."""
        released = [one for publisher in publishers for one in row.buffered.pop(publisher, {}).items()]
        if len(publishers) > 1:
            released.sort(key=lambda one: one[0])
        row.count -= len(released)
        row.bytes -= sum(size_of(arrival) for _, arrival in released)
        if not row.count:
            row.due_us, row.buffered, row.newest_of, row.bytes = NEVER, {}, {}, 0
        return [RuleResult("reading", at_us, arrival) for _, arrival in released]

    def fire(self, row: PeriodRow, at_us: int) -> list[RuleResult]:
        return self._release(row, list(row.buffered), at_us)

    def shed(self, row: PeriodRow, at_us: int) -> list[RuleResult]:
        """Flush the buffer before the end of the period."""
        if not row.count:
            return []
        notice = full(at_us, f"{row.count} readings were delivered before the end of the period", BYTES_SETTING)
        return [notice, *self.fire(row, at_us)]

    def is_empty(self, row: PeriodRow) -> bool:
        return not row.count and not self._memory.is_stateful

    def is_evictable(self, row: PeriodRow) -> bool:
        return not row.count

    def describe(self, row: PeriodRow, now_us: int) -> str:
        return f"{row.count} readings are held, for {seconds_text(row.due_us - now_us)} more"

    def size(self, row: PeriodRow) -> int:
        entries = PUBLISHER_SIZE * len(row.buffered) + ENTRY_SIZE * row.count + NAME_SIZE * len(row.newest_of)
        return ROW_SIZE + row.bytes + entries + self._memory.size(row.memory)
