"""The matcher grid: copies for throughput, partitions for memory and changes, and limits that count processes."""

import random

import msgspec
import pytest

from autoscaler.controller import Controller
from autoscaler.explain import document, text_of
from autoscaler.grid import Bounds, Grid, Work, efficient_grids
from autoscaler.inputs.history import History
from autoscaler.policy_check import contradictions
from tests.support.autoscaling import Knowing, Unknowing, decider, layer, policy, seen, spread

USE = {"type": "utilization", "target": 0.6, "min": 0.4, "max": 0.75}
MEMORY = {"type": "memory", "target_per_replica": 1000}
SPLIT = {"type": "split_merge", "split_above_ms": 4, "merge_below_ms": 1, "window_n": 1, "min_window_s": 1}


class Changing(Unknowing):
    """Matchers that spend nine tenths of their time on subscription changes."""

    def work(self, partitions, rate, subscriptions):
        return Work(0.1 * partitions**-0.5, 0.9 / partitions)


def signals(grid, busy=0.6, subscriptions=100, **parts):
    held = {"matcher": subscriptions // grid.partitions}
    return seen({"matcher": grid.size}, busy={"matcher": busy}, held=held, partitions=grid.partitions, **parts)


def made_with(*triggers, capacity=None, guards=None, cost=None, **section):
    layers = {"matcher": layer(*triggers or (USE, MEMORY), **{"max_replicas": 16} | section)}
    guards = {"warmup_s": 0, "min_gain": 0} | (guards or {})
    return decider(policy(layers=layers, guards=guards, cost=cost or {}), capacity)


def decided(row, *triggers, **parts):
    """Return the requested matcher grid, or None if it is unchanged."""
    decision = made_with(*triggers, **parts).decide(0, row)
    assert decision.targets == ({} if decision.grid is None else {"matcher": decision.grid.size})
    return decision.grid


def test_only_grids_that_are_worth_their_processes_are_offered() -> None:
    def offered(**bounds):
        return [str(grid) for grid in efficient_grids(Bounds(**bounds), lambda count: Work(count**-0.5, 0.0))]

    assert offered(most=3) == ["1 x 1", "1 x 2", "1 x 3"]
    assert offered(most=7, min_partitions=2) == ["2 x 1", "2 x 2", "2 x 3"]
    assert offered(most=3, min_partitions=2) == ["2 x 1", "3 x 1"], "where no copy fits, a partition gains a little"
    assert offered(most=3, max_copies=1) == ["1 x 1", "2 x 1", "3 x 1"]
    assert offered(least=5, most=5, min_partitions=2) == ["5 x 1"]


def test_load_adds_and_removes_copies() -> None:
    assert decided(signals(Grid(1, 2), 0.9)) == Grid(1, 3)
    assert decided(signals(Grid(1, 4), 0.3)) == Grid(1, 2)
    assert decided(signals(Grid(3, 1), 0.8, 2500)) == Grid(3, 2), "a whole copy, although four processes are proposed"
    assert decided(signals(Grid(3, 2), 0.35, 2500)) is None, "one copy would be 70 % busy"
    assert decided(signals(Grid(3, 2), 0.25, 2500)) == Grid(3, 1)


def test_memory_adds_partitions_and_counts_no_subscription_twice() -> None:
    assert decided(signals(Grid(1, 4), subscriptions=900)) is None
    assert decided(signals(Grid(1, 4), subscriptions=1100)) == Grid(2, 4)
    assert decided(signals(Grid(2, 1), 0.1, 1100)) is None
    assert decided(signals(Grid(2, 1), 0.1, 900)) == Grid(1, 1)


def test_memory_gets_its_partitions_at_the_limit_of_processes() -> None:
    assert decided(signals(Grid(1, 4), subscriptions=1100), max_replicas=4) == Grid(2, 2)


def test_subscription_changes_add_partitions() -> None:
    assert decided(signals(Grid(2, 1), 0.9), capacity=Changing()) == Grid(3, 1)
    assert decided(signals(Grid(1, 4)), capacity=Changing()) == Grid(4, 1)


def test_split_and_merge_change_partitions_and_keep_the_copies() -> None:
    for times, grid in ((spread(5, 9), Grid(3, 2)), (spread(2, 3), None), (spread(0.1, 0.2), Grid(1, 2))):
        row = signals(Grid(2, 2), match={"matcher": times})
        assert decided(row, SPLIT, min_copies=2) == grid


def test_busy_partitions_become_copies_after_the_delay_and_idle_ones_stay() -> None:
    made = Controller(made_with(upscale_delay_s=2))
    requests = [made.tick(at, signals(Grid(4, 1))) for at in range(3)]
    assert [[one.arguments for one in some] for some in requests] == [[], [], [{"matchers": 1, "matcher_copies": 4}]]
    text = text_of(document(made, 1))
    assert "matcher 4 -> 4 (4 x 1 -> 1 x 4); requested" in text
    assert "1 x 4 is predicted to carry 2 times as much as 4 x 1" in text
    assert decided(signals(Grid(4, 1), 0.45)) is None
    assert decided(signals(Grid(4, 1), [0.6, 0.6, 0.6, None])) is None, "not while a matcher is silent"


def test_the_policy_bounds_copies_and_partitions() -> None:
    assert decided(signals(Grid(2, 1), 0.9), max_copies=1) == Grid(3, 1)
    assert decided(signals(Grid(1, 4), 0.01), min_copies=2) == Grid(1, 2)
    assert decided(signals(Grid(1, 1), 0.01), min_partitions=2, min_copies=2) == Grid(2, 2)
    assert decided(signals(Grid(2, 1), 0.45), min_copies=2) == Grid(1, 2)


def test_a_policy_without_any_grid_is_refused() -> None:
    def found(**section):
        return [text for _, text in contradictions(policy(layers={"matcher": layer(**section)}))]

    assert found(min_copies=3, max_copies=2) == ["3 is above max_copies (2)"]
    assert found(min_copies=4, min_partitions=3)[0].startswith("no grid of 1 to 10 processes")
    assert found(min_copies=5, min_partitions=2) == []


def test_a_limit_of_one_replica_at_a_time_still_allows_one_copy() -> None:
    one = [{"type": "replicas", "value": 1, "period_s": 60}]
    behavior = {"scale_up": {"policies": one}, "scale_down": {"stabilization_window_s": 0, "policies": one}}
    for limit in ({"behavior": behavior}, {"guards": {"disruption_budget": {"max_replicas_moving": 1}}}):
        assert decided(signals(Grid(3, 3), 0.1, 2500), **limit) == Grid(3, 2)
        assert decided(signals(Grid(3, 3), 1.0, 2500), **limit) == Grid(3, 4)


def test_a_new_shape_needs_capacity_for_the_processes_that_start_before_others_stop() -> None:
    assert decided(signals(Grid(2, 1), 0.9, placeable=2)) == Grid(1, 3)
    assert decided(signals(Grid(2, 1), 0.9, placeable=1)) == Grid(1, 2)
    assert decided(signals(Grid(2, 1), 0.9, placeable=0)) is None
    assert decided(signals(Grid(2, 1), 0.9, 1500, placeable=1)) == Grid(3, 1)
    assert decided(signals(Grid(8, 1), 0.1, placeable=0)) == Grid(4, 1), "as much capacity as 1 x 2"


def test_partitions_for_memory_do_not_make_copies_inefficient() -> None:
    """Eight partitions carry twice as much as one: an efficiency of a quarter, which copies keep."""
    capacity = Knowing(*(1000 * max(1, size / 4) for size in range(1, 17)))
    row = signals(Grid(8, 1), 0.9, 8000, publications_per_s=1800.0)
    assert decided(row, capacity=capacity, cost={"min_efficiency": 0.4, "min_marginal_speedup": 0.1}) == Grid(8, 2)


def test_copies_share_the_publications_and_repeat_the_subscriptions() -> None:
    row = signals(Grid(2, 2))
    values = {0: (30, 5.0, 100.0), 1: (70, 9.0, 150.0), 2: (None, None, 110.0), 3: (70, 9.0, 70.0)}
    fields = ("subscriptions", "changes_per_s", "publications_per_s")
    matchers = [
        msgspec.structs.replace(one, **dict(zip(fields, values[one.slot], strict=True))) for one in row.of("matcher")
    ]
    row = msgspec.structs.replace(row, slices=tuple(matchers))
    history = History(1, 1)
    history.add(0, row)
    assert (row.subscriptions, row.changes_per_s) == (100, 14)
    assert history.sum_of("matcher", lambda one: one.subscriptions) == (100, False)
    assert history.processed("matcher") == 210


def test_a_sum_uses_the_latest_known_value() -> None:
    row, history = signals(Grid(1, 1)), History(60, 60)
    for at_s, count in enumerate((10, 20, None)):
        matcher = msgspec.structs.replace(row.of("matcher")[0], subscriptions=count)
        history.add(at_s, msgspec.structs.replace(row, slices=(matcher,)))
    assert history.sum_of("matcher", lambda one: one.subscriptions).value == 20


@pytest.mark.full(after=1)
@pytest.mark.parametrize("seed", range(4))
def test_whatever_is_asked_for_keeps_every_limit_on_processes(seed: int) -> None:
    source = random.Random(seed)
    for _ in range(100):
        least, copies = source.randint(1, 4), source.randint(1, 2)
        most = source.randint(least + 1, 20)
        present = source.choice(list(Bounds(least, most, min_copies=copies).grids()))
        room, budget = source.choice([None, 0, 1, 3, 8]), source.randint(most // 2 + 2, 30)
        grid = decided(
            signals(present, source.random(), source.randint(0, 6000), placeable=room),
            capacity=source.choice([Unknowing(), Changing()]),
            guards={"disruption_budget": {"max_group_share": 0.5, "max_replicas_moving": source.choice([2, 5, 99])}},
            cost={"replica_hour": {"matcher": 1}, "budget_per_hour": budget},
            min_replicas=least,
            max_replicas=most,
            min_copies=copies,
        )
        if grid is not None:
            assert grid != present
            assert least <= grid.size <= min(most, max(budget, present.size))
            assert grid.copies >= copies
            assert grid.partitions >= present.partitions // 2
            assert room is None or grid.size - grid.kept_in(present) <= room
