"""Runs several slices on one event loop, where they hand messages over by reference.

The edge runs its slices here, and so does every Ray actor of a slice. The caller decides what a failure means.
"""

import asyncio
from collections.abc import Callable

from actors.broker.process.tasks import Tasks
from actors.broker.runtime.local_lanes import LocalLanes
from actors.broker.runtime.shell import Shell
from actors.broker.runtime.start import start_role
from cluster.config import Config
from cluster.messages import Peer

type SliceKey = tuple[Peer, int]
"""A slice and its incarnation. Two incarnations of one slice can briefly meet in one process."""


class SliceHost:
    """Starts and stops the slices of the running event loop."""

    def __init__(self) -> None:
        self._handover = LocalLanes()
        self._starting: dict[SliceKey, asyncio.Task[None]] = {}
        self._stopping: set[asyncio.Task[None]] = set()
        self._flushing = Tasks()  # one for each stopped slice that still has client sockets
        self.shells: dict[SliceKey, Shell] = {}
        """The shell of each slice that is running or restoring its saved data."""

    @property
    def slices(self) -> set[SliceKey]:
        """The slices that are starting or running."""
        return self._starting.keys() | self.shells.keys()

    def start(
        self,
        peer: Peer,
        incarnation: int,
        config: Config,
        secret: bytes,
        *,
        host: str,
        coordinator: tuple[str, int],
        failed: Callable[[BaseException], None],
        client_address: str,
        is_replacement: bool = False,
    ) -> asyncio.Task[None]:
        """Start a slice. The arguments and the task's errors are those of `start_role`, and `stop` cancels the task.

        `failed` is not called for a slice that has been stopped.
        """
        key, predecessors = (peer, incarnation), set(self._stopping)

        async def start() -> None:
            try:
                if predecessors:  # they may still have the ports and files
                    await asyncio.wait(predecessors)
                await start_role(
                    peer,
                    incarnation,
                    config,
                    secret,
                    host=host,
                    coordinator=coordinator,
                    failed=lambda error: failed(error) if key in self.slices else None,
                    client_address=client_address,
                    created=lambda shell: self.shells.update({key: shell}),
                    handover=self._handover,
                    is_replacement=is_replacement,
                )
            except BaseException:
                self.shells.pop(key, None)  # `start_role` has stopped it
                raise
            finally:
                self._starting.pop(key, None)

        task = self._starting[key] = asyncio.create_task(start())
        return task

    def stop(self, peer: Peer, incarnation: int) -> None:
        """Stop a slice in the background, if it is here. The others keep running."""
        shell = self.shells.pop((peer, incarnation), None)
        if (task := self._starting.pop((peer, incarnation), None)) is not None:
            task.cancel()
        elif shell is not None:
            task = asyncio.create_task(self._stop(shell))
        else:
            return
        self._stopping.add(task)
        task.add_done_callback(self._stopping.discard)

    async def stopped(self) -> None:
        """Wait until the slices that are stopping have closed their ports and files."""
        if self._stopping:
            await asyncio.wait(self._stopping)

    async def flushed(self) -> None:
        """Wait until the stopped slices have no client sockets left. Ending the process earlier loses their output."""
        if self._flushing:
            await asyncio.wait(self._flushing)

    async def _stop(self, shell: Shell) -> None:
        await shell.stop()
        self._flushing.start(shell.clients.flushed())
        # The process lives on, and the shell is part of cycles, which are rarely collected. A matcher's index is large.
        shell.handler = shell.timed = None
        shell.companions.clear()
