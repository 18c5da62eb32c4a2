"""Manages load generator processes."""

import asyncio
import multiprocessing as mp
from collections.abc import Callable
from typing import Any

REPLY_TIMEOUT_S = 300.0
"""The default timeout for a reply from a load generator."""


class Workers:
    """Named child processes, each connected to the parent by a pipe."""

    def __init__(self) -> None:
        self.context = mp.get_context("spawn")
        self.pids: dict[str, int] = {}
        self._processes: list[Any] = []
        self._pipes: dict[str, Any] = {}

    def start(self, name: str, target: Callable[..., None], *arguments: Any, **options: Any) -> None:
        """Run `target` in a new process, passing the child's end of the pipe as the keyword argument `pipe`."""
        ours, theirs = self.context.Pipe()
        process = self.context.Process(target=target, args=arguments, kwargs={"pipe": theirs, **options}, daemon=True)
        process.start()
        theirs.close()
        self._processes.append(process)
        self.pids[name] = process.pid or 0
        self._pipes[name] = ours

    def send(self, name: str, what: Any) -> None:
        self._pipes[name].send(what)

    async def receive(self, name: str, timeout_s: float = REPLY_TIMEOUT_S) -> Any:
        """Return the named process's next message. Raises TimeoutError, or RuntimeError if the process has exited."""

        def wait() -> Any:
            pipe = self._pipes[name]
            if not pipe.poll(timeout_s):
                raise TimeoutError(f"the {name} did not answer within {timeout_s:g} s")
            return pipe.recv()

        try:
            return await asyncio.to_thread(wait)
        except EOFError, ConnectionResetError:
            raise RuntimeError(f"the {name} ended") from None

    def close(self) -> None:
        """Wait up to 5 s for each process to exit, then kill it."""
        for process in self._processes:
            process.join(5)
            if process.is_alive():
                process.kill()
                process.join(5)
