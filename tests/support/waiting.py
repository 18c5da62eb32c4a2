"""Waits for conditions and notifications. A wait that expires prints what every cluster, task and thread was doing."""

import asyncio
import contextlib
import gc
import sys
import time
import traceback

import pytest

from cluster.coordinator.machine import Coordinator

WAIT_LIMIT_S = 120
"""The one deadline for a step in real time. It is far longer than any step needs, and is not a performance target."""


def print_state():
    """Print the status of the clusters in this process, and all stacks. pytest shows them with the failure."""
    for one in gc.get_objects():
        if type(one) is Coordinator:
            with contextlib.suppress(Exception):  # one that has crashed or never started must not hide the rest
                print("status:", one.status())
        elif type(one) is asyncio.Task and not one.done():
            print(f"task {one.get_name()}:")
            step = one.get_coro()
            while frame := getattr(step, "cr_frame", None):  # Task.print_stack shows only the outermost coroutine
                traceback.print_stack(frame, limit=1, file=sys.stdout)
                step = step.cr_await
    for thread, frame in sys._current_frames().items():
        print(f"thread {thread}:")
        traceback.print_stack(frame, limit=8, file=sys.stdout)


@contextlib.asynccontextmanager
async def deadline(steps=1):
    """Raise TimeoutError if the block needs longer than WAIT_LIMIT_S for each of its steps."""
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(None) as timeout:

        def expire():
            print_state()  # before the cancellation closes the block's clusters
            timeout.reschedule(loop.time())

        timer = loop.call_later(steps * WAIT_LIMIT_S, expire)
        try:
            yield
        finally:
            timer.cancel()


async def until(condition):
    async with deadline():
        while not condition():
            await asyncio.sleep(0.001)


async def take(stream, count):
    async with deadline():
        return [await anext(stream) for _ in range(count)]


def wait_for(condition, what):
    """Block until the condition holds, or fail with `what`: a text, or a function that returns one."""
    end_s = time.monotonic() + WAIT_LIMIT_S
    while not condition():
        if time.monotonic() > end_s:
            print_state()
            pytest.fail(f"after {WAIT_LIMIT_S:g} s: {what if isinstance(what, str) else what()}")
        time.sleep(0.02)
