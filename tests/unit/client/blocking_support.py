"""Runs the blocking client against a `LocalCluster` in simulated time, without a thread."""

import asyncio
import contextlib

from cluster.client.blocking import BlockingClient
from cluster.testing import LocalCluster
from tests.support.conversation import simulated_runner
from tests.support.waiting import deadline


class Program:
    """A blocking program. It stands in for `LoopThread`: the event loop runs while the program waits for a call."""

    stopped = False
    is_independent = True

    def __init__(self, loop, local):
        self.loop, self.local = loop, local

    def submit(self, coroutine):
        return self.loop.create_task(coroutine)

    def post(self, function):
        self.loop.call_soon(function)

    def call(self, function):
        async def called():
            function()

        self.run(called())

    def run(self, awaitable, timeout_s=None):
        async def bounded():
            async with deadline():
                return await awaitable

        return self.loop.run_until_complete(bounded())

    wait = run

    def stop(self):
        pass

    def work(self, seconds):
        self.run(asyncio.sleep(seconds))

    def connect(self, client_id="lab", **options):
        return BlockingClient(self.run(self.local.connect(client_id, **options)), self)

    def publish(self, count, **attributes):
        """Start publishing `count` readings from another client, and return the task."""

        async def publish():
            async with self.local.connect() as publisher:
                await publisher.publish_many({"n": n, **attributes} for n in range(count))

        return self.submit(publish())


@contextlib.contextmanager
def blocking_program(config=None):
    with simulated_runner() as runner:
        program = Program(runner.get_loop(), LocalCluster(config=config))
        program.run(program.local.__aenter__())
        try:
            yield program
        finally:
            program.run(program.local.__aexit__(None, None, None))
