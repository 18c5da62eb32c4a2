"""The stamps of one log ascend, and show the wall clock whenever they can."""

from cluster.exit_point.release_clock import SET_BACK_US, ReleaseClock


def test_stamps_ascend_within_an_epoch_and_return_to_the_wall_clock_in_the_next():
    clock = ReleaseClock()
    assert [clock.stamp(1, now_us) for now_us in (100, 100, 50, 200)] == [(1, 100), (1, 101), (1, 102), (1, 200)]
    assert clock.advance((1, 150)) == (1, 200)
    assert clock.advance((1, 900)) == (1, 900)
    assert [clock.stamp(1, 210), clock.stamp(2, 220)] == [(1, 901), (2, 220)]


def test_rows_from_an_access_point_that_has_not_switched_get_the_later_epoch():
    clock = ReleaseClock()
    clock.advance((2, 100))
    assert clock.stamp(1, 300) == (2, 300)


def test_only_a_large_step_back_of_the_own_clock_makes_an_epoch_stale():
    clock = ReleaseClock()
    clock.advance((3, 100 * SET_BACK_US))
    clock.stamp(3, 5 * SET_BACK_US)
    assert [clock.stale_epoch(seconds * SET_BACK_US) for seconds in (5, 4, 3)] == [0, 0, 3]
    clock.stamp(4, 3 * SET_BACK_US)
    assert clock.stale_epoch(3 * SET_BACK_US) == 0
