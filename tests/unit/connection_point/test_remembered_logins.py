"""A connection point remembers completed logins for two generations, which limits both their age and their number."""

from cluster.connection_point.clients.login_order import GENERATION_MAX, GENERATION_MS, LoginOrder


def order_with_login():
    order = LoginOrder(membership=None, table=None)
    order.record("truck", 7)
    return order


def test_a_login_is_remembered_for_the_whole_next_generation():
    order = order_with_login()
    order.expire(GENERATION_MS + 1)
    order.expire(GENERATION_MS)
    assert order.newest("truck", None) == 7
    order.expire(1)
    assert order.newest("truck", None) == 0


def test_many_logins_end_a_generation_early():
    order = order_with_login()
    for remembered_us in (7, 0):
        for number in range(GENERATION_MAX + 1):
            order.record(f"device-{number}", 8)
        order.expire(0)
        assert order.newest("truck", None) == remembered_us
