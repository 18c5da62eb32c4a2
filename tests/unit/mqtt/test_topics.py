"""Tests of MQTT topic filters: matching, translation to Kittiwake filters, and validation."""

import random

import pytest

from cluster.language.filter import Filter
from cluster.mqtt.reasons import ViolationError
from cluster.mqtt.topics import (
    check_topic_filter,
    filter_of_topics,
    is_topic,
    topic_matches,
    topic_of_client,
)

EXAMPLES = [  # most of them from section 4.7 of the standard
    ("sport/tennis/player1/#", "sport/tennis/player1", True),
    ("sport/tennis/player1/#", "sport/tennis/player1/ranking", True),
    ("sport/tennis/player1/#", "sport/tennis/player1/score/wimbledon", True),
    ("sport/#", "sport", True),
    ("#", "sport/tennis", True),
    ("sport/tennis/+", "sport/tennis/player1", True),
    ("sport/tennis/+", "sport/tennis/player1/ranking", False),
    ("sport/+", "sport", False),
    ("sport/+", "sport/", True),
    ("+/+", "/finance", True),
    ("/+", "/finance", True),
    ("+", "/finance", False),
    ("#", "$SYS/broker", False),
    ("+/monitor/Clients", "$SYS/monitor/Clients", False),
    ("$SYS/#", "$SYS/broker", True),
    ("$SYS/monitor/+", "$SYS/monitor/Clients", True),
    ("ACCOUNTS", "Accounts", False),
    ("a/+/#", "a", False),
    ("a/+/#", "a/b", True),
    ("a/+/#", "a/b/c", True),
    ("+/#", "a", True),
]


def found_by_filter(topic_filter: str, topic: str) -> bool:
    return Filter.from_tree(filter_of_topics(topic_filter)).matches({"topic": topic})


@pytest.mark.parametrize(("topic_filter", "topic", "matches"), EXAMPLES)
def test_examples(topic_filter: str, topic: str, matches: bool) -> None:
    assert topic_matches(topic_filter, topic) == matches
    assert found_by_filter(topic_filter, topic) == matches


@pytest.mark.full
def test_filters_of_our_language_match_what_topic_filters_match() -> None:
    rng = random.Random(1)
    hits = 0
    for _ in range(20_000):
        topic = "/".join(rng.choice(("a", "b", "", "$a")) for _ in range(rng.randint(1, 4)))
        levels = [rng.choice(("a", "b", "", "$a", "+", "+")) for _ in range(rng.randint(1, 4))]
        if rng.random() < 0.4:
            levels[-1] = "#"
        topic_filter = "/".join(levels)
        if not topic or not topic_filter:
            continue
        check_topic_filter(topic_filter)
        expected = topic_matches(topic_filter, topic)
        found = found_by_filter(topic_filter, topic)
        # For a filter such as `+/word/#`, the translated filter matches a superset of the topics.
        loose = levels[-1] == "#" and "+" in levels and levels[-2] != "+"
        assert found >= expected if loose or "+" in levels[:-2] else found == expected, (topic_filter, topic)
        hits += expected
    assert hits > 2000


def test_deep_topics() -> None:
    deep = "/".join(map(str, range(100)))
    for topic_filter in (deep, "0/+/2/#", "/".join("+" * 100), "+/" * 99 + "99"):
        assert found_by_filter(topic_filter, deep)


def test_what_means_something_in_a_pattern() -> None:
    assert found_by_filter("100%/+/a_b", "100%/x/a_b")
    assert not found_by_filter("100%/+/a_b", "1000/x/a_b")
    assert not found_by_filter("100%/+/a_b", "100%/x/acb")
    assert found_by_filter("a\\b/+", "a\\b/x")


@pytest.mark.parametrize(
    ("topic_filter", "finds"),
    [("#", True), ("+/#", True), ("+/+", True), ("kittiwake/lab", True), ("kittiwake/+", True), ("kittiwake/#", True),
     ("+", False), ("+/lab", False), ("air/#", False), ("kittiwake", False)],
)  # fmt: skip
def test_publications_without_a_topic(topic_filter: str, finds: bool) -> None:
    assert Filter.from_tree(filter_of_topics(topic_filter)).matches({"no2": 40}) == finds


@pytest.mark.parametrize(
    "wrong", ["", "sport/tennis#", "sport/tennis/#/ranking", "sport+", "+a/b", "a/b+/c", "##", "#/"]
)
def test_wildcards_in_the_wrong_place_are_refused(wrong: str) -> None:
    with pytest.raises(ViolationError):
        check_topic_filter(wrong)


@pytest.mark.parametrize("wrong", ["", "a/+", "#", "a\0", "a\n", "\ud800", "x" * 65_536, 7, None])
def test_what_is_no_topic(wrong: object) -> None:
    assert not is_topic(wrong)


@pytest.mark.parametrize(
    ("client_id", "topic"),
    [
        ("lab", "kittiwake/lab"),
        ("anna/roof", "kittiwake/anna/roof"),
        ("a+#%\n", "kittiwake/a%2B%23%25%0A"),
        ("é", "kittiwake/é"),
    ],
)
def test_every_client_has_a_topic(client_id: str, topic: str) -> None:
    assert topic_of_client(client_id) == topic
    assert is_topic(topic)
