"""Checks safety and liveness with features combined (`combined/`), and that each mutant there is caught."""

from __future__ import annotations

import pytest

from tests.sim.combined.mutants import MUTANTS, applied
from tests.sim.combined.scenario import SHARING, play

KNOWN = {
    "will-reserves-credit": (1, "liveness"),
    "payload-not-bound": (4, "safety"),
    "filter-sees-attributes-only": (2, "safety"),
    "sdk-brings-payload": (2, "safety"),
    "any-key": (33, "liveness"),
    "deadline-runs-while-paused": (0, "liveness"),
    "stale-acknowledgement": (18, "liveness"),
    "arrival-counts-as-seen": (14, "liveness"),
    "one-role-per-subject": (3, "safety"),
    "original-for-last-reading": (3, "safety"),
    "original-for-each-reading": (3, "safety"),
}
"""For each mutant, the seed that is tried first and the invariant that it breaks."""


@pytest.mark.full(after=40)
@pytest.mark.parametrize("seed", [*range(60), *SHARING[:5], 295063719])  # the last widens a role during a recovery
def test_safety_and_liveness_hold(seed):
    assert play(seed).failure is None, f"python -m tests.sim.combined --replay {seed}"


def test_a_seed_is_the_same_run_each_time():
    first, second = play(5), play(5)
    assert first.trace == second.trace
    assert first.deliveries


@pytest.mark.full(after=5)
@pytest.mark.parametrize("name", MUTANTS)
def test_the_mutant_is_found(name):
    first, invariant = KNOWN[name]
    with applied(name):
        failures = (play(seed).failure or "" for seed in (first, *range(200)))
        assert any(failure.startswith(f"Violation: {invariant}") for failure in failures)
