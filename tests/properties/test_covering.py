"""Covering and the merged filter never claim more than the reference evaluator confirms."""

import random

import pytest

from cluster.interest.merged import CONJUNCTIONS_MAX, EVERYTHING, INPUT_MAX, merged_filter
from cluster.language import normal_matches, parse, tree_of_normal
from cluster.language.covering import covers, roots
from cluster.language.printer import text_of
from tests.support.rules.filters import filters, near_values
from tests.support.selection import seeds


@pytest.mark.parametrize(
    ("wide", "narrow"),
    [
        ("no2 > 40", "no2 > 50 and station == 28"),
        ("no2 >= 40", "no2 > 40"),
        ("exists no2", "no2 in (1, 2)"),
        ("no2 < 50 or no2 >= 50", "no2 is number"),
        ("(x < 5 and y < 9) or (x >= 5 and y < 8)", "x between 0 and 9 and y between 0 and 7"),
        ('topic starts_with "a/"', 'topic starts_with "a/b/" or topic == "a/c"'),
        ('name contains "b"', 'name ends_with "abc"'),
        ("near(lat, lon, 40.4, -3.7, 5000)", "near(lat, lon, 40.41, -3.7, 1000)"),
        ("near(lat, lon, 40.4, -3.7, 5000)", "within(lat, lon, 40.39, -3.71, 40.41, -3.69)"),
        ("within(lat, lon, 40, -4, 41, -3)", "near(lat, lon, 40.4, -3.7, 5000)"),
        ("(no2 > 40) is not true", "missing no2"),
        ("true", "no2 > 40"),
    ],
)
def test_a_wider_filter_covers_a_narrower_one_and_not_the_reverse(wide, narrow):
    assert covers(parse(wide).normal_form, parse(narrow).normal_form)
    assert wide.startswith("no2 < 50") or not covers(parse(narrow).normal_form, parse(wide).normal_form)


@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(1, 20))
def test_no_reading_matches_only_the_covered_filter(seed):
    rng, found, covered = random.Random(seed), filters(seed, 90, 2), 0
    for narrow in found:
        assert covers(narrow.normal_form, narrow.normal_form), narrow
        readings = [near_values(narrow.normal_form, rng) for _ in range(30)]
        readings = [one for one in readings if narrow.matches(one)]
        for wide in found:
            if wide is not narrow and covers(wide.normal_form, narrow.normal_form):
                covered += 1
                assert all(map(wide.matches, readings)), (wide, narrow)
    assert covered > 50


def test_roots_keep_one_of_equal_conjunctions():
    forms = [parse(text).normal_form[0] for text in ("a > 5", "a > 1", "b == 1", "a > 1", "a > 2 and b == 1")]
    assert roots(forms) == [forms[1], forms[2]]


def merged_text(announcement, texts):
    form = merged_filter(parse(announcement).normal_form, [parse(text).normal_form for text in texts])
    return "nothing" if not form else "true" if form == EVERYTHING else text_of(tree_of_normal(form))


def test_the_merged_filter_omits_what_is_announced_covered_or_impossible():
    station = "station == 28 and no2 between 0 and 400"
    assert merged_text(station, ["no2 > 40 and station == 28", "no2 > 90", "station == 4"]) == "no2 > 40"
    assert merged_text(station, ["station == 4", "no2 > 500"]) == "nothing"
    assert merged_text(station, ["no2 > 40", "no2 >= 0"]) == "true"


def test_many_filters_become_a_list_a_range_or_a_prefix():
    exact = parse(merged_text("true", [f"station == {number}" for number in range(0, 200, 2)]))
    assert [number for number in range(200) if exact.matches({"station": number})] == list(range(0, 200, 2))
    topics = parse(merged_text("true", [f'topic == "house/{number}/t"' for number in range(3000)]))
    assert topics.matches({"topic": "house/2999/t"})
    assert not topics.matches({"topic": "car/1/t"})
    assert merged_filter(EVERYTHING, [exact.normal_form[:1] * (INPUT_MAX + 1)]) == EVERYTHING


@pytest.mark.parametrize("count", [40, 400])
def test_hulls_do_not_bridge_two_cities(count):
    rng = random.Random(count)
    places = [(lat + rng.random() / 10, lon + rng.random() / 10) for lat, lon in [(40, -4), (45, 16)] * (count // 2)]
    merged = parse(merged_text("true", [f"no2 > 40 and near(lat, lon, {lat}, {lon}, 300)" for lat, lon in places]))
    assert all(merged.matches({"no2": 41, "lat": lat, "lon": lon}) for lat, lon in places)
    assert not merged.matches({"no2": 41, "lat": 43, "lon": 6})
    assert not merged.matches({"no2": 39, "lat": places[0][0], "lon": places[0][1]})


@pytest.mark.parametrize("seed", seeds(1, 20))
def test_the_merged_filter_withholds_nothing_that_is_wanted(seed):
    rng, wanted = random.Random(seed), 0
    found = [one for one in filters(seed, 400, 2) if all(len(atoms) > 1 for atoms in one.normal_form)]
    for announcement in filters(seed + 100, 40, 1):
        chosen = rng.choices(found, k=rng.choice((1, 3, 20, 150)))
        merged = merged_filter(announcement.normal_form, [one.normal_form for one in chosen])
        assert len(merged) <= CONJUNCTIONS_MAX
        for one in chosen * (1 + 100 // len(chosen)):
            reading = near_values(one.normal_form, rng)
            if announcement.matches(reading) and one.matches(reading):
                wanted += 1
                assert normal_matches(merged, reading), (announcement, one, reading)
    assert wanted > 50
