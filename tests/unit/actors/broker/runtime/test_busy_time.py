"""All the time for which an event loop is awake counts as busy time, and none of its sleep."""

import asyncio
import time

import uvloop

from actors.broker.runtime.busy_time import BusyTime, busy_time
from cluster.metrics.aggregates import busy_of
from cluster.metrics.measures import Measures


def test_slices_divide_the_time_outside_handlers():
    awake = [0]
    busy, slices = BusyTime(lambda: awake[0]), [Measures("matcher", 1000) for _ in range(3)]
    for awake[0], handled in ((0, (0, 0, 0)), (1000, (400, 100, 0))):
        for one, spent_ns in zip(slices, handled, strict=True):
            one.worked(spent_ns)
        for one in slices:
            busy.update(one)
    assert [one.useful_ns for one in slices] == [800, 200, 0]


def test_a_blocked_loop_is_busy_and_a_sleeping_one_is_not():
    measures = Measures("matcher", 1000)

    async def run():
        began_ns, busy = time.perf_counter_ns(), busy_time()
        measures.worked(1)
        asyncio.get_running_loop().call_soon(time.sleep, 0.02)
        for _ in range(10):
            await asyncio.sleep(0.01)
        busy.update(measures)
        return time.perf_counter_ns() - began_ns

    elapsed_ns = uvloop.run(run())
    assert 20e6 <= measures.useful_ns < elapsed_ns - 5e6


def test_spare_time_is_busy_time_but_no_load():
    awake = [0]
    busy, measures = BusyTime(lambda: awake[0]), Measures("matcher", 1000)
    busy.update(measures)
    before = measures.report({}, 0)
    for awake[0] in (1_000_000, 2_000_000):
        measures.worked(900_000)
        busy.spare_ns += 250_000
        busy.update(measures)
    after = measures.report({}, 4)
    assert (after.counters["useful_us"], after.counters["spare_us"]) == (2000, 500)
    assert busy_of((before, after)) == 1.5 / 4
