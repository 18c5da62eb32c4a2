"""The throttle limits a process to its CPU share and never leaves it suspended."""

import subprocess
import sys
import time

import pytest

from bench.common.process import is_stopped
from bench.throttle import SAVED_S, Allowance, Throttle, processor_s


@pytest.mark.parametrize("share", [0.02, 0.1, 0.6])
def test_a_busy_process_gets_its_share_however_long_it_was_idle(share):
    allowance = Allowance(share)
    assert allowance.may_run(1000.0, 0.0)
    used, runs = 0.0, True
    for _ in range(2500):
        step = 0.004 * runs
        used += step
        runs = allowance.may_run(0.004, step)
    assert used == pytest.approx(share * (10 + SAVED_S), abs=0.005)


@pytest.mark.parametrize("share", [0, -1, 1.5])
def test_a_share_is_a_part_of_one_core(share):
    with pytest.raises(ValueError, match="share of a core"):
        Throttle(share)


def until_stopped(pid):
    deadline = time.monotonic() + 60
    while not is_stopped(pid):
        assert time.monotonic() < deadline, "the process was never stopped"
        time.sleep(0.002)


@pytest.mark.skipif(sys.platform != "linux", reason="the throttle needs Linux")
def test_a_process_is_stopped_and_runs_again_when_it_is_released_or_the_throttle_closed():
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as busy:
        try:
            with Throttle(0.001) as throttle:
                throttle.limit([busy.pid])
                until_stopped(busy.pid)
                assert processor_s(busy.pid) > 0
                throttle.limit([])
                assert not is_stopped(busy.pid)
                throttle.limit([busy.pid])
                until_stopped(busy.pid)
            assert not is_stopped(busy.pid)
        finally:
            busy.kill()
