"""Taherian's worked examples of state-based publish/subscribe (Cambridge TR 739, 2009), as Kittiwake rules.

The thesis's windows include both ends; ours include only the older end. Tests note where this changes a time.
"""

import pytest

from cluster.rules.parser import parse_rule
from cluster.rules.running import RunningRule
from tests.support.rules.replay import SECOND, Reading, arrival_of, changes, given, keys, numbers, play


def steps(name: str, values: list[float], **more: object) -> list[Reading]:
    return [(time, {name: value, **more}) for time, value in enumerate(values)]


def test_frost_begins_and_ends() -> None:
    readings = steps("temp", [2, 1, -1, -3, -2, 0, 1, -1])
    assert numbers(play("when temp < 0 until temp >= 0 per all", readings)) == ["entered #2", "left #5", "entered #7"]


def test_a_momentary_condition_is_the_plain_filter() -> None:
    assert [place for _, place in given(play("only temp > 10", steps("temp", [5, 11, 3, 9, 13])))] == [1, 4]


@pytest.mark.parametrize(
    ("condition", "attributes", "holds"),
    [
        ("not methane > 500", {"temp": 3}, False),
        ("methane < 500 or temp < 20", {"temp": 19}, True),
        ("methane > 500 and temp < 20", {"temp": 19}, False),
    ],
)
def test_what_is_missing_is_unknown(condition: str, attributes: dict[str, float], holds: bool) -> None:
    assert bool(play(f"when {condition} per all", [(0, attributes)])) is holds


def test_rooms_have_states_of_their_own() -> None:
    lux = [("r1", 400), ("r2", 500), ("r1", 450), ("r2", 100), ("r1", 90)]
    told = play(
        "when lux > 300 per room", [(time, {"room": room, "lux": value}) for time, (room, value) in enumerate(lux)]
    )
    assert list(zip(numbers(told), keys(told), strict=True)) == [
        ("entered #0", ("r1",)),
        ("entered #1", ("r2",)),
        ("left #3", ("r2",)),
        ("left #4", ("r1",)),
    ]


def test_a_fire_lasts_while_one_sensor_burns() -> None:
    """The thesis ends the fire at time 4, when the first sensor cools. Here it ends when the last sensor cools."""
    burning = [(1, "x", 31), (2, "u", 32), (3, "x", 33), (4, "x", 29), (5, "u", 33), (6, "u", 30), (7, "v", 35)]
    told = play("when how_many(sensor, temp > 30) >= 1 per all", [(t, {"sensor": s, "temp": x}) for t, s, x in burning])
    assert changes(told) == ["entered 1", "left 6", "entered 7"]


@pytest.mark.parametrize(
    ("ordered", "expected"), [("", ["entered #2"]), ("ordered", ["entered #2", "left #3", "entered #4"])]
)
def test_readings_that_overtake_each_other(ordered: str, expected: list[str]) -> None:
    """Readings arrive in the order 1, 3, 2, 4. Only an `ordered` rule sees the transition at time 3."""
    running_rule = RunningRule(parse_rule(f"when temp > 10 until temp <= 10 per all {ordered}"), 0)
    temps = {1: 9, 2: 11, 3: 9, 4: 12}
    told = []
    for time in (1, 3, 2, 4):
        told += running_rule.take(arrival_of(time, time, {"temp": temps[time]}), {"temp": temps[time]}, 4 * SECOND)
    told += running_rule.advance(10 * SECOND)
    assert numbers(told) == expected


def test_a_dead_stream_does_not_keep_a_condition() -> None:
    """Occupancy readings stop after time 95, but the jam still ends because `until` depends only on the speed."""
    readings: list[Reading] = [
        (95, {"occ": 3, "road": 7}),
        (95, {"speed": 6, "road": 7}),
        (110, {"speed": 20, "road": 7}),
    ]
    told = play("when mean(occ, 30) > 2.5 and mean(speed, 60) < 7 until mean(speed, 60) > 15 per road", readings)
    assert changes(told) == ["entered 95", "left 155"]


def test_a_window_holds_its_older_end_alone() -> None:
    """With one value per second, a 30 s window holds 30 values. The thesis's window holds 31."""
    told = play("show sum(x), mean(x), max(x) within 30s", [(time, {"x": 1}) for time in range(61)])
    assert told[-1].values == {"x_sum": 30, "x_mean": 1.0, "x_max": 1}


@pytest.mark.parametrize(
    ("temps", "one", "any_", "all_"),
    [((60, 10, 10), 1, 1, 0), ((60, 60, 10), 0, 1, 0), ((60, 60, 60), 0, 1, 1), ((10, 10, 10), 0, 0, 0)],
)
def test_one_any_and_all(temps: tuple[int, ...], one: int, any_: int, all_: int) -> None:
    """Three sensors report simultaneously, and the condition is evaluated once all three values are known."""
    hot = "how_many(sensor, temp > 50)"
    readings = [(0, {"sensor": place, "temp": temp}) for place, temp in enumerate(temps)]
    for condition, expected in ((f"{hot} == 1", one), (f"{hot} >= 1", any_), (f"{hot} == how_many(sensor)", all_)):
        told = play(f"when how_many(sensor) == 3 and {condition} per all", readings)
        assert len(told) == expected, condition


def test_half_a_hertz() -> None:
    told = play("at_most 1 within 2s", steps("temp", [20, 21, 22, 23, 24, 25, 26]))
    assert [place for _, place in given(told)] == [0, 2, 4, 6]


def test_people_counter() -> None:
    doors: list[Reading] = [
        (1, {"delta": 1}),
        (2, {"delta": 1}),
        (4, {"delta": -1}),
        (5, {"delta": 1}),
        (9, {"delta": 1}),
    ]
    told = play("show sum(delta) as people", doors)
    assert [one.values for one in told] == [{"people": count} for count in (1, 2, 1, 2, 3)]


def test_a_transferred_state_is_not_reset() -> None:
    """`play` saves and restores the state between readings, as if a new connection point had taken over the rule."""
    told = play("when temp > 10 until temp <= 10 per all", steps("temp", [9, 11, 12, 9, 8, 13]))
    assert numbers(told) == ["entered #1", "left #3", "entered #5"]


def test_redundant_sensors_cause_one_notification() -> None:
    dusk: list[Reading] = [(second, {"sensor": second, "lux": 5}) for second in range(10)]
    dawn: list[Reading] = [(100 + second, {"sensor": second, "lux": 500}) for second in range(10)]
    assert changes(play("when lux < 10 until lux > 100 per all", dusk + dawn)) == ["entered 0", "left 100"]


def test_without_last_two_sources_are_not_joined() -> None:
    """The thesis admits this weakness of its state filters: 9 and 10 are false alarms, because the shaft is cold."""
    values = [480, 25, 520, 530, 24, 500, 499, 510, 19, 510, 18]
    readings = [(time, {"methane" if value > 100 else "temp": value}) for time, value in enumerate(values)]
    told = play("when methane > 500 until methane < 500 or temp < 20 per all", readings)
    assert numbers(told) == ["entered #2", "left #6", "entered #7", "left #8", "entered #9", "left #10"]
    assert play("when methane > 500 and temp > 20 per all", readings) == []


def test_a_lasting_condition_is_reported_once_and_a_quota_in_each_period() -> None:
    """Quota periods are fixed, whereas the thesis's interval filter restarts at each match (minutes 0, 33, 66, 99)."""
    readings = [(60 * minute, {"temp": 11}) for minute in range(0, 121, 3)]
    assert changes(play("when temp > 10 per all", readings)) == ["entered 0"]
    assert [time / 60 for time, _ in given(play("at_most 1 within 30m", readings))] == [0, 30, 60, 90, 120]
    stamped = [(time, {"minute": time // 60}) for time, _ in readings]
    told = play("only minute - told(minute) > 30 per all", stamped)
    assert [time / 60 for time, _ in given(told)] == [0, 33, 66, 99]


def test_a_condition_delivers_the_reading_to_the_byte() -> None:
    reading = {"temp": -0.5, "place": "Peñalara", "serial": 2**63}
    (told,) = play("when temp < 0 per all", [(0, reading)])
    assert told.arrival.payload == arrival_of(0, 0, reading).payload


def test_each_road_begins_and_ends_its_own_jam() -> None:
    loops = [(80, 7, 3), (80, 8, 2), (80, 9, 2.4), (95, 7, 3), (95, 8, 2), (95, 9, 2.8), (101, 8, 9)]
    speeds = [(50, 7, 5), (85, 8, 3), (90, 7, 7), (92, 9, 6), (101, 9, 30), (101, 9, 40)]
    readings = [(time, {"road": road, "speed": value}) for time, road, value in speeds]
    readings += [(time, {"road": road, "occ": value}) for time, road, value in [(65, 7, 0), *loops]]
    rule = "when mean(occ, 30) > 2.5 and mean(speed, 60) < 7 until mean(speed, 60) > 15 per road"
    told = play(rule, sorted(readings, key=lambda one: one[0]), until=103)
    assert list(zip(changes(told), keys(told), strict=True)) == [
        ("entered 95", (7,)),
        ("entered 95", (9,)),
        ("left 101", (9,)),
        ("entered 101", (8,)),
    ]


def test_a_condition_on_two_conditions_does_not_flap() -> None:
    """The input readings are the publications of two named conditions."""
    inputs = [(10, "full", "entered"), (12, "slow", "entered"), (20, "slow", "left")]
    inputs += [(30, "slow", "entered"), (40, "slow", "left")]
    readings = [(time, {"condition": name, "what": what, "road": 7}) for time, name, what in inputs]
    told = play("when how_many(condition, what == 'entered') == 2 per road", readings)
    assert changes(told) == ["entered 12", "left 20", "entered 30", "left 40"]


def test_a_condition_can_end_when_heartbeats_stop() -> None:
    """The window must be longer than the 11 s between heartbeats, so the end comes a second after the thesis's 45."""
    readings = [(time, {"speed": 5}) for time in (12, 23, 34, 50)]
    told = play("when last(speed) < 7 and count(speed, 12) > 0 per all", readings, until=55)
    assert changes(told) == ["entered 12", "left 46", "entered 50"]


@pytest.mark.parametrize("temps", [(10, 20), (20, 10)])
def test_readings_of_one_moment_are_merged_in_either_order(temps: tuple[int, int]) -> None:
    (told,) = play("show mean(temp) every 1s", [(5, {"temp": temp}) for temp in temps])
    assert told.values == {"temp_mean": 15}


def test_a_reading_behind_the_clock_is_taken_and_flagged_late() -> None:
    told = play("only x > 0 ordered at x late 3s", [(100, {"x": time}) for time in (7, 5, 9, 4, 20)], until=100)
    assert [(one.at_us / SECOND, one.late) for one in told] == [(5, False), (4, True), (7, False), (9, False)]
