"""Arithmetic, `lower`, `any` and `all`: one meaning in every form of a filter, and in rules."""

import random
import re
from functools import reduce
from typing import Any

import pytest

from cluster import F, FilterError, parse
from cluster.errors import CodecError
from cluster.language import as_filter, decode_normal, encode_normal, normal_matches, tree_of_normal
from cluster.language.context import bound
from cluster.language.cut_lists import CUT
from cluster.language.evaluate import evaluate
from cluster.language.limits import WIDEST_LIMITS, FilterLimits
from cluster.language.normal import OneOf
from cluster.language.printer import expression_text, text_of
from cluster.language.text import template_of_text, tree_of_text
from cluster.language.tree import TERM, attributes_of
from cluster.mqtt.packets import Properties
from cluster.mqtt.subscription_text import read_subscription
from cluster.rules.compiled import RowMemory
from cluster.rules.expression_parser import ExpressionParser
from cluster.rules.hints import subscription_hints
from cluster.rules.needs import ValueCheck
from cluster.rules.parser import parse_rule

VALUES = [0, 1, 2, -1, 1.5, 2.0, 2**53 + 1, 2.0**53, 2**64 - 1, 1e308, "on", "ON", "a/b", True, None]
NAMES = ["a", "any", "inf", "b-c", "l.0", "l.1", "l.x", "o.0.v", "o.2.v"]
CONTEXT: dict[str, Any] = {"n": -2, "s": "on"}


def random_number(rng: random.Random, seed: str) -> str:
    """Return an expression that contains `seed` once."""
    for _ in range(rng.randrange(3)):
        other = rng.choice(["a", "any", "`b-c`", "0", "0.0", "2", "-1.5", "$n", "(1 + $n)"])
        sign = rng.choice("+-*/")
        seed = rng.choice([f"abs({seed})", f"-({seed})", f"{seed} {sign} {other}", f"{other} {sign} ({seed})"])
    return seed


def random_comparison(rng: random.Random, subject: str) -> str:
    operator = rng.choice(["==", "!=", "<", "<=", ">", ">="])
    value, other = random_number(rng, subject), random_number(rng, rng.choice(["`a`", "`inf`", "1", "$n"]))
    test = rng.choice(["== $s", "not in ('on', 'x')", "like 'o_'", "not matches '+/b/#'", "< any", "== `a`"])
    return rng.choice(
        [
            f"{value} {operator} {other}",
            f"{other} {operator} {value}",
            f"{value} {rng.choice(['between 0 and 2', 'not between $n and 1', 'in (1, $n)'])}",
            f"{subject if 'l' in subject or '*' in subject else value} is {rng.choice(['null', 'not number'])}",
            f"lower({subject}) {test}",
        ]
    )


def random_text(rng: random.Random, levels: int) -> str:
    if not levels:
        return random_comparison(rng, rng.choice(["`a`", "`any`", "any(l)", "all(l)", "any(o.*.v)"]))
    one, other = random_text(rng, levels - 1), random_text(rng, 0)
    return rng.choice([f"not ({one})", f"({one}) is not true", f"({one}) and {other}", f"{one} or {other}"])


def random_reading(rng: random.Random) -> dict[str, object]:
    return {name: rng.choice(VALUES) for name in NAMES if rng.random() < 0.85}


def written_out(text: str) -> str:
    return text.replace("$n", "-2").replace("$s", "'on'")


@pytest.mark.parametrize("seed", range(3))
def test_every_form_of_a_filter_agrees_with_the_rule(seed: int) -> None:
    rng, results = random.Random(seed), set()
    for _ in range(60):
        text = f"{random_text(rng, rng.randrange(3))} or exists never"
        filter, node = parse(written_out(text)), ExpressionParser(text).condition()
        assert parse(filter.text) == as_filter(filter.to_json()) == filter, text
        assert ExpressionParser(expression_text(node)).condition() == node, text
        rule = RowMemory(limit=1, context=CONTEXT).compile(node)
        template = bound(template_of_text(text_of(template_of_text(text))), CONTEXT)
        form = decode_normal(encode_normal(filter.normal_form))
        shown = tree_of_text(text_of(tree_of_normal(form) or filter.tree), WIDEST_LIMITS)
        for _ in range(10):
            reading = random_reading(rng) | ({CUT: 1} if rng.random() < 0.2 else {})
            results.add(result := rule(reading, []))
            assert filter.evaluate(reading) is evaluate(template, reading) is result, (text, reading)
            assert normal_matches(form, reading) is bool(evaluate(shown, reading)) is bool(result), (text, reading)
    assert results == {True, False, None}


@pytest.mark.parametrize(("word", "joint"), [("any", " or "), ("all", " and ")])
def test_any_and_all_equal_the_comparison_written_for_each_element(word: str, joint: str) -> None:
    rng = random.Random(word)
    for _ in range(100):
        text = written_out(random_comparison(rng, f"{word}(l)"))
        each = tree_of_text(joint.join(text.replace(f"{word}(l)", f"`l.{at}`") for at in range(2)))
        reading = {"l.0": 1, "l.1": "On"} | random_reading(rng)
        assert parse(text).evaluate(reading) is evaluate(each, reading), (text, reading)


def test_filters_that_differ_in_a_constant_share_a_term() -> None:
    assert attributes_of(parse("t - s > 2").tree) == attributes_of(parse("1+2 < (t)-s").tree) == {TERM + "t - s"}
    assert parse("2 * 20 < no2") == parse("no2 > 40")
    assert parse("any(cells) < low - 1").attributes == {"cells.*", "low"}


def test_a_term_cannot_be_forged() -> None:
    filter, forged = parse("t - s > 2"), {TERM + "t - s": 5, "t - s": 5}
    assert filter.evaluate(forged) is None
    assert not normal_matches(filter.normal_form, forged)
    for spelling in (f"`{TERM}t - s` > 2", {"op": "exists", "attribute": TERM + "t - s"}):
        with pytest.raises(FilterError, match="null character"):
            as_filter(spelling)


@pytest.mark.parametrize("text", ["", "a", "a +", "any(a) + 1", "a + 1 b", "last(a)", "a > 1 or b > 1"])
def test_a_damaged_term_is_not_decoded(text: str) -> None:
    with pytest.raises(CodecError):
        decode_normal(encode_normal(((OneOf(TERM + text, (1,)),),)))


def test_functions_remain_attribute_names() -> None:
    assert as_filter((F.any > 1) & (F.abs.lower == "x")) == parse('any > 1 and abs.lower == "x"')
    assert as_filter(F.any(F.any).not_in([1]) | (F.a == F.b)) == parse("ANY(any) not in (1) or a == `b`")
    assert as_filter(1 - -F.a * 2 / F.b > 3 + F.c) == parse("1 - -a * 2 / b > 3 + c")


def test_operations_count_as_predicates_in_every_form() -> None:
    built = abs(F.a - F.b) > 5
    for spelling in (built, str(built), as_filter(built).to_json()):
        assert as_filter(spelling, FilterLimits(predicates=3)).cost.predicates == 3
        with pytest.raises(FilterError, match="functions count too"):
            as_filter(spelling, FilterLimits(predicates=2))


def test_huge_expressions_are_refused_before_recursion_fails() -> None:
    deep: Any = {"attribute": "a"}
    for _ in range(2000):
        deep = {"op": "abs", "of": deep}
    for spelling in ("a" + "+a" * 2000 + ">1", "-" * 2000 + "a>1", {"op": ">", "attribute": deep, "value": 1}):
        with pytest.raises(FilterError, match="more than 64"):
            as_filter(spelling, WIDEST_LIMITS)
    with pytest.raises(FilterError, match="more than 64"):
        as_filter(reduce(lambda total, _: total + 1, range(2000), F.a + 1) > 1)


def test_variables_inside_a_term() -> None:
    template = template_of_text("not abs(t - $target) > 2")
    assert evaluate(bound(template, {"target": 20}), {"t": 21})
    assert not evaluate(bound(template, {}), {"t": 21})
    with pytest.raises(FilterError, match=re.escape("arithmetic needs numbers ($target = 'x')")):
        bound(template, {"target": "x"})


@pytest.mark.parametrize("text", ["s != on", "lower(s) = on", "any(tags) == urgent", "id == dev-7", "topic == a/b"])
def test_forgotten_quotes_are_refused(text: str) -> None:
    with pytest.raises(FilterError, match="put strings in quotes"):
        parse(text)


@pytest.mark.parametrize("text", ["pm-10 > 5", "pm-10 == 'a'", "a < pm-10", "any(pm-10) > 5", "exists pm-10"])
def test_a_hyphen_after_a_name_is_refused(text: str) -> None:
    with pytest.raises(FilterError, match="write `pm-10`"):
        read_subscription(f"where/{text}/t", Properties())


def test_other_hyphens_are_accepted() -> None:
    assert parse("a-abs(b) > `c`-1") == parse("a - abs(b) > c - 1")
    assert parse_rule("when a-b > 1 per k") == parse_rule("when a - b > 1 per k")
    assert not subscription_hints("a - b < 1e-5 and `a-b` == 'c-d'")


def test_a_digit_may_touch_the_next_word_in_a_rule() -> None:
    assert parse_rule("when mean(a, 5readings) > 1per k") == parse_rule("when mean(a, 5 readings) > 1 per k")


def test_an_alarm_that_its_computed_filter_keeps_from_ending_gets_a_warning() -> None:
    assert "can never end" in subscription_hints("any(c) < 3 then when any(c) < 3 per k")[0]


def test_rules_use_lists_only_in_comparisons() -> None:
    for text in ("when mean(any(c), 1m) > 1 per k", "top 1 by any(c) desc within 1m"):
        with pytest.raises(FilterError, match="no single value"):
            parse_rule(text)
    check = ValueCheck(parse_rule("when any(c) < mean(v where any(t) == 'x', 1m) per k"), {})
    assert check.unusable({"c.0": 1}) is None
    assert check.unusable({"c.0": "x"}) == "c.*"
    assert not subscription_hints("true then when any(c) > 4 and any(c) < 3 per k")


@pytest.mark.parametrize(
    ("text", "meaning"),
    [
        ("where/a %2B b > c%2F2/t", 'topic == "t" and a + b > c / 2'),
        ("where/any(r.*.v) > 1/t", 'topic == "t" and any(r.*.v) > 1'),
        ("where/a > 4/2/t", 'topic == "2/t" and a > 4'),
        ("where/a > 1e+2/t", 'topic == "t" and a > 100.0'),
        ("t?battery-level>5", 'topic == "t" and `battery-level` > 5'),
        ("t?floor=1-2", 'topic == "t" and floor == "1-2"'),
        ("t?a in (- 1) and b>2", 'topic == "t" and `a in (- 1) and b` > 2'),
        ("t?a in (-1)", 'topic == "t" and a in (-1)'),
        ("t?room=kitchen", 'topic == "t" and room == "kitchen"'),
        ("t?a > b", 'topic == "t" and a > b'),
        ("t?(a - b > 2)", 'topic == "t" and a - b > 2'),
    ],
)
def test_expressions_in_mqtt_topics(text: str, meaning: str) -> None:
    found = read_subscription(text, Properties())
    assert (text_of(found.filter), found.warning) == (meaning, "")


@pytest.mark.parametrize("suffix", ["a in (- 1)", "a between - 1 and 2", "-" * 70, "a/" * 70, "a/" + "b" * 300])
def test_a_topic_with_signs_after_a_question_mark_stays_a_topic(suffix: str) -> None:
    assert read_subscription(f"t?{suffix}", Properties()).topic_filter == f"t?{suffix}"


def test_ambiguous_mqtt_topics_are_explained() -> None:
    assert "parentheses" in read_subscription("t?a - b > 2", Properties()).warning
    for text, escape in (("where/a + b > 2/t", "%2B"), ("where/a/b > 2/t", "%2F"), ("where/a > b / 2/t", "%2F")):
        with pytest.raises(FilterError, match=escape):
            read_subscription(text, Properties())


def test_an_alarm_can_end_on_a_missing_list() -> None:
    rule = "when any(faults) == 'hot' until (any(faults) == 'hot') is not true per k"
    assert not subscription_hints(f"true then {rule}")
    assert ValueCheck(parse_rule(rule), {}).unusable({"k": 1}) is None


def test_then_is_a_value_only_in_backticks() -> None:
    assert parse("x > `then`").text == "x > `then`"
    with pytest.raises(FilterError, match="expected a value before"):
        parse("x > then")


def test_an_attribute_in_place_of_a_literal_is_named_in_the_error() -> None:
    with pytest.raises(FilterError, match="not Attribute"):
        F.a.in_([F.b])
