"""Checks the scenario `edge` (`edge/`), and that each of its mutants is caught."""

import pytest

from tests.sim.edge.mutants import MUTANTS
from tests.sim.edge.scenario import play

QUICK_MUTANTS = ("raw-payload-leaks", "deleted-when-sent")


@pytest.mark.full(after=3)
@pytest.mark.parametrize("seed", range(8))
def test_a_gateway_delivers_each_wanted_reading_once_and_nothing_private(seed):
    outcome = play(seed)
    assert outcome.failure is None, f"python -m tests.sim.edge --first {seed} --seeds 1"
    assert outcome.deliveries


@pytest.mark.full(after=1)
@pytest.mark.parametrize(
    "name", [name if name in QUICK_MUTANTS else pytest.param(name, marks=pytest.mark.slow) for name in MUTANTS]
)
def test_the_mutant_is_found(name):
    mutant, symptom = MUTANTS[name]
    with mutant():
        assert any(symptom in (play(seed).failure or "") for seed in range(100))
