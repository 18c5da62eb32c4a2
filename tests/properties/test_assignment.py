"""After any history of scaling, key groups are assigned evenly and with the fewest possible moves."""

import itertools
import random
from collections import Counter

import numpy as np
import pytest

from cluster.view import KEY_GROUPS, assignment, even_owners
from cluster.view.assignment import moved_groups, reassign
from cluster.wire.columns import U16, u16
from tests.support.cluster.views import fewest_moves


def column(owners: list[int]) -> bytes:
    return np.array(owners, U16).tobytes()


@pytest.mark.full(after=4)
@pytest.mark.parametrize("seed", range(30))
def test_any_history_stays_even_and_moves_the_fewest(seed: int) -> None:
    rng = random.Random(seed)
    matchers = rng.sample(range(2047), rng.randint(1, 12))
    owners = even_owners(matchers)
    for _ in range(12):
        kept = rng.sample(matchers, rng.randint(0, len(matchers)))
        fresh = rng.sample(range(2047), rng.randint(0 if kept else 1, 6))
        matchers = sorted({*kept, *fresh})
        after = reassign(owners, rng.sample(matchers, len(matchers)))
        counts = Counter(u16(after).tolist())
        assert set(counts) == set(matchers)
        assert max(counts.values()) - min(counts.values()) <= 1
        assert len(moved_groups(owners, after)) == fewest_moves(owners, matchers)
        assert reassign(after, matchers) == after, "what is even stays"
        owners = after


@pytest.mark.parametrize("seed", range(20))
def test_any_assignment_is_made_even_with_the_fewest_moves(seed: int) -> None:
    """Aborted migrations leave uneven assignments, so rebalancing must handle those too."""
    rng = random.Random(seed)
    weights = [rng.random() ** 3 for _ in range(8)]
    owners = column(rng.choices(range(8), weights, k=KEY_GROUPS))
    matchers = sorted(rng.sample(range(12), rng.randint(1, 9)))
    after = reassign(owners, matchers)
    counts = Counter(u16(after).tolist())
    assert set(counts) == set(matchers)
    assert max(counts.values()) - min(counts.values()) <= 1
    assert len(moved_groups(owners, after)) == fewest_moves(owners, matchers)


@pytest.mark.parametrize(("groups", "slots"), [(5, 2), (7, 3), (6, 3), (6, 4)])
def test_fewest_moves_is_the_minimum_over_all_even_assignments(
    monkeypatch: pytest.MonkeyPatch, groups: int, slots: int
) -> None:
    """Compare with an exhaustive search, using few key groups."""
    monkeypatch.setattr(assignment, "KEY_GROUPS", groups)
    rng = random.Random(groups * slots)
    for _ in range(25):
        matchers = rng.sample(range(slots + 2), slots)
        before = [rng.randrange(slots + 2) for _ in range(groups)]
        even = []
        for owners in itertools.product(matchers, repeat=groups):
            counts = [owners.count(slot) for slot in matchers]
            if max(counts) - min(counts) <= 1:
                even.append(sum(now != then for now, then in zip(before, owners, strict=True)))
        assert fewest_moves(column(before), matchers) == min(even)
        assert (u16(reassign(column(before), matchers)) != before).sum() == min(even)


def test_known_minimums() -> None:
    one, three = even_owners([0]), even_owners([0, 1, 2])
    assert fewest_moves(one, [0, 1, 2]) == KEY_GROUPS - 1366
    assert fewest_moves(three, [0]) == KEY_GROUPS - 1366
    assert fewest_moves(three, [0, 2, 3]) == 1365, "a replacement moves what the replaced one had"
    assert fewest_moves(three, [7]) == KEY_GROUPS
    assert fewest_moves(three, [0, 1, 2]) == 0
    assert moved_groups(three, three) == []
    rest = [0] * (KEY_GROUPS - 4)
    assert moved_groups(column([3, 4, 5, 3, *rest]), column([3, 5, 5, 4, *rest])) == [1, 3]
