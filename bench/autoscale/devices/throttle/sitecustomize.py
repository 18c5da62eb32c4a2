"""Throttles the connection points in every Python process that has this folder on its path.

A connection point blocks its event loop for BENCH_MESSAGE_MS per publication that it accepts and per notification that
it sends. A CPU quota would not do: below its quota a process runs at full speed and looks idle. `slow_core.py` would
also stretch ticks and garbage collections, to about the length of the latency objective.
"""

import asyncio
import os
import sys
import time
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any

PAUSE_S, BURST_S = 0.004, 0.15


class _Debt:
    """The time that the event loop must still be blocked: PAUSE_S per iteration, and all beyond BURST_S at once.

    The throttle thus adds little latency until the connection point is overloaded.
    """

    def __init__(self) -> None:
        self._owed_s = 0.0
        self._is_paying = False

    def add(self, seconds: float) -> None:
        self._owed_s += seconds
        if self._owed_s > BURST_S:
            self._block(self._owed_s - BURST_S)
        if not self._is_paying:
            self._schedule()

    def _schedule(self) -> None:
        self._is_paying = self._owed_s > 0
        if self._is_paying:
            asyncio.get_running_loop().call_soon(self._pay)

    def _pay(self) -> None:
        self._block(PAUSE_S)
        self._schedule()

    def _block(self, seconds: float) -> None:
        began_s = time.perf_counter()
        time.sleep(seconds)
        self._owed_s -= time.perf_counter() - began_s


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
        handle, cost_s, debt = module.ConnectionPoint.handle, float(os.environ["BENCH_MESSAGE_MS"]) / 1000, _Debt()

        def slow_handle(machine: Any, event: object) -> object:
            before = machine.counters["accepted"] + machine.counters["notifications"]
            instructions = handle(machine, event)
            if count := machine.counters["accepted"] + machine.counters["notifications"] - before:
                debt.add(cost_s * count)
            return instructions

        module.ConnectionPoint.handle = slow_handle


sys.meta_path.insert(0, _ThrottlingLoader)
