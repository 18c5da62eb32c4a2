"""Runs the slices on the coordinator's own event loop, in place of Ray actors.

A slice whose state machine raises is closed and reported as dead. The coordinator then starts a new incarnation, as it
does for a crashed process.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from actors.runtime.shell import Shell
from actors.runtime.start import start_role
from actors.storage.store import StateStore
from cluster.config import Config
from cluster.messages import CONNECTION_POINT, Died, Peer, SpawnFailed

log = logging.getLogger("kittiwake")


class LoopSupervisor:
    """The coordinator's `Supervisor` in a single-process broker.

    Args:
        config: Returns the configuration in effect.
        coordinator: The coordinator's shell.
        address: The host and port of the coordinator's lanes.
    """

    def __init__(
        self,
        config: Callable[[], Config],
        secret: bytes,
        store: StateStore,
        coordinator: Shell,
        address: tuple[str, int],
    ) -> None:
        self._config = config
        self._secret = secret
        self._store = store
        self._coordinator = coordinator
        self._address = address
        self._starting: dict[tuple[Peer, int], asyncio.Task[None]] = {}
        self._stopping: set[asyncio.Task[None]] = set()
        self._is_closed = False
        self.shells: dict[tuple[Peer, int], Shell] = {}
        """The shell of each running slice, by slice and incarnation."""
        self.failure = ""
        """Why a slice last failed to start or died, or "" if none has."""

    @property
    def connection_points(self) -> list[Shell]:
        return [shell for (peer, _), shell in self.shells.items() if peer.layer == CONNECTION_POINT]

    def spawn(self, peer: Peer, incarnation: int, client_address: str, node: str) -> None:
        del node
        if not self._is_closed:
            start = self._start(peer, incarnation, client_address, set(self._stopping))
            self._starting[peer, incarnation] = asyncio.create_task(start)

    def stop(self, peer: Peer, incarnation: int) -> None:
        if (starting := self._starting.pop((peer, incarnation), None)) is not None:
            starting.cancel()
            self._await_at_close(starting)
        if (shell := self.shells.pop((peer, incarnation), None)) is not None:
            self._await_at_close(asyncio.create_task(shell.stop()))

    def kill(self, peer: Peer, incarnation: int, host: str, pid: int) -> None:
        del host, pid  # they are those of this process
        self.stop(peer, incarnation)

    def persist(self, memory: bytes, entry: tuple[int, bytes] | None) -> asyncio.Future[None] | None:
        return self._store.write(memory, entry)

    async def close(self) -> None:
        """Stop all slices, wait until they have closed their files, and start no new ones."""
        self._is_closed = True
        for peer, incarnation in [*self._starting, *self.shells]:
            self.stop(peer, incarnation)
        await asyncio.gather(*self._stopping, return_exceptions=True)

    def _await_at_close(self, task: asyncio.Task[None]) -> None:
        self._stopping.add(task)
        task.add_done_callback(self._stopping.discard)

    async def _start(
        self, peer: Peer, incarnation: int, client_address: str, predecessors: set[asyncio.Task[None]]
    ) -> None:
        def failed(error: BaseException) -> None:
            if (peer, incarnation) in self.shells or (peer, incarnation) in self._starting:
                self.failure = f"{peer}: {error}"
                self.stop(peer, incarnation)
                self._coordinator.post(Died(peer, incarnation, str(error)))

        if predecessors:  # they may still have the ports and files
            await asyncio.wait(predecessors)
        try:
            self.shells[peer, incarnation], _, _ = await start_role(
                peer,
                incarnation,
                self._config(),
                self._secret,
                host=self._address[0],
                coordinator=self._address,
                failed=failed,
                client_address=client_address,
            )
        except Exception as error:
            log.warning("%s did not start: %s", peer, error)
            self.failure = f"{peer}: {error}"
            self._coordinator.post(SpawnFailed(peer, incarnation, str(error)))
        finally:
            self._starting.pop((peer, incarnation), None)
