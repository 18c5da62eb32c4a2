"""Checks safety and liveness with features combined (`combined/`), and that each mutant there is caught."""

from __future__ import annotations

import pytest

from tests.sim.combined.mutants import MUTANTS, applied
from tests.sim.combined.scenario import play

KNOWN = {
    "will-reserves-credit": (1, "liveness"),
    "payload-not-bound": (4, "safety"),
    "filter-sees-attributes-only": (2, "safety"),
    "sdk-brings-payload": (2, "safety"),
    "any-key": (3, "liveness"),
    "deadline-runs-while-paused": (0, "liveness"),
    "stale-acknowledgement": (18, "liveness"),
    "arrival-counts-as-seen": (14, "liveness"),
    "one-role-per-subject": (3, "safety"),
}
"""For each mutant, the seed that is tried first and the invariant that it breaks."""


@pytest.mark.parametrize("seed", sorted({seed for seed, _ in KNOWN.values()}))
def test_safety_and_liveness_hold(seed):
    outcome = play(seed)
    assert outcome.failure is None, f"python -m tests.sim.combined --replay {seed}"
    assert outcome.deliveries


def test_a_seed_is_the_same_run_each_time():
    assert play(5).trace == play(5).trace


@pytest.mark.parametrize("name", MUTANTS)
def test_the_mutant_is_found(name):
    first, invariant = KNOWN[name]
    with applied(name):
        failures = (play(seed).failure or "" for seed in (first, *range(200)))
        assert any(failure.startswith(f"Violation: {invariant}") for failure in failures)
