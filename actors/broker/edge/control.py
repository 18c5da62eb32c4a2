"""Lets commands such as `kittiwake edge status` query a running uplink, through a Unix socket in its data directory.

A request is one word on a line, and the reply is one JSON document. Unlike a status file, the socket still works when
the disk has become full or read-only.
"""

import asyncio
import contextlib
import os
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import msgspec
from msgspec.structs import replace

from actors.broker.startup.run_files import run_file_in
from cluster.errors import KittiwakeError
from cluster.health.verdict import Flow, damage_fault
from cluster.uplink.reading import Reading
from cluster.uplink.status import UplinkStatus, status_lines
from cluster.uplink.store import DiskError

if TYPE_CHECKING:
    from actors.broker.uplink.running import RunningUplink

SOCKET_FILE = "uplink.sock"
ANSWER_S = 10.0


class NoUplink(KittiwakeError):
    """No uplink runs in the data directory."""


class UplinkReport(msgspec.Struct, frozen=True):
    """The reply to the request `status`."""

    name: str  # of the broker at which the readings originate
    destination: str
    up: UplinkStatus
    down: UplinkStatus | None
    """The status of the opposite direction, if there is one."""
    problems: list[str]
    """The problems of the privacy rules."""

    def flows(self, kind: Literal["uplink", "link"]) -> list[Flow]:
        """Return both directions, for the health verdict."""
        up, down = uplink_flow(kind, f"to {self.destination}", self.up), self.down
        flows = [replace(up, problems=[*self.problems, *up.problems])]
        if down is not None:
            if not down.source_connected and not self.up.connected:
                down = replace(down, problems=[])  # it is the same outage, which the first flow reports
            flows.append(uplink_flow(kind, f"from {self.destination}", replace(down, damaged=[])))
        return flows

    def lines(self) -> list[str]:
        down = []
        if self.down is not None:  # its lines `uplink` and `interest` would describe the local broker
            details = [line for line in status_lines(self.down) if not line.startswith(("uplink", "interest"))]
            down = ["", f"{self.destination} -> {self.name}", *details]
        return [f"{self.name} -> {self.destination}", *status_lines(self.up), *self.problems, *down]


def uplink_flow(kind: Literal["uplink", "link"], name: str, status: UplinkStatus) -> Flow:
    """Describe one direction of an uplink or link for the health verdict."""
    problems = [*status.problems, *(f"{one.text}; {one.advice}" for one in map(damage_fault, status.damaged))]
    return Flow(
        kind, name, status.stalled_s, status.cut_s, status.trouble, problems, status.last_loss, status.last_loss_s
    )


def reading_document(reading: Reading) -> dict[str, Any]:
    """Describe a reading as JSON. Bytes of a payload that are not UTF-8 are written as backslash escapes."""
    document: dict[str, Any] = {"attributes": reading.attributes}
    if reading.content is not None:
        document |= msgspec.to_builtins(reading.content)
        document["payload"] = reading.content.payload.decode(errors="backslashreplace")
    return document | ({"key": reading.key} if reading.key else {})


@contextlib.contextmanager
def _socket_path(directory: Path) -> Iterator[str]:
    """Yield a short name for the socket, whose real path may exceed the limit of 107 bytes."""
    folder = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{folder}/{SOCKET_FILE}"
    finally:
        os.close(folder)


@contextlib.asynccontextmanager
async def serving_uplink(
    directory: Path, uplink: RunningUplink, status: Callable[[], UplinkReport]
) -> AsyncIterator[None]:
    """Answer the requests `status`, `sent`, `refused` and `retry`. The caller must own the directory."""

    async def result(request: str) -> Any:
        match request:
            case "status":
                return status()
            case "sent":
                return [reading_document(one) for one in await uplink.sent()]
            case "refused":
                return [reading_document(one) | {"reason": reason} for one, reason in await uplink.refused()]
            case "retry":
                return await uplink.retry_refused()
        raise KittiwakeError(f"the uplink does not know the request {request!r}")

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, ValueError):
            async with asyncio.timeout(ANSWER_S):
                request = (await reader.readline()).decode().strip()
                try:
                    reply = {"result": await result(request)}
                except (KittiwakeError, DiskError) as error:
                    reply = {"error": str(error)}
                writer.write(msgspec.json.encode(reply))
                await writer.drain()

    with _socket_path(directory) as path, socket.socket(socket.AF_UNIX) as listener:
        Path(path).unlink(missing_ok=True)
        listener.bind(path)
        os.chmod(path, 0o600)  # before it listens
        server = await asyncio.start_unix_server(answer, sock=listener.dup())
        try:
            yield
        finally:
            server.close()
            with contextlib.suppress(OSError):
                os.unlink(path)


def ask_uplink(directory: Path, request: str) -> Any:
    """Send a request to the uplink in a data directory, and return the result. Raises NoUplink or KittiwakeError."""
    try:
        with _socket_path(directory) as path, socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(ANSWER_S)
            connection.connect(path)
            connection.sendall(f"{request}\n".encode())
            reply = msgspec.json.decode(b"".join(iter(lambda: connection.recv(1 << 16), b"")))
    except FileNotFoundError, ConnectionRefusedError:
        raise NoUplink(f"no uplink runs with data in {directory}; {_how_to_start(directory)}") from None
    except (OSError, msgspec.DecodeError) as error:
        raise KittiwakeError(f"the uplink with data in {directory} does not answer: {error}") from error
    if "error" in reply:
        raise KittiwakeError(reply["error"])
    return reply["result"]


def _how_to_start(directory: Path) -> str:
    """Name the file of an edge that was killed, because a start without it would omit its privacy rules."""
    with contextlib.suppress(OSError, msgspec.DecodeError):
        file = run_file_in(directory).file
        if file is not None and file.has_uplink and file.path is not None:
            return f"`kittiwake edge {file.path}` starts it again"
    return "`kittiwake edge FILE` starts one if FILE has `upstream`"


def uplink_report(directory: Path) -> UplinkReport:
    """Return the status of the uplink in a data directory. Raises like `ask_uplink`."""
    return msgspec.convert(ask_uplink(directory, "status"), UplinkReport)
