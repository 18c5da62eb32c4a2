"""Builds a rule from the keyword arguments of `subscribe()`.

Each rule has a TypedDict of its keywords, so that editors can complete them and type checkers reject invalid
combinations.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Required
from zoneinfo import ZoneInfo

from cluster.errors import FilterError
from cluster.helpers.duration import Duration, seconds_of
from cluster.language import tree
from cluster.language.builder import Expression
from cluster.language.replay_clauses import PastKeywords
from cluster.rules.durations import SECOND
from cluster.rules.expression_parser import COUNTED_UNITS, ExpressionParser, checked_duration
from cluster.rules.parsed import OPTIONS, RULES, ExpectedKeys, ParsedRule, checked
from cluster.rules.parser import CONDITIONS, COUNTS, NAMES, OPTION_WORDS, SPANS, TIMES, parse_option
from cluster.rules.spans import zone_named

Condition = str | Expression


class TimeKeywords(PastKeywords, total=False):
    """The keywords that every rule accepts."""

    ordered: bool
    """Buffer readings briefly, and process them in timestamp order across all publishers."""
    at: str
    """The attribute that holds the event time, in seconds since 1970."""
    late: Duration
    """How late a reading may arrive, in the event time of `at`. Without `at`, how long a report waits for gateways."""
    shared: bool
    """Share one state among all subscribers of this filter and rule. The state outlives their connections."""
    lifetime: Duration
    """End the subscription, or remove the condition, after this time. It can also be used without a rule."""


class WhenKeywords(TimeKeywords, total=False):
    """Keywords of the `when` rule, which notifies when a condition starts and ends for a key."""

    when: Required[Condition]
    """The condition starts once this has been true for `lasting`."""
    until: Condition
    """The condition ends once this has been true for `ended_for`. Defaults to `when` being false."""
    lasting: Duration
    ended_for: Duration
    silent: Duration
    """Also notify when a key has sent nothing for this long. `expect` adds keys that have never been seen."""
    expect: str | Iterable[tree.Scalar]
    per: Required[str | Sequence[str]]
    """The grouping key, such as "station". Each key has its own state."""


class SilentKeywords(TimeKeywords, total=False):
    """Keywords of the `silent` rule, which notifies when a key stops sending readings and when it resumes."""

    silent: Required[Duration]
    expect: str | Iterable[tree.Scalar]
    """Keys to watch even before their first reading, or "box(south, west, north, east)" for all grid cells in it."""
    per: Required[str | Sequence[str]]


class TopKeywords(TimeKeywords, total=False):
    """Keywords of the `top` rule, which delivers a reading when it enters the top N of the sliding window `within`."""

    top: Required[int]
    by: Required[str]
    """The ranking expression and direction: "no2 desc" for the highest values, "no2 asc" for the lowest."""
    within: Required[Duration]
    """The sliding window: a duration, or a count such as "100 readings"."""
    distinct: str
    """An attribute, such as "station". Only the best reading for each of its values is ranked."""
    latest: str
    """An attribute, such as "station". Only the newest reading for each of its values is ranked."""
    per: str | Sequence[str]


class AtMostKeywords(TimeKeywords, total=False):
    """Keywords of the `at_most` rule, which delivers only the first N readings per key in each period of `within`."""

    at_most: Required[int]
    within: Required[Duration]
    timezone: str | ZoneInfo
    per: str | Sequence[str]


class EveryKeywords(TimeKeywords, total=False):
    """Keywords of the `every` rule, which delivers readings in one batch per period, and `urgent` ones immediately."""

    every: Required[Duration]
    timezone: str | ZoneInfo
    latest: str
    """An attribute, such as "station". Each period delivers only the newest reading for each of its values."""
    urgent: Condition


class OnlyKeywords(TimeKeywords, total=False):
    """Keywords of the `only` rule, which filters readings by a condition that may depend on earlier readings."""

    only: Required[Condition]
    per: str | Sequence[str]


class ShowKeywords(TimeKeywords, total=False):
    """Keywords of the `show` rule, which delivers aggregates such as "mean(no2), count()" instead of readings."""

    show: Required[str | Sequence[str]]
    within: Duration
    """The time window to aggregate. Defaults to the reporting interval `every`, or without one to all readings."""
    every: Duration
    """The reporting interval, such as "1h", "1 month" or "100 readings". By default, each reading triggers a report."""
    timezone: str | ZoneInfo
    """The time zone in which days, weeks and months start, such as "Europe/Madrid". The default is UTC."""
    per: str | Sequence[str]


class AnyRuleKeywords(TimeKeywords, total=False):
    """The keywords of all rules combined, for `define`. The per-rule classes show the valid combinations."""

    when: Condition
    until: Condition
    lasting: Duration
    ended_for: Duration
    silent: Duration
    expect: str | Iterable[tree.Scalar]
    top: int
    by: str
    distinct: str
    at_most: int
    every: Duration
    latest: str
    urgent: Condition
    only: Condition
    show: str | Sequence[str]
    within: Duration
    timezone: str | ZoneInfo
    per: str | Sequence[str]


def query_of(**keywords: Any) -> ParsedRule:
    """Build and validate a rule from keyword arguments.

    Raises:
        FilterError: A keyword is invalid. The error names it, and its position is an offset into that keyword's text.
    """
    given = {name: value for name, value in keywords.items() if value is not None and value is not False}
    for name in given:
        if name not in RULES and name not in OPTION_WORDS:
            known = dict.fromkeys((*RULES, *OPTION_WORDS, *PastKeywords.__annotations__))
            raise FilterError(f"unknown keyword {name!r}, known are {', '.join(known)}")
    # `silent` and `every` are both rules and options, so choose the first rule that accepts the others as options.
    rules = [rule for rule in RULES if rule in given]
    rule = next((one for one in rules if all(other == one or other in OPTIONS[one] for other in rules)), None)
    if given.keys() == {"lifetime"}:
        rule = "lifetime"
    if rule is None:
        if rules:
            raise FilterError(f"{' and '.join(map(repr, rules))} are rules of their own: a subscription has one")
        raise FilterError(f"{', '.join(map(repr, given))} needs a rule: one of {', '.join(RULES)}")
    fields: dict[str, Any] = {"rule": rule}
    for name, value in given.items():
        try:
            _read(name, value, fields)
        except FilterError as error:
            raise FilterError(f"{name}: {error.reason}", position=error.position, limit=error.limit) from error
    return checked(ParsedRule(**fields))


def _read(name: str, value: Any, fields: dict[str, Any]) -> None:
    is_counted = name in SPANS and isinstance(value, str) and any(unit in value.lower() for unit in COUNTED_UNITS)
    if name == "timezone":
        fields[name] = zone_named(str(value)).key
    elif name in TIMES and not is_counted:
        try:
            seconds = seconds_of(value, name)
            fields[name] = checked_duration("it", round(min(seconds, 1e12) * SECOND))
        except (TypeError, ValueError) as error:
            raise FilterError(f"{value!r} is not a duration, such as 90 (seconds), '10m' or '1h 30m'") from error
    elif name in NAMES:
        fields[name] = tree.attribute_name(value)
    elif name == "expect" and not isinstance(value, str):
        fields[name] = ExpectedKeys(tree.member_of("key", value).values)
    else:
        if name in COUNTS:
            text = repr(value) if type(value) is int else "''"  # the parser rejects the string
        elif name in ("per", "show") and not isinstance(value, str):
            text = ", ".join(value)
        elif name in ("ordered", "shared"):
            text = ""  # these options take no argument
        else:
            text = str(value)
        parser = ExpressionParser(text)
        parse_option(parser, name, fields)
        if not parser.ended:
            raise parser.error("expected the end", found=True)


assert set(CONDITIONS) <= {*RULES, *OPTION_WORDS}
