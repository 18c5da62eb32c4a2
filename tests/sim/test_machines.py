"""Checks that the loss of a whole machine loses nothing (`machines/`), and that each missing fence is caught."""

import pytest

from tests.sim.machines.mutants import MUTANTS
from tests.sim.machines.scenario import play

KNOWN = {
    "no-slot-fence": (0, "safety"),
    "no-coordinator-fence": (1, "safety"),
    "acknowledged-before-commit": (13, "acknowledged and lost"),
    "no-self-fencing": (0, "acknowledged and lost"),
}
"""For each mutant, the seed that is tried first and the failure that it must cause."""


@pytest.mark.full(after=3)
@pytest.mark.parametrize("seed", [*range(12), 459892238])  # in the last, a removed exit point commits late
def test_a_lost_machine_loses_nothing(seed):
    outcome = play(seed)
    assert outcome.failure is None, f"python -m tests.sim.machines --replay {seed}"
    assert outcome.deliveries


@pytest.mark.full
@pytest.mark.parametrize("name", MUTANTS)
def test_the_mutant_is_found(name):
    first, failure = KNOWN[name]
    with MUTANTS[name]():
        assert any(failure in (play(seed).failure or "") for seed in (first, *range(200)))
