"""Matcher replicas at the coordinator: scaling the grid, failover without a new process, and repair."""

import itertools

import msgspec
import pytest

from cluster.coordinator.stored_state import decode_state, encode_state
from cluster.language.fitting import Seen
from cluster.messages import (
    CONNECTION_POINT,
    EXIT_POINT,
    MATCHER,
    AskSeen,
    Peer,
    Persist,
    Resume,
    SeenLately,
    Send,
    Spawn,
    SpawnFailed,
)
from cluster.view import KEY_GROUPS
from tests.support.cluster.barriers import keep_barriers_coming
from tests.support.cluster.coordinator import Control, layers

CP, EP = Peer(CONNECTION_POINT, 0), Peer(EXIT_POINT, 0)
M0, M1, M2, M3 = (Peer(MATCHER, slot) for slot in range(4))


def served(matchers=1, copies=2):
    return Control(layers(matchers, matcher_copies=copies)).serve()


def partitions(control):
    return control.machine.observed().partitions


def spawned(control):
    return [one.peer for one in control.said if isinstance(one, Spawn)]


def scaled(control, **request):
    control.ask("scale", **request)
    control.settle()
    assert control.operation()["state"] == "done"
    return control.operation()


def fail_to_start(control, peer):
    control.feed(SpawnFailed(peer, control.running[peer], "no memory"))


def test_a_cluster_starts_with_its_grid_and_reports_it():
    control = served(2, 2)
    status = control.machine.status()
    assert partitions(control) == ((0, 2), (1, 3))
    assert status["matcher_grid"] == {"partitions": 2, "copies": 2}
    assert [row["partition"] for row in status["members"] if row["layer"] == MATCHER] == [0, 1, 0, 1]
    assert control.machine.gauges().items() >= {"matcher_partitions": 2, "matcher_copies": 2}.items()


def test_a_copy_is_filled_in_waves_of_bytes_and_removed_in_one_step():
    control = served(2, 1)
    plan = control.ask("plan", matcher_copies=2)
    assert plan["moves"] == {"0 -> 2": 2048, "1 -> 3": 2048}
    for peer in (M0, M1):
        control.machine._shared.records[peer].counters = {
            "subscription_bytes": 2 * control.config.transitions.wave_bytes
        }
    assert control.ask("plan", matcher_copies=2)["view_changes_about"] == 4, "by wave_bytes"
    assert control.ask("plan", matcher_copies=3)["view_changes_about"] == 4
    added = scaled(control, matcher_copies=2)
    assert (added["groups_moved"], len(added["steps"]), added["former_copies"], added["copies"]) == (
        KEY_GROUPS,
        4,
        1,
        2,
    )
    assert partitions(control) == ((0, 2), (1, 3))
    removed = scaled(control, matcher_copies=1)
    assert (removed["groups_moved"], len(removed["steps"]), control.slots()) == (0, 1, [0, 1])


def test_matchers_counts_the_partitions_of_every_copy():
    control = served(1, 2)
    assert scaled(control, matchers=2)["groups_moved"] == KEY_GROUPS // 2
    assert partitions(control) == ((0, 1), (2, 3))
    scaled(control, exit_points=2)
    scaled(control, replace=[[MATCHER, 1]])
    assert partitions(control) == ((0, 4), (2, 3))


@pytest.mark.parametrize(
    ("request_", "reason"),
    [
        ({"matcher_copies": 0}, "matcher_copies is 0; expected a whole number from 1 to 64"),
        ({"matcher_copies": 65}, "from 1 to 64"),
        ({"matchers": 1024}, "2 copies of 1024 matchers are more than 2047 processes"),
    ],
)
def test_an_impossible_grid_is_refused(request_, reason):
    assert reason in served().refused("scale", **request_)


def test_traffic_resumes_on_the_copy_before_any_process_is_started():
    control = served(2, 2)
    control.silent.add(M1)
    control.die(M1)
    control.settle()
    order = [one for one in control.said if isinstance(one, Spawn) or isinstance(getattr(one, "message", 0), Resume)]
    assert [type(one) for one in order] == [Send, Spawn]
    assert (control.machine.status()["state"], control.slots()) == ("serving", [0, 2, 3])
    assert control.machine.status()["matcher_grid"] == {"partitions": 2, "copies": 1}
    states = [row["state"] for row in control.machine.status()["members"] if row["layer"] == MATCHER]
    assert states == ["filling", "starting", "serving", "serving"]
    control.silent.clear()
    control.settle()
    assert partitions(control) == ((0, 2), (1, 3))
    assert control.operation()["groups_moved"] == KEY_GROUPS // 2
    assert control.machine.calm


def test_a_matcher_whose_copies_are_dead_too_is_waited_for():
    control = served()
    control.silent |= {M0, M1}
    control.die(M0)
    control.die(M1)
    control.settle()
    assert (spawned(control), control.sent(Resume)) == ([M1], [])
    control.silent.clear()
    control.settle()
    assert partitions(control) == ((0, 1),)


def test_a_matcher_that_is_being_rebuilt_is_not_used_as_a_substitute():
    control = served().restart(cold=True)
    control.silent.add(CP)
    control.settle()
    control.take()
    control.die(M0)
    assert (control.slots(), spawned(control)) == ([0, 1], [M0])


def test_barriers_do_not_prevent_a_repair(monkeypatch):
    control = served()
    keep_barriers_coming(monkeypatch)
    control.die(M0)
    for _ in range(40):
        control.pass_ms(50)
        while control.answer():
            pass
    assert sorted(*partitions(control)) == [0, 1]
    assert control.machine._shared.stored.repair is None


def test_a_repair_that_fails_is_tried_again_with_growing_pauses():
    control = served()
    control.silent.add(M0)
    control.die(M0)
    tries_ms = []
    while len(tries_ms) < 4:
        control.answer()
        if M0 in control.running:
            tries_ms.append(control.now_ms)
            fail_to_start(control, M0)
        else:
            control.pass_ms(50)
    assert [later - earlier for earlier, later in itertools.pairwise(tries_ms[1:])] == [1000, 2000]
    control.silent.clear()
    control.pass_ms(4000)
    control.settle()
    assert sorted(*partitions(control)) == [0, 1]


@pytest.mark.parametrize("cold", [False, True])
def test_a_repair_outlives_the_coordinator(cold):
    control = served()
    control.die(M0)
    control = control.restart(cold=cold)
    control.rejoin()
    control.settle()
    assert sorted(*partitions(control)) == [0, 1]


def test_the_slot_of_a_dropped_matcher_is_free_again_if_the_coordinator_crashes_midway():
    control = served()
    control.silent.add(Peer(EXIT_POINT, 1))
    control.ask("scale", exit_points=2)
    first_write = next(one for one in control.die(M0) if isinstance(one, Persist) and decode_state(one.memory).leaving)
    control._memory = first_write.memory
    control = control.restart()
    control.rejoin()
    control.pass_ms(2000)
    control.settle()
    assert (partitions(control), control.operation()["state"]) == (((0, 1),), "done")


@pytest.mark.parametrize(("command", "arguments"), [("abort", {}), ("scale", {"matcher_copies": 1})])
def test_the_operator_can_end_a_repair(command, arguments):
    control = served()
    control.silent.add(M1)
    control.die(M1)
    control.settle()
    control.ask(command, **arguments)
    control.silent.clear()
    control.pass_ms(2000)
    control.settle()
    assert partitions(control) == ((0,),)
    assert control.machine.calm


def failing_repair():
    control = served()
    control.silent.add(M1)
    control.die(M1)
    control.settle()
    fail_to_start(control, M1)
    return control


def test_a_failing_repair_neither_blocks_other_layers_nor_is_ended_by_them():
    control = failing_repair()
    number = control.ask("scale", exit_points=2)["operation"]
    control.settle()
    assert (control.machine.operation(number).state, control.slots(EXIT_POINT)) == ("done", [0, 1])
    control.silent.clear()
    control.pass_ms(2000)
    control.settle()
    assert partitions(control) == ((0, 1),)


def test_a_repair_can_be_aborted_between_two_tries():
    control = failing_repair()
    control.ask("abort")
    control.silent.clear()
    control.pass_ms(2000)
    control.settle()
    assert (partitions(control), control.operation()["reason"]) == (((0,),), "by the operator")
    assert "nothing to abort" in control.refused("abort")


def test_a_data_directory_that_names_no_copies_keeps_the_sizes_it_was_scaled_to():
    control = served(1, 1)
    scaled(control, matchers=3)
    memory = decode_state(control._memory)
    del memory.configured["matcher_copies"]
    control._memory = encode_state(memory)
    control = control.restart(cold=True)
    control.settle()
    assert control.slots() == [0, 1, 2]


def test_the_recent_attributes_of_all_copies_are_added():
    def seen(*arguments):
        return SeenLately(msgspec.msgpack.encode(Seen(*arguments)))

    control = served(2, 2)
    assert control.say(CP, AskSeen()) == [Send(M0, AskSeen()), Send(M2, AskSeen())]
    assert control.say(M2, seen(1, {"pm10": [0, 0, 1, 0]})) == []
    both = seen(3, {"no2": [0, 0, 2, 0], "pm10": [0, 0, 1, 0]})
    assert control.say(M0, seen(2, {"no2": [0, 0, 2, 0]})) == [Send(CP, both)]
