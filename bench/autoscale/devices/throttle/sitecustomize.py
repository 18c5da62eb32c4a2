"""Throttles the connection points in every Python process that has this folder on its path.

A connection point blocks its event loop for BENCH_MESSAGE_MS per publication that it accepts and per notification that
it sends. A CPU quota would not do: below its quota a process runs at full speed and looks idle. `slow_core.py` would
also stretch ticks and garbage collections, to about the length of the latency objective.
"""

import os
import sys
import time
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any


class _ThrottlingLoader(SourceFileLoader):
    """Patches the connection point when it is imported, so that other processes start as fast as usual."""

    @classmethod
    def find_spec(cls, name: str, path: Any, target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name == "cluster.connection_point.machine" else None
        if spec is not None:
            spec.loader = cls(name, str(spec.origin))
        return spec

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        handle, cost_s, debt_s = module.ConnectionPoint.handle, float(os.environ["BENCH_MESSAGE_MS"]) / 1000, 0.0

        def slow_handle(machine: Any, event: object) -> object:
            nonlocal debt_s
            before = machine.counters["accepted"] + machine.counters["notifications"]
            instructions = handle(machine, event)
            debt_s += cost_s * (machine.counters["accepted"] + machine.counters["notifications"] - before)
            if debt_s > 0:
                began_s = time.perf_counter()
                time.sleep(debt_s)
                debt_s -= time.perf_counter() - began_s  # an oversleep shortens the next pause
            return instructions

        module.ConnectionPoint.handle = slow_handle


sys.meta_path.insert(0, _ThrottlingLoader)
