"""Interfaces for the side effects that state machines request: process control, file writes and login checks."""

from __future__ import annotations

import asyncio
from typing import Any, Protocol

from cluster.messages import Instruction, NotStored, Peer, Store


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


class SessionWriter(Protocol):
    """Writes a connection point's durable sessions and retained messages to disk."""

    def write(self, batch: Store) -> None:
        """Queue a write batch behind all earlier ones, and call `Shell.stored` once it is durable."""
        ...

    def close(self) -> None: ...


class LoginChecker(Protocol):
    """Runs a connection point's slow login checks in the background."""

    def check(self, connection: int, check: Any) -> None:
        """Start checking a client's login, and report the result as an Authenticated event."""
        ...

    def close(self) -> None: ...


class Closing(Protocol):
    def close(self) -> None: ...


class OutputSink(Protocol):
    def perform(self, instruction: Instruction) -> None:
        """Execute an instruction for the log of matched publications, or buffer it until `flush`. Errors are fatal."""
        ...

    def flush(self) -> list[NotStored]:
        """Execute the buffered instructions before any message that depends on them is sent. Return the failures."""
        ...

    def close(self) -> None: ...
