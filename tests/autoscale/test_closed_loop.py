"""Closed-loop autoscaler tests on a few seeds. `python -m tests.autoscale` runs more, with shorter intervals."""

import dataclasses
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from autoscaler.grid import Grid
from autoscaler.inputs.signals import LAYERS
from autoscaler.policy import LayerPolicies, ScalingPolicy, Tolerance
from autoscaler.policy_file import load_policy
from tests.autoscale.__main__ import main
from tests.autoscale.cluster import Cluster
from tests.autoscale.run import START, missed, play
from tests.autoscale.scenarios import SCENARIOS
from tests.support.selection import seeds, slow, soak

CONFIGS = Path(__file__).parents[2] / "configs"
COARSE_S = 60.0
"""The signal interval for long scenarios, coarse enough to simulate a day in seconds."""


@pytest.fixture(scope="module")
def policy() -> ScalingPolicy:
    return load_policy(CONFIGS / "autoscaler.yaml")


@pytest.fixture(params=[1320, slow(0)])
def first_s(request) -> float:
    """When a scenario with a step at 1,800 s begins. By default, most of the steady time before the step is skipped."""
    return request.param


@pytest.mark.full
@pytest.mark.parametrize("hours", [3, soak(24)])
def test_steady_load_changes_nothing(policy: ScalingPolicy, hours: int) -> None:
    outcome = play(1, dataclasses.replace(SCENARIOS["steady"], hours=hours), policy, COARSE_S)
    assert outcome.trouble == []
    assert outcome.late_turns == 0
    assert outcome.card.seconds == pytest.approx(hours * 3600)


def default_tolerance(policy: ScalingPolicy) -> ScalingPolicy:
    """Return the policy with each layer's tolerance reset to the default."""
    layers = {
        name: None if one is None else msgspec.structs.replace(one, tolerance=Tolerance())
        for name in LAYERS
        for one in [policy.layers.of(name)]
    }
    return msgspec.structs.replace(policy, layers=LayerPolicies(**layers))


@pytest.mark.slow(after=1)
@pytest.mark.full
@pytest.mark.parametrize("name", ["autoscaler", "latency-first", "cost-first", "cupus"])
@pytest.mark.parametrize("seed", [15, soak(24)])
def test_steady_noise_changes_nothing_under_any_policy_with_the_default_tolerance(name: str, seed: int) -> None:
    """These seeds put the exit point 2% below the edge of the balanced policy's band, and trends rest on few samples.
    `python -m tests.autoscale --scenario steady` simulates a whole day.
    """
    policy = default_tolerance(load_policy(CONFIGS / f"{name}.yaml"))
    outcome = play(seed, dataclasses.replace(SCENARIOS["steady"], hours=1.0), policy, start=START | Grid(1, 2).sizes)
    assert outcome.trouble == []
    assert outcome.card.oscillations == 0
    assert [at for at, _ in outcome.sizes if at > SCENARIOS["steady"].settled_s] == []


@pytest.mark.slow
def test_peaks_that_recur_are_held_where_the_policy_says_so(policy: ScalingPolicy) -> None:
    """The load rises eightfold for 20 seconds every ten minutes."""
    spikes = dataclasses.replace(SCENARIOS["spikes"], hours=1.0)
    held = play(0, spikes, policy, 4.0)
    assert held.trouble == []
    assert held.card.oscillations <= 2, "the first shrink, and that it is taken back"
    assert held.late_turns == 0
    thrifty = play(0, spikes, load_policy(CONFIGS / "cost-first.yaml"), 4.0)
    assert thrifty.card.oscillations > 2, "hold_peaks_s is 0: it follows each of them"
    assert sum(thrifty.card.replica_hours.values()) < sum(held.card.replica_hours.values())


@pytest.mark.full
@pytest.mark.parametrize("interval_s", [4 * COARSE_S, slow(COARSE_S)])
def test_a_days_pattern_costs_little_more_than_the_optimum(policy: ScalingPolicy, interval_s: float) -> None:
    outcome = play(2, dataclasses.replace(SCENARIOS["daily"], hours=24), policy, interval_s)
    assert outcome.trouble == []
    assert 0.5 < outcome.card.cost / outcome.optimum <= 1.3
    assert outcome.card.transitions >= 4, "it follows the load"


@pytest.mark.full(after=1)
@pytest.mark.parametrize("seed", seeds(1, 2))
@pytest.mark.parametrize("name", ["step", "aborts"])
def test_a_load_step_is_answered_within_three_transitions(
    policy: ScalingPolicy, name: str, seed: int, first_s: float
) -> None:
    outcome = play(seed, SCENARIOS[name].between(first_s, 2160), policy)
    assert outcome.trouble == []
    assert outcome.reached_after is not None
    assert outcome.reached_after <= 3
    assert missed(outcome.card) <= 5


@pytest.mark.full
def test_publications_are_answered_with_copies(policy: ScalingPolicy, first_s: float) -> None:
    outcome = play(0, SCENARIOS["step"].between(first_s, 1980), policy, 6.0)
    _, last = outcome.grids[-1]
    assert last.partitions == 1
    assert last.copies >= 4


@pytest.mark.full
def test_subscription_changes_are_answered_with_partitions_which_go_again(policy: ScalingPolicy) -> None:
    flood = dataclasses.replace(SCENARIOS["walkers"], hours=0.6, changes=lambda at: 3000.0 * (300 < at < 600))
    outcome = play(0, flood, policy, 6.0)
    assert outcome.trouble == []
    assert next(grid for at, grid in reversed(outcome.grids) if at < 600).partitions >= 3
    assert missed(outcome.card) <= 2
    assert outcome.grids[-1][1].size == 1


@pytest.mark.full
@pytest.mark.parametrize(("begin_s", "end_s"), [(3000, 6300), slow(0, 10_800)])
def test_nothing_shrinks_on_missing_signals(policy: ScalingPolicy, begin_s: float, end_s: float) -> None:
    """The load drops to 10% while matchers send no reports. Other layers shrink at once, matchers only later."""
    scenario = dataclasses.replace(SCENARIOS["missing"], silence=0.01).between(begin_s, end_s)
    outcome = play(0, scenario, policy, 6.0)
    assert outcome.trouble == []
    silent = [(at, sizes["matcher"]) for at, sizes in outcome.sizes if scenario.silent(at)]
    before = [sizes["matcher"] for at, sizes in outcome.sizes if not scenario.silent(at) and at < 3600 - begin_s]
    assert all(count >= before[-1] for _, count in silent)
    assert outcome.sizes[-1][1]["matcher"] < before[-1], "heard of again, they shrink"


@pytest.mark.full
def test_waking_up_is_no_reason_to_grow(policy: ScalingPolicy) -> None:
    """At 80 times the load, one slice per layer is up to 90% busy but still meets the latency objective."""
    outcome = play(1, SCENARIOS["wakes"], policy, 30.0)
    assert outcome.trouble == []
    assert missed(outcome.card) == 0
    assert max(sum(sizes.values()) for _, sizes in outcome.sizes) == 4


@pytest.mark.full
def test_a_steep_rise_is_answered_at_once_by_what_it_needs(first_s: float) -> None:
    """The first transition already brings the matchers close to their final count. A later one adds for wake-ups."""
    policy = load_policy(CONFIGS / "latency-first.yaml")
    outcome = play(1, SCENARIOS["step"].between(first_s, 1980), policy, 2.0)
    assert outcome.reached_after == 1
    rises = [sizes for at, sizes in outcome.sizes if at > 1800 - first_s]
    assert rises[0]["matcher"] >= 0.65 * rises[-1]["matcher"]


@pytest.mark.full
@pytest.mark.parametrize("name", ["autoscaler", "latency-first"])
def test_slices_that_share_full_cores_are_not_made_more(name: str, first_s: float) -> None:
    """The load rises tenfold on two cores. An autoscaler that ignored CPU limits would grow to 40 slices."""
    policy = load_policy(CONFIGS / f"{name}.yaml")
    outcome = play(0, SCENARIOS["cores"].between(first_s, 2880), policy, 4.0)
    assert outcome.trouble == []
    assert max(sum(sizes.values()) for _, sizes in outcome.sizes) <= 7


@pytest.mark.full
@pytest.mark.parametrize("seed", [1, slow(2)])
def test_cores_that_clients_keep_busy_are_full_as_well(policy: ScalingPolicy, seed: int, first_s: float) -> None:
    """Counting only the slices' CPU time, the eight cores seem to fit five more slices after the step at 1,800 s."""
    outcome = play(seed, SCENARIOS["clients"].between(first_s, 1980), policy, 4.0)
    assert outcome.trouble == []
    totals = [(at, sum(sizes.values())) for at, sizes in outcome.sizes]
    most = max([4, *(total for at, total in totals if at > 300)])
    assert most <= 5, "one slice a layer, and one more before they were seen full"
    assert missed(outcome.card) > 1, "it is asked for more"


@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(1, 2))
def test_where_cores_are_free_clients_are_no_reason_not_to_grow(
    policy: ScalingPolicy, seed: int, first_s: float
) -> None:
    plain = SCENARIOS["step"].between(first_s, 1980)
    roomy = dataclasses.replace(plain, cores=64.0, clients=1.6e-3)
    outcome = play(seed, roomy, policy, 4.0)
    assert outcome.sizes == play(seed, plain, policy, 4.0).sizes
    assert outcome.card.transitions >= 2


@pytest.mark.full
@pytest.mark.parametrize(("name", "most"), [("stay", 2), ("churn", 4)])
def test_connection_points_are_for_those_who_connect(name: str, most: int) -> None:
    """Long-lived connections justify only one spare connection point; reconnecting clients justify more."""
    policy = load_policy(CONFIGS / "latency-first.yaml")
    outcome = play(1, dataclasses.replace(SCENARIOS[name], hours=1.2), policy, 10.0)
    assert outcome.trouble == []
    assert 2 <= max(sizes["connection_point"] for _, sizes in outcome.sizes) <= most
    if name == "churn":
        assert missed(outcome.card) == 0


@pytest.mark.full(after=1)
@pytest.mark.parametrize("at_s", [208, 240])
def test_nothing_shrinks_as_the_load_rises(policy: ScalingPolicy, at_s: float) -> None:
    """One matcher suffices throughout, and the 240 s scale-in delay expires shortly after the load rises."""
    scenario = dataclasses.replace(SCENARIOS["wakes"], hours=0.16, rate=lambda _, at: 100.0 if at < at_s else 1000.0)
    outcome = play(0, scenario, policy, 4.0)
    assert outcome.trouble == []
    ((shrunk_s, sizes),) = outcome.sizes
    assert sizes["matcher"] == 1
    assert shrunk_s >= at_s + 240


@pytest.mark.full
@pytest.mark.parametrize("name", ["skew", "slow", "full", "spikes", "growth", "steal"])
def test_limits_hold_whatever_comes(policy: ScalingPolicy, name: str) -> None:
    scenario = dataclasses.replace(SCENARIOS[name], hours=min(1.0, SCENARIOS[name].hours))
    assert play(3, scenario, policy, 10.0).trouble == []


@pytest.mark.full
def test_a_run_is_the_same_each_time(policy: ScalingPolicy) -> None:
    scenario = dataclasses.replace(SCENARIOS["ramp"], hours=0.2)
    assert play(7, scenario, policy, 5.0).sizes == play(7, scenario, policy, 5.0).sizes


def test_the_reckoned_cluster_does_what_it_is_to_stand_for() -> None:
    """Under overload the simulated cluster saturates and queues grow. After scaling out, the backlog drains."""
    cluster = Cluster(0, SCENARIOS["step"], START)
    cluster.now_s = 1800
    for _ in range(10):
        signals = cluster.step(2.0)
    assert max(one.useful_share or 0 for one in signals.of("matcher")) > 0.9
    assert cluster.queues.waiting["matcher"] > 1000
    assert cluster.request({"matcher": 12, "exit_point": 4, "access_point": 3})
    assert not cluster.request({"matcher": 3}), "one operation at a time"
    for _ in range(60):
        signals = cluster.step(2.0)
    assert cluster.sizes["matcher"] == 12
    assert cluster.queues.waiting["matcher"] == 0
    assert not signals.transition


@pytest.mark.full
def test_the_command_prints_a_line_a_seed_and_fails_with_trouble() -> None:
    done = CliRunner().invoke(main, ["--seeds", "1", "--scenario", "full", "--interval", "30", "--sizes"])
    assert done.exit_code == 0, done.output
    assert "full" in done.output
    assert "matcher" in done.output
