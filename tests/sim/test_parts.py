"""Makes the simulators' small batches too costly, so that every layer divides them, with crashes and view changes."""

import random
from collections import Counter

import pytest

from cluster.connection_point.delivery import deliver_cost
from cluster.exit_point import machine as exit_point
from cluster.exit_point.shares import BatchShare
from cluster.helpers.part_budget import PartBudget
from cluster.messages import CONNECTION_POINT, EXIT_POINT, MATCHER, PutBack
from cluster.testing.assembly import Assembly
from tests.sim import run
from tests.sim.combined import scenario as swarm

SCENARIOS = [
    "crash_all",
    "matchers",
    "exit_points",
    "output_all",
    "failover",
    "folds_crash",
    "moves_crash",
    "keys_crash",
    "workers_durable",
]
FEW_READERS = ("output_all", "failover", "folds_crash", "workers_durable")
"""In these scenarios, the parts from the exit points are mostly too small to be divided again."""


def divide_at_random(monkeypatch, seed):
    """Give each message a budget of a few publications. Return the number of divisions by layer, as it grows."""
    rng, divisions = random.Random(seed), Counter()
    limit_ns = property(lambda _: rng.choice([1, 500, 3000, 10_000]), lambda *_: None)
    monkeypatch.setattr(PartBudget, "limit_ns", limit_ns, raising=False)
    monkeypatch.setattr(deliver_cost, "_match_ns", lambda _: 1000)  # also without rules
    monkeypatch.setattr(exit_point, "ROUND_NS", rng.choice([1, 2600, 20_000]))
    perform, divided = Assembly.perform, BatchShare.divided

    def performing(assembly, peer, instruction):
        divisions[peer.layer] += type(instruction) is PutBack
        perform(assembly, peer, instruction)

    monkeypatch.setattr(Assembly, "perform", performing)
    monkeypatch.setattr(BatchShare, "divided", lambda *given: (divisions.update([EXIT_POINT]), divided(*given))[1])
    return divisions


@pytest.mark.full(after=2)
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_no_promise_is_broken(scenario):
    total = Counter()
    for seed in range(3):
        with pytest.MonkeyPatch.context() as monkeypatch:
            divisions = divide_at_random(monkeypatch, seed)
            outcome = run.play(seed, scenario)
        assert outcome.failure is None, f"{outcome.story}\n{scenario}, seed {seed}: {outcome.failure}"
        total += divisions
    assert total.keys() >= {MATCHER, EXIT_POINT} | (set() if scenario in FEW_READERS else {CONNECTION_POINT})


@pytest.mark.full
@pytest.mark.parametrize("seed", range(12))
def test_safety_and_liveness_hold_in_the_swarm(monkeypatch, seed):
    divide_at_random(monkeypatch, seed)
    assert swarm.play(seed, forced="+traffic,+sdk-publisher,+devices" + ",+split" * (seed % 2)).failure is None
