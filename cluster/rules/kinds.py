"""Chooses the implementation of a parsed rule, and the result types that describe its state."""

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
from cluster.rules.zone_alarm import ZoneRule


def states_of(parsed: ParsedRule) -> list[str]:
    """Return the result types that describe a key's state, such as "entered". Retiring the key withdraws each."""
    states = ["entered"] * (parsed.when is not None) + ["silent"] * (parsed.silent is not None)
    return states or ["report" if parsed.rule == "show" else "reading"]


def passes_readings(parsed: ParsedRule) -> bool:
    """Return whether the rule's results are the readings themselves, with their payloads."""
    return parsed.rule in ("at_most", "every", "only", "lifetime")


def rule_of(parsed: ParsedRule, limits: RuleLimits, context: Context) -> RuleType:
    """Return the object that evaluates this kind of rule."""
    if parsed.zone_test is not None:
        return ZoneRule(parsed, limits, context)
    if parsed.rule == "when":
        if parsed.silent is None:
            return ConditionRule(parsed, limits, context)
        return WatchedConditionRule(parsed, limits, context)
    if parsed.rule == "show":
        report_type = RunningReportRule if parsed.every is None else ReportRule
        return report_type(parsed, limits, context)
    rules: dict[str, type[RuleType]] = {
        "silent": SilenceRule,
        "top": TopRule,
        "at_most": QuotaRule,
        "every": PeriodRule,
        "only": OnlyRule,
    }
    return rules[parsed.rule](parsed, limits, context)  # type: ignore[call-arg]
