"""Each autoscaler guard, enabled and disabled. A missing value never blocks the autoscaler."""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from autoscaler.inputs.history import History
from autoscaler.inputs.signals import LAYERS, NodeSignals, Signals, SliceSignals
from autoscaler.policy import Guards
from autoscaler.stages.guards import free_cores
from autoscaler.stages.triggers import Scene
from tests.support.autoscaling import Knowing, Unknowing, decider, layer, policy, seen

OFF: dict[str, Any] = {
    "warmup_s": 0,
    "min_gain": 0,
    "block_s": 0,
    "catch_up_s": 0,
    "require_placeable": False,
    "hold_peaks_s": 0,
    "excluded_periods": [],
}
CARRY = (100, 200, 300, 400)


def sizes(row: Callable[[int, int], Signals], seconds: int, **guards: Any) -> list[int]:
    """Return the matcher count after each second. `row(second, size)` supplies the signals."""
    made = decider(policy(guards=OFF | guards), Knowing(*CARRY) if "catch_up_s" in guards else None)
    size, found = row(0, 0).sizes["matcher"], []
    for at in range(seconds):
        size = made.decide(float(at), row(at, size)).targets.get("matcher", size)
        found.append(size)
    return found


def matchers(busy: float, size: int, **parts: Any) -> Signals:
    return seen({"matcher": size or 1}, busy={"matcher": busy}, publications_per_s=40.0, **parts)


def always_busy(_: int, size: int) -> Signals:
    return matchers(0.6, size)


def peaks(at: int, size: int) -> Signals:
    return matchers((0.9 if at % 20 == 0 else 0.2) / (size or 1), size)


def waiting(_: int, size: int) -> Signals:
    """Return signals of slices that could be scaled in, except that they have a backlog."""
    return matchers(0.1, size or 4, backlog={"matcher": 500}, held={"matcher": 1})


def nowhere(_: int, size: int) -> Signals:
    return matchers(0.9, size, placeable=0)


@pytest.mark.parametrize(
    ("guards", "off", "row", "held", "free"),
    [
        ({"warmup_s": 2}, {"warmup_s": 0}, always_busy, [2, 2, 2, 3], [2, 3, 4, 5]),
        ({"min_gain": 0.1, "block_s": 9}, {"min_gain": 0}, always_busy, [2, 2, 2, 2], [2, 3, 4, 5]),
        ({"min_gain": 0.1, "block_s": 9}, {"block_s": 0}, always_busy, [2, 2, 2, 2], [2, 2, 3, 3]),
        ({"catch_up_s": 10}, {"catch_up_s": 0}, waiting, [3], [1]),
        ({"require_placeable": True}, {"require_placeable": False}, nowhere, [1], [2]),
        ({"hold_peaks_s": 99}, {"hold_peaks_s": 0}, peaks, [2, *[1] * 19, *[2] * 20], [2, *[1] * 19] * 2),
        ({"excluded_periods": ["00:00-01:00"]}, {"excluded_periods": []}, always_busy, [1, 1], [2, 3]),
    ],
)
def test_a_guard_holds_and_switched_off_it_does_not(
    guards: dict[str, Any], off: dict[str, Any], row: Callable[[int, int], Signals], held: list[int], free: list[int]
) -> None:
    assert sizes(row, len(held), **guards) == held
    assert sizes(row, len(free), **(guards | off)) == free


def test_every_guard_that_can_be_switched_off_is_tried_above() -> None:
    assert {*OFF, "disruption_budget"} == {field.name for field in msgspec.structs.fields(Guards)}


@pytest.mark.parametrize(
    ("decided", "room"),
    [
        ({}, 3),
        ({"matcher": 2}, 3),  # already decided, so unchanged
        ({"matcher": 2, "access_point": 1, "connection_point": 1}, 3),
        ({"matcher": 1}, 3),  # a stopping slice frees no capacity yet
        ({"matcher": 3}, 2),
        ({"matcher": 3, "access_point": 2, "connection_point": 1}, 1),
        ({"matcher": 9}, 0),
    ],
)
@pytest.mark.parametrize("told_by_nodes", [True, False])
def test_of_the_free_cores_only_those_are_taken_that_other_layers_grow_by(
    decided: dict[str, int], room: int, told_by_nodes: bool
) -> None:
    seen_ = seen({"matcher": 2}, busy=dict.fromkeys(LAYERS, 0.2))  # five slices: 1.0 cores
    if told_by_nodes:
        seen_ = msgspec.structs.replace(seen_, nodes=(NodeSignals(host="a", cores=4.0, busy=1.0, slices=1.0),))
    history = History(1, 1)
    history.add(0.0, seen_)
    against = free_cores(Guards(), 4.0, Scene(history, {}, Unknowing(), seen_.sizes, decided))
    assert against is not None
    assert against.headroom == room


def overloaded(size: int, done: float) -> Signals:
    """Return signals of saturated slices with a backlog, each processing `done` publications per second."""
    busy, backlog = dict.fromkeys(LAYERS, 1.0), dict.fromkeys(LAYERS, 90_000)
    rows = seen(dict.fromkeys(LAYERS, size), busy=busy, backlog=backlog, publications_per_s=5000.0)
    slices = tuple(msgspec.structs.replace(one, publications_per_s=done) for one in rows.slices)
    return msgspec.structs.replace(rows, slices=slices)


VALUES = [
    field.name for field in msgspec.structs.fields(SliceSignals) if field.name not in ("layer", "slot", "partition")
]


@pytest.mark.full(after=15)
@pytest.mark.parametrize("silent", [*VALUES, "publications_per_s of the cluster", "all"])
@pytest.mark.parametrize("slots", [{0}, {0, 1, 2, 3}])
def test_a_growth_under_overload_can_be_evaluated_without_any_of_the_signals(silent: str, slots: set[int]) -> None:
    """Whichever signals go missing, for one slice or all, the decider still decides and never scales in."""
    made = decider(policy(guards=OFF | {"min_gain": 0.1, "block_s": 9}, layers=dict.fromkeys(LAYERS, layer())))
    first = made.decide(0.0, overloaded(2, 1000.0))
    assert first.targets == {"matcher": 4, "access_point": 4, "exit_point": 4, "connection_point": 4}
    after = overloaded(4, 1000.0)
    gone = dict.fromkeys(VALUES if silent == "all" else [silent], None) if silent in (*VALUES, "all") else {}
    slices = tuple(msgspec.structs.replace(one, **gone) if one.slot in slots else one for one in after.slices)
    after = msgspec.structs.replace(after, slices=slices)
    if "cluster" in silent or silent == "all":
        after = msgspec.structs.replace(after, publications_per_s=None)
    for at in range(1, 5):
        decision = made.decide(float(at), after)
        assert all(target > 4 for target in decision.targets.values())
