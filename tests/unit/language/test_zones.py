import random

import pytest

from cluster.errors import FilterError
from cluster.language.polygon import Area
from cluster.language.zones import ZONES_MAX, Zone, split_zones, zones_literal, zones_of


def box(west, south, east, north):
    return [[(west, south), (east, south), (east, north), (west, north), (west, south)]]


def unpacked(zones):
    return zones_of(split_zones(f"in_zone(lat, lon, {zones_literal(zones)})")[1])


def test_the_search_finds_what_a_test_of_every_zone_finds():
    rng, zones = random.Random(1), []
    for number in range(150):
        size = rng.choice([0.0001, 0.25, 1, 3, 16])
        west, south = rng.randrange(-40, 40) / 4, rng.randrange(-40, 40) / 4
        zones.append(Zone(str(number), {}, [box(west, south, west + size, south + size / rng.choice([1, 8]))]))
    zones += [Zone("line", {}, [box(170, 0, 180, 9), box(-180, 0, -170, 9)]), Zone("pole", {}, [box(0, 80, 9, 90)])]
    found, areas = unpacked(zones), {zone.name: Area(zone.polygons) for zone in zones}
    points = [(rng.randrange(-90, 90) / 8, rng.randrange(-90, 90) / 8) for _ in range(500)]
    for point in [*points, (5, 180), (5, -180), (5, 175), (90, -100), (-90, 0)]:
        assert found.around(*point) == sorted(name for name, area in areas.items() if area.covers(*point))


def test_a_text_keeps_only_a_digest_that_ignores_the_order_of_the_zones():
    zones = [Zone("b", {"limit": 30}, [box(1, 1, 2, 2)]), Zone("a", {}, [box(1, 1, 3, 3)])]
    text, packed = split_zones(f"x then when in_zone(`a (b)`, lon, {zones_literal(zones)}) per van")
    assert text == f'x then when in_zone(`a (b)`, lon, "{unpacked(zones[::-1]).digest}") per van'
    assert list(zones_of(packed)) == zones[::-1]
    assert split_zones('name == "zones:AAAA"') == ('name == "zones:AAAA"', b"")


@pytest.mark.parametrize(
    ("zones", "reason"),
    [
        ([], "0 zones"),
        ([Zone(str(number), {}, [box(1, 1, 2, 2)]) for number in range(ZONES_MAX + 1)], "20,001 zones"),
        ([Zone("a", {}, [box(1, 1, 2, 2)])] * 2, "'a' occurs twice"),
        ([Zone("", {}, [box(1, 1, 2, 2)])], "needs names"),
        ([Zone("a", {"text": "x" * 9000}, [box(1, 1, 2, 2)])], "bytes of them"),
        ([Zone("a", {}, [[]])], "has no polygon"),
        ([Zone("a", {}, [box(1, 1, float("nan"), 2)])], "not in WGS 84"),
        ([Zone("a", {}, [box(1, 1, 2, 2) + box(1, 1, 2, 200)])], "not in WGS 84"),
    ],
)
def test_an_unusable_set_is_refused(zones, reason):
    with pytest.raises(FilterError, match=reason):
        zones_literal(zones)


@pytest.mark.parametrize("literal", ["zones:A", "zones:AAAA", "zones:kZA="])
def test_damaged_zones_are_refused(literal):
    with pytest.raises(FilterError, match="damaged"):
        split_zones(f'in_zone(lat, lon, "{literal}")')
