"""The papers' algorithms reproduce their worked examples and return the same matches as the index."""

import asyncio
import json
import random

import pytest

from bench import workloads
from bench.common.brokers import command_of
from bench.papers import __main__ as papers
from bench.papers import edge_share, footprint, measuring, routing, state_filters
from bench.papers.boxes import bounding_box
from bench.papers.forest import Forest, covers
from bench.papers.sgim import Sgim
from cluster import parse
from tests.support.outside import MADRID_2017, needs_madrid
from tests.support.selection import slow


def results(capsys, command):
    assert papers.main([*command.split(), "--repeats", "1", "--json"]) == 0
    return json.loads(capsys.readouterr().out)["results"]


@pytest.fixture(autouse=True)
def _no_pause_measurement(monkeypatch):
    monkeypatch.setattr(papers, "environment", dict)


@pytest.mark.full(after=1)
@pytest.mark.parametrize(
    ("command", "rows"),
    [
        ("sgim --subscriptions 500 --publications 20", 3),
        ("sgim --subscriptions 500 --publications 20 --distribution zipf", 3),
        ("forest --subscriptions 300 --publications 40 --workload opensense sgim", 2),
        ("routing --subscriptions 2000 --publications 700 --batch 64 --matchers 3", 16),
    ],
)
def test_every_algorithm_finds_what_the_index_finds(capsys, command, rows):
    found = results(capsys, command)
    assert len(found) == rows
    assert all(row["equal"] for row in found)
    assert all(row["matches"] > 0 for row in found)


@pytest.mark.full
@pytest.mark.parametrize("command", ["quadtree", "selection --walkers 30 --hours 1", slow("selection")])
def test_a_scenario_passes_its_checks(command):
    assert papers.main([*command.split(), "--json"]) == 0


def hourly(**stations):
    """Return the NO2 readings of stations, given as `s1=[value, ...]`, in time order."""
    return [
        {"station_id": int(name[1:]), "time": 1_483_228_800 + 3600 * hour, "quantity": "no2", "no2": value}
        for hour, values in enumerate(zip(*stations.values(), strict=True))
        for name, value in zip(stations, values, strict=True)
    ]


READINGS = hourly(s1=[30, 50, 55, 40, 45, 20], s2=[41, 42, 43, 44, 45, 101])


def test_state_and_interval_filters_in_a_worked_example():
    low, middle, high = state_filters.measure(READINGS)
    assert low == {
        "threshold": 40,
        "readings": 12,
        "high": 9,
        "state": 5,
        "equal": True,
        "interval 3 h": 4,
        "wrong 3 h": 2,
        "interval 10 h": 2,
        "wrong 10 h": 2,
    }
    assert (middle["state"], high["state"]) == (1, 0)


def test_an_edge_forwards_only_what_its_filter_and_conditions_pass():
    no2, *others = asyncio.run(edge_share.measure(READINGS))
    assert (no2["filter"], no2["alarm"], no2["change"], no2["equal"]) == (9, 5, 6, True)
    assert [one["readings"] for one in others] == [0, 0]


@pytest.mark.full
@pytest.mark.skipif(command_of("mosquitto") is None, reason="needs the Debian package mosquitto")
def test_the_footprint_counts_the_bytes_of_each_protocol():
    rows = asyncio.run(footprint.measure(READINGS))
    everything, *_, fewest = rows
    assert [(one["wanted"], one["equal"]) for one in rows] == [(12, True), (12, True), (9, True), (1, True)]
    for protocol in ("MQTT", "CoAP", "Kittiwake"):
        assert everything[f"{protocol} bytes"] > everything["payload bytes"] + 8 * len(READINGS)
    assert fewest["Kittiwake bytes"] < everything["Kittiwake bytes"]


@pytest.mark.slow
@needs_madrid
@pytest.mark.parametrize("command", ["edge", "state-filters"])
def test_the_product_equals_the_model_on_a_real_day(capsys, command):
    assert papers.main([command, str(MADRID_2017), "--days", "1", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["results"][0]["readings"] == 24 * 24


def test_a_folder_without_readings_is_reported(tmp_path, capsys):
    assert papers.main(["state-filters", str(tmp_path)]) == 2
    assert "no estaciones.csv" in capsys.readouterr().err


def test_a_lost_match_fails_the_run(monkeypatch, capsys):
    holders = routing.Cells.holders
    monkeypatch.setattr(routing.Cells, "holders", lambda *arguments: sorted(holders(*arguments))[:1])
    assert papers.main(["routing", "--workload", "crowded", "--subscriptions", "1000", "--publications", "700"]) == 1
    assert "the results differ" in capsys.readouterr().err


def test_sgim_counts_in_a_worked_example():
    ranges = [(29, 32), (30, 34), (31, 33), (33, 36), (35, 37), (35, 39), (36, 38), (36, 41), (37, 40), (38, 42)]
    sgim = Sgim([[("x", "inside", low, high)] for low, high in ranges])
    assert sorted(sgim.match({"x": 36.5})) == [4, 5, 6, 7]
    assert sgim.counts == {"groups": 10, "predicates": 11}
    assert sgim.naive_predicates({"x": 36.5}) == 18


def random_filter(rng, operators):
    made = []
    for attribute, operator in zip("xy", operators, strict=False):
        low = rng.randrange(5)
        made.append((attribute, operator, low, low + rng.randint(1, 3)))
    return made


@pytest.mark.parametrize(
    ("kind", "shapes"),
    [
        (Sgim, [["inside"], ["inside", "inside"], ["outside"], ["<", ">"]]),
        (Forest, [["inside"], ["between", "=="], ["<", ">="], ["<=", ">"], ["=="]]),
    ],
)
def test_bounds_and_missing_attributes_are_treated_as_in_the_language(kind, shapes):
    rng = random.Random(1)
    filters = [random_filter(rng, rng.choice(shapes)) for _ in range(120)]
    parsed = [parse(workloads.text(one)) for one in filters]
    engine = kind(filters)
    for _ in range(60):
        publication = {name: rng.randrange(16) / 2 for name in "xy" if rng.random() < 0.8}
        assert sorted(engine.match(publication)) == [n for n, one in enumerate(parsed) if one.matches(publication)]


@pytest.mark.parametrize("kind", [Sgim, Forest])
def test_an_engine_refuses_filters_that_it_cannot_match(kind):
    with pytest.raises(ValueError, match="takes only"):
        kind([[("x", "!=", 1, 0)]])


def test_the_forest_skips_the_subtree_of_a_failed_node():
    forest = Forest([[("x", ">", bound, 0)] for bound in (50, 30, 40, 40)] + [[("y", "==", 1, 0)]])
    assert len(forest.roots) == 2
    assert forest.match({"x": 35}) == [1]
    assert forest.counts["nodes"] == 3
    assert sorted(forest.match({"x": 45})) == [1, 2, 3]


def test_no_root_covers_another():
    roots = Forest(list(workloads.source("sgim", 200, 0, 1).conditions)).roots
    assert 1 < len(roots) < 200
    assert not any(covers(one.box, other.box) for one in roots for other in roots if one is not other)


def test_a_value_on_a_cut_goes_to_a_matcher_that_holds_its_filters():
    scheme = routing.by_range("x", [{"x": value} for value in range(5)], 2)
    [(matcher, _)] = scheme.route(0, measuring.batches_of([{"x": 2}], 1)[0])
    holders = {op: scheme.holders(0, bounding_box([("x", op, 2, 0)])) for op in ("<", "<=", "==", "!=")}
    assert matcher == 1
    assert holders == {"<": {0}, "<=": {0, 1}, "==": {1}, "!=": {0, 1}}


@pytest.mark.parametrize(("levels", "leaves"), [(1, 1), (2, 4), (3, 16), (4, 64)])
def test_the_leaves_of_the_quadtree_cover_the_area_once(levels, leaves):
    scheme = routing.by_quadrant("xy", [{"x": 0, "y": 0}, {"x": 8, "y": 8}], 64, levels)
    points = [{"x": x + 0.5, "y": y + 0.5} for x in range(8) for y in range(8)]
    parts = scheme.route(0, measuring.batches_of(points, 64)[0])
    assert [len(batch.numbers) for _, batch in parts] == [64 // leaves] * leaves
    assert sorted(number for _, batch in parts for number in batch.numbers) == list(range(64))
