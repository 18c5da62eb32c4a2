"""Simulates a slower CPU for each broker process of a running cluster, for latency and autoscaler benchmarks.

After processing a batch of events and before flushing its output, a slice sleeps for the extra time that the slower CPU
would have needed. The slice reports this sleep as useful time. With `bench/throttle.py`, most pauses fall between
batches, so a saturated slice would look idle to the autoscaler.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

from cluster.messages import COORDINATOR

POLL_S = 0.5


class SlowCore:
    """Simulates a slower CPU by sleeping. With a `share` of 0.25, the thread's work takes four times as long."""

    def __init__(
        self,
        share: float,
        *,
        processor_s: Callable[[], float] = time.thread_time,
        clock_s: Callable[[], float] = time.perf_counter,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._extra = 1 / share - 1
        self._processor_s, self._clock_s, self._sleep = processor_s, clock_s, sleep
        self._used_s: float | None = None
        self._debt_s = 0.0

    def pause(self) -> None:
        """Sleep in proportion to the CPU time used since the last call, minus any earlier oversleep."""
        if self._used_s is not None:
            self._debt_s += (self._processor_s() - self._used_s) * self._extra
        if self._debt_s > 0:
            began_s = self._clock_s()
            self._sleep(self._debt_s)
            self._debt_s -= self._clock_s() - began_s
        self._used_s = self._processor_s()


def slow_down(shell_class: Any, core: SlowCore) -> None:
    """Patch a broker process to sleep after each batch of events, to simulate a slower CPU.

    `shell_class` is the class that does the process's I/O. It sleeps before it flushes its output.
    """
    drain, flush = shell_class._drain, shell_class._flush
    in_turn = False

    def slow_drain(shell: Any) -> None:
        nonlocal in_turn
        in_turn = True
        try:
            drain(shell)
        finally:
            in_turn = False

    def slow_flush(shell: Any) -> None:
        if in_turn:  # a tick flushes as well, but that does not count as useful time
            core.pause()
        flush(shell)

    shell_class._drain, shell_class._flush = slow_drain, slow_flush


def _install(_actor: object, share: float) -> None:
    from actors.runtime.shell import Shell

    slow_down(Shell, SlowCore(share))


async def slowed(share: float) -> asyncio.Task[None]:
    """Slow down every broker process, including spare ones. Return a task that also slows down new processes."""
    import ray

    seen: set[str] = set()

    async def look() -> None:
        names = set(await asyncio.to_thread(ray.util.list_named_actors))
        for name in sorted(names - seen):
            if not name.startswith(COORDINATOR):
                actor = await asyncio.to_thread(ray.get_actor, name)
                await actor.__ray_call__.remote(_install, share)
        seen.update(names)

    async def watch() -> None:
        while True:
            await asyncio.sleep(POLL_S)
            await look()

    await look()
    return asyncio.create_task(watch())
