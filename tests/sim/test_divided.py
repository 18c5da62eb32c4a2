"""Checks that divided conditions equal undivided ones (`divided/`), and that each mutant there is caught."""

from __future__ import annotations

import pytest

from tests.sim.divided.mutants import MUTANTS
from tests.sim.divided.scenario import FAULTS, play
from tests.support.selection import slow

KNOWN = {"no-barrier": 15, "no-watermarks": 0, "giver-goes-on": 50, "cut-not-stored": 6, "narrows-early": 226}
"""For each mutant, the seed that is tried first."""


@pytest.mark.parametrize("seed", range(len(FAULTS)))
def test_each_key_has_the_results_of_an_undivided_condition(seed):
    assert play(seed).failure is None, f"python -m tests.sim.divided --replay {seed}"


@pytest.mark.parametrize("name", [slow(name) for name in MUTANTS])
def test_the_mutant_is_found(name):
    with MUTANTS[name]():
        # The same kinds of fault recur with the period of FAULTS.
        failures = (play(KNOWN[name] + len(FAULTS) * turn).failure or "" for turn in range(100))
        assert any(failure.startswith("Violation") for failure in failures)
