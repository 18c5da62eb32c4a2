"""Slices that share a process: where they start, when they are split and merged, and how their loss is recovered."""

import msgspec
import pytest

from autoscaler.inputs.observer import Observer
from cluster.config import Layers, RaySettings, RebalancingSettings, StoreSettings, config_from
from cluster.coordinator.stored_state import StoredState, decode_state
from cluster.errors import ConfigError
from cluster.messages import (
    Died,
    Kill,
    Log,
    OperatorRequest,
    Spawn,
    SpawnFailed,
    Stop,
)
from tests.support.cluster.coordinator import Control
from tests.unit.coordinator.processes_support import (
    CP,
    M0,
    MB,
    cluster,
    configured,
    groups,
    history,
    load,
    split_cluster,
    taken,
)


@pytest.mark.parametrize(
    ("placement", "sections", "expected"),
    [
        ("auto", {}, [4]),
        ("auto", {"layers": Layers(matchers=2)}, [1] * 5),
        ("auto", {"ray": RaySettings(address="auto")}, [1] * 4),
        ("auto", {"store": StoreSettings(url="postgresql://db/kittiwake")}, [1] * 4),
        ("separate", {}, [1] * 4),
        ("shared", {"layers": Layers(matchers=2)}, [5]),
    ],
)
def test_the_configuration_decides_how_a_cluster_starts(placement, sections, expected):
    control = cluster(placement, **sections)
    assert groups(control) == expected
    load(control, 0.0, 25)
    assert history(control) == []


def test_a_fixed_shared_placement_is_refused_on_several_machines():
    with pytest.raises(ConfigError, match=r"processes\.placement"):
        config_from({"processes": {"placement": "shared"}, "ray": {"address": "auto", "lane_host": "127.0.0.1"}})


def test_the_state_of_an_earlier_release_opens():
    fields = msgspec.structs.astuple(StoredState(epoch=7))[: StoredState.__struct_fields__.index("processes")]
    assert decode_state(msgspec.msgpack.encode(fields)) == StoredState(epoch=7)


def test_a_load_that_rises_and_falls_splits_and_merges_once():
    control = cluster(rebalancing=RebalancingSettings(automatic=False))  # these slices do not measure their clients
    home = control.running[CP], control.machine.process_of(CP)
    load(control, 0.7, 10)
    assert history(control) == []
    load(control, 0.9, 10)
    assert groups(control) == [1, 1, 1, 1]
    load(control, 0.11, 30)  # each is quiet, but not their sum
    assert history(control) == [("split", "done")]
    load(control, 0.09, 50)
    assert history(control) == [("split", "done"), ("merge", "done")]
    assert groups(control) == [4]
    assert (control.running[CP], control.machine.process_of(CP)) == home
    assert len(control.operation()["steps"]) == 1
    said = control.take()
    assert not any(isinstance(one, Kill) for one in said)
    assert [one.text for one in said if isinstance(one, Log)] == [
        "change by 'the cluster': starting a split (operation 1): "
        "the shared process has been busy for 2 s (a load of 0.90)",
        "the split (operation 1) is done",
        "change by 'the cluster': starting a merge (operation 2): "
        "the processes have been quiet for 20 s (a load of 0.36 in total)",
        "the merge (operation 2) is done",
    ]


def test_short_bursts_cause_no_split_and_only_delay_a_merge():
    control = cluster()
    for _ in range(5):
        load(control, 0.1, 1)
        load(control, 1.0, 1)
    assert history(control) == []
    control = split_cluster()
    for _ in range(3):
        load(control, 0.01, 15)
        load(control, 0.12, 1)
    assert groups(control) == [4]


@pytest.mark.parametrize(("placement", "can_share"), [("shared", True), ("auto", False)])
def test_a_fixed_placement_and_an_edge_never_split(placement, can_share):
    control = Control(configured(placement), can_share=can_share).serve()
    load(control, 1.0, 10)
    assert history(control) == []


@pytest.mark.parametrize(
    ("machine_cores", "movable", "reason"),
    [(1, 0.6, "two cores"), (1.5, 0.6, "two cores"), (4, 0.2, "most of the work")],
)
def test_a_split_that_adds_no_capacity_is_only_logged_once(machine_cores, movable, reason):
    control = cluster()
    load(control, 1.0, 8, machine_cores=machine_cores, movable=movable)
    assert history(control) == []
    assert [reason in one.text for one in taken(control, Log)] == [True]
    load(control, 1.0, 5)
    assert history(control) == [("split", "done")]


@pytest.mark.parametrize(("movable", "is_served"), [(0.4, True), (0.6, False)])
def test_a_connection_point_that_does_most_of_the_work_gets_another_at_once(movable, is_served):
    control = cluster()
    load(control, 0.7, 3, movable=movable)
    answer, _ = control.machine.ask(OperatorRequest("scale", b'{"connection_points": 2}'))
    assert (not answer.error) == is_served


@pytest.mark.parametrize(("placement", "expected"), [("auto", [4, 1, 1]), ("shared", [6])])
def test_where_added_slices_start(placement, expected):
    control = cluster(placement)
    control.ask("scale", matchers=2, connection_points=2)
    control.settle()
    assert groups(control) == expected


@pytest.mark.full
def test_a_merge_needs_one_slice_per_layer_and_follows_a_replaced_connection_point():
    control = cluster()
    control.ask("scale", matchers=2, replace=[list(CP)])
    control.settle()
    load(control, 0.01, 30)
    assert groups(control) == [3, 1, 1]
    control.ask("scale", matchers=1)
    load(control, 0.01, 30)
    assert groups(control) == [4]


def test_the_autoscaler_gets_a_split_before_more_slices():
    control = cluster()
    request = OperatorRequest("scale", b'{"matchers": 2}')
    answer, out = control.machine.ask(request)
    assert answer.error == "the shared process is split first (operation 1)"
    control._sort(out)
    control.settle()
    assert groups(control) == [1, 1, 1, 1]
    assert not control.machine.ask(request)[0].error


def test_a_shared_process_counts_once():
    control, observer = cluster(), Observer(1000)
    for _ in range(2):
        load(control, 0.4, 1)
        signals = observer.signals(control.machine.observed())
    assert sum(one.rss_bytes for one in signals.slices) == 400 * MB
    status, gauges = control.machine.status(), control.machine.gauges()
    assert sum(one["resident_bytes"] for one in status["measures"]["layers"].values()) == 400 * MB
    assert {one["shared_process"] for one in status["members"]} == {"shared-1"}
    assert (gauges["slice_processes"], gauges["slices_shared_matcher"]) == (1, 1)
    assert signals.nodes[0].slices == pytest.approx(0.4)


def test_splits_that_fail_are_retried_less_and_less_often():
    control, attempts = cluster(), []
    for second in range(110):
        load(control, 1.0, 1, settles=False)
        if starts := taken(control, Spawn):
            attempts.append(second)
            control.feed(SpawnFailed(starts[0].peer, starts[0].incarnation, "no memory"))
    assert len(attempts) == 3
    assert attempts[2] - attempts[1] > 48 > attempts[1] - attempts[0] > 24
    assert groups(control) == [4]


def test_a_split_that_is_aborted_between_two_waves_is_completed_at_the_former_size():
    control = cluster()
    load(control, 1.0, 2, settles=False)
    control.machine._steps._waves.subscription_bytes = lambda: 2 * control.config.transitions.wave_bytes
    load(control, 1.0, 2, settles=False)
    while not control.operation()["steps"]:
        control.answer()
    control.ask("abort")
    control.settle()
    assert groups(control) == [4, 1, 1, 1]
    load(control, 1.0, 30)
    assert history(control) == [("split", "aborted"), ("split", "done")]
    assert groups(control) == [1, 1, 1, 1]


@pytest.mark.parametrize("is_hung", [False, True])
def test_a_lost_shared_process_is_killed_once_and_recovered_once(is_hung):
    control = cluster()
    former = dict(control.running)
    if is_hung:
        control.pass_ms(1600, beating=False)
    for peer, incarnation in former.items():
        control.feed(Died(peer, incarnation, "killed"))
    said = control.take()
    assert [type(one) for one in said if isinstance(one, Kill | Stop)] == [Kill, Stop, Stop, Stop]
    assert [one.process for one in said if isinstance(one, Spawn)] == ["shared-5"] * 4
    control.settle()
    assert control.machine.gauges()["recoveries"] == 1


def test_slices_whose_process_did_not_start_are_retried_in_one_new_process():
    control = cluster()
    control.die(M0)
    control.pending.clear()
    for start in taken(control, Spawn):
        control.feed(SpawnFailed(start.peer, control.running.pop(start.peer), "no memory"))
        control.pass_ms(100)
    control.pass_ms(600)
    assert [one.process for one in taken(control, Spawn)] == ["shared-9"] * 4


def test_a_new_coordinator_finishes_a_merge():
    control = split_cluster()
    while history(control)[-1][0] != "merge":
        load(control, 0.01, 1, settles=False)
    again = control.restart()
    again.rejoin()
    again.settle()
    assert history(again)[-1] == ("merge", "done")
    assert groups(again) == [4]


@pytest.mark.parametrize(
    ("matchers", "placement", "expected"),
    [(1, "auto", [4]), (2, "auto", [1] * 5), (1, "separate", [1] * 4), (2, "shared", [5])],
)
def test_a_restart_places_the_stored_slices_as_configured(matchers, placement, expected):
    control = split_cluster()
    control.ask("scale", matchers=matchers)
    control.settle()
    control.config = configured(placement)
    assert groups(control.restart(cold=True).serve()) == expected


def test_cpu_time_that_only_lowers_the_latency_causes_no_split():
    control = cluster()
    for second in range(1, 11):
        load(control, 0.9, 1, spare_us=50_000 * second)
    assert groups(control) == [4]
    load(control, 0.9, 5, spare_us=500_000)
    assert groups(control) == [1, 1, 1, 1]
