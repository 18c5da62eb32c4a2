"""Gaps are disjoint, contain no source, and leave out only what a source covers."""

import itertools
import random

import pytest

from cluster.interest.cards import SourceCard
from cluster.interest.gaps import Box, find_gaps, region_of
from cluster.language import parse

AREA = Box(0, 0, 8, 8)


def test_without_sources_the_area_is_one_gap():
    assert find_gaps(AREA, [Box(9, 9, 9, 9), Box(8, 0, 9, 8)]) == [AREA]


@pytest.mark.parametrize("point", [(1, 1), (4, 4), (8, 8), (0, 8), (0.3, 7.9)])
def test_a_point_covers_one_quadrant_of_the_last_level_even_on_a_border(point):
    gaps = find_gaps(AREA, [Box(*point, *point)])
    assert sorted(gap.size for gap in gaps) == [1] * 3 + [4] * 3 + [16] * 3


def test_rounded_borders_between_cells_leave_no_gap():
    assert find_gaps(AREA, [Box(0, 0, 3.3, 8), Box(3.3 + 1e-12, 0, 8, 8)]) == []


@pytest.mark.parametrize("seed", range(10))
def test_gaps_are_disjoint_and_exactly_the_rest_of_large_regions(seed):
    rng = random.Random(seed)
    corners = [(rng.uniform(-1, 7), rng.uniform(-1, 7)) for _ in range(6)]
    regions = [Box(south, west, south + rng.uniform(1, 4), west + rng.uniform(1, 4)) for south, west in corners]
    gaps = find_gaps(AREA, regions)
    assert all(one.without(other) == [one] for one, other in itertools.combinations(gaps, 2))
    for _ in range(200):
        lat, lon = rng.uniform(0, 8), rng.uniform(0, 8)
        in_gap, in_region = (any(s < lat < n and w < lon < e for s, w, n, e in boxes) for boxes in (gaps, regions))
        assert in_gap != in_region


def test_a_source_that_announces_a_lost_fix_has_no_region():
    texts = ("lat == 0 and lon == 0.00001", "lat == 0 and lon == 9", "lat between 0 and 1 and lon == 0")
    cards = [SourceCard("p", 0, parse(text).normal_form) for text in texts]
    assert [region_of(card) for card in cards] == [None, Box(0, 9, 0, 9), Box(0, 0, 1, 0)]
