"""Runs one of the compared brokers with a bounded address space."""

import asyncio
import contextlib
import os
import resource
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

from bench.common.brokers import LOSSLESS_MOSQUITTO, RunningBroker, other_broker, own_broker, run_command
from bench.common.process import process_tree, started_at, status_mb
from bench.common.rabbitmq import running_node
from bench.sweep.other_brokers import MOSQUITTO, RABBITMQ

STOP_S = 10.0
"""A broker that has not stopped after this time is killed."""
ERLANG_RESERVES = 3
"""RabbitMQ gets this multiple of the spare address space: with 1,000 queues, it reserves gigabytes in advance."""


class Server:
    """A broker and its data directory. Its methods raise RuntimeError if the broker fails.

    Args:
        checkout: Kittiwake's checkout, or None for the broker that `name` names.
        persistence: Mosquitto's settings for saving its database.
    """

    def __init__(self, name: str, checkout: Path | None, directory: str, persistence: str, spare_mb: float) -> None:
        self._name, self._checkout, self._directory = name, checkout, directory
        self._persistence, self._spare_mb = persistence, spare_mb
        self._running = contextlib.AsyncExitStack()
        self.broker = RunningBroker(0, [], 0)
        """While the broker is not running, it has no `pids`."""
        self.check: Callable[[], None] = lambda: None
        """Checks that the broker has stored the messages as it was configured to."""

    async def start(self, command: str = "edge", **sections: Any) -> None:
        """Start the broker. The arguments apply to Kittiwake."""
        enter = self._running.enter_async_context
        if self._checkout is not None:
            self.broker = await enter(own_broker(command, self._directory, None, self._checkout, **sections))
        elif self._name == RABBITMQ:
            node = self._running.enter_context(running_node(self._directory))
            self.broker, self.check = node.broker, node.check_queues
        else:
            self.broker = await enter(other_broker(MOSQUITTO, self._directory, LOSSLESS_MOSQUITTO + self._persistence))
        self.leave_spare(self._spare_mb * (ERLANG_RESERVES if self._name == RABBITMQ else 1))

    def leave_spare(self, spare_mb: float) -> None:
        """Limit the address space of each process on the data path to its present size and this much more."""
        for pid in self.broker.pids:
            _, hard = resource.prlimit(pid, resource.RLIMIT_AS)
            resource.prlimit(pid, resource.RLIMIT_AS, (round(1e6 * (status_mb(pid, "VmSize") + spare_mb)), hard))

    async def scale(self, workers: int) -> None:
        assert self._checkout is not None, "it is Kittiwake"
        assert self.broker.slices is not None, "it is Kittiwake"
        done = await run_command(self._checkout, self._directory, "scale", f"workers={workers}")
        if done.returncode:
            raise RuntimeError(f"`kittiwake scale workers={workers}` has failed: {done.stderr.strip()}")
        has_grown = workers > len(self.broker.pids)
        self.broker = self.broker._replace(pids=(await self.broker.slices()).pids)
        if has_grown:
            self.leave_spare(self._spare_mb)

    @property
    def has_crashed(self) -> bool:
        return bool(self.broker.pids) and not any(map(started_at, self.broker.pids))

    def log(self) -> str:
        """Return what Kittiwake has logged."""
        path = Path(self._directory, "stderr")
        return path.read_text(errors="replace") if path.exists() else ""

    def kill(self) -> None:
        """Send SIGKILL to all of the broker's processes."""
        for pid in process_tree(self.broker.root_pid) if self.broker.pids else ():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.broker = self.broker._replace(pids=[])

    async def stop(self) -> None:
        killing = asyncio.get_running_loop().call_later(STOP_S, self.kill)
        try:
            await self._running.aclose()
        finally:
            killing.cancel()
