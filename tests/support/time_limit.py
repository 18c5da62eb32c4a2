"""A pytest plugin that fails a test which hangs, and prints what every cluster, task and thread was doing.

pytest-timeout is not enough here. Its signal fires once, and an event loop that is running a callback logs the
exception and goes on. After a failure it also cancels its timer, although the teardown can then hang too.
"""

import signal

import pytest

from tests.support.selection import TIER
from tests.support.waiting import print_state

LIMITS_S = {"default": 360, "full": 960, "slow": 3000, "soak": 3000}
"""By tier, for each of a test's setup, call and teardown. The deadlines of single steps expire first, and say more."""
REPEAT_S = 30
"""Longer than a test's own cleanup needs to stop a cluster."""


@pytest.hookimpl(wrapper=True)
def _limited(item):
    limit_s = LIMITS_S[item.stash[TIER]]

    def expire(*_):
        print_state()
        pytest.fail(f"the test hangs: it has not ended within {limit_s:g} s")

    before = signal.signal(signal.SIGALRM, expire)
    if not item.config.option.usepdb:
        signal.setitimer(signal.ITIMER_REAL, limit_s, REPEAT_S)
    try:
        return (yield)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


pytest_runtest_setup = pytest_runtest_call = pytest_runtest_teardown = _limited
