"""The reports that the destination has placed on this gateway, and what a reading adds to each of them.

A report is a rule that aggregates readings per key and period. The destination *places* it on a gateway to receive
partial aggregates (`summaries.py`) instead of every reading.
"""

from collections.abc import Sequence
from math import inf
from typing import Any, NamedTuple

import msgspec

from cluster.errors import FilterError
from cluster.language import normal_matches, parse
from cluster.language.context import NO_CONTEXT
from cluster.language.cut_lists import CUT, WHOLE_LISTS
from cluster.language.expression import is_path
from cluster.language.inputs import among, atom_inputs
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.normal import NormalForm
from cluster.payloads.reading_time import EDGE_TIME, ORIGIN_TIME, first_accepted_s
from cluster.rules.durations import SECOND
from cluster.rules.keys import Key, Per
from cluster.rules.needs import ValueCheck, key_needs, value_needs
from cluster.rules.parser import parse_rule
from cluster.rules.report import BY_TIME, ReportRule
from cluster.rules.rows import RuleLimits
from cluster.wire.frames import PlacedReport
from cluster.wire.origin import ORIGIN_CLUSTER
from cluster.wire.reserved import SUMMARY

REPORTS_MAX = 64
ATTRIBUTES_BYTES = 1024
"""The size limit for the attributes that a summary copies from its newest reading."""
NUMBER_MAX = 1e290
"""A sum of larger numbers could become infinite, which JSON cannot express."""
HOLD_MIN_US, HOLD_MAX_US = 300 * SECOND, 8 * 3600 * SECOND
"""The limits on how long a summary stays open. Between them, that is a third of the period, or `late` if less.

After an outage longer than the rule's `late`, the open summaries come too late. A short `late` must not risk hours.
"""
AHEAD_US = 60 * SECOND  # a reading that is dated further ahead is sent instead of summarised

Slot = tuple[str, Key, int]
"""Identifies an open summary: (the report's id, the key, the end of the period)."""


class Contribution(NamedTuple):
    """What one reading adds to one report."""

    report: RunningReport
    slot: Slot
    at_us: int  # when the first broker accepted the reading
    values: list[Any]  # its input to each aggregate
    attributes: dict[str, Any]  # those of its attributes that the summary must carry

    @property
    def fits(self) -> bool:
        """Whether a summary can hold it."""
        is_finite = all(abs(one) < NUMBER_MAX for one in self.values if type(one) is float)
        return is_finite and len(msgspec.msgpack.encode(self.attributes)) <= ATTRIBUTES_BYTES


class RunningReport:
    """One placed report. The constructor raises FilterError if this gateway cannot run its rule."""

    def __init__(self, placed: PlacedReport, form: NormalForm, permitted: NormalForm) -> None:
        parsed = parse_rule(placed.rule, WIDEST_LIMITS)
        if not parsed.waits_for_gateways:
            raise FilterError("it is not a report with 'late'")
        self.id, self.form, self.rule = placed.id, form, ReportRule(parsed, RuleLimits(), NO_CONTEXT)
        self.needs_order = any(one.aggregate.function in BY_TIME for one in parsed.show or ())
        third_us = parsed.every // 3 if isinstance(parsed.every, int) else HOLD_MAX_US
        self.hold_us = min(max(min(third_us, parsed.late or 0), HOLD_MIN_US), HOLD_MAX_US)
        self._per, self._values, self._permitted = parsed.per or Per(()), ValueCheck(parsed, NO_CONTEXT), permitted
        tested = {name for atoms in (*form, *permitted) for name in atom_inputs(*atoms)}
        self._names = {*tested, *key_needs(parsed), *value_needs(parsed), EDGE_TIME, ORIGIN_TIME, ORIGIN_CLUSTER}
        if any(map(is_path, self._names)):
            self._names |= {CUT, WHOLE_LISTS}
        if SUMMARY in self._names:
            raise FilterError(f"it uses the attribute {SUMMARY}, which a summary overwrites")

    def contribution(self, attributes: dict[str, Any], now_us: int) -> Contribution | None:
        """Return what a matching reading adds, or None if it must be sent, for the cluster to skip, refuse or date."""
        key, first_s = self._per.key(attributes, ""), first_accepted_s(attributes, inf)
        if key is None or first_s is None or first_s * SECOND > now_us + AHEAD_US:
            return None
        if self._values.unusable(attributes) is not None or not normal_matches(self._permitted, attributes):
            return None
        at_us, used = round(first_s * SECOND), {name: attributes[name] for name in among(self._names, attributes)}
        slot = self.id, key, self.rule.period_end(at_us)
        return Contribution(self, slot, at_us, self.rule.inputs(attributes), used)


class PlacedReports:
    """The parsed form of `InterestChanged.reports`.

    Attributes:
        wanted: The readings that any of the reports wants.
        unsummarised: The readings of those reports that this gateway cannot run. `problem` has a reason.
    """

    def __init__(self, reports: Sequence[PlacedReport] = (), publishes: str = "") -> None:
        self.ids = {one.id for one in reports}
        self.running: list[RunningReport] = []
        self.wanted: NormalForm = ()
        self.unsummarised: NormalForm = ()
        self.problem = ""
        permitted = None
        for one in reports:
            form: NormalForm = ((),)  # everything, in case the filter cannot be parsed
            try:
                form = parse(one.filter, WIDEST_LIMITS).normal_form
                if len(self.running) >= REPORTS_MAX:
                    raise FilterError(f"a gateway summarises for at most {REPORTS_MAX} reports")
                permitted = permitted or parse(publishes or "true", WIDEST_LIMITS).normal_form
                self.running.append(RunningReport(one, form, permitted))
            except FilterError as error:
                self.unsummarised += form
                self.problem = f"the report {one.rule[:100]!r} cannot run here: {error.reason}"
            self.wanted += form
