"""Typical alerting rules, written both as keyword arguments and as text, with their exact results.

The state is saved and restored after every reading. `tests/docs/test_rules.py` runs the examples on a cluster.
"""

from typing import Any

import pytest

from cluster.rules.keywords import query_of
from cluster.rules.parser import parse_rule
from tests.support.rules.replay import Reading, changes, given, keys, numbers, play

SCORES = [(0, 5), (1, 3), (2, 9), (3, 7), (4, 4), (6, 8), (12, 6)]
TRUCK = [(0, 7), (60, 9), (120, 7), (180, 9), (480, 10), (900, 9), (1000, 7), (1100, 9), (1200, 6), (1300, 6)]


def both(text: str, **keywords: Any) -> str:
    """Assert that the text and the keyword arguments describe the same rule, and return the text."""
    assert query_of(**keywords) == parse_rule(text)
    return text


def of(name: str, values: list[tuple[float, float]], **more: Any) -> list[Reading]:
    return [(time, {name: value, **more}) for time, value in values]


def test_city_wall_shows_each_square_kilometre() -> None:
    query = both(
        "show mean(no2), count() within 30m every 15m per cell(lat, lon, 1000)",
        show="mean(no2), count()",
        per="cell(lat, lon, 1000)",
        within="30m",
        every=900,
    )
    plaza = {"lat": 40.4238, "lon": -3.7122}
    readings: list[Reading] = [
        (0, {"no2": 40.0, **plaza}),
        (600, {"no2": 50.0, **plaza}),
        (901, {"no2": 60.0, **plaza}),
        (902, {"no2": 10.0, "lat": 40.5, "lon": -3.7}),
    ]
    told = play(query, readings)
    there, north = (4494, 14923), (4503, 14906)
    assert list(zip(changes(told), keys(told), [one.values for one in told], strict=True)) == [
        ("report 900", there, {"no2_mean": 45.0, "count": 2}),
        ("report 1800", there, {"no2_mean": 50.0, "count": 3}),
        ("report 1800", north, {"no2_mean": 10.0, "count": 1}),
        ("report 2700", there, {"no2_mean": 60.0, "count": 1}),
        ("report 2700", north, {"no2_mean": 10.0, "count": 1}),
    ]


def test_ranking_promotes_who_follows() -> None:
    query = both("top 2 by x asc within 10", top=2, by="x asc", within=10)
    assert given(play(query, of("x", SCORES))) == [(0, 0), (1, 1), (4, 4), (11, 3), (12, 6), (14, 5)]


def test_ranking_with_one_place_a_station() -> None:
    query = both("top 2 by x asc within 10 distinct station", top=2, by="x asc", within=10, distinct="station")
    readings = [(time, {"x": x, "station": name}) for (time, x), name in zip(SCORES, "abababa", strict=True)]
    told = play(query, readings)
    assert given(told) == [(0, 0), (1, 1), (4, 4), (11, 3), (13, 5), (14, 6)]


def test_truck_is_too_warm_for_ten_minutes() -> None:
    query = both(
        "when temp > 8 lasting 10m ended_for 5m per truck", when="temp > 8", lasting="10m", ended_for="5m", per="truck"
    )
    told = play(query, of("temp", TRUCK, truck="T1"))
    assert changes(told) == ["entered 780", "left 1500"]
    assert [one.since_us for one in told] == [180_000_000, 1_200_000_000]
    assert keys(told) == [("T1",), ("T1",)]


def test_sensor_is_gone() -> None:
    query = both("silent 5m per truck", silent=300, per="truck")
    told = play(query, [(time, {"truck": "T1"}) for time in (0, 60, 120, 500, 560)], filter="exists truck")
    assert changes(told) == ["silent 420", "back 500", "silent 860"]


def test_patient_every_five_minutes_unless_it_is_urgent() -> None:
    query = both("every 5m urgent pulse > 120", every=300, urgent="pulse > 120")
    pulses = [(10, "a", 70), (20, "b", 80), (70, "a", 72), (80, "a", 130), (90, "a", 75), (310, "b", 81)]
    told = play(query, [(time, {"pulse": pulse, "publisher": nurse}) for time, nurse, pulse in pulses])
    assert given(told) == [(80, 0), (80, 2), (80, 3), (300, 1), (300, 4), (600, 5)]
    assert [one.what for one in told] == ["reading", "reading", "urgent", "reading", "reading", "reading"]


MINE = [("methane", 480), ("temp", 25), ("methane", 520), ("methane", 530), ("temp", 24), ("methane", 500)]
MINE += [("methane", 499), ("methane", 510), ("temp", 19), ("methane", 510), ("temp", 18)]


def test_mine_joins_two_sources() -> None:
    query = both(
        "when last(methane) > 500 and last(temp) > 20 until last(methane) < 500 or last(temp) < 20 per shaft",
        when="last(methane) > 500 and last(temp) > 20",
        until="last(methane) < 500 or last(temp) < 20",
        per="shaft",
    )
    readings = [(time, {name: value, "shaft": 1}) for time, (name, value) in enumerate(MINE)]
    told = play(query, readings, filter="methane > 0 or temp > -50")
    assert numbers(told) == ["entered #2", "left #6", "entered #7", "left #8"]


LOOPS = [
    (65, 7, 0),
    (80, 7, 3),
    (95, 7, 3),
    (80, 8, 2),
    (95, 8, 2),
    (80, 9, 2.4),
    (95, 9, 2.8),
    (80, 11, 4),
    (95, 11, 4),
]
SPEEDS = [(50, 7, 5), (90, 7, 7), (85, 8, 3), (92, 9, 6), (96, 11, 20), (110, 7, 20)]


def test_jam_ends_by_the_clock() -> None:
    query = both(
        "when mean(occ, 30) > 2.5 and mean(speed, 60) < 7 until mean(speed, 60) > 15 per road",
        when="mean(occ, 30) > 2.5 and mean(speed, 60) < 7",
        until="mean(speed, 60) > 15",
        per="road",
    )
    readings: list[Reading] = [(time, {"occ": value, "road": road}) for time, road, value in LOOPS]
    readings += [(time, {"speed": value, "road": road}) for time, road, value in SPEEDS]
    told = play(query, sorted(readings, key=lambda one: one[0]))
    assert list(zip(changes(told), keys(told), strict=True)) == [
        ("entered 95", (7,)),
        ("entered 95", (9,)),
        ("left 150", (7,)),
    ]


def test_bus_map_has_one_position_a_bus() -> None:
    query = both("every 10s latest bus", every=10, latest="bus")
    readings: list[Reading] = [(time, {"bus": time % 3, "publisher": time % 3}) for time in range(20)]
    assert given(play(query, readings)) == [(10, 7), (10, 8), (10, 9), (20, 17), (20, 18), (20, 19)]


def test_office_is_cooled_until_it_is_cool() -> None:
    query = both("when temp > 26 until temp <= 22 per room", when="temp > 26", until="temp <= 22", per="room")
    readings = of("temp", list(enumerate([25, 26, 26.5, 27, 25, 23, 22, 21, 26.2])), room="office 1")
    assert numbers(play(query, readings)) == ["entered #2", "left #6", "entered #8"]


FIRE = [(1, {-10: 60, 0: 55, 5: 51, 10: 49}), (2, {10: 70}), (3, {-10: 29, 0: 20, 5: 10, 10: 30}), (4, {10: 29})]


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        ("how_many(sensor) >= 4 and how_many(sensor, temp > 50) == how_many(sensor)", ["entered 2", "left 4"]),
        ("how_many(sensor, temp > 50) == how_many(sensor)", ["entered 1", "left 4"]),
    ],
)
def test_fire_is_where_all_sensors_are_hot(condition: str, expected: list[str]) -> None:
    until = "how_many(sensor, temp < 30) == how_many(sensor)"
    query = both(f"when {condition} until {until} per floor", when=condition, until=until, per="floor")
    readings = [(time, {"sensor": at, "temp": temp, "floor": 2}) for time, all in FIRE for at, temp in all.items()]
    assert changes(play(query, readings)) == expected


def test_changes_of_a_tenth() -> None:
    condition = "abs(x - told(x)) >= 0.1 * abs(told(x))"
    query = both(f"only {condition} per sensor", only=condition, per="sensor")
    values = [100, 105, 110, 109, 121, 108, 98, 97]
    told = play(query, of("x", list(enumerate(values)), sensor=1))
    assert [values[place] for _, place in given(told)] == [100, 110, 121, 108, 97]


def test_district_is_a_sensor() -> None:
    query = both("show mean(no2) as no2 within 30m every 15m", show="mean(no2) as no2", within=1800, every=900)
    told = play(query, of("no2", [(0, 40), (1000, 50)]))
    assert [(one.at_us // 1_000_000, one.values) for one in told] == [
        (900, {"no2": 40.0}),
        (1800, {"no2": 45.0}),
        (2700, {"no2": 50.0}),
    ]
