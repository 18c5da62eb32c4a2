"""A station's newest reading, running means and crossings, against plain evaluation."""

import math
import random
from statistics import fmean

import pytest

from cluster.portal import stations as module
from cluster.portal.series import Measurement
from cluster.portal.stations import Stations

NEEDED = {1: 1, 8: 6, 24: 18}
RUN, OTHER_RUN = ("city", 1), ("city", 2)


def at(hour, value):
    return Measurement(3600 * hour, value, 40.4, -3.7)


def shown(stations, name="a"):
    stations.take_changes()
    return stations.rows[name]


def plain_mean(readings, last, hours):
    by_hour = [[one.value for one in readings if math.ceil(one.time_s / 3600) == last - back] for back in range(hours)]
    means = [fmean(values) for values in by_hour if values]
    return pytest.approx(fmean(means), rel=1e-5) if len(means) >= NEEDED[hours] else None


@pytest.mark.parametrize("seed", range(12))
def test_means_count_each_reading_once_however_often_and_by_whichever_way_it_comes(seed):
    rng = random.Random(seed)
    per_hour = rng.choice([1, 4])
    readings = [at(step / per_hour, rng.uniform(0, 99)) for step in range(70 * per_hour) if rng.random() < 0.8]
    stations = Stations(NEEDED)
    stored = rng.randrange(1, 40)
    stations.fill("a", readings[:stored])
    for count in range(stored, len(readings) + 1):
        for index in range(max(0, count - rng.choice([1, 1, 30])), count):
            stations.take("a", readings[index], RUN, index)
        if rng.random() < 0.2:
            stations.fill("a", readings[: rng.randint(1, count)])
        row, known = shown(stations), readings[:count]
        last = math.ceil(known[-1].time_s / 3600)
        assert (row.time_s, row.value) == known[-1][:2]
        assert (row.mean_8_hours, row.mean_24_hours) == (plain_mean(known, last, 8), plain_mean(known, last, 24))


def test_a_late_reading_does_not_undo_a_newer_one_and_a_correction_does():
    stations = Stations({8: 1, 24: 1})
    for accepted_s, (reading, run) in enumerate([(at(100, 8), RUN), (at(5, 1), RUN), (at(99, 2), OTHER_RUN)]):
        stations.take("a", reading, run, accepted_s)
    assert shown(stations)[4:7] == (3600, 8, 5)
    stations.take("a", at(100, 4), RUN, 9)
    stations.take("a", at(100, 8), RUN, 0)
    assert shown(stations)[5:7] == (4, 3)


def test_a_replay_that_starts_again_wins_over_its_former_run_and_over_the_history():
    stations = Stations(NEEDED)
    stations.take("a", at(8000, 12), RUN, 1)
    stations.take("a", at(1, 1), OTHER_RUN, 2)
    stations.take("a", at(8000, 12), RUN, 1)
    stations.fill("a", [at(8000, 12)])
    stations.fill("b", [at(8000, 12)])
    assert (shown(stations).value, stations.clock_s) == (1, 3600)


def test_a_value_at_the_limit_is_not_above_it():
    stations = Stations(NEEDED)
    stations.fill("a", [at(hour, value) for hour, value in enumerate([10, 40, 41, 90, 40, 10])])
    series = stations.series["a"]
    assert list(series.crossings(40, 1, NEEDED, 5 * 3600)) == [(2 * 3600, "a", True, 41), (4 * 3600, "a", False, 40)]
    assert list(series.crossings(40, 1, NEEDED, 40 * 3600)) == []


def test_one_station_too_many_displaces_the_one_heard_longest_ago(monkeypatch):
    monkeypatch.setattr(module, "STATIONS_MAX", 2)
    stations = Stations(NEEDED)
    for names, kept in ((["a", "b", "a", "c", "x" * 257], ["a", "c"]), (["d"], ["c", "d"])):
        for name in names:
            stations.take(name, at(1, 1), RUN, 1)
        changes = stations.take_changes()
        assert sorted(stations.rows) == kept
    assert (changes["a"], stations.crowded) == (None, True)
