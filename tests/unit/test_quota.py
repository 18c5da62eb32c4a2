"""The shares of a pool."""

from cluster.quota import Quota


def fill(quota, user):
    return sum(iter(lambda: quota.take(user), False))


def test_each_user_gets_half_of_what_the_others_leave():
    quota = Quota(100)
    assert [fill(quota, user) for user in "abcdefgh"] == [50, 25, 13, 6, 3, 2, 1, 0]
    quota.release("a", 50)
    assert (fill(quota, "h"), quota.used) == (25, 75)


def test_a_cluster_without_users_has_the_whole_pool():
    assert fill(Quota(100), "") == 100
