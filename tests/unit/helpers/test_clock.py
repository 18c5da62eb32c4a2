"""Overriding the clock, temporarily or permanently."""

import pytest

from cluster.helpers.clock import LASTING_S, SteadyClock

MONTHS_S = 92 * 86_400.0


def times(off_s: float, since: int, until: int, count: int = 200) -> list[float]:
    """Return a steady clock's error at each 10 s step; its source is off by `off_s` from step `since` to `until`."""
    clock = SteadyClock(1e9)
    found = []
    for step in range(1, count):
        right = 1e9 + 10 * step
        found.append(clock.read(right + (off_s if since <= step < until else 0.0), 10.0) - right)
    return found


@pytest.mark.parametrize("off_s", [MONTHS_S, -MONTHS_S, 120.0, -120.0])
def test_a_clock_that_is_off_for_some_minutes_is_not_followed(off_s: float) -> None:
    assert set(times(off_s, 20, 70)) == {0.0}


@pytest.mark.parametrize("off_s", [MONTHS_S, -MONTHS_S, 120.0])
def test_a_clock_that_was_set_for_good_is_followed_after_a_while(off_s: float) -> None:
    found = times(off_s, 20, 10_000)
    wait = int(LASTING_S / 10)
    assert found == [0.0] * (19 + wait) + [off_s] * (180 - wait)


def test_small_corrections_are_followed_at_once() -> None:
    assert times(-3.0, 20, 30) == [0.0] * 19 + [-3.0] * 10 + [0.0] * 170
