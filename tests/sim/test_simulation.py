"""Runs the simulator over each scenario, and checks that a seed always produces the same run."""

import os
import subprocess
import sys
from functools import lru_cache

import pytest

from cluster.messages import COORDINATOR_PEER, Instruction, Persist
from tests.sim.client import NEVER, Client
from tests.sim.detection import first_catch
from tests.sim.plan import SCENARIOS
from tests.sim.run import play
from tests.sim.world import World
from tests.support.selection import full

mixed_run = lru_cache(20)(play)
"""The outcome of a seed of the mixed scenario, which several tests examine."""


@pytest.mark.full(after=15)
@pytest.mark.parametrize("seed", range(20))
def test_no_promise_is_broken(seed: int) -> None:
    outcome = mixed_run(seed)
    assert outcome.failure is None, f"{outcome.story}\nseed {seed}: {outcome.failure}"


@pytest.mark.full(after=8)
@pytest.mark.parametrize(("seed", "scenario"), [full(*one) if one[0] % 2 else one for one in enumerate(SCENARIOS)])
def test_no_promise_is_broken_by(seed: int, scenario: str) -> None:
    """The scenarios take turns, as in `python -m tests.sim --scenario '*'`."""
    outcome = play(seed, scenario)
    assert outcome.failure is None, f"{outcome.story}\n{scenario}, seed {seed}: {outcome.failure}"


def test_a_crashed_coordinator_writes_nothing_more_in_the_same_step() -> None:
    world = World(0)
    world.scaling._crash_armed = True
    writes: list[Instruction] = [Persist(b"first", None), Persist(b"second", None)]
    assert len(world.assembly.instruct(COORDINATOR_PEER, writes)) < len(writes)
    assert world.assembly.instruct(COORDINATOR_PEER, [Persist(b"third", None)]) == []


def test_a_coordinator_that_crashes_in_an_idle_cluster_is_restarted() -> None:
    world = World(0)
    world.settle("the cluster is idle", lambda: True)
    world.scaling._crash_armed = True
    world.assembly.instruct(COORDINATOR_PEER, [Persist(b"first", None), Persist(b"second", None)])
    assert world._step(quiet=True)
    assert world.scaling.restarts == 1


@pytest.mark.parametrize(("is_for_any", "is_answered"), [(True, False), (True, True), (False, False)])
def test_only_an_unanswered_unpublish_for_any_instance_may_withdraw_a_later_publication(
    is_for_any: bool, is_answered: bool
) -> None:
    world = World(0, "valid")
    earlier = world.clients[0]
    earlier.write = lambda data: None
    earlier.unpublish(None if is_for_any else earlier.instance, 1, [])
    if is_answered:
        earlier._answered(0, "done")
    earlier.lost()
    later = world._add_client(earlier.client_id)
    for client in (later, later, world._add_client("another")):
        world._publish(client)
    excused = [one for one in world.publications if one.withdrawal != NEVER]
    assert excused == (later.publications[:1] if is_for_any and not is_answered else [])


def test_a_restricted_role_without_stall_ms_loses_its_own_oldest_and_is_told(monkeypatch) -> None:
    policies, dropped = [], Client._dropped

    def record(client, reason, notifications, counts):
        policies.extend(client.session.policies[number] for number, _ in counts)
        dropped(client, reason, notifications, counts)

    monkeypatch.setattr(Client, "_dropped", record)
    for seed in range(100):
        assert play(seed, "users").failure is None, seed
        if "block" in policies:
            break
    assert "block" in policies


def test_a_run_is_worth_something() -> None:
    """Publications flow, most runs see notifications, and different seeds are different runs."""
    outcomes = [mixed_run(seed) for seed in range(20)]
    assert len({outcome.digest for outcome in outcomes}) == len(outcomes)
    assert sum(outcome.publications for outcome in outcomes) > 1_000
    assert sum(outcome.notifications for outcome in outcomes) > 500
    assert sum(outcome.notifications > 0 for outcome in outcomes) > 10
    assert sum(outcome.view_changes for outcome in outcomes) > 20


@pytest.mark.full
def test_a_seed_means_the_same_run_under_any_hash_seed() -> None:
    count = 3
    command = [sys.executable, "-m", "tests.sim", "--scenario", "mixed", "--seeds", str(count), "--hashes"]
    expected = [f"{seed} {mixed_run(seed).digest}" for seed in range(count)]
    for hash_seed in ("1", "4242"):
        done = subprocess.run(
            command, env=os.environ | {"PYTHONHASHSEED": hash_seed}, capture_output=True, text=True, check=True
        )
        assert done.stdout.splitlines()[:count] == expected


@pytest.mark.full
def test_a_failing_seed_prints_its_trace_and_how_to_replay_it() -> None:
    seed = str(first_catch("rejections-untold", 20))
    command = [sys.executable, "-m", "tests.sim", "--scenario=mixed", "--replay", seed, "--mutant", "rejections-untold"]
    replayed = subprocess.run(command, capture_output=True, text=True, check=False)
    assert replayed.returncode != 0
    assert "was not rejected" in replayed.stderr
    assert "publishes 1.." in replayed.stdout
