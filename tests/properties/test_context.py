"""Random templates and contexts: binding equals writing the values out, and slack never loses a match."""

import math
import random

import pytest
from msgspec.structs import astuple

from cluster.errors import FilterError
from cluster.language import parse, tree
from cluster.language.context import bound, filled, names_in, open_predicates, widest
from cluster.language.evaluate import evaluate
from cluster.language.printer import expression_text, text_of
from cluster.language.slack import is_within_slack, with_slack
from cluster.language.text import template_of_text
from cluster.language.variables import ContextName
from cluster.rules.compiled import RowMemory
from cluster.rules.expression_parser import ExpressionParser
from tests.support.rules.filters import random_attributes, random_tree

UNKNOWN = tree.Comparison("no reading has this", "==", 0)
FIRST_VALUE = {tree.Comparison: 2, tree.Range: 1, tree.StringMatch: 2, tree.WithinBox: 2, tree.NearPoint: 2}


def with_names(node, rng, context):
    """Turn a filter tree into a template, and return it with the equivalent tree. Most names go into `context`."""

    def named(value):
        name = f"v{rng.getrandbits(40)}"
        if rng.random() < 0.8:
            context[name] = value
        return ContextName(name) if rng.random() < 0.5 else value

    def is_set(one):
        return not isinstance(one, ContextName) or one.name in context

    kind = type(node)
    if kind in (tree.And, tree.Or):
        pairs = [with_names(one, rng, context) for one in node.operands]
        return tuple(kind(tuple(pair[side] for pair in pairs)) for side in (0, 1))
    if kind in (tree.Not, tree.IsNotTrue):
        return tuple(map(kind, with_names(node.operand, rng, context)))
    if kind is tree.KindTest:
        return node, node
    if kind is tree.Membership:
        written = tuple(map(named, node.values))
        left = tuple(value for value, one in zip(node.values, written, strict=True) if is_set(one))
        return kind(node.attribute, written), kind(node.attribute, left) if left else UNKNOWN
    fields = [named(one) if at >= FIRST_VALUE[kind] else one for at, one in enumerate(astuple(node))]
    return kind(*fields), node if all(map(is_set, fields)) else UNKNOWN


@pytest.mark.full(after=1)
@pytest.mark.parametrize("seed", range(4))
def test_a_template_matches_what_its_values_written_out_do_in_filters_and_in_rules(seed):
    rng = random.Random(seed)
    for _ in range(150):
        context = {}
        made, meant = with_names(random_tree(rng, 3), rng, context)
        text = text_of(made)
        template = template_of_text(text)
        assert text_of(template) == text
        assert len(names_in(text)) == text.count("$v")
        rule = ExpressionParser(expression_text(ExpressionParser(text).condition())).condition()
        memory = RowMemory(rule, limit=1, context=context)
        holds = memory.compile(rule)
        exact, wide = bound(template, context), widest(template)
        for _ in range(15):
            reading = random_attributes(rng)
            expected = evaluate(meant, reading)
            assert bool(evaluate(exact, reading)) == bool(expected), (text, context, reading)
            assert evaluate(wide, reading) or not expected
            while (without := memory.without_lost_fixes(reading)) != reading:  # for a rule, they are null
                reading = without
            assert holds(reading, []) is evaluate(meant, reading), (text, context, reading)


@pytest.mark.full(after=3)
@pytest.mark.parametrize(
    "around", ["{}", "not {}", "({}) is not true", "not (not {}) is not true", "(not {}) is not true"]
)
@pytest.mark.parametrize("shape", ["near(lat, lon, $lat, $lon, $r)", "within(lat, lon, $lat, $lon, $north, $east)"])
def test_what_is_filed_matches_all_that_the_exact_filter_does(shape, around):
    rng = random.Random(1)
    template = template_of_text(around.format(shape))
    (one,) = open_predicates(template)

    def moved(lat, lon, by):
        return max(-90, min(90, lat + rng.uniform(-by, by))), (lon + rng.uniform(-by, by) + 180) % 360 - 180

    kept = 0
    for lat, lon in ((40, -3), (0, 179), (89, 0), (-90, -180)):
        filed = one.unknown
        for _ in range(60):
            (lat, lon), size = moved(lat, lon, 0.2), rng.choice((0, 0.9, 1, 1, 1, 1, 1.2))
            east = (lon + size + 180) % 360 - 180
            exact = one.bound({"lat": lat, "lon": lon, "r": size * 1e5, "north": min(90, lat + size), "east": east})
            if is_within_slack(exact, filed, widens=one.widens):
                kept += 1
            else:
                filed = with_slack(exact, widens=one.widens)
            narrow, wide = (filled(template, iter([part])) for part in (exact, filed))
            for _ in range(30):
                reading = dict(zip(("lat", "lon"), moved(lat, lon, 1.5), strict=True))
                assert evaluate(wide, reading) or not evaluate(narrow, reading), (exact, filed, reading)
    assert kept > 40


def test_a_random_walk_is_seldom_reindexed():
    rng = random.Random(1)
    lat = lon = filings = 0
    filed = tree.EVERYTHING
    for _ in range(5000):
        angle = rng.uniform(0, math.tau)
        lat, lon = lat + 50 / 111_195 * math.sin(angle), lon + 50 / 111_195 * math.cos(angle)
        exact = tree.near("lat", "lon", lat, lon, 500)
        if not is_within_slack(exact, filed, widens=True):
            filed, filings = with_slack(exact, widens=True), filings + 1
    assert 0.03 < filings / 5000 < 0.04


@pytest.mark.parametrize(
    ("read", "text", "position", "said"),
    [
        (parse, "a > $x", 4, "$x has no value here"),
        (template_of_text, "$x < 1", 0, "needs an attribute"),
        (template_of_text, "a > $1", 4, "as in $limit"),
        (template_of_text, "near($lat, $lon, 1, 2, 3)", 5, "an attribute's name, found $lat"),
        (template_of_text, "near(a, b, $lat, $lon, -1)", 0, "must not be negative"),
        (template_of_text, "a between true and $x", 10, "two numbers or two strings"),
    ],
)
def test_a_misplaced_name_is_refused_with_its_position(read, text, position, said):
    with pytest.raises(FilterError) as raised:
        read(text)
    assert said in raised.value.reason
    assert raised.value.position == position
