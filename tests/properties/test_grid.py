"""The grid of matchers under random scaling, aborts and deaths: every view is complete, and targets are reached."""

import random

import pytest

from cluster.coordinator.target import next_view, target_of, wanted_target
from cluster.messages import MATCHER
from cluster.view import KEY_GROUPS, View
from cluster.view.assignment import arrange, fail_over, group_moves, moved_groups
from cluster.wire.columns import u16
from tests.support.cluster.views import fewest_moves, grid_view, group_holders, member
from tests.support.selection import seeds


def views_towards(view, target, groups):
    while True:
        newcomers = [member(MATCHER, slot) for slot in target.slots[MATCHER] if slot not in view.matchers]
        owners = arrange(view.owners, target.grid)
        view = next_view(view, view.epoch + 1, target, owners, newcomers, (), groups)
        if view is None:
            return
        yield view


def check_moves(before, after):
    """Every new holder gets its key group once, from a matcher that has it."""
    moves = group_moves(before.owners, after.owners)
    new = [
        (group, slot)
        for group, (former, holders) in enumerate(zip(group_holders(before), group_holders(after), strict=True))
        for slot in holders
        if slot not in former
    ]
    assert sorted((group, target) for group, _, target in moves) == new
    assert all(before.holds(source, group) for group, source, _ in moves)


@pytest.mark.full(after=1)
@pytest.mark.parametrize("seed", seeds(4, 12))
def test_any_history_reaches_an_even_grid_of_like_copies(seed):
    rng = random.Random(seed)
    view = grid_view([[0, 1], [2, 3]])
    for _ in range(6):
        partitions, copies = rng.randint(1, 4), rng.randint(1, 4)
        target = wanted_target(target_of(view), {"matchers": partitions, "matcher_copies": copies}, [], ())
        minimum = len(moved_groups(view.owners, arrange(view.owners, target.grid)))
        moved, steps = 0, rng.choice((1, 2, 99, 99))
        for step, after in enumerate(views_towards(view, target, rng.randint(900, 2000)), start=1):
            check_moves(view, after)
            moved += len(moved_groups(view.owners, after.owners))
            view = after
            assert step < 7
            if step == steps:
                break
        else:
            assert moved == minimum, "no key group moves twice"
            assert [view.copies[index].matchers for index in view.serving] == target.grid
            assert all(fewest_moves(copy.owners, copy.matchers) == 0 for copy in view.copies)
            assert len(set(group_holders(view))) == partitions
        serving = [slot for index in view.serving for slot in view.copies[index].matchers]
        assert len(serving) == len(set(serving))
        dead = rng.sample(view.matchers, min(rng.randint(0, 2), len(view.matchers)))
        owners, dropped = fail_over(view.owners, dead, ())
        after = View(
            view.epoch, tuple(one for one in view.members if one.layer != MATCHER or one.slot not in dropped), owners
        )
        assert not group_moves(view.owners, owners), "a failover copies nothing"
        view = after


def test_a_dead_matcher_is_dropped_only_if_an_intact_one_holds_each_of_its_groups():
    owners = grid_view([[0, 1], [2, 3]]).owners
    patched, dropped = fail_over(owners, [0, 3], ())
    assert (dropped, u16(patched).tolist()) == ([0, 3], 2 * ([2] * (KEY_GROUPS // 2) + [1] * (KEY_GROUPS // 2)))
    assert fail_over(owners, [0, 2], ()) == (owners, [])
    assert fail_over(owners, [0], [2]) == (owners, [])
    assert fail_over(owners, [0, 1, 2], ())[1] == [1]
    single = grid_view([[0, 1]]).owners
    assert fail_over(single, [0], ()) == (single, [])


def test_a_copy_that_is_being_filled_gets_no_batches():
    view = grid_view([[0]])
    target = wanted_target(target_of(view), {"matcher_copies": 3}, [], ())
    assert [one.serving for one in views_towards(view, target, 1500)] == [(0,), (0,), (0, 1, 2)]
