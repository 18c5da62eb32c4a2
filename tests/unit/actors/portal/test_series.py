"""A station's latest reading, running means and threshold crossings, compared with a naive computation."""

import math
import random
from statistics import fmean

import pytest

from actors.services.web.portal import stations as module
from actors.services.web.portal.series import Bounds, Measurement, StoredReadings
from actors.services.web.portal.stations import MapLimit, Stations
from cluster.readings.limits import Limit

NEEDED = {1: 1, 8: 6, 24: 18}
RUN, OTHER_RUN = ("city", 1), ("city", 2)
NOW, UNSET = 490_000, 263_000  # hours: the years 2025 and 2000


def at(hour, value):
    return Measurement(3600 * hour, value, 40.4, -3.7)


def stored(readings, indexed_s=0):
    return StoredReadings(readings, [one.time_s for one in readings], indexed_s)


def shown(stations, name="a"):
    stations.take_changes()
    return stations.rows[name]


def plain_mean(readings, last, hours):
    by_hour = [[one.value for one in readings if math.ceil(one.time_s / 3600) == last - back] for back in range(hours)]
    means = [fmean(values) for values in by_hour if values]
    return pytest.approx(fmean(means), rel=1e-5) if len(means) >= NEEDED[hours] else None


@pytest.mark.full(after=5)
@pytest.mark.parametrize("seed", range(12))
def test_means_count_each_reading_once_however_often_and_by_whichever_way_it_comes(seed):
    rng = random.Random(seed)
    per_hour = rng.choice([1, 4])
    readings = [at(step / per_hour, rng.uniform(0, 99)) for step in range(70 * per_hour) if rng.random() < 0.8]
    stations = Stations(NEEDED)
    first = rng.randrange(1, 40)
    stations.fill("a", stored(readings[:first]))
    for count in range(first, len(readings) + 1):
        for index in range(max(0, count - rng.choice([1, 1, 30])), count):
            stations.add("a", readings[index], RUN, index)
        if rng.random() < 0.2:
            stations.fill("a", stored(readings[: rng.randint(1, count)]))
        row, known = shown(stations), readings[:count]
        last = math.ceil(known[-1].time_s / 3600)
        assert (row.time_s, row.value) == known[-1][:2]
        assert (row.mean_8_hours, row.mean_24_hours) == (plain_mean(known, last, 8), plain_mean(known, last, 24))


def test_a_late_reading_does_not_undo_a_newer_one_and_a_correction_does():
    stations = Stations({8: 1, 24: 1})
    for accepted_s, (reading, run) in enumerate([(at(100, 8), RUN), (at(5, 1), RUN), (at(99, 2), OTHER_RUN)]):
        stations.add("a", reading, run, accepted_s)
    assert shown(stations)[5:7] == (8, 5)
    stations.add("a", at(100, 4), RUN, 9)
    stations.add("a", at(100, 8), RUN, 0)
    assert shown(stations)[5:7] == (4, 3)


def test_a_replay_that_starts_again_wins_over_its_former_run_and_over_the_history():
    stations = Stations(NEEDED)
    stations.add("a", at(8000, 12), RUN, 3600 * NOW)
    stations.add("a", at(1, 1), OTHER_RUN, 3600 * NOW + 1)
    stations.add("a", at(8000, 12), RUN, 3600 * NOW)
    stations.fill("a", stored([at(8000, 12)]))
    stations.fill("b", stored([at(8000, 12)]))
    assert (shown(stations).value, stations.clock_s) == (1, 3600)


def test_a_value_at_the_limit_is_not_above_it():
    stations = Stations(NEEDED)
    stations.fill("a", stored([at(hour, value) for hour, value in enumerate([10, 40, 41, 90, 40, 10])]))
    series = stations.series["a"]
    assert list(series.crossings(Bounds(None, 40), 1, NEEDED, 5 * 3600)) == [
        (2 * 3600, "a", True, 41),
        (4 * 3600, "a", False, 40),
    ]
    assert list(series.crossings(Bounds(None, 40), 1, NEEDED, 40 * 3600)) == []


def test_the_time_of_a_crossing_does_not_move_with_later_readings():
    stations = Stations(NEEDED)
    stations.fill("a", stored([at(1, 10), at(1.25, 90)]))
    for hour in (1.5, 1.75):
        stations.fill("a", stored([at(hour, 90)]))
        assert list(stations.series["a"].crossings(Bounds(None, 40), 1, NEEDED, hour * 3600)) == [
            (2 * 3600, "a", True, 90)
        ]


def test_one_station_too_many_displaces_the_one_heard_longest_ago(monkeypatch):
    monkeypatch.setattr(module, "STATIONS_MAX", 2)
    stations = Stations(NEEDED)
    for names, kept in ((["a", "b", "a", "c", "x" * 257], ["a", "c"]), (["d"], ["c", "d"])):
        for name in names:
            stations.add(name, at(1, 1), RUN, 1)
        changes = stations.take_changes()
        assert sorted(stations.rows) == kept
    assert (changes["a"], stations.crowded) == (None, True)


def crowd(monkeypatch, hours):
    monkeypatch.setattr(module, "STATIONS_MAX", 2)
    cold = Limit(name="cold", set="own", quantity="t", averaging="reading", low=0, value=8, where={"kind": "fridge"})
    usual = Limit(name="usual", set="own", quantity="t", averaging="reading", value=40)
    return Stations(NEEDED, [MapLimit(hours, [cold, usual])])


def kept_after(stations, *readings):
    for name, reading in readings:
        stations.add(name, reading, RUN, reading.time_s)
    stations.take_changes()
    return "".join(sorted(stations.rows))


@pytest.mark.parametrize("hours", [0, 8])
@pytest.mark.parametrize("beyond", [at(1, 41), at(1, 9)._replace(groups=("cold",))])
def test_stations_beyond_a_limit_are_displaced_last(monkeypatch, hours, beyond):
    stations = crowd(monkeypatch, hours)
    assert kept_after(stations, ("a", beyond), ("b", at(1, 40)), ("c", at(1, 9))) == "ac"
    assert kept_after(stations, ("d", beyond), ("e", at(1, 9))) == "ad"
    assert kept_after(stations, ("f", beyond)) == "df"
    assert kept_after(stations, ("f", at(1.01, 9)), ("g", at(1.01, 9))) == "dg"
    assert kept_after(stations, ("h", at(4, 9))) == "gh"  # d is stale


def test_a_limit_for_a_mean_keeps_a_station_by_its_mean(monkeypatch):
    stations = crowd(monkeypatch, 8)
    stations.fill("a", stored([*(at(hour, 90) for hour in range(1, 8)), at(8, 1)]))
    assert kept_after(stations, ("b", at(8, 1)), ("c", at(8, 1))) == "ac"


def clock_after(stations, names, hour, run, accepted_hour=NOW):
    for name in names:
        stations.add(name, at(hour, 1), run, 3600 * accepted_hour)
    stations.take_changes()
    return stations.clock_s / 3600


@pytest.mark.parametrize("wrong", [UNSET, NOW - 4])
def test_one_sensor_with_a_wrong_clock_does_not_move_the_clock_of_the_map(wrong):
    stations = Stations(NEEDED)
    assert clock_after(stations, "abcde", NOW, RUN) == NOW
    for step in range(3):
        assert clock_after(stations, "a", wrong + step / 4, OTHER_RUN) == NOW
    assert clock_after(stations, "a", NOW + 1, ("city", 3), NOW + 1) == NOW + 1


def test_a_backlog_after_a_reconnect_does_not_restart_a_live_station():
    stations = Stations(NEEDED)
    stations.add("a", at(NOW, 1), RUN, 3600 * NOW)
    stations.add("a", at(NOW - 5, 2), OTHER_RUN, 3600 * NOW + 1)
    assert shown(stations).value == 1


def test_the_history_corrects_a_retained_reading_of_a_backlog():
    stations = Stations(NEEDED)
    stations.add("a", at(NOW - 5, 2), OTHER_RUN, 3600 * NOW + 1)
    stations.fill("a", stored([at(NOW - 5, 2), at(NOW, 1)]))
    assert shown(stations).value == 1


def test_a_retained_reading_yields_to_a_later_one_and_to_a_correction_in_the_history():
    for later in (at(NOW + 1, 14), at(NOW, 14)):
        for is_history_first in (False, True):
            stations = Stations(NEEDED)
            for is_history in (is_history_first, not is_history_first):
                if is_history:
                    stations.fill("a", stored([later], indexed_s=3600 * (NOW + 1)))
                else:
                    stations.add("a", at(NOW, 3), RUN, 3600 * NOW)
            assert shown(stations).value == 14


def test_old_readings_are_a_replay_only_if_they_were_old_when_they_arrived():
    for accepted_hour, is_replay in ((NOW - 1000, False), (NOW, True)):
        stations = Stations(NEEDED)
        stations.present_s = 3600 * NOW
        clock_after(stations, "ab", NOW - 1000, RUN, accepted_hour)
        assert (stations.replay_s is not None, stations.is_stale(stations.series["a"])) == (is_replay, not is_replay)
    stations.fill("c", stored([at(NOW - 1, 1)]))
    assert stations.replay_s is None


def test_wrong_clocks_that_disagree_are_no_majority():
    stations = Stations(NEEDED)
    clock_after(stations, "abcde", 8000, RUN)
    clock_after(stations, "ab", 1, OTHER_RUN)
    assert clock_after(stations, "c", 4000, OTHER_RUN) == 8000


def test_a_wrong_clock_that_is_heard_first_does_not_make_a_replay():
    stations = Stations(NEEDED)
    clock_after(stations, "a", UNSET, RUN)
    assert (clock_after(stations, "bc", NOW, RUN), stations.replay_s) == (NOW, None)


def test_the_clock_goes_back_with_most_stations_and_those_that_ended_long_ago_have_no_vote():
    stations = Stations(NEEDED)
    clock_after(stations, "stuvwxyz", 7000, RUN)
    assert clock_after(stations, "abcde", 8000, RUN) == 8000
    assert clock_after(stations, "ab", 1, OTHER_RUN) == 8000
    assert clock_after(stations, "c", 2, OTHER_RUN) == 2
    assert clock_after(stations, "d", 3, OTHER_RUN) == 3


def test_the_first_station_that_is_back_after_an_outage_moves_the_clock():
    stations = Stations(NEEDED)
    clock_after(stations, "abcde", NOW - 500, RUN, NOW - 500)
    assert clock_after(stations, "a", NOW, OTHER_RUN) == NOW
