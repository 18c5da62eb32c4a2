"""How the elasticity benchmark evaluates its observations."""

import pytest

from autoscaler.policy_file import load_policy
from bench.autoscale.devices.report import missed_goals
from bench.autoscale.devices.timeline import QUANTILE, TARGET_MS, WINDOW_S, Sample, SliceLoad, Timeline
from tests.support.manual import ROOT


def timeline(sent_per_s=100, busy=(0.5,), **latencies):
    fast = [(at / 10, 0.01) for at in range(1000)]
    slices = [SliceLoad("connection_point", slot, f"host{slot}", share, 1) for slot, share in enumerate(busy)]
    samples = [Sample(at, "peak", 100, at * sent_per_s, 0, slices) for at in range(100)]
    return Timeline({"puback": fast, "delivery": fast} | latencies, samples)


def test_the_objective_is_the_shipped_one():
    objective = load_policy(ROOT / "configs/autoscaler.yaml").slo[0]
    assert (objective.target, objective.quantile, objective.window_s) == (TARGET_MS, QUANTILE, WINDOW_S)


@pytest.mark.parametrize("event", ["puback", "delivery"])
def test_the_objective_holds_once_the_slow_events_are_over(event):
    run = timeline(**{event: [(at / 10, 0.2 if at < 300 else 0.01) for at in range(1000)]})
    assert (run.meets_objective(29), run.meets_objective(30)) == (False, True)


def test_skipped_reports_and_a_standstill_miss_the_objective():
    assert not timeline(sent_per_s=90).meets_objective(0)
    assert not timeline(delivery=[]).meets_objective(0)


def test_an_empty_connection_point_counts_towards_the_mean():
    run = timeline(busy=(0.75, 0.25, 0))
    assert (run.spread(99), run.share_of("host1", 99)) == (2.25, 0.25)


def test_a_missing_measurement_misses_its_goal():
    results = {"recovered_s": None, "spread": 1.25, "wills": 1, "plan_ratio": 0.4, "lost": 0}
    assert missed_goals(results) == ["recovered_s", "wills", "plan_ratio"]
