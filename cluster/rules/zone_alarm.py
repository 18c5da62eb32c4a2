"""The `when` rule with `in_zone`: one alarm for each device and zone.

A row belongs to a device, so the rule is timed, divided and moved by device like any other. The row has a *visit*, an
ordinary `ConditionRow`, for each zone whose alarm is not OFF. A position is evaluated for these zones and for those
around it, which are the only ones whose alarm it can change.

A result names its zone, which becomes the last part of its key, and has the zone's name and properties as attributes.
"""

from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from cluster.language.context import Context
from cluster.language.geo import is_position
from cluster.rules.compiled import INSIDE
from cluster.rules.condition import OFF, ConditionRow, ConditionRule
from cluster.rules.expression import ZONE
from cluster.rules.outages import Outages
from cluster.rules.parsed import ParsedRule
from cluster.rules.rows import (
    ROW_SIZE,
    RuleInput,
    RuleLimits,
    RuleResult,
    RuleType,
    SavedRow,
    decode_attributes,
    size_of,
)
from cluster.rules.windows import NEVER

VISIT_SIZE = 300  # the estimated memory of a visit, in bytes
_PROPERTY = f"{ZONE}."


class ZoneRow(SavedRow, array_like=True, tag=19):
    newest: RuleInput | None = None  # the device's latest reading with a position
    visits: dict[str, ConditionRow] = msgspec.field(default_factory=dict)
    """By the zone's name. A visit has no `newest` of its own."""


class ZoneRule(RuleType):
    """Emits "entered" and "left" for each device and zone. It ignores readings until it has its `zones`."""

    def __init__(self, parsed: ParsedRule, limits: RuleLimits, context: Context) -> None:
        test = parsed.zone_test
        assert test is not None
        self._latitude, self._longitude = test.latitude, test.longitude
        self._alarm = ConditionRule(parsed, limits, context)

    def set_outages(self, outages: Outages) -> None:
        super().set_outages(outages)
        self._alarm.set_outages(outages)

    def new(self, at_us: int) -> ZoneRow:
        return ZoneRow(time_us=at_us)

    def take(self, row: ZoneRow, arrival: RuleInput, attributes: dict[str, Any], at_us: int) -> list[RuleResult]:
        results: list[RuleResult] = []
        for name, seen in self._affected(row, attributes):
            visit = row.visits.get(name) or row.visits.setdefault(name, ConditionRow())
            row.newest = arrival
            results += self._in_zone(self._alarm.take(visit, arrival, seen, at_us), row, name)
            visit.newest = None
        self._settle(row)
        return results

    def _affected(self, row: ZoneRow, attributes: dict[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yield each zone that a reading can affect, with the attributes to evaluate. Those it has left go first."""
        position: tuple[Any, Any] = attributes.get(self._latitude), attributes.get(self._longitude)
        if self.zones is None or not is_position(*position):
            return
        around = self.zones.around(*position)
        for names, is_inside in ((sorted(row.visits.keys() - around), False), (around, True)):
            if names:
                seen = attributes | {INSIDE: is_inside}
                yield from ((name, seen) for name in names)

    def fire(self, row: ZoneRow, at_us: int) -> list[RuleResult]:
        results: list[RuleResult] = []
        for name, visit in row.visits.items():
            if visit.due_us <= at_us:
                results += self._in_zone(self._alarm.fire(visit, at_us), row, name)
        self._settle(row)
        return results

    def _settle(self, row: ZoneRow) -> None:
        row.visits = {name: visit for name, visit in row.visits.items() if visit.state != OFF}
        row.due_us = min((visit.due_us for visit in row.visits.values()), default=NEVER)

    def _in_zone(self, results: list[RuleResult], row: ZoneRow, name: str) -> list[RuleResult]:
        """Give the results of a visit their zone, and the device's newest reading with the zone's attributes."""
        for result in results:
            assert row.newest is not None, "a visit begins with a reading"
            properties = {} if self.zones is None else self.zones.properties(name)
            added = {ZONE: name} | {_PROPERTY + key: value for key, value in properties.items()}
            reading = decode_attributes(row.newest.payload)
            own = {key: value for key, value in reading.items() if not key.startswith(_PROPERTY)}
            payload = msgspec.msgpack.encode(own | added)
            result.zone, result.arrival = name, msgspec.structs.replace(row.newest, payload=payload)
        return results

    def adopt(self, row: ZoneRow, shift: Callable[[ConditionRow], None], *, needs_proof: bool) -> None:
        """Evaluate the newest reading in a row of an earlier version of the rule, or of the zones (`carrying.py`).

        Args:
            shift: Adjusts a visit's times to the new rule.
            needs_proof: As in `ConditionRule.adopt`.
        """
        assert row.newest is not None, "a visit begins with a reading"
        former = row.visits = {name: visit for name, visit in row.visits.items() if name in (self.zones or ())}
        affected = list(self._affected(row, decode_attributes(row.newest.payload)))
        row.visits = {name: former.get(name) or ConditionRow() for name, _ in affected}
        for name, seen in affected:
            visit = row.visits[name]
            visit.time_us = row.time_us
            shift(visit)
            self._alarm.reconsider(visit, seen, needs_proof=needs_proof)
        self._settle(row)

    def postpone(self, row: ZoneRow, by_us: int) -> bool:
        postponed = [self._alarm.postpone(visit, by_us) for visit in row.visits.values()]
        self._settle(row)
        return any(postponed)

    def evidence_us(self, row: ZoneRow, time_of: Callable[[RuleInput], int]) -> int:
        return time_of(row.newest) if row.visits and row.newest is not None else -NEVER

    def is_urgent(self, row: ZoneRow | None, attributes: dict[str, Any]) -> bool:
        row = row or ZoneRow()
        return any(self._alarm.is_urgent(row.visits.get(name), seen) for name, seen in self._affected(row, attributes))

    def is_empty(self, row: ZoneRow) -> bool:
        return not row.visits

    def is_evictable(self, row: ZoneRow) -> bool:
        return not row.visits

    def describe(self, row: ZoneRow, now_us: int) -> str:
        visits = (f"in the zone {name!r}, {self._alarm.describe(visit, now_us)}" for name, visit in row.visits.items())
        return "; ".join(visits) or "its condition holds in no zone"

    def size(self, row: ZoneRow) -> int:
        return ROW_SIZE + size_of(row.newest) + VISIT_SIZE * len(row.visits)

    def current(self, row: ZoneRow) -> list[RuleResult]:
        results: list[RuleResult] = []
        for name, visit in row.visits.items():
            visit.time_us = row.time_us
            results += self._in_zone(self._alarm.current(visit), row, name)
        return results
