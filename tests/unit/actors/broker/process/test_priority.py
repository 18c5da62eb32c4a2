"""A background thread that yields the CPU keeps its priority and affects no other thread."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from actors.broker.process.priority import give_way


@pytest.mark.skipif(sys.platform != "linux", reason="time slices are Linux's")
def test_only_the_calling_thread_gives_way():
    def state():
        return os.sched_getscheduler(0), os.nice(0)

    before = state()
    with ThreadPoolExecutor(1) as thread:
        nice = thread.submit(os.nice, 1).result()
        thread.submit(give_way).result()
        assert thread.submit(state).result() in ((os.SCHED_BATCH, nice), (before[0], nice))  # a sandbox may refuse
    assert state() == before
