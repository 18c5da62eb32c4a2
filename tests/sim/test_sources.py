"""Checks safety and liveness of sleeping sources (`sources/`), and that each mutant there is caught."""

from __future__ import annotations

import pytest

from tests.sim.sources.mutants import MUTANTS
from tests.sim.sources.scenario import FAULTS, play
from tests.support.selection import slow

KNOWN = {
    "missing-answer-is-no": (10, "safety"),
    "lease-from-receipt": (45, "safety"),
    "crashed-answer-forgotten": (68, "safety"),
    "narrow-box-of-not": (0, "safety"),
    "unannounced-attribute-passes": (0, "safety"),
    "narrower-before-wider": (242, "safety"),
    "awake-without-confirmation": (21, "safety"),
    "lost-source-forgotten": (198, "safety"),
    "passive-wakes": (8, "liveness"),
}
"""For each mutant, the seed that is tried first and the invariant that it breaks."""
RARE = ("narrower-before-wider", "lost-source-forgotten")
"""Few seeds catch these, so the search is long whenever a change of the code changes the schedules."""


@pytest.mark.full(after=10)
@pytest.mark.parametrize("seed", range(4 * len(FAULTS)))
def test_safety_and_liveness_hold(seed):
    assert play(seed).failure is None, f"python -m tests.sim.sources --replay {seed}"


@pytest.mark.full(after=1)
@pytest.mark.parametrize("name", [slow(name) if name in RARE else name for name in MUTANTS])
def test_the_mutant_is_found(name):
    first, invariant = KNOWN[name]
    with MUTANTS[name]():
        # The same kinds of fault recur with the period of FAULTS.
        failures = (play(first + len(FAULTS) * turn).failure or "" for turn in range(200))
        assert any(failure.startswith(f"Violation: {invariant}") for failure in failures)
