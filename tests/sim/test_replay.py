"""Subscriptions with `since` under simulated faults, and the mutants that the simulator must catch."""

import pytest

from tests.selection import seeds
from tests.sim.replay import AIMS, MUTANTS, run


@pytest.mark.parametrize("seed", seeds(3, 2 * len(AIMS)))
def test_a_late_subscriber_gets_what_an_early_one_got(seed):
    run(seed * 23 % (2 * len(AIMS)))


@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS)
def test_mutants_are_caught(mutant):
    with pytest.raises(AssertionError):  # noqa: PT012
        for seed in range(300):
            run(seed, mutant)
