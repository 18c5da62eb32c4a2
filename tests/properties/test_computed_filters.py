"""Each consumer of filters with expressions agrees with the plain evaluator, or errs only by selecting more."""

from itertools import permutations

import pytest

from cluster.interest.announcement import Announcement, described
from cluster.interest.boxes import Boxes, filter_box, source_box
from cluster.interest.cards import SourceCard, could_match
from cluster.interest.merged import merged_filter
from cluster.language import Filter, Seen, fit_of, normal_matches
from cluster.language.counterexample import counterexample
from cluster.language.covering import covers
from cluster.language.inputs import terms_in
from tests.support.output.rows import append, make_row
from tests.support.rules.computed_filters import EXTREMES, NUMBERS, filters, readings, replayed
from tests.support.selection import full, soak

pytestmark = pytest.mark.parametrize(("seed", "count"), [full(0, 30), soak(1, 200)])


def test_a_replay_is_exact(tmp_path, seed, count):
    drawn = readings(seed, 150, NUMBERS + EXTREMES)
    append(tmp_path, 0, [make_row(number, one) for number, one in enumerate(drawn)])
    for one, _ in filters(seed, count):
        assert replayed(one, tmp_path, len(drawn)) == [each["n"] for each in drawn if one.matches(each)], one


def test_interest_and_fit_never_rule_out_a_match(seed, count):
    chosen = filters(seed, count)
    for reading in readings(seed, 20):
        reading.pop("\0=a - b", None)
        announced, seen, boxes = Filter.from_tree(described(reading)).normal_form, Seen(), Boxes()
        source = Announcement(announced, is_open=False)
        seen.add(reading)
        boxes.add(source_box(source), None)
        for one, _ in chosen:
            assert "\0" not in f"{one.explain(reading)} {fit_of(one, seen)}"
            if one.matches(reading):
                form, merged = one.normal_form, merged_filter(((),), [one.normal_form])
                assert normal_matches(merged, reading), one
                assert not any(terms_in(*atoms) for atoms in merged), "a released source could not parse it"
                assert any(source.overlaps(atoms) and boxes.search(filter_box(atoms)) for atoms in form), one
                assert could_match(SourceCard("", 0, announced), form), one
                assert fit_of(one, seen).possible, one


def test_covering_is_sound(seed, count):
    drawn = readings(seed, 100)
    for (wide, _), (narrow, _) in permutations(filters(seed, count // 5), 2):
        assert covers(wide.normal_form + narrow.normal_form, narrow.normal_form)
        if covers(wide.normal_form, narrow.normal_form):
            assert all(map(wide.matches, filter(narrow.matches, drawn)))
        elif (found := counterexample(wide.normal_form, narrow.normal_form)) is not None:
            assert (narrow.matches(found), wide.matches(found), "\0" in "".join(found)) == (True, False, False)
