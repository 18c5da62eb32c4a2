"""Throttles the connection points in every Ray worker that has this folder on its path.

A connection point blocks its event loop for BENCH_MESSAGE_MS per publication that it accepts and per notification that
it sends. A CPU quota would not do: below its quota a process runs at full speed and looks idle. `slow_core.py` would
also stretch ticks and garbage collections, to about the length of the latency objective.
"""

import os
import sys
import time


def _throttle(cost_s: float) -> None:
    from cluster.connection_point.machine import ConnectionPoint
    from cluster.messages import Event, Instruction

    handle, debt_s = ConnectionPoint.handle, 0.0

    def slow_handle(self: ConnectionPoint, event: Event) -> list[Instruction]:
        nonlocal debt_s
        before = self.counters["accepted"] + self.counters["notifications"]
        instructions = handle(self, event)
        debt_s += cost_s * (self.counters["accepted"] + self.counters["notifications"] - before)
        if debt_s > 0:
            began_s = time.perf_counter()
            time.sleep(debt_s)
            debt_s -= time.perf_counter() - began_s  # an oversleep shortens the next pause
        return instructions

    ConnectionPoint.handle = slow_handle  # type: ignore[method-assign]


if any(word.endswith("default_worker.py") for word in sys.orig_argv[:2]):
    _throttle(float(os.environ["BENCH_MESSAGE_MS"]) / 1000)
