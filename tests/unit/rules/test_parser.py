"""Tests of parsing rules from text and keyword arguments, including error positions and messages."""

import datetime
import inspect
import re
import typing
from types import SimpleNamespace
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from cluster.client import signatures
from cluster.client.signatures import SubscribeMethod
from cluster.errors import FilterError
from cluster.language import F
from cluster.language.limits import FilterLimits
from cluster.language.printer import text_of
from cluster.language.text import filter_and_rule
from cluster.rules import keywords
from cluster.rules.keywords import query_of
from cluster.rules.parsed import NEEDED, OPTIONS, RULES
from cluster.rules.parser import parse_rule


@pytest.mark.parametrize(
    ("text", "canonical"),
    [
        ("TOP 10 BY no2 DESC WITHIN 3600 DISTINCT station", "top 10 by no2 desc within 1h distinct station"),
        (
            "top 3 by 0.5 * no2 + (pm10 - -1) / 2 desc within 1h30m",
            "top 3 by 0.5 * no2 + (pm10 - -1) / 2 desc within 90m",
        ),
        ("top 3 by a - (b - c) asc within 90", "top 3 by a - (b - c) asc within 90s"),
        ("top 3 by distance(lat, lon, 40, -3.5) asc within 1d", "top 3 by distance(lat, lon, 40, -3.5) asc within 1d"),
        ("when (a > 1) and (b = 2 or c <> 3) per x", "when a > 1 and (b == 2 or c != 3) per x"),
        ("when not (a > 1 and b is null) per x", "when not (a > 1 and b is null) per x"),
        ("when (last(door) == true) is not true per x", "when (last(door) == true) is not true per x"),
        ("when last(door) not in ('a', 'b') per x", 'when last(door) not in ("a", "b") per x'),
        ("when a + b not between -1 and 2 per x", "when a + b not between -1 and 2 per x"),
        ("when exists a and near(lat, lon, 1, 2, 3) per x", "when exists a and near(lat, lon, 1, 2, 3) per x"),
        ("when count(10m) > 5 and count(a, 10m) > 5 per x", "when count(10m) > 5 and count(a, 10m) > 5 per x"),
        (
            "when true per `all`, publisher(), cell(lat, lon, 50)",
            "when true per `all`, publisher(), cell(lat, lon, 50)",
        ),
        ("when a > 1 silent 5m lasting 500ms per all", "when a > 1 lasting 500ms silent 5m per all"),
        ("every 10 latest `the bus` ordered", "every 10s latest `the bus` ordered"),
        ("at_most 1 within 2 at time late 1m", "at_most 1 within 2s at time late 1m"),
        ("show mean(a * 2) as twice, count(b) as b_count", "show mean(a * 2) as twice, count(b)"),
        ("silent 1m expect ('a', 1, true) per station", 'silent 1m expect ("a", 1, true) per station'),
    ],
)
def test_text_and_back(text: str, canonical: str) -> None:
    query = parse_rule(text)
    assert query.text == canonical
    assert parse_rule(canonical) == query


@pytest.mark.parametrize(
    ("text", "position", "reason"),
    [
        ("", 0, "expected one of when, silent"),
        ("best 3", 0, "expected one of when, silent"),
        ("top ten by a", 4, "expected a value, found 'ten'"),
        ("top 0 by a asc within 1h", 4, "1 or more"),
        ("top 1001 by a asc within 1h", 4, "1000 at most"),
        ("top 10 by a within 1h", 12, "'desc' for the highest, 'asc' for the lowest"),
        ("top 10 by a asc", 0, "'top' needs 'within'"),
        ("top 10 by a > 3 asc within 1h", 12, "expected a sort order"),
        ("when a > 1", 0, "'when' needs 'per'"),
        ("when a per x", 7, "expected an operator after 'a'"),
        ("when a > 1 per x lasting 32d", 25, "31 days at most"),
        ("when a > 1 per x lasting 1e308", 25, "31 days at most"),
        ("when a > 1 per x lasting 0", 25, "longer than 0"),
        ("top 3 by mean(a) desc within 1h", 0, "'by' ranks a reading by itself"),
        ("when a > 1 per x lasting long", 25, "needs a time"),
        ("when a > 1 per x per y", 17, "given twice"),
        ("when a > 1 per x within 1h", 17, "'when' takes no 'within'"),
        ("when a > 1 per x please", 17, "expected an option"),
        ("when a > $ limit per x", 9, "unexpected '$'"),
        ("when a > true per x", 9, "have no order"),
        ("when a + 'x' > 1 per x", 9, "arithmetic needs numbers"),
        ("when number(a) > 1 per x", 5, "use how_many"),
        ("when mean(last(a)) > 1 per x", 10, "cannot be nested"),
        ("when mean(a, b) > 1 per x", 13, "needs a time"),
        ("when a > 10m per x", 9, "only as a function argument"),
        ("when a > 'x per x", 9, "a string that doesn't end"),
        ("when (a > 1 per x", 12, "expected ')'"),
        ("only a > told(a)", 0, "needs 'per'"),
        ("show no2", 5, "expected one of mean"),
        ("show mean(a, 10m)", 5, "given once, as 'within'"),
        ("show mean(a + b)", 5, "needs a name"),
        ("show mean(a), mean(a)", 0, "two values named 'a_mean'"),
        ("show mean(a) within 10m every 3m", 0, "a multiple"),
        ("silent 1m expect box(1, 2, 3, 4) per x", 0, "needs 'per cell(...)'"),
        ("silent 1m expect box(9, 2, 3, 4) per cell(a, b, 99)", 17, "south <= north"),
        ("silent 1m expect box(0, 0, 9, 9) per cell(a, b, 100)", 0, "more than 10000 cells"),
        ("silent 1m expect ('a') per cell(a, b, 100)", 0, "one attribute"),
        ("when a > 1 expect ('a') per b", 0, "needs 'silent'"),
        ("every 10s late 1m", 0, "needs 'at'"),
        ("silent 1m per cell(lat, lon, 0)", 14, "1 to 1000000 metres"),
        ("show sum(a) every 1d timezone 'Europe/Madird'", 30, "unknown time zone 'Europe/Madird'"),
        ("show sum(a) every 1d timezone '../etc'", 30, "unknown time zone"),
        ("show sum(a) every 1d timezone 'Europe'", 30, "unknown time zone"),
        ("show sum(a) every 1d timezone UTC", 30, "a name in quotes"),
        ("show sum(a) every 5h timezone 'UTC'", 0, "hours that divide a day"),
        ("show sum(a) within 1d timezone 'UTC'", 0, "needs 'every'"),
        ("show sum(a) within 1 month", 0, "a fixed length"),
        ("show sum(a) within 10 readings every 5s", 0, "a multiple"),
        ("show sum(a) every 0 readings", 18, "a whole number of readings"),
        ("when sum(a, 2 months) > 1 per x", 12, "a fixed length"),
        ("at_most 1 within 10 readings", 0, "is a time"),
        ("top 1 by a asc within 1h latest k distinct k", 0, "choose one"),
        ("when last(a where last(b) > 1) > 1 per x", 10, "cannot be nested"),
        ("silent 1m per grid(lat, lon, 0)", 14, "not 'grid'()"),
    ],
)
def test_an_error_is_reported_with_its_position(text: str, position: int, reason: str) -> None:
    with pytest.raises(FilterError) as caught:
        parse_rule(text)
    assert reason in caught.value.reason
    assert caught.value.position == position


@pytest.mark.parametrize(
    ("text", "limit"),
    [
        ("when " + " and ".join(["a > 1"] * 65) + " per x", 64),
        ("when " + "(" * 17 + "a > 1" + ")" * 17 + " per x", 16),
        ("when " + "- " * 17 + "a > 1 per x", 16),
        ("only " + "+".join("a" * 300) + " > 1", 256),
        ("when " + " + ".join(f"last(a{n})" for n in range(17)) + " > 1 per x", 16),
        ("show " + ", ".join(f"mean(a{n})" for n in range(17)), 16),
        ("only a in (" + ", ".join("1" * 257) + ")", 256),
        ("only a > 1" + " " * 9000 + "and b > 1", 8192),
        ("every " + "9" * 400 + "s", 31 * 86_400),
    ],
)
def test_limits(text: str, limit: int) -> None:
    with pytest.raises(FilterError) as caught:
        parse_rule(text)
    assert caught.value.limit == limit


@pytest.mark.parametrize(
    ("text", "given"),
    [
        ("only a - previous(a) > 5 per k", {"only": "a-previous(a) > 5", "per": "k"}),
        ('only last(a where k == "x", 5m) > 1 per all', {"only": "last(a WHERE k = 'x', 300) > 1", "per": "all"}),
        ("only count(1 reading) > 0 per k", {"only": "count(1 readings) > 0", "per": "k"}),
        ("top 2 by a asc within 9 readings latest k", {"top": 2, "by": "a asc", "within": "9 readings", "latest": "k"}),
        ('every 7d timezone "UTC"', {"every": "1w", "timezone": ZoneInfo("UTC")}),
        (
            'show first(a), last(a), increase(a) within 12 months every 1 month timezone "Asia/Tokyo"',
            {"show": "first(a),last(a),increase(a)", "within": "1 year", "every": "1 month", "timezone": "Asia/Tokyo"},
        ),
    ],
)
def test_windows_and_periods_have_one_canonical_text(text, given) -> None:
    assert query_of(**given).text == text
    assert query_of(**given) == parse_rule(text)


@pytest.mark.parametrize(
    "word", ["previous", "first", "increase", "where", "readings", "month", "years", "timezone", "lifetime", "latest"]
)
def test_an_attribute_can_have_the_name_of_a_function_or_an_option(word) -> None:
    for text in (
        f"when {word} > 10 and last({word}) < mean({word} + 1, 10s) + count({word}) per {word}, k at {word}",
        f"show sum({word}) as {word} every 10s per {word}",
        f"top 3 by {word} desc within 10s distinct {word}",
    ):
        assert parse_rule(text).text == text


def test_keywords_take_what_people_have() -> None:
    minutes = datetime.timedelta(minutes=10)
    query = query_of(when=F.temp > 8, lasting=minutes, silent="1h 30m", expect=["a", "b"], per=["truck", "city"][:1])
    assert query.text == 'when temp > 8 lasting 10m silent 90m expect ("a", "b") per truck'
    assert query_of(show=["mean(no2)", "count()"], every="1h", per=None).text == "show mean(no2), count() every 1h"


@pytest.mark.parametrize(
    ("given", "reason"),
    [
        (
            {"when": "temp >", "per": "a"},
            "when: expected a value, found the end at position 6",
        ),
        ({"when": "temp > 8 lasting 5", "per": "a"}, "when: expected the end, found 'lasting' at position 9"),
        ({"when": "temp > 8", "top": 3}, "'when' and 'top' are rules of their own"),
        ({"per": "a"}, "'per' needs a rule"),
        ({"top": 3, "by": "a", "within": 3}, "by: expected a sort order"),
        ({"top": 2.5, "by": "a asc", "within": 3}, "top: "),
        ({"silent": "soon", "per": "a"}, "silent: 'soon' is not a duration"),
        ({"silent": None, "per": "a"}, "'per' needs a rule"),
        ({"every": 3, "distinct": ""}, "distinct: an attribute's name must not be empty"),
        ({"every": 3, "window": 5}, "unknown keyword 'window'"),
        ({"top": 3, "by": "a asc", "within": 3, "lasting": 3}, "'top' takes no 'lasting'"),
    ],
)
def test_keywords_that_make_no_sense(given: dict[str, Any], reason: str) -> None:
    with pytest.raises(FilterError) as caught:
        query_of(**given)
    assert reason in str(caught.value)


@pytest.mark.parametrize("rule", RULES)
def test_editors_know_what_goes_together(rule: str) -> None:
    """The keyword types allow the same combinations as query validation, and each has a `subscribe` overload."""
    name = "".join(word.capitalize() for word in rule.split("_")) + "Keywords"
    known = getattr(keywords, name)
    assert known.__required_keys__ == {rule, *NEEDED.get(rule, ())}
    common = ("ordered", "at", "late", "shared", "lifetime", "since", "before", "warm", "partial")
    assert set(known.__annotations__) == {rule, *OPTIONS[rule], *common}
    # A protocol has no implementation to pass, and the overloads are registered by name.
    method = SimpleNamespace(__module__=SubscribeMethod.__module__, __qualname__="SubscribeMethod.__call__")
    accepted = [one.__annotations__["options"] for one in typing.get_overloads(method)]
    (options,) = re.findall(rf"class (\w+)\(_Delivery, keywords.{name}\)", inspect.getsource(signatures))
    assert accepted.count(typing.Unpack[getattr(signatures, options)]) == 1


@pytest.mark.parametrize(
    ("text", "filter", "rule"),
    [
        ("no2 is number then top 1", "no2 is number", " top 1"),
        ("* then every 10m", "true", " every 10m"),
        ("true THEN every 10m", "true", " every 10m"),
        ("exists then then every 10m", "exists then", " every 10m"),
        ("then > 5", "then > 5", None),
        ("a == 'x then y'", 'a == "x then y"', None),
        ("*", "true", None),
    ],
)
def test_then_stands_behind_a_whole_filter(text: str, filter: str, rule: str | None) -> None:
    tree, begin = filter_and_rule(text)
    assert text_of(tree) == filter
    assert (None if begin is None else text[begin:]) == rule


def test_limits_of_the_filter_hold_for_what_is_behind_it() -> None:
    with pytest.raises(FilterError):
        parse_rule("only a > 1 and b > 1", FilterLimits(predicates=1))


def test_a_name_that_is_too_long_reports_the_limit_as_in_a_filter():
    with pytest.raises(FilterError) as caught:
        parse_rule("when a > 1 per " + "n" * 257)
    assert (caught.value.position, caught.value.limit) == (15, 256)
