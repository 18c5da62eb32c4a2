"""Interfaces of the components that a shell uses, and of which there are several kinds."""

import asyncio
from typing import Protocol

from cluster.messages import Peer


class Supervisor(Protocol):
    """Starts and stops processes for the coordinator, and persists its state."""

    def spawn(self, peer: Peer, incarnation: int, client_address: str, node: str, process: str) -> None:
        """Start a slice in the background. A failed start is reported as a SpawnFailed event, and a later crash as a
        Died event.
        """
        ...

    def stop(self, peer: Peer, incarnation: int) -> None:
        """Stop a slice gracefully in the background, if it exists."""
        ...

    def kill(self, peer: Peer, incarnation: int, host: str, pid: int) -> None:
        """Kill a slice's process immediately, even if it is unresponsive."""
        ...

    def persist(self, memory: bytes, entry: tuple[int, bytes] | None) -> asyncio.Future[None] | None:
        """Durably save the coordinator's state and a scaling history entry. An exception stops the coordinator.

        Returns a future if the write completes later.
        """
        ...


class Closing(Protocol):
    def close(self) -> None: ...
