"""Runs coroutine tests, each with a deadline and its own event loop, in real or in simulated time."""

import asyncio
import contextlib
import functools
import selectors
import time
from unittest import mock

from tests.support.waiting import deadline


class _Clock(selectors.SelectSelector):
    now = 1.0
    turn_s = 0.0

    def select(self, timeout=None):
        assert timeout is not None, "nothing is scheduled"
        self.now += timeout or self.turn_s
        return []


class SimulatedLoop(asyncio.SelectorEventLoop):
    """An event loop that advances a simulated clock instead of sleeping. A busy turn takes `turn_s`."""

    def __init__(self, turn_s=0.0):
        self._clock = _Clock()
        self._clock.turn_s = turn_s
        super().__init__(self._clock)

    def time(self):
        return self._clock.now


async def _bounded(coroutine):
    async with deadline(steps=2):
        await coroutine


def conversation(work):
    """Decorate a coroutine test, which may take fixtures, to run on its own event loop."""

    @functools.wraps(work)
    def test(**fixtures):
        asyncio.run(_bounded(work(**fixtures)))

    return test


def simulated(work):
    """Like `conversation`, in simulated time, for tests without sockets or threads.

    A sleep costs nothing, and the same things happen during it however busy the machine is.
    """

    @functools.wraps(work)
    def test(**fixtures):
        with simulated_runner() as runner:
            runner.run(_bounded(work(**fixtures)))

    return test


@contextlib.contextmanager
def simulated_runner():
    """Yield an `asyncio.Runner` in simulated time, which the clocks of `time` follow."""
    loop = SimulatedLoop(turn_s=1e-5)  # so that a loop around `sleep(0)` cannot stop the clock
    start_ns = time.time_ns()

    def monotonic_ns():
        return round(loop.time() * 1e9)

    def time_ns():
        return start_ns + monotonic_ns()

    with (
        mock.patch.multiple(time, monotonic_ns=monotonic_ns, time_ns=time_ns, time=lambda: time_ns() / 1e9),
        asyncio.Runner(loop_factory=lambda: loop) as runner,
    ):
        yield runner
