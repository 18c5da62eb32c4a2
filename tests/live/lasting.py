"""A cluster shared by several tests because startup is slow. The tests run on its event loop."""

import asyncio
import contextlib
from collections.abc import Coroutine, Iterator
from typing import Any

from actors.launch import Broker, launch
from cluster.config import Config

TEST_S = 400.0
"""The timeout per test, so that a hanging test fails with a traceback."""


class Lasting:
    """A running, shared cluster. Tests of shutdown can stop it early with `end`."""

    def __init__(self, runner: asyncio.Runner, config: Config) -> None:
        self.config = config
        self._runner = runner
        self._stack = contextlib.AsyncExitStack()
        self.broker: Broker = runner.run(self._stack.enter_async_context(launch(config)))

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        async def bounded() -> Any:
            async with asyncio.timeout(TEST_S):
                return await work

        return self._runner.run(bounded())

    def end(self) -> None:
        self._runner.run(self._stack.aclose())


@contextlib.contextmanager
def lasting(config: Config) -> Iterator[Lasting]:
    """Yield a running cluster, and stop it on exit."""
    with asyncio.Runner() as runner:
        made = Lasting(runner, config)
        try:
            yield made
        finally:
            made.end()
