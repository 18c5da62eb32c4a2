"""Checks that a lost or half-broken machine loses nothing (`machines/`), and that each missing rule is caught."""

import pytest

from tests.sim.machines import cuts
from tests.sim.machines.mutants import CUT_MUTANTS, MUTANTS, SURVIVOR_MUTANTS
from tests.sim.machines.scenario import Survivor, WalledSurvivor, play

KNOWN = {
    "no-slot-fence": (0, "safety"),
    "no-coordinator-fence": (1, "safety"),
    "acknowledged-before-commit": (13, "acknowledged and lost"),
    "no-self-fencing": (0, "acknowledged and lost"),
}
"""For each mutant, the seed that is tried first and the failure that it must cause."""
KNOWN_CUTS = {
    "lanes-unwatched": (29, "pause"),
    "store-unwatched": (53, "pause"),
    "objects-unwatched": (354, "pause"),
    "only-diallers-report": (257, "pause"),
    "evicts-at-once": (218, "calm"),
    "both-ends-go": (28, "one"),
    "shared-fault-evicts": (400, "calm"),
    "last-machine-goes": (452, "calm"),
    "evicts-without-room": (444, "calm"),
    "returns-unchecked": (28, "one"),
    "exclusion-is-final": (442, "pause"),
    "takeover-forgets": (440, "before the repair"),
    "no-hold-time": (32, "loop"),
    "unfenced-eviction": (43, "acknowledged and lost"),
    "coordinator-stays": (412, "one"),
}
"""The same for partial faults. Further seeds repeat the case with other clusters."""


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


@pytest.mark.full(after=1)
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("kind", [Survivor, WalledSurvivor])
def test_a_new_subscription_misses_nothing_that_a_replaced_machine_acknowledges(kind, seed):
    assert play(seed, kind).failure is None


@pytest.mark.full
@pytest.mark.parametrize("name", SURVIVOR_MUTANTS)
def test_a_subscription_that_is_confirmed_too_early_is_found(name):
    with SURVIVOR_MUTANTS[name]():
        assert any("acknowledged and lost" in (play(seed, Survivor).failure or "") for seed in range(50))


@pytest.mark.full(after=3)
@pytest.mark.parametrize("seed", sorted({419, 454, 151844146, *(seed for seed, _ in KNOWN_CUTS.values())}))
def test_service_returns_after_a_partial_fault(seed):
    outcome = cuts.play(seed)
    assert outcome.failure is None, f"python -m tests.sim.machines.cuts --replay {seed}"
    assert outcome.deliveries


@pytest.mark.full
@pytest.mark.parametrize("name", CUT_MUTANTS)
def test_the_missing_part_of_the_eviction_rule_is_found(name):
    first, failure = KNOWN_CUTS[name]
    with CUT_MUTANTS[name]():
        assert any(failure in (cuts.play(first + turn * len(cuts.CASES)).failure or "") for turn in range(20))
