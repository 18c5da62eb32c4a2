"""The shares of a pool."""

import random

import pytest

from cluster.quota import OFFLINE_WEIGHT, Holding, Holdings, Quota, Standing


def fill(quota, user):
    return sum(iter(lambda: quota.take(user), False))


def test_one_user_may_fill_the_pool_and_each_other_gets_half_of_the_remaining_reserve():
    quota = Quota(100)
    assert [fill(quota, user) for user in "abcdefg"] == [100, 13, 6, 3, 2, 1, 0]
    quota.release("a", 100)
    assert (fill(quota, "g"), quota.used) == (75, 100)


def test_a_cluster_without_users_has_the_whole_pool():
    assert fill(Quota(100), "") == 100


@pytest.mark.parametrize("seed", range(5))
def test_the_payer_is_the_one_that_a_scan_finds(seed):
    rng, holdings, model = random.Random(seed), Holdings(), {}
    weights = {Standing.OFFLINE: OFFLINE_WEIGHT, Standing.BEHIND: 1}
    for _ in range(500):
        holder = rng.randrange(12)
        if rng.random() < 0.2:
            holdings.discard(holder)
            model.pop(holder, None)
        else:
            amount = rng.randrange(1, 10 ** rng.randint(6, 9))
            model[holder] = Holding(rng.choice("abc"), amount, rng.choice(list(Standing)))
            holdings.set(holder, model[holder])
        users = {one.user for one in model.values()}
        amounts = {user: [one.amount for one in model.values() if one.user == user] for user in users}
        limit = holdings.total * 9 // 10
        large = {
            holder: one
            for holder, one in model.items()
            if min(sum(amounts[one.user]), one.amount * len(amounts[one.user])) * len(amounts) >= limit
        }
        assert bool(large) == bool(model)
        ranks = {
            holder: (sum(amounts[one.user]), weights[one.standing] * one.amount)
            for holder, one in large.items()
            if one.standing in weights
        }
        assert holdings.payer(limit) == max(ranks, key=ranks.__getitem__, default=None)
