"""The benchmark of zones at a small size. It compares the events with those of Shapely itself."""

import json

import pytest

from bench import zones

pytestmark = [pytest.mark.live, pytest.mark.slow]


def results(capsys, words):
    assert zones.main([*words.split(), "--zones", "50", "--vehicles", "200", "--rounds", "1", "--json"]) == 0
    return json.loads(capsys.readouterr().out)


def test_the_cost_is_measured_with_events(capsys):
    assert results(capsys, "cost --loads all_zones")["all_zones"]["events_per_position"] > 0.1


def test_the_events_are_right_across_a_scale_out_a_kill_and_a_restart(capsys):
    assert results(capsys, "faults")["parts"] == [2, 2]


def test_each_number_of_polygons_is_measured(capsys):
    assert results(capsys, "polygons --polygons 5 10").keys() > {"5_polygons_us", "10_polygons_us"}
