"""Measures what a period costs the broker's processes on the data path, also across a restart."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import NamedTuple

from bench.common.process import processor_s, reset_peak_memory, status_mb, written_bytes

SAMPLE_S = 0.05


class Usage(NamedTuple):
    cpu_s: float = 0.0
    written_bytes: int = 0


class Meter:
    """Keeps the last reading of each process, so that one that exits is still counted."""

    def __init__(self, pids: Callable[[], list[int]]) -> None:
        self._pids = pids
        self._latest: dict[int, Usage] = {}
        self._peak_mb = 0.0
        for pid in pids():
            reset_peak_memory(pid)
        self.sample()
        self._first, self._first_mb = dict(self._latest), self._peak_mb

    def sample(self) -> None:
        total_mb = 0.0
        for pid in self._pids():
            with contextlib.suppress(OSError):  # the process has exited
                self._latest[pid] = Usage(processor_s(pid), written_bytes(pid))
                total_mb += status_mb(pid, "VmHWM")  # the kernel's peak, so that none falls between two samples
        self._peak_mb = max(self._peak_mb, total_mb)

    def results(self) -> dict[str, float]:
        pairs = [(self._first.get(pid, Usage()), last) for pid, last in self._latest.items()]
        return {
            "CPU time, s": sum(last.cpu_s - first.cpu_s for first, last in pairs),
            "more memory, MB": self._peak_mb - self._first_mb,
            "written, MB": sum(last.written_bytes - first.written_bytes for first, last in pairs) / 1e6,
        }


@contextlib.contextmanager
def metering(pids: Callable[[], list[int]], results: dict[str, float]) -> Iterator[Meter]:
    """Add the cost of the block to `results`, also if it fails."""

    async def sample() -> None:
        while True:
            await asyncio.sleep(SAMPLE_S)
            meter.sample()

    meter, sampling = Meter(pids), asyncio.create_task(sample())
    try:
        yield meter
    finally:
        sampling.cancel()
        meter.sample()
        results |= meter.results()
