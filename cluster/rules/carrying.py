"""Carries the state of an alarm rule (`when`, `silent`) over to an edited version of the rule.

Each key keeps its times, and its newest reading is evaluated again. The results of an edit are the difference between
the active alarms before and after it, so an alarm that still holds emits nothing and keeps its `since`.
"""

from collections.abc import Callable
from typing import Any

from cluster.language.context import NO_CONTEXT
from cluster.rules.condition import ENDING, PENDING, ConditionRow, ConditionRule
from cluster.rules.keys import Key, bucket_bit
from cluster.rules.needs import value_needs
from cluster.rules.parsed import ParsedRule
from cluster.rules.rows import RuleInput, RuleResult, decode_attributes
from cluster.rules.running import RunningRule
from cluster.rules.silence import SILENT, WATCHED, SilenceRow, WatchedRow
from cluster.rules.table import AnyRow
from cluster.rules.zone_alarm import ZoneRow, ZoneRule
from cluster.wire.results import NOTE_ATTRIBUTE, SEVERITY_NOTE


def can_carry(old: ParsedRule, new: ParsedRule) -> bool:
    """Return whether both rules are alarms without a lifetime that have the same keys and the same source of time."""
    are_alarms = all(one.rule in ("when", "silent") and one.lifetime is None for one in (old, new))
    return are_alarms and (old.per, old.at, old.zone_test is None) == (new.per, new.at, new.zone_test is None)


class CarriedState:
    """The state of a running rule, converted for the rule `parsed`. The running rule must be closed afterwards.

    Args:
        admits: The new filter, if it has changed. A key whose newest reading fails it is dropped.
        keeps_history: False if a key's earlier readings may fail the new filter although its newest one passes.
        zones: The packed zones of the new rule. A device keeps its state in each zone whose name remains.
    """

    def __init__(
        self,
        former: RunningRule,
        parsed: ParsedRule,
        now_us: int,
        admits: Callable[[dict[str, Any]], bool | None] | None,
        *,
        keeps_history: bool,
        zones: bytes = b"",
    ) -> None:
        self._old, self._new, self._now_us = former.parsed, parsed, now_us
        self._admits, self._keeps_history = admits, keeps_history
        self._old_when = None if self._old.when is None else ConditionRule(self._old, former.limits, NO_CONTEXT)
        self._new_when = None if parsed.when is None else ConditionRule(parsed, former.limits, NO_CONTEXT)
        self._reads_other_values = value_needs(former.parsed) != value_needs(parsed)
        self._former_alarms = _active_alarms(former)
        state = self._state = former.head()  # the saved state without the keys' state (rows), which is added below
        fresh = RunningRule(parsed, now_us - state.skew_us, former.limits, zones=zones)  # with the keys of `expect`
        self._new_rule = fresh.table.rule
        state.query, state.timelines = parsed.text, dict(former.timelines)
        state.waiting = [(at_us, reading) for at_us, reading in former.waiting() if self._is_admitted(reading)]
        state.clocks = dict(former.clocks)
        for key, row in former.rows.items():
            carried = self._convert_row(row, former.time_of_key(key, now_us), is_expected=key in fresh.rows)
            # A row whose alarm has ended stays until the key's next reading, so that undoing the edit restores the
            # alarm. A rule that reads other attributes may skip that reading, and its row would become stale.
            if carried is not None and not (self._reads_other_values and fresh.table.rule.is_empty(carried)):
                state.rows[key] = carried
        self._add_expected_keys(former, fresh)

    def _add_expected_keys(self, former: RunningRule, fresh: RunningRule) -> None:
        state = self._state
        retired = set(former.parsed.expected_keys()) - former.rows.keys()  # expected keys whose rows were removed
        for key, row in fresh.rows.items():
            is_own = former.buckets is None or former.buckets & bucket_bit(key)  # a divided rule has only some keys
            if is_own and key not in state.rows and key not in retired:
                state.rows[key] = row
                state.timelines.pop(key, None)
                if key in fresh.clocks:
                    state.clocks[key] = fresh.clocks[key]

    def load(self, rule: RunningRule, *, note: str, restates: str) -> tuple[list[RuleResult], list[RuleResult]]:
        """Load the state into the new rule, and return the ends and the starts of alarms, numbered in that order.

        Args:
            note: The reason that is given in the end of an alarm that no longer holds.
            restates: Unless empty, the other alarms end too, with this reason, and start again.
        """
        rule.resume(self._state, {})
        before, after, now_us = self._former_alarms, _active_alarms(rule), self._now_us
        notes = {name: restates if name in after else note for name in before}
        ends = [_end_of(one, notes[name], now_us) for name, one in before.items() if notes[name]]
        if restates == SEVERITY_NOTE:
            after |= {name: _restated(one) for name, one in after.items() if name in before}
        starts = [one for name, one in after.items() if restates or name not in before]
        _number(rule, ends + starts, now_us)
        return ends, starts

    def _is_admitted(self, arrival: RuleInput) -> bool:
        return self._admits is None or bool(self._admits(decode_attributes(arrival.payload)))

    def _convert_row(self, row: AnyRow, now_us: int, *, is_expected: bool) -> AnyRow | None:
        """Convert a key's row, or return None to drop the key. `now_us` is on the key's timeline."""
        if isinstance(row, ZoneRow):
            return self._convert_visits(row)
        # An edit may add or remove `when` or `silent`, so build the state of both, and keep what the new rule needs.
        if isinstance(row, WatchedRow):
            condition, silence = row.condition, row.silence
        elif isinstance(row, SilenceRow):
            condition, silence = ConditionRow(newest=row.newest), row
        else:
            assert isinstance(row, ConditionRow), "only alarms are carried"
            condition, silence = row, SilenceRow(due_us=row.time_us, heard_us=row.time_us, newest=row.newest)
        readings = {one for one in (condition.newest, silence.newest) if one is not None}
        # A key without any reading stays only if the new rule lists it in `expect`.
        if not (all(map(self._is_admitted, readings)) if readings else is_expected):
            return None
        condition.time_us = silence.time_us = row.time_us
        if self._new_when is not None:
            self._convert_condition(self._new_when, condition)
        if self._new.silent is None:
            return condition
        silence.is_expected = is_expected
        longer_us = self._new.silent - (self._old.silent or 0)
        if silence.state == WATCHED:
            silence.due_us += longer_us  # a shift keeps the allowance for outages
        elif silence.state == SILENT and longer_us > 0 and silence.heard_us + self._new.silent > now_us:
            silence.become_watched(silence.heard_us + self._new.silent)  # the silence is too short for the new limit
        if self._new_when is None:
            return silence
        return WatchedRow(row.time_us, min(condition.due_us, silence.due_us), condition=condition, silence=silence)

    def _convert_visits(self, row: ZoneRow) -> ZoneRow | None:
        assert isinstance(self._new_rule, ZoneRule), "both rules have zones, or neither"
        if row.newest is None or not self._is_admitted(row.newest):
            return None
        self._new_rule.adopt(row, self._shift_times, needs_proof=self._reads_other_values or not self._keeps_history)
        return row

    def _shift_times(self, row: ConditionRow) -> None:
        old, new = self._old, self._new
        if row.state == PENDING:
            row.report_us += (new.lasting or 0) - (old.lasting or 0)
        elif row.state == ENDING:
            row.report_us += (new.ended_for or 0) - (old.ended_for or 0)
        if not self._keeps_history:
            row.since_us = row.time_us

    def _convert_condition(self, rule: ConditionRule, row: ConditionRow) -> None:
        self._shift_times(row)
        if self._keeps_history:
            rule.adopt(row, self._old_when, needs_proof=self._reads_other_values)
        else:
            rule.adopt(row, None, needs_proof=True)


def restate_alarms(rule: RunningRule, now_us: int) -> tuple[list[RuleResult], list[RuleResult]]:
    """Return an end and a new start for each active alarm at a change of severity, numbered in that order."""
    active = [*_active_alarms(rule).values()] if rule.parsed.rule in ("when", "silent") else []
    ends, starts = [_end_of(one, SEVERITY_NOTE, now_us) for one in active], [*map(_restated, active)]
    _number(rule, ends + starts, now_us)
    return ends, starts


def _number(rule: RunningRule, results: list[RuleResult], now_us: int) -> None:
    for one in results:
        rule.emitted += 1
        one.number, one.at_us = rule.emitted, now_us


def _end_of(alarm: RuleResult, note: str, now_us: int) -> RuleResult:
    # A silence ends with "retired", because "back" would claim that the device has reported.
    what, added = ("left", {}) if alarm.what == "entered" else ("retired", {"state": "silent"})
    added[NOTE_ATTRIBUTE] = note
    return RuleResult(what, now_us, key=alarm.key, since_us=now_us, values=_values(alarm, added))


def _restated(alarm: RuleResult) -> RuleResult:
    values = _values(alarm, {NOTE_ATTRIBUTE: SEVERITY_NOTE})
    return RuleResult(alarm.what, alarm.at_us, key=alarm.key, since_us=alarm.since_us, values=values)


def _values(alarm: RuleResult, added: dict[str, str]) -> dict[str, object]:
    attributes = (alarm.values or {}) if alarm.arrival is None else decode_attributes(alarm.arrival.payload)
    # The added attributes come first, because the limit of a publication cuts off the last ones.
    return {**added, **attributes, **added}


def _active_alarms(rule: RunningRule) -> dict[tuple[Key | None, str], RuleResult]:
    emitted = rule.emitted
    alarms = {(one.key, one.what): one for one in rule.current()}
    rule.emitted = emitted  # `current` has numbered these results, but they are not sent
    return alarms
