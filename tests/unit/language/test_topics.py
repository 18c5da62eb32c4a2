"""`matches`: the evaluator, the normal form, the index, the output's readers and roles agree with MQTT."""

from itertools import product

import pytest

from cluster.errors import FilterError
from cluster.index import DecodedBatch, Index
from cluster.interest.merged import EVERYTHING, merged_filter
from cluster.language import F, Filter, as_filter, decode_normal, encode_normal, normal_matches, parse, tree_of_normal
from cluster.language.covering import covers
from cluster.language.evaluate import evaluate
from cluster.output.evaluate import true_rows
from cluster.output.rows import Row, table_of
from cluster.rules.subscription import read_subscription
from cluster.users.template import filled, tree_of

TOPICS = ["/".join(levels) for count in range(1, 6) for levels in product(("a", "b", ""), repeat=count)]
TOPICS += ["$SYS/a", "$SYS/a/b", "a%/b", "a_/b", "ax/b"]
PATTERNS = ["/".join((*head, last)) for count in range(4) for head in product("ab+", repeat=count) for last in "a+#"]
PATTERNS += ["$SYS/+", "$SYS/#", "/#", "+//#", "a%/+", "a_/+"]
READINGS = [{"topic": topic} for topic in TOPICS] + [{}, {"topic": 1}]


def model(pattern, topic):
    if type(topic) is not str:
        return None
    wanted, levels = pattern.split("/"), topic.split("/")
    if wanted[-1] == "#":
        wanted, levels = wanted[:-1], levels[: len(wanted) - 1]
    fits = len(wanted) == len(levels) and all(one in ("+", level) for one, level in zip(wanted, levels, strict=True))
    return fits and not (topic[:1] == "$" and pattern[0] in "+#")


@pytest.mark.full
@pytest.mark.parametrize(
    ("form", "outcomes"), [("{}", {True}), ("not {}", {False}), ("({}) is not true", {False, None})]
)
def test_every_evaluator_agrees_with_mqtt(form, outcomes):
    index, expected = Index(), set()
    (rows,) = table_of(0, [Row(0, 0, "p", 0, 0, None, 0, 0, one, [], []) for one in READINGS]).to_batches()
    for number, pattern in enumerate(PATTERNS):
        filter = parse(form.format(f'topic matches "{pattern}"'))
        normal = decode_normal(encode_normal(filter.normal_form))
        wanted = [model(pattern, one.get("topic")) in outcomes for one in READINGS]
        assert [filter.matches(one) for one in READINGS] == wanted, pattern
        assert [normal_matches(normal, one) for one in READINGS] == wanted, pattern
        assert true_rows(tree_of_normal(normal), rows).tolist() == wanted, pattern
        index.add(number, normal, 1)
        expected |= {(place, number) for place, holds in enumerate(wanted) if holds}
    hits = index.match(DecodedBatch.of(READINGS))
    assert set(zip(hits.publication.tolist(), hits.ids().tolist(), strict=True)) == expected


def test_all_spellings_are_one_filter_and_matches_is_still_a_name():
    filter = parse("topic NOT Matches 'a/+/b'")
    assert filter.text == 'topic not matches "a/+/b"'
    assert filter == as_filter(~F.topic.matches_topic("a/+/b")) == Filter.from_json(filter.to_json())
    assert "it matches that" in str(filter.explain({"topic": "a/x/b"}))
    assert parse("matches matches 'a/#'").matches({"matches": "a/b"})
    assert as_filter(F.game.matches > 1).text == "game.matches > 1"
    rule = 'when matches > 1 and last(topic) not matches "a/#" per matches'
    assert read_subscription(f"true then {rule}")[1].text == rule


@pytest.mark.parametrize(
    "text", ["sensors/#", " '+/temp' ", "#", "a/b", "a/+/b then when t > 1 per k", "a/# and t > 1"]
)
def test_a_bare_topic_filter_shows_the_right_form(text):
    pattern = text.split()[0].strip("'")
    with pytest.raises(FilterError) as caught:
        parse(read_subscription(text)[0])
    assert caught.value.reason.endswith(f'write: topic matches "{pattern}"')


@pytest.mark.parametrize("pattern", ["", "a/#/b", "a+", "a#"])
def test_an_invalid_pattern_is_refused(pattern):
    with pytest.raises(FilterError, match="topic filter"):
        parse(f"topic matches '{pattern}'")


@pytest.mark.parametrize(("site", "allowed"), [("s", ["s/t"]), ("+", []), ("#", [])])
def test_a_placeholder_cannot_become_a_wildcard(site, allowed):
    def permitted(text):
        role = filled(tree_of(text), "ana", "", {"site": site})
        return [topic for topic in ("s/t", "x/t") if evaluate(role, {"topic": topic})]

    assert permitted("topic matches '{user.site}/+'") == allowed
    assert permitted("topic not matches '{user.site}/+'") == (["x/t"] if allowed else [])


def test_a_pattern_is_not_compared_like_a_substring():
    assert not covers(parse("topic contains '+'").normal_form, parse("topic matches 'a/+/b/#'").normal_form)


def test_a_released_edge_can_parse_the_interest():
    form = merged_filter(EVERYTHING, [parse("topic matches 'a/+/b/#'").normal_form])
    assert b"matches" not in encode_normal(form)
    assert normal_matches(form, {"topic": "a/x/b/c"})
    assert not normal_matches(form, {"topic": "a/x/c"})
