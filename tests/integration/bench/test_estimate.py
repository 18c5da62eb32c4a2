"""`bench.estimate` draws its loads from the seed, and measures them at a small size."""

import json

import pytest

from bench.estimate import command
from bench.estimate.loads import draw
from bench.estimate.trial import Result


def test_a_seed_fixes_its_loads():
    loads = [draw(1, number) for number in range(20)]
    assert loads == [draw(1, number) for number in range(20)] != [draw(2, number) for number in range(20)]
    assert len(set(loads)) == 20


@pytest.mark.parametrize(
    ("estimates", "expected"), [([700, 1450], True), ([600, 1000], False), ([1000, 1600], False), ([None, 1000], False)]
)
def test_both_estimates_must_be_near_the_true_capacity(estimates, expected):
    assert command.is_accurate(Result([900, 1100], estimates)) == expected


@pytest.mark.slow
def test_the_small_size_measures_a_worker(capsys):
    assert command.main(["--small", "--edge", "--loads", "1", "--json"]) == 0
    (result,) = json.loads(capsys.readouterr().out)
    assert min(result["saturated_per_s"]) > 0
    assert result["estimated_per_s"][-1] > 0
