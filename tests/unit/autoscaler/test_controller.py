"""The autoscaler's controller: its three sets, failures, operator commands and `explain` output."""

import json
import math
import random
from typing import Any

import msgspec
import pytest

from autoscaler.controller import Controller, Memory, ResizeRequest
from autoscaler.explain import document, text_of
from autoscaler.grid import Grid
from autoscaler.inputs.signals import Signals
from autoscaler.policy import ScalingPolicy
from autoscaler.stages.effectiveness import Block
from tests.support import manual
from tests.support.autoscaling import Knowing, decider, histogram, layer, policy, seen
from tests.support.selection import slow

BUSY = seen({"matcher": 2}, busy={"matcher": 0.9})
CALM = seen({"matcher": 2}, busy={"matcher": 0.5})
AHEAD_S = 92 * 86_400.0
MOVING = seen({"matcher": 2}, busy={"matcher": 0.9}, transition=True)
GROWN = seen({"matcher": 4}, busy={"matcher": 0.5})


def controller(made: ScalingPolicy | None = None, memory: Memory | None = None) -> Controller:
    return Controller(decider(made or policy()), memory)


def test_planned_requested_observed() -> None:
    one = controller()
    assert one.tick(0, CALM) == []
    assert (one.planned, one.requested, one.observed["matcher"]) == ({}, {}, 2)
    assert one.tick(1, BUSY) == [ResizeRequest({"matcher": 4}, grid=Grid(1, 4))]
    assert (one.planned, one.requested, one.observed["matcher"]) == ({"matcher": 4}, {"matcher": 4}, 2)
    one.accepted(7)
    assert one.tick(2, MOVING) == []
    assert one.requested == {"matcher": 4}
    one.ended("done")
    assert one.tick(3, GROWN) == []
    assert (one.planned, one.requested, one.observed["matcher"]) == ({}, {}, 4)
    assert [(entry.outcome, entry.operation) for entry in one.entries(9) if entry.outcome] == [("done", 7)]


def test_one_request_at_a_time() -> None:
    one = controller()
    assert one.tick(0, BUSY)
    assert one.tick(1, BUSY) == []  # the coordinator has not answered yet
    assert one.entries(1)[0].outcome == "waiting"
    one.accepted(1)
    assert one.tick(2, BUSY) == []


def test_a_request_that_came_to_nothing_is_tried_again_after_a_growing_pause() -> None:
    one = controller()
    at, tried = 0.0, []
    while at < 200:
        if one.tick(at, BUSY):
            tried.append(at)
            one.accepted(len(tried))
            one.ended("aborted", "matcher 2 did not start: no room")
        at += 1
    assert tried == [0, 10, 30, 70, 150]
    entry = one.entries(1)[0]
    assert entry.reason == "failed 5 times in a row, next attempt in 111 s: matcher 2 did not start: no room"


@pytest.mark.full
def test_the_backoff_stays_at_its_maximum_after_a_week_of_failures() -> None:
    one, ten_minutes = controller(), msgspec.structs.replace(BUSY, interval_s=600.0)
    for attempt in range(1030):  # 2 ** 1024 does not fit in a float
        assert one.tick(600 * attempt, ten_minutes)
        one.refused("no capacity")
    assert one.tick(600 * attempt + 1, BUSY) == []
    assert one.entries(1)[0].reason == "failed 1030 times in a row, next attempt in 599 s: no capacity"


def test_other_sizes_may_be_tried_at_once() -> None:
    one = controller()
    assert one.tick(0, BUSY)
    one.refused("the coordinator stops")
    assert one.tick(1, BUSY) == []
    assert one.tick(2, seen({"matcher": 2}, busy={"matcher": 1.0})) == []
    assert one.tick(3, seen({"matcher": 3}, busy={"matcher": 0.9})) == [ResizeRequest({"matcher": 6}, grid=Grid(1, 6))]


def test_a_request_of_which_nothing_is_heard_is_given_up() -> None:
    one = controller()
    assert one.tick(0, BUSY)
    assert one.tick(600, msgspec.structs.replace(BUSY, interval_s=600.0)) == []
    assert one.tick(601, BUSY) == []
    assert one.entries(2)[0].reason == "its completion was not reported within 600 s"
    assert one.tick(700, msgspec.structs.replace(BUSY, interval_s=99.0)) == [
        ResizeRequest({"matcher": 4}, grid=Grid(1, 4))
    ]


def test_advise_asks_for_nothing_and_reports_what_it_would() -> None:
    one = controller(policy(mode="advise"))
    assert [one.tick(at, BUSY) for at in range(3)] == [[], [], []]
    (entry,) = one.entries(9)
    assert (entry.outcome, entry.repeats, entry.decision.targets) == ("advised", 3, {"matcher": 4})


def test_an_operators_words_hold_until_others_and_survive() -> None:
    one = controller()
    one.pause()
    assert one.tick(0, BUSY) == []
    assert one.entries(1)[0].decision.held == "paused"
    again = controller(memory=one.memory())
    assert again.paused
    again.resume()
    again.set_mode("manual")
    assert again.tick(1, BUSY) == []
    third = controller(memory=again.memory())
    assert (third.mode, third.paused) == ("manual", False)
    third.set_mode("auto")
    assert third.tick(2, BUSY)


def test_a_block_survives() -> None:
    made = policy(guards={"warmup_s": 0, "min_gain": 0.1, "block_s": 100})
    one = controller(made)
    rate = {"publications_per_s": 10.0}
    assert one.tick(0, seen({"matcher": 2}, busy={"matcher": 0.9}, **rate))
    one.accepted(1)
    one.ended("done")
    one.tick(1, seen({"matcher": 4}, busy={"matcher": 0.9}, **rate))
    one.tick(2, seen({"matcher": 4}, busy={"matcher": 0.9}, **rate))
    memory = msgspec.json.decode(msgspec.json.encode(one.memory()), type=Memory)
    assert {layer: (block.since_s, block.times) for layer, block in memory.blocks.items()} == {"matcher": (2, 1)}
    again = controller(made, memory)
    assert again.tick(50, seen({"matcher": 4}, busy={"matcher": 0.9}, **rate)) == []
    assert again.tick(102, seen({"matcher": 4}, busy={"matcher": 0.9}, interval_s=52.0, **rate))


def test_a_block_of_a_process_whose_clock_was_ahead_lasts_no_longer_than_a_new_one() -> None:
    made = policy(guards={"warmup_s": 0, "min_gain": 0.1, "block_s": 100})
    one = controller(made, Memory(blocks={"matcher": Block(since_s=AHEAD_S, times=1, size=2, rate=10.0)}))
    busy = seen({"matcher": 2}, busy={"matcher": 0.9}, publications_per_s=10.0)
    asked = [at for at in range(150) if one.tick(at, busy)]
    assert asked[0] == 100


@pytest.mark.slow
@pytest.mark.parametrize("ahead_s", [AHEAD_S, slow(-AHEAD_S), slow(1800.0), -1800.0])
def test_a_clock_that_is_set_and_set_back_changes_nothing(ahead_s: float) -> None:
    """The policy uses every autoscaler timer: windows, delays, rate limits, a season and failure backoff."""
    behavior = {
        "scale_up": {"policies": [{"type": "replicas", "value": 1, "period_s": 20}]},
        "scale_down": {"stabilization_window_s": 60, "policies": []},
    }
    made = policy(
        look_back_period_s=5,
        slo=[{"name": "delay", "target": 100}],
        forecast={"method": "holt_winters", "season_s": 288},
        guards={"warmup_s": 3, "min_gain": 0.1, "block_s": 40, "hold_peaks_s": 100},
        layers={"matcher": layer(upscale_delay_s=4, downscale_delay_s=10, behavior=behavior)},
    )

    def asked(set_s: float) -> list[tuple[int, dict[str, int]]]:
        source, one, size, found = random.Random(3), controller(made), 2, []
        for at in range(1500):
            load = 1.0 + 0.8 * math.sin(at / 288 * math.tau) + source.random() / 5
            row = seen({"matcher": size}, busy={"matcher": min(1.0, load / size)}, publications_per_s=100 * load)
            clock_s = 1_796_000_000 + at + (set_s if 200 <= at < 260 else 0)
            for request in one.tick(clock_s, row):
                found.append((at, request.sizes))
                if source.random() < 0.3:
                    one.refused("no room")
                    continue
                one.accepted(at)
                size = request.sizes["matcher"]
                one.ended("done")
        return found

    left_alone = asked(0.0)
    assert len(left_alone) > 10
    assert asked(ahead_s) == left_alone


def test_how_long_a_decision_has_stood_does_not_change_with_the_clock() -> None:
    one = controller()
    for at in range(100):
        one.tick(at + (AHEAD_S if at > 60 else 0), CALM)
    (entry,) = one.entries(9)
    assert (entry.decision.at_s, entry.since_s) == (AHEAD_S + 99, AHEAD_S)


def test_a_target_names_layers_as_the_coordinator_does() -> None:
    request = ResizeRequest({"matcher": 6, "exit_point": 2}, grid=Grid(2, 3))
    assert request.arguments == {"matchers": 2, "matcher_copies": 3, "exit_points": 2}
    assert ResizeRequest({"access_point": 1}, "waves").arguments == {"access_points": 1, "strategy": "waves"}


def test_identical_decisions_are_merged() -> None:
    one = controller()
    for at in range(100):
        one.tick(at, CALM)
    (entry,) = one.entries(9)
    assert (entry.repeats, entry.since_s, entry.decision.at_s) == (100, 0, 99)
    assert one.entries(0) == []


FULL = policy(
    metadata={"name": "city-air"},
    look_back_period_s=10,
    slo=[{"name": "delay", "target": 100}],
    cost={"replica_hour": {"matcher": 0.04}, "currency": "EUR", "budget_per_hour": 0.2},
    layers={
        "matcher": layer(
            {"type": "load", "target": 0.6},
            {"type": "slo", "name": "delay"},
            {"type": "queue", "target_per_replica": 1000},
            max_replicas=8,
        ),
        "exit_point": layer({"type": "ratio", "of": "matcher", "one_per": 4}, max_replicas=4),
    },
)


def full(size: int, busy: float, **parts: Any) -> Signals:
    return seen(
        {"matcher": size},
        busy={"matcher": busy},
        backlog={"matcher": 120},
        delay=histogram(ms_50=998, ms_150=2),
        publications_per_s=1600.0,
        held={"matcher": 50_000},
        **parts,
    )


def explained() -> Controller:
    one = Controller(decider(FULL, Knowing(1000, 1900, 2700, 3400, only="matcher", reason="3 would be 59% busy")))
    one.tick(1_796_000_000, full(2, 0.5))
    one.tick(1_796_000_012, full(2, 0.94, interval_s=12.0))
    one.accepted(12)
    one.ended("aborted", "matcher 3 did not start: no node is free")
    return one


def test_explain_reads_well() -> None:
    text = text_of(document(explained(), 5))
    assert text == EXPLAINED, text


def test_the_manual_shows_it() -> None:
    assert f"explain -n 1\n{text_of(document(explained(), 1), verbose=False)}\n```" in manual.page("how-to/scale.md")


def test_the_short_explanation_names_what_holds_a_layer_back() -> None:
    one = Controller(decider(policy(layers={"matcher": layer(max_replicas=2)})))
    for at_s in range(19):
        one.tick(at_s, seen({"matcher": 2}, busy={"matcher": 0.9}))
    assert text_of(document(one, 1), verbose=False).splitlines()[2:] == [
        "1970-01-01 00:00:18 no change (the same decision for 18 s)",
        "  matcher stays at 2: utilization asks for 4 (busiest matcher 90%, target 50%)",
        "    not more because of limits: min_replicas 1, max_replicas 2",
    ]


def test_explain_as_json_is_whole() -> None:
    found = json.loads(msgspec.json.encode(document(explained(), 1)))
    (decision,) = found["decisions"]
    assert (found["policy"], found["mode"], found["paused"]) == ("city-air", "auto", False)
    assert decision["decision"]["targets"] == {"matcher": 4}
    assert decision["outcome"] == "aborted"
    assert next(stage["name"] for stage in decision["decision"]["layers"][0]["stages"]) == "triggers"
    assert set(decision["decision"]["layers"][0]["proposals"][0]) == {"trigger", "wish", "reason", "partial"}


def test_explain_before_the_first_signals() -> None:
    assert text_of(document(controller(), 5)) == "policy test, auto; no signals yet\nno decision yet"


EXPLAINED = """\
policy city-air, auto; connection_point 1, access_point 1, matcher 2, exit_point 1

2026-11-30 00:53:20 no change

2026-11-30 00:53:32 matcher 2 -> 4 (1 x 2 -> 1 x 4); aborted (operation 12): matcher 3 did not start: no node is free
  seen: 1,600 publications/s, delay 49.8 ms (budget left 80%), 0.08 -> 0.16 EUR/h
  matcher 2 -> 4 (1 x 2 -> 1 x 4)
    model      utilization 84% of 1,900/s, efficiency 0.95
    rests on   430 observations at 2 sizes, including this size; off by about 4%
    proposal   load: 3.13, busiest matcher 94%, target 60%; model: 3 would be 59% busy
    proposal   slo delay: 0, no budget burns too fast
    proposal   queue: 0.24, 240 lane_backlog, 1,000 a replica
    triggers   3.13: load proposes the most
    passed     forecast, gates, tolerance, factor, stabilisation, delay, rate, limits
    why not less: load asks for it: busiest matcher 94%, target 60%; model: 3 would be 59% busy
  exit_point 1 stays
    model      no estimate yet: 3 observations at 1 size, including this size; off by about 80%; too uncertain to use
    proposal   ratio: 1, one for every 4 of 4 matchers
    triggers   1: ratio proposes the most
    passed     forecast, gates, tolerance, factor, stabilisation, delay, rate, limits
    why not more: ratio asks for no more: one for every 4 of 4 matchers
    why not less: ratio asks for it: one for every 4 of 4 matchers"""


@pytest.mark.parametrize("count", [1, 3])
def test_explain_shows_as_many_as_are_asked_for(count: int) -> None:
    one = controller()
    for at in range(4):
        one.tick(at, [CALM, seen({"matcher": 3}, busy={"matcher": 0.5})][at % 2])
    assert len(document(one, count)["decisions"]) == count


def test_another_grid_of_the_same_size_may_be_tried_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    deciding = decider(policy())
    one = Controller(deciding)
    assert one.tick(0, BUSY) == [ResizeRequest({"matcher": 4}, grid=Grid(1, 4))]
    one.refused("the coordinator stops")
    layers = tuple(msgspec.structs.replace(each, target_grid=Grid(2, 2)) for each in one.last.layers)
    other = msgspec.structs.replace(one.last, layers=layers)
    monkeypatch.setattr(deciding, "decide", lambda *_: other)
    assert one.tick(1, BUSY) == [ResizeRequest({"matcher": 4}, grid=Grid(2, 2))]
