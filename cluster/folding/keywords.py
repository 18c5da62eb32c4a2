"""The same queries from Python keywords, as `subscribe()` takes them.

Each rule has a class of keywords here, so that editors complete what goes together, and type checkers refuse the rest.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Required, TypedDict, Unpack, overload

from cluster.duration import Duration, seconds_of
from cluster.errors import FilterError
from cluster.folding.expression_parser import ExpressionParser, checked_duration
from cluster.folding.lexer import SECOND
from cluster.folding.query import OPTIONS, RULES, ExpectedKeys, Query, checked
from cluster.folding.query_parser import CONDITIONS, COUNTS, NAMES, OPTION_WORDS, TIMES, parse_option
from cluster.language import tree

if TYPE_CHECKING:
    from cluster.language.builder import Expression

    Condition = str | Expression


class TimeKeywords(TypedDict, total=False):
    """What every rule takes.

    ordered: readings wait until all of that time have come, and are taken by time, whoever published them.
    at:      an attribute that holds a reading's own time, in seconds since 1970; late: how late one may come.
    shared:  all who subscribe to this filter and rule share one state, which outlives their connections.
    """

    ordered: bool
    at: str
    late: Duration
    shared: bool


class WhenKeywords(TimeKeywords, total=False):
    """Tell when a condition begins and ends, for each key.

    when:      it begins when this is true, for at least `lasting`.
    until:     it ends when this is true, for at least `ended_for`; left out, when `when` is false.
    silent:    besides, tell when nothing came for so long; expect: also of these, though nothing was ever heard.
    per:       what has a state of its own, such as "station".
    """

    when: Required[Condition]
    until: Condition
    lasting: Duration
    ended_for: Duration
    silent: Duration
    expect: str | Iterable[tree.Scalar]
    per: Required[str | Sequence[str]]


class SilentKeywords(TimeKeywords, total=False):
    """Tell when nothing came for so long, and when something comes again, for each key.

    expect: keys that are missed from the start, or "box(south, west, north, east)" for all cells in it.
    """

    silent: Required[Duration]
    expect: str | Iterable[tree.Scalar]
    per: Required[str | Sequence[str]]


class TopKeywords(TimeKeywords, total=False):
    """Give a reading when it becomes one of the first `top` of the time `within`.

    by:       what they are ranked by, and which come first: "no2 desc" the highest, "no2 asc" the lowest.
    distinct: an attribute; each of its values has one place, by its best reading.
    """

    top: Required[int]
    by: Required[str]
    within: Required[Duration]
    distinct: str
    per: str | Sequence[str]


class AtMostKeywords(TimeKeywords, total=False):
    """Give the first `at_most` readings of each key in each period of the length `within`."""

    at_most: Required[int]
    within: Required[Duration]
    per: str | Sequence[str]


class EveryKeywords(TimeKeywords, total=False):
    """Give what came once in each period, and at once what is urgent.

    latest: an attribute; of readings with the same value only the newest is given.
    """

    every: Required[Duration]
    latest: str
    urgent: Condition


class OnlyKeywords(TimeKeywords, total=False):
    """Give each reading for which a condition holds that may look back, as `abs(x - told(x)) >= 5`."""

    only: Required[Condition]
    per: str | Sequence[str]


class ShowKeywords(TimeKeywords, total=False):
    """Give aggregates, such as "mean(no2), count()", instead of readings.

    every:  once in each such period; left out, at each reading.
    within: of what came in this time; left out, of one period, or of everything.
    """

    show: Required[str | Sequence[str]]
    within: Duration
    every: Duration
    per: str | Sequence[str]


class AnyRuleKeywords(TimeKeywords, total=False):
    """The keywords of all rules, for `define`; the classes above say which go together."""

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
    per: str | Sequence[str]


@overload
def query_of(**keywords: Unpack[WhenKeywords]) -> Query: ...
@overload
def query_of(**keywords: Unpack[SilentKeywords]) -> Query: ...
@overload
def query_of(**keywords: Unpack[TopKeywords]) -> Query: ...
@overload
def query_of(**keywords: Unpack[AtMostKeywords]) -> Query: ...
@overload
def query_of(**keywords: Unpack[ShowKeywords]) -> Query: ...
@overload
def query_of(**keywords: Unpack[EveryKeywords]) -> Query: ...
@overload
def query_of(**keywords: Unpack[OnlyKeywords]) -> Query: ...
def query_of(**keywords: Any) -> Query:
    """Return the query of these keywords.

    Raises: FilterError that names the keyword; its position is within that keyword's text.
    """
    given = {name: value for name, value in keywords.items() if value is not None and value is not False}
    for name in given:
        if name not in RULES and name not in OPTION_WORDS:
            raise FilterError(
                f"unknown keyword {name!r}, known are {', '.join(dict.fromkeys((*RULES, *OPTION_WORDS)))}"
            )
    # `silent` is an option of `when`, `every` one of `show`: the first rule that takes all the others is meant.
    rules = [rule for rule in RULES if rule in given]
    rule = next((one for one in rules if all(other == one or other in OPTIONS[one] for other in rules)), None)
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
    return checked(Query(**fields))


def _read(name: str, value: Any, fields: dict[str, Any]) -> None:
    """Read the value of a keyword into the fields of a Query."""
    if name in TIMES:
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
            text = repr(value) if type(value) is int else "''"
        elif name in ("per", "show") and not isinstance(value, str):
            text = ", ".join(value)
        elif name in ("ordered", "shared"):
            text = ""
        else:
            text = str(value)
        parser = ExpressionParser(text)
        parse_option(parser, name, fields)
        if not parser.ended:
            raise parser.error("expected the end", found=True)


assert set(CONDITIONS) <= {*RULES, *OPTION_WORDS}
