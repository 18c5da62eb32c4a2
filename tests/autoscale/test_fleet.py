"""The built-in growth and the shipped policy react to load shapes, in the model of `fleet.py`."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from autoscaler.policy import ConnectionCount, Utilization
from autoscaler.policy_file import load_policy
from cluster.config import Config
from cluster.coordinator.demand import Demand
from cluster.coordinator.machine import Coordinator
from cluster.coordinator.slowing import _Slowing
from cluster.messages import CONNECTION_POINT, Peer
from tests.autoscale.fleet import Fleet

WORKERS = load_policy(Path(__file__).parents[2] / "configs/workers.yaml")
both = pytest.mark.parametrize("policy", [None, WORKERS], ids=["default", "policy"])


def sizes_of(outcome):
    return [size for _, size in outcome.sizes]


@both
@pytest.mark.parametrize("shape", ["step", pytest.param("ramp", marks=pytest.mark.full)])
def test_a_steep_rise_gets_one_large_step(policy, shape):
    outcome = Fleet(policy).play(shape)
    assert sizes_of(outcome) == [1, 8]
    assert outcome.backlog_gone_s <= 60
    assert outcome.reconnects <= 1.5


def test_a_steep_rise_gets_no_small_step_while_the_wait_of_the_publishers_is_not_reported_yet(monkeypatch):
    fleet, waits = Fleet(), Demand._do_publishers_wait
    monkeypatch.setattr(Demand, "_do_publishers_wait", lambda self: fleet.now_s > 14 and waits(self))
    assert sizes_of(fleet.play("ramp", until_s=45)) == [1, 8]


@both
def test_a_backlog_that_drains_without_a_noticeable_wait_causes_no_further_step(policy, monkeypatch):
    waits = Demand._do_publishers_wait
    monkeypatch.setattr(Demand, "_do_publishers_wait", lambda self: self._size == 1 and waits(self))
    assert sizes_of(Fleet(policy).play("step")) == [1, 8]


@both
@pytest.mark.parametrize(("shape", "sizes"), [("spike", [1]), ("storm", [1]), ("hot", [1, 2])])
def test_what_passes_or_cannot_be_spread_gets_no_large_step(policy, shape, sizes):
    assert sizes_of(Fleet(policy).play(shape)) == sizes


@both
def test_spikes_that_recur_get_small_steps(policy):
    assert sizes_of(Fleet(policy).play("bursts", until_s=150)) == [1, 2, 3]


def test_a_policy_takes_no_large_step_if_no_client_may_move():
    fleet = Fleet(WORKERS, config={"rebalancing": {"automatic": False}})
    assert sizes_of(fleet.play("hot", until_s=60)) == [1, 2]


@pytest.mark.parametrize("shape", ["step", "ramp"])
def test_a_rise_soon_after_a_resize_is_no_recurring_spike(shape):
    workers = WORKERS.layers.worker
    workers = replace(workers, triggers=(workers.triggers[0], ConnectionCount(target_per_replica=2000)))
    fleet = Fleet(replace(WORKERS, layers=replace(WORKERS.layers, worker=workers)), devices=2018)
    fleet.now_s = -40
    assert sizes_of(fleet.play(shape, until_s=45)) == [2, 8]


def test_a_small_step_does_not_postpone_the_large_one():
    fleet = Fleet(config={"processes": {"split_after_s": 1}})
    fleet.play("bursts", until_s=15)
    fleet.now_s = 0
    outcome = fleet.play("step", until_s=40)
    assert sizes_of(outcome) == [1, 2, 8]


@both
def test_small_batches_cause_no_growth(policy):
    fleet = Fleet(policy)
    assert sizes_of(fleet.play("steady", until_s=60)) == [1]
    status = fleet.machine.status()
    assert status["members"][0]["measures"]["useful_share"] > 0.8
    assert status["load"] == {
        "share": pytest.approx(0.35, abs=0.07),
        "capacity_per_s": pytest.approx(5000, rel=0.2),
        "saturation": None,
    }


@pytest.mark.parametrize("written", [{"busy_cores": 0.8}, {"split_after_s": 5}])
def test_written_settings_follow_the_load_too(written):
    assert sizes_of(Fleet(config={"processes": written}).play("steady", until_s=20)) == [1]


def test_processes_are_expected_from_the_beginning_of_saturation():
    fleet = Fleet()
    fleet.play("spike", until_s=4)
    assert fleet.machine.workers_expected == 7
    fleet.play("spike", until_s=20)
    assert fleet.machine.workers_expected == 0


@pytest.mark.parametrize(
    "fleet",
    [lambda: Fleet(replace(WORKERS, mode="advise")), lambda: Fleet(config={"processes": {"split_after_s": 86_400}})],
)
def test_no_process_is_expected_if_nothing_may_grow(fleet):
    (fleet := fleet()).play("spike", until_s=4)
    assert fleet.machine.workers_expected == 0


def advice_of(fleet):
    fleet.machine.health.slowing._limits = {"process": _Slowing(0, 4000, ["worker 0"])}
    (finding,) = (
        one for is_fault in (False, True) for one in fleet.machine.health.slowing.findings(are_faults=is_fault)
    )
    return finding.advice


@both
def test_the_advice_in_an_overload_fits_the_way_in_which_the_cluster_can_grow(policy):
    (fleet := Fleet(policy)).play("step", until_s=4)
    assert "workers are added automatically" in advice_of(fleet)
    fleet.machine.resources = lambda: (1.5, 64e9, 0.1)
    assert "no core is left" in advice_of(fleet)
    assert "kittiwake scale" not in advice_of(fleet)
    fleet.machine._scaling.follow_load(2, "growth", "a test")
    assert "is growing automatically" in advice_of(fleet)


def test_the_advice_is_to_scale_if_nothing_grows_automatically():
    (fleet := Fleet(replace(WORKERS, mode="advise"))).play("step", until_s=4)
    assert "add capacity with `kittiwake scale`" in advice_of(fleet)


def test_a_load_policy_records_the_load_and_a_utilization_policy_the_busy_time():
    workers = WORKERS.layers.worker
    former = replace(workers, max_replicas=1, triggers=(Utilization(target=0.6),))
    shares = []
    for policy in (WORKERS, replace(WORKERS, layers=replace(WORKERS.layers, worker=former))):
        (fleet := Fleet(policy)).play("steady", until_s=5)
        signals = fleet.controller.as_seen(fleet._observer.signals(fleet.machine.observed()))
        shares.append(signals.of(CONNECTION_POINT)[0].useful_share)
    assert shares == [pytest.approx(0.35, abs=0.1), pytest.approx(0.86, abs=0.1)]


def test_no_process_is_expected_before_the_first_view():
    machine = Coordinator(Config(), can_share=True, now_ms=0)
    machine.resources, machine._demand.of_process = lambda: (8, 64e9, 0.1), {Peer(CONNECTION_POINT, 0): 1.0}
    assert machine.workers_expected == 0


@pytest.mark.full
@both
@pytest.mark.parametrize("heaviness", [1, 4])
def test_the_cluster_shrinks_after_a_peak_and_stays_small(policy, heaviness):
    outcome = Fleet(policy, heaviness=heaviness).play("peak", until_s=1400)
    assert [size for at_s, size in outcome.sizes if at_s <= 90 + 660][-1] <= 2
    assert outcome.turns == 1


@pytest.mark.slow
@both
def test_a_wave_costs_little_more_than_it_must(policy):
    outcome = Fleet(policy).play("wave")
    assert outcome.oracle_ratio <= 1.5
    assert outcome.turns == 1


def test_a_policy_counts_the_saturation_towards_its_delay():
    def large_step_s(delay_s):
        workers = replace(WORKERS.layers.worker, upscale_delay_s=delay_s)
        outcome = Fleet(replace(WORKERS, layers=replace(WORKERS.layers, worker=workers))).play("step", until_s=30)
        assert sizes_of(outcome) == [1, 8]
        return outcome.sizes[1][0]

    assert large_step_s(4) == large_step_s(8) < large_step_s(20)
