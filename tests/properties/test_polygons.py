"""Checks polygon filters against Shapely, and that the evaluator, the normal form and the index agree."""

import math
import random

import pytest
import shapely

from bench.common.scan import Scan
from cluster import F, FilterError, parse
from cluster.index import DecodedBatch, Index
from cluster.language import as_filter, decode_normal, encode_normal, normal_matches, tree_of_normal
from cluster.language.evaluate import evaluate
from tests.support.cluster.index_check import hit_rows


def draw_area(rng):
    """Return a valid Shapely area with concave edges, and often with holes or several parts."""
    grid = rng.choice((1, 0.1, None))
    while True:
        area = shapely.Polygon()
        for join in ("union", "union", "difference", "difference"):
            x, y, size = rng.uniform(-9, 9), rng.uniform(-9, 9), 12 if join == "union" else 3
            angles = sorted(rng.uniform(0, math.tau) for _ in range(rng.choice((3, 8, 40))))
            radii = [size * rng.uniform(0.3, 1) for _ in angles]
            star = shapely.Polygon(
                [(x + r * math.cos(a), y + r * math.sin(a)) for a, r in zip(angles, radii, strict=True)]
            )
            area = getattr(area, join)(star) if star.is_valid else area
        area = shapely.set_precision(area, grid) if grid else area
        if area.area and area.is_valid:
            return area


def draw_points(rng, area):
    """Return (longitude, latitude) of random points, of vertices, and of points on and next to edges."""
    corners = shapely.get_coordinates(area).tolist()
    points = [(rng.randint(-20, 20), rng.choice((rng.randint(-20, 20), rng.uniform(-20, 20)))) for _ in range(40)]
    for at in rng.choices(range(len(corners) - 1), k=15):
        (x1, y1), (x2, y2) = corners[at : at + 2]
        x, y = (x1 + x2) / 2, (y1 + y2) / 2
        points += [(x1, y1), (x, y), (math.nextafter(x, 99), y), (rng.uniform(-20, 20), y1)]
    return points


@pytest.mark.parametrize("seed", range(25))
def test_a_polygon_covers_the_same_points_as_in_shapely(seed):
    rng = random.Random(seed)
    area = draw_area(rng)
    filter = as_filter(F.within_polygon(F.lat, F.lon, area))
    assert parse(filter.text) == as_filter(filter.to_json()) == filter
    assert parse(f"within(lat, lon, '{shapely.to_geojson(area)}')") == filter
    assert shapely.from_wkt(filter.tree.area).equals(area)
    for x, y in draw_points(rng, area):
        attributes, inside = {"lat": y, "lon": x}, area.covers(shapely.Point(x, y))
        assert filter.evaluate(attributes) is inside, (x, y)
        assert normal_matches(filter.normal_form, attributes) is inside
        assert filter.explain(attributes).value is inside


@pytest.mark.full(after=1)
@pytest.mark.parametrize("seed", range(4))
def test_the_index_agrees_with_the_evaluator(seed):
    rng = random.Random(seed)
    index, scan, filters, publications = Index(), Scan(), {}, [{}, {"lat": 1}, {"lat": "1", "lon": 1}]
    for _ in range(20):
        area, number = draw_area(rng), rng.choice((1, 2, 3, 4, 5, 6, 7, 2**64 - 1))
        inside = F.within_polygon(F.lat, F.lon, area)
        filters[number] = as_filter(
            rng.choice((inside, ~inside, inside.is_not_true(), inside & (F.n > 1), inside | (F.n > 2), F.n == 0))
        )
        for matcher in (index, scan):
            matcher.add(number, filters[number].normal_form, number % 3)
        if rng.random() < 0.2:
            del filters[number]
            assert index.remove(number) is scan.remove(number) is True
        publications[3:] = [{"lat": y, "lon": x, "n": rng.randrange(4)} for x, y in draw_points(rng, area)[::4]]
        batch = DecodedBatch.of(publications)
        expected = [
            (at, one % 3, one) for at, p in enumerate(publications) for one in filters if filters[one].matches(p)
        ]
        assert hit_rows(index.match(batch)) == hit_rows(scan.match(batch)) == sorted(expected)
    for filter in filters.values():
        tree = tree_of_normal(decode_normal(encode_normal(filter.normal_form)))
        assert [evaluate(tree, one) is True for one in publications] == [filter.matches(one) for one in publications]


def test_a_ring_is_refused_if_shapely_finds_that_it_crosses_itself():
    rng = random.Random(0)
    for _ in range(200):
        corners = [(rng.uniform(0, 9), rng.uniform(0, 9)) for _ in range(rng.randint(4, 6))]
        if shapely.LinearRing(corners).is_simple:
            F.within_polygon(F.lat, F.lon, corners)
        else:
            with pytest.raises(FilterError, match="crosses itself"):
                F.within_polygon(F.lat, F.lon, corners)
