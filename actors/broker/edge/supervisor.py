"""Runs the slices on the coordinator's own event loop, in place of Ray actors.

A slice whose state machine raises is closed and reported as dead. The coordinator then starts a new incarnation, as it
does for a crashed process.
"""

import asyncio
import logging
from collections.abc import Callable

from actors.broker.runtime.host import SliceHost
from actors.broker.runtime.shell import Shell
from actors.broker.storage.store import StateStore
from cluster.config import Config
from cluster.messages import CONNECTION_POINT, Died, Peer, SpawnFailed

log = logging.getLogger("kittiwake")


class LoopSupervisor:
    """The coordinator's `Supervisor` in a single-process broker.

    Args:
        config: Returns the configuration in effect.
        coordinator: The coordinator's shell.
        address: The host and port of the coordinator's lanes.
        is_replacing: Returns whether a recovery waits for the slices that start now.
    """

    def __init__(
        self,
        config: Callable[[], Config],
        secret: bytes,
        store: StateStore,
        coordinator: Shell,
        address: tuple[str, int],
        is_replacing: Callable[[], bool],
    ) -> None:
        self._config = config
        self._secret = secret
        self._store = store
        self._coordinator = coordinator
        self._address = address
        self._is_replacing = is_replacing
        self._host = SliceHost()
        self._is_closed = False
        self.shells = self._host.shells
        self.failure = ""
        """Why a slice last failed to start or died, or "" if none has."""

    @property
    def connection_points(self) -> list[Shell]:
        return [shell for (peer, _), shell in self.shells.items() if peer.layer == CONNECTION_POINT]

    def spawn(self, peer: Peer, incarnation: int, client_address: str, node: str, process: str) -> None:
        del node, process

        def failed(error: BaseException) -> None:
            self.failure = f"{peer}: {error}"
            self.stop(peer, incarnation)
            self._coordinator.post(Died(peer, incarnation, str(error)))

        def started(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                log.warning("%s did not start: %s", peer, error)
                self.failure = f"{peer}: {error}"
                self._coordinator.post(SpawnFailed(peer, incarnation, str(error)))

        if not self._is_closed:
            self._host.start(
                peer,
                incarnation,
                self._config(),
                self._secret,
                host=self._address[0],
                coordinator=self._address,
                failed=failed,
                client_address=client_address,
                is_replacement=self._is_replacing(),
            ).add_done_callback(started)

    def stop(self, peer: Peer, incarnation: int) -> None:
        self._host.stop(peer, incarnation)

    def kill(self, peer: Peer, incarnation: int, host: str, pid: int) -> None:
        del host, pid  # they are those of this process
        self.stop(peer, incarnation)

    def persist(self, memory: bytes, entry: tuple[int, bytes] | None) -> asyncio.Future[None] | None:
        return self._store.write(memory, entry)

    async def close(self) -> None:
        """Stop all slices, wait until they have closed their files, and start no new ones."""
        self._is_closed = True
        for peer, incarnation in sorted(self._host.slices):
            self.stop(peer, incarnation)
        await self._host.stopped()
