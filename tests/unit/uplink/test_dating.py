"""The times of readings from a machine whose clock is wrong."""

import pytest

from cluster.uplink.dating import UNKNOWN_ERROR_S, Dating, Now, Times

S = 1_000_000
TRUE = 1_800_000_000 * S


def boot(times, name, own_start_us, *, runs_s=100, true_start_us=None):
    """Run one boot, and return its dating and the stored time of a reading from its 50th second."""
    dating = Dating(times, name, Now(10 * S, own_start_us + 10 * S))
    dating.observe(Now(runs_s * S, own_start_us + runs_s * S))
    if true_start_us is not None:
        dating.learn(true_start_us, 20_000)
    return dating, dating.locate(own_start_us + 50 * S)


def test_a_correct_clock_is_kept_to_the_microsecond():
    dating, moment = boot(Times(), "a", TRUE + 7, true_start_us=TRUE + 30_000)
    assert (dating.date(*moment), dating.own_error_us) == ((TRUE + 50 * S + 7, 0), 0)


def test_readings_from_before_a_jump_of_the_clock_get_their_true_times():
    dating, stored = boot(Times(), "a", 0)
    dating.observe(Now(101 * S, TRUE + 101 * S))
    queued, fresh = dating.locate(100 * S), dating.locate(TRUE + 101 * S)
    dating.learn(TRUE, 20_000)
    assert [dating.date(*one)[0] - TRUE for one in (stored, queued, fresh)] == [50 * S, 100 * S, 101 * S]


def test_a_reading_that_waited_through_two_boots_gets_its_true_time():
    times = Times()
    boot(times, "a", TRUE + 7200 * S, true_start_us=TRUE)
    boot(times, "b", TRUE - 86_400 * S, true_start_us=TRUE + 200 * S)
    dating, _ = boot(times, "c", 0, true_start_us=TRUE + 400 * S)
    moments = dating.locate(TRUE + 7300 * S), dating.locate(TRUE - 86_300 * S)
    assert [dating.date(*one) for one in moments] == [(TRUE + 100 * S, 0), (TRUE + 300 * S, 0)]


def test_a_reading_belongs_to_the_last_boot_if_all_boots_start_in_1970():
    times = Times()
    boot(times, "a", 0, runs_s=1000, true_start_us=TRUE)
    boot(times, "b", 0, true_start_us=TRUE + 2000 * S)
    dating, _ = boot(times, "c", 0, runs_s=60, true_start_us=TRUE + 3000 * S)
    assert dating.date(*dating.locate(105 * S)) == (TRUE + 2105 * S, 0)


@pytest.mark.parametrize("own_start_us", [0, TRUE + 100 * S, TRUE + 400 * S, TRUE * 2])
def test_boots_without_contact_are_placed_in_order_within_their_stated_error(own_start_us):
    times = Times()
    boot(times, "a", TRUE, true_start_us=TRUE)
    moments = [boot(times, name, own_start_us)[1] for name in "bc"]
    dating, _ = boot(times, "d", 0, true_start_us=TRUE + 1000 * S)
    dated = [dating.date(*one) for one in moments]
    assert TRUE + 100 * S < dated[0][0] <= dated[1][0] - 100 * S < TRUE + 900 * S
    for (time_us, error_s), (earliest_s, latest_s) in zip(dated, ((150, 850), (250, 950)), strict=True):
        assert time_us - error_s * S <= TRUE + earliest_s * S < TRUE + latest_s * S <= time_us + error_s * S
    assert times.running_us == 4 * 90 * S


def test_a_first_boot_in_1970_is_placed_just_before_the_next():
    times = Times()
    _, moment = boot(times, "a", 0)
    dating, _ = boot(times, "b", 0, true_start_us=TRUE)
    assert dating.date(*moment) == (TRUE - 50 * S, UNKNOWN_ERROR_S)
