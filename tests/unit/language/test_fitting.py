"""Tests of checking whether a filter can match recently seen attributes, and of the hints when it cannot."""

import random
from difflib import SequenceMatcher
from typing import Any
from unittest.mock import patch

import pytest

from cluster.errors import FilterError
from cluster.language import Filter, Seen, fit_of, parse
from cluster.language.fitting import COMPARED, MAX_NAMES, name_like
from tests.support.rules.filters import random_attributes, random_tree

CITY = [{"station": "Retiro", "no2": float(n), "lat": 40.4, "valid": True} for n in range(410)]
TEXT = [{"station": "Retiro", "no2": "41,5"} for _ in range(1410)]


def seen_of(readings: list[dict[str, Any]]) -> Seen:
    seen = Seen()
    for attributes in readings:
        seen.add(attributes)
    return seen


@pytest.mark.parametrize(
    ("filter", "readings", "possible", "told"),
    [
        ("no2 > 4000", CITY, True, ""),
        ("n02 > 40", CITY, False, "of 410 readings none has n02. Did you mean no2?"),
        ("NO2 > 40 and lat > 1", CITY, False, "of 410 readings none has NO2. Did you mean no2?"),
        ("`a b` > 1", [{"a\xa0b": 2}], False, "the only reading has no `a b`. Did you mean `a<U+00A0>b`?"),
        ("ozone > 40", CITY, False, "of 410 readings none has ozone"),
        ("`o 3` > 40", CITY[:1], False, "the only reading has no `o 3`"),
        ("no2 > 40", TEXT, False, "no2 is text in all of 1,410 readings, and the filter asks for a number"),
        (
            "no2 > 40",
            [*TEXT, {"station": "x"}],
            False,
            "no2 is text in all 1,410 readings with it, and the filter asks for a number",
        ),
        ("missing no2", CITY, False, "all of 410 readings have no2, and the filter asks for those without it"),
        ("exists n02", CITY, False, "of 410 readings none has n02. Did you mean no2?"),
        ("n02 > 40 or no2 > 40", CITY, True, "of 410 readings none has n02. Did you mean no2?"),
        ("(no2 > 40) is not true", CITY, True, ""),
        ("(n02 > 40) is not true", CITY, True, ""),
        ("near(lat, long, 40, -3, 100)", CITY, False, "of 410 readings none has long"),
        ("valid == 1", CITY, False, "valid is true or false in all of 410 readings, and the filter asks for a number"),
        (
            "station in (1, 2)",
            CITY,
            False,
            "station is text in all of 410 readings, and the filter asks for a number",
        ),
        ("no2 > 40", [], True, ""),
    ],
)
def test_the_explanation_of_whether_a_filter_can_match(
    filter: str, readings: list[dict[str, Any]], possible: bool, told: str
) -> None:
    fit = fit_of(parse(filter), seen_of(readings))
    assert (fit.possible, str(fit)) == (possible, told)


@pytest.mark.parametrize(
    ("name", "meant"),
    [("n02", "no2"), ("N_O2", "no2"), ("statoin", "station"), ("pm25", "pm2.5"), ("temp", ""), ("senal", "señal")],
)
def test_names_that_may_be_meant(name: str, meant: str) -> None:
    assert name_like(name, ["lat", "no2", "station", "pm2.5", "señal"]) == meant


def test_few_of_many_names_are_compared_letter_by_letter() -> None:
    names = [f"hall.{n:03d}.temperature" for n in range(MAX_NAMES)]
    with patch("difflib.SequenceMatcher.ratio", autospec=True, side_effect=SequenceMatcher.ratio) as ratio:
        assert name_like("hall.417.temprature", names) == "hall.417.temperature"
    assert ratio.call_count <= 2 * COMPARED


@pytest.mark.full
def test_what_matches_always_fits() -> None:
    rng = random.Random(18)
    matched = 0
    for _ in range(2000):
        attributes = random_attributes(rng)
        try:
            filter = Filter.from_tree(random_tree(rng, 2))
        except FilterError:
            continue  # the filter is unsatisfiable
        if filter.matches(attributes):
            matched += 1
            assert fit_of(filter, seen_of([attributes, random_attributes(rng)])).possible, (filter, attributes)
    assert matched > 200


def test_many_names_are_not_counted_and_nothing_is_called_absent() -> None:
    seen = seen_of([{f"name{n}": 1.0} for n in range(MAX_NAMES + 1)])
    assert len(seen.names) == MAX_NAMES
    assert fit_of(parse("other > 1"), seen).possible
    assert not fit_of(parse('name1 == "x"'), seen).possible


def test_joining_gives_the_same_result_as_recording_together() -> None:
    seen = seen_of(CITY)
    seen.join(seen_of(TEXT))
    assert seen == seen_of(CITY + TEXT)


@pytest.mark.parametrize(("name", "advice"), [("tags", "tags"), ("rx.id", "rx.*.id"), ("rx", "rx.*.id")])
def test_a_list_that_is_tested_as_one_value_is_pointed_to_any(name: str, advice: str) -> None:
    seen = Seen()
    seen.add({"tags.0": "urgent", "rx.0.id": "a"})
    assert str(fit_of(parse(f'{name} contains "urgent"'), seen)).endswith(f"write any({advice})")
    assert fit_of(parse(f'any({advice}) contains "urgent"'), seen).possible
