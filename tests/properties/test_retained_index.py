"""Checks indexed searches of retained publications against a scan, and that their work follows the matches."""

import random

import msgpack
import pytest

from cluster import FilterError, parse
from cluster.config import ValidSettings
from cluster.connection_point.retained import index, search
from cluster.connection_point.retained.search import RetainedSearch
from cluster.connection_point.retained.store import RetainedEntry, RetainedStore
from cluster.language.printer import literal_text, text_of
from cluster.mqtt.topics import filter_of_topics
from tests.support.cluster.invariants import check_retained_store

LEVELS = ("a", "b", "ab", "", "a_", "%", "$s")
VALUES = (0, 1, 1.0, True, -1, -2, 2**53 + 1, 2.0**53, "1", "a")


def draw_topic(rng, wildcards=()):
    return "/".join(rng.choice(LEVELS + wildcards) for _ in range(rng.choice((1, 2, 2, 3, 3, 4, 16, 17, 18))))


def draw_attributes(rng):
    attributes = {name: rng.choice((*VALUES, None)) for name in "uvwxyz" if rng.random() < 0.6}
    return attributes | rng.choice([{"topic": draw_topic(rng)}] * 8 + [{}, {"topic": 1}])


def draw_predicate(rng, topics):
    topic = rng.choice(topics)
    match rng.randrange(6):
        case 0 | 1:
            levels = [rng.choice((level, level, "+")) for level in topic.split("/")]
            cut = rng.randint(0, 2 * len(levels))
            pattern = "/".join(levels if cut > len(levels) else [*levels[:cut], "#"]) or "#"
            return f"topic matches {literal_text(pattern)}" if cut % 2 else text_of(filter_of_topics(pattern))
        case 2:
            start, end = sorted(rng.randint(0, len(topic)) for _ in range(2))
            parts = {"starts_with": topic[:end], "ends_with": topic[start:], "contains": topic[start:end]}
            operator = rng.choice(list(parts))
            return f"topic {operator} {literal_text(parts[operator])}"
        case 3:
            pattern = "".join(rng.choice((one, one, one, one, "%", "_")) for one in topic)
            return f"topic like {literal_text(rng.choice((pattern, pattern, '%/%', '%/%/%', '%/%/')))}"
        case 4:
            return f"topic in ({literal_text(topic)}, {literal_text(rng.choice(topics))}, 1)"
    return f"{rng.choice('uvwxyz')} in ({', '.join(map(literal_text, rng.sample(VALUES, rng.randint(1, 2))))})"


def draw_filter(rng, topics):
    while True:
        text = f"({draw_predicate(rng, topics)})"
        for _ in range(rng.randint(0, 2)):
            text += f" {rng.choice(('and', 'and', 'or', 'and not'))} ({draw_predicate(rng, topics)})"
        try:
            return parse(text)
        except FilterError:
            continue


def pages(store, filter, now_ms=0, most=5):
    """Return the ids of all matches, and the work of finding them."""
    found, work, after, ended = [], 0, None, False
    while not ended:
        page = RetainedSearch(filter.normal_form, after, most=most, most_bytes=1 << 20, most_looked_at=1000, cost=1)
        while not page.full:
            store.build_index(4 * most)
            work += page.step(store, now_ms, most)
        found += [(one.publisher, one.instance, one.sequence) for one in page.found]
        after, ended = page.after, page.ended
    return found, work


def add(store, key, attributes):
    assert store.add(key, RetainedEntry(0, None, None, True, msgpack.packb(attributes))) is None


@pytest.mark.full(after=1)
@pytest.mark.parametrize("seed", range(8))
def test_an_indexed_search_equals_a_scan(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(search, "SORTED_MAX", rng.choice((0, 3, 1000)))
    monkeypatch.setattr(index, "FEW", 2)
    monkeypatch.setattr(index, "UNION_MAX", 1000 if seed % 2 else 5)
    store, model = RetainedStore(ValidSettings(), lambda _: None), {}
    for turn in range(200):
        for _ in range(3 if turn else 60):
            key = (rng.choice("pq"), 0, rng.randrange(60))
            if key in model:
                assert store.remove(key)
                del model[key]
            else:
                model[key] = draw_attributes(rng)
                add(store, key, model[key])
        filter = draw_filter(rng, [one["topic"] for one in model.values() if type(one.get("topic")) is str])
        matching = sorted(key for key, attributes in model.items() if filter.matches(attributes))
        assert pages(store, filter, turn * 5000)[0] == matching, filter
        if turn % 20 == 0:
            check_retained_store(store)


@pytest.fixture(scope="module")
def town():
    store = RetainedStore(ValidSettings(), lambda _: None)
    topics = [f"home/d{number}/{name}" for number in range(1000) for name in ("state", "config", "power")]
    for number, topic in enumerate([*topics, "state/d7", "home/d7/state/raw/old"]):
        add(store, ("gateway", 0, number), {"topic": topic, "serial": number, "battery": number % 100})
    return store


@pytest.mark.parametrize(
    ("topics", "condition", "matches"),
    [
        ("home/d7/state", "true", 1),
        ("home/d7/none", "true", 0),
        ("home/d7/+", "true", 3),
        ("home/d7/#", "true", 4),
        ("+/d7/state", "true", 1),
        ("+/d7/#", "true", 5),
        ("+/+", "true", 1),
        ("+/+/+/+/#", "true", 1),
        ("+/state", "true", 0),
        ("state/#", "true", 1),
        ("kittiwake/#", "true", 0),
        ("home/d7/+", "battery > 21", 2),
        ("#", "topic starts_with 'home/d7/' or topic == 'state/d7'", 5),
        ("home/+/state", "topic starts_with 'home/d7/'", 1),
    ],
)
def test_a_search_evaluates_little_more_than_its_matches(town, topics, condition, matches):
    found, work = pages(town, parse(f"({text_of(filter_of_topics(topics))}) and ({condition})"), most=100)
    assert len(found) == matches
    assert work <= matches + 5


def test_the_pages_of_a_large_result_do_not_each_merge_all_candidates(town, monkeypatch):
    monkeypatch.setattr(index, "UNION_MAX", 500)
    found, work = pages(town, parse(text_of(filter_of_topics("+/state/#"))), most=10)
    assert len(found) == 1001
    assert work <= len(town)


def test_equality_on_another_attribute_scans_only_once(town):
    assert pages(town, parse("serial == 5"), most=100)[0] == [("gateway", 0, 5)]
    assert pages(town, parse("serial in (6, 7.0)"), most=100) == ([("gateway", 0, 6), ("gateway", 0, 7)], 2)
