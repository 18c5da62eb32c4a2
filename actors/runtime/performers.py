"""Interfaces of the components to which a shell delegates process control, file writes and login checks."""

from __future__ import annotations

from typing import Any, Protocol

from cluster.messages import Instruction, Peer, Store


class Supervisor(Protocol):
    """Starts and stops processes for the coordinator, and persists its state."""

    def spawn(self, peer: Peer, incarnation: int, client_address: str) -> None:
        """Start a process in the background. The shell receives SpawnFailed if that fails, and Died if it dies
        later.
        """
        ...

    def stop(self, peer: Peer, incarnation: int) -> None:
        """Stop a process gracefully in the background, if it exists."""
        ...

    def kill(self, peer: Peer, incarnation: int, host: str, pid: int) -> None:
        """Kill a process immediately, even if it is unresponsive."""
        ...

    def persist(self, memory: bytes, entry: tuple[int, bytes] | None) -> None:
        """Durably save the coordinator's state and one history entry. An exception stops the shell."""
        ...


class SessionWriter(Protocol):
    """Writes a connection point's durable sessions and valid publications."""

    def write(self, batch: Store) -> None:
        """Queue a write batch behind all earlier ones, and call `Shell.stored` once it is durable."""
        ...

    def close(self) -> None: ...


class LoginChecker(Protocol):
    """Runs a connection point's slow login checks in the background."""

    def check(self, connection: int, check: Any) -> None:
        """Start a check, and dispatch Authenticated when it finishes."""
        ...

    def close(self) -> None: ...


class Closing(Protocol):
    def close(self) -> None: ...


class OutputSink(Protocol):
    def perform(self, instruction: Instruction) -> None:
        """Execute an output instruction, or buffer it until `flush`. An exception from either stops the shell."""
        ...

    def flush(self) -> None:
        """Execute the buffered instructions. Called before any message that depends on them is sent."""
        ...

    def close(self) -> None: ...
