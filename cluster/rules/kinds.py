"""Chooses the implementation of a parsed rule, and the result types that describe its state."""

from __future__ import annotations

from cluster.language.context import Context
from cluster.rules.condition import ConditionRule
from cluster.rules.only import OnlyRule
from cluster.rules.parsed import ParsedRule
from cluster.rules.periods import PeriodRule
from cluster.rules.quota import QuotaRule
from cluster.rules.report import ReportRule, RunningReportRule
from cluster.rules.rows import RuleLimits, RuleType
from cluster.rules.silence import SilenceRule, WatchedConditionRule
from cluster.rules.top import TopRule


def states_of(query: ParsedRule) -> list[str]:
    """Return the result types that describe a key's current state, such as "entered" or "silent".

    Retiring a key withdraws each of them.
    """
    states = ["entered"] * (query.when is not None) + ["silent"] * (query.silent is not None)
    return states or ["report" if query.rule == "show" else "reading"]


def rule_of(query: ParsedRule, limits: RuleLimits, context: Context) -> RuleType:
    """Return the object that evaluates this kind of rule."""
    if query.rule == "when":
        return (
            ConditionRule(query, limits, context)
            if query.silent is None
            else WatchedConditionRule(query, limits, context)
        )
    if query.rule == "show":
        return RunningReportRule(query, limits, context) if query.every is None else ReportRule(query, limits, context)
    rules: dict[str, type[RuleType]] = {
        "silent": SilenceRule,
        "top": TopRule,
        "at_most": QuotaRule,
        "every": PeriodRule,
        "only": OnlyRule,
    }
    return rules[query.rule](query, limits, context)  # type: ignore[call-arg]
