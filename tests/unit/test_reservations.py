"""The order in which waiting requests get their part of a pool."""

from cluster.reservations import Reservations


def pool_with(*requests):
    pool = Reservations(100)
    for key, (user, size) in enumerate(requests):
        pool.request(key, user, size)
    return pool


def test_a_small_request_does_not_overtake_a_large_one():
    pool = pool_with(("", 60), ("", 60), ("", 1))
    assert pool.grant_next() == [0]
    pool.release(0)
    assert (pool.grant_next(), pool.reserved, pool.waiting) == ([1, 2], 61, {})


def test_users_take_turns():
    pool = pool_with(*[("ana", 30)] * 5, ("bob", 30))
    assert pool.grant_next() == [0, 5, 1]


def test_a_user_who_has_filled_the_pool_leaves_the_reserve_to_others():
    pool = pool_with(*[("ana", 50)] * 3)
    assert pool.grant_next() == [0, 1]
    pool.request("small", "bob", 10)
    assert pool.grant_next() == ["small"]


def test_a_request_that_is_larger_than_the_pool_goes_alone():
    pool = pool_with(("", 150), ("", 150))
    assert (pool.grant_next(used_otherwise=100), pool.grant_next(used_otherwise=99)) == ([], [0])


def test_shrinking_and_withdrawing_make_space():
    pool = pool_with(("", 100), ("", 100), ("", 50))
    pool.grant_next()
    pool.shrink(0, 10)
    pool.release(1)
    assert (pool.grant_next(), pool.reserved) == ([2], 60)
