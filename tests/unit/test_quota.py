"""The shares of a pool."""

from cluster.quota import Quota


def fill(quota, user):
    return sum(iter(lambda: quota.take(user), False))


def test_one_user_may_fill_the_pool_and_each_other_gets_half_of_the_remaining_reserve():
    quota = Quota(100)
    assert [fill(quota, user) for user in "abcdefg"] == [100, 13, 6, 3, 2, 1, 0]
    quota.release("a", 100)
    assert (fill(quota, "g"), quota.used) == (75, 100)


def test_a_cluster_without_users_has_the_whole_pool():
    assert fill(Quota(100), "") == 100
