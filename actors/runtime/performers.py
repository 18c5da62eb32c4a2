"""What a shell needs of those who carry out instructions that are about no socket: they start processes, write files,
and check logins."""

from __future__ import annotations

from typing import Any, Protocol

from cluster.messages import Instruction, Peer, Store


class Supervisor(Protocol):
    """Starts and ends processes for the coordinator, and writes its memory to disk."""

    def spawn(self, peer: Peer, incarnation: int, client_address: str) -> None:
        """Begin to start a process. The shell hears SpawnFailed if that fails, and Died when the process has died."""
        ...

    def stop(self, peer: Peer, incarnation: int) -> None:
        """Begin to end a process; nothing if there is none."""
        ...

    def kill(self, peer: Peer, incarnation: int, host: str, pid: int) -> None:
        """End a process at once, dead or alive."""
        ...

    def persist(self, memory: bytes, entry: tuple[int, bytes] | None) -> None:
        """Write the memory, and one entry of the history; on disk on return. An exception ends the shell."""
        ...


class SessionWriter(Protocol):
    """Writes a connection point's durable sessions and valid publications."""

    def write(self, portion: Store) -> None:
        """Begin to write a portion, after all earlier ones; call `Shell.stored` when it is on disk."""
        ...

    def close(self) -> None:
        """Write what was given, and let go of the file."""
        ...


class LoginChecker(Protocol):
    """Does a connection point's checks that take long."""

    def check(self, connection: int, check: Any) -> None:
        """Begin a check, and tell the shell Authenticated when it is done."""
        ...

    def close(self) -> None:
        """Give up what waits."""
        ...


class Closing(Protocol):
    """Something that ends with the shell."""

    def close(self) -> None:
        """End it."""
        ...


class OutputSink(Protocol):
    """Writes an exit point's matched output."""

    def perform(self, instruction: Instruction) -> None:
        """Carry out an instruction, or gather it for `flush`. An exception from either ends the shell."""
        ...

    def flush(self) -> None:
        """Carry out what was gathered, before messages about it are sent."""
        ...

    def close(self) -> None:
        """Seal what there is, and let go of the files."""
        ...
