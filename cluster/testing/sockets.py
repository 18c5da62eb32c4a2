"""The loopback ports of a `LocalCluster`, which bridge TCP clients to in-process connections."""

import asyncio
import contextlib
import socket
from collections.abc import Callable
from typing import cast

from msgspec.structs import replace

from cluster.client.address import parse_address
from cluster.client.core.protocol import SERVER_FRAME_BYTES_MAX
from cluster.wire.codec import FrameReader, decode_server_frame, encode_frame
from cluster.wire.frames import Bye, Move

LINGER_S = 2.0
"""How long a client has to close its socket after the broker has ended the connection."""


class Ports:
    """Listens for clients on the running event loop.

    Args:
        connect: Connects a protocol to the connection point in a slot, or to any for None. Its last argument is the
            protocol's name, as in ClientConnected. Raises ConnectionRefusedError.
    """

    def __init__(self, connect: Callable[[int | None, asyncio.Protocol, str], asyncio.Transport]) -> None:
        self._connect = connect
        self._loop = asyncio.get_running_loop()
        self._servers: list[asyncio.Task[asyncio.Server]] = []
        self._clients: set[asyncio.Transport] = set()
        self._addresses: dict[int | None, str] = {}

    def listen_mqtt(self, slot: int, port: int) -> int:
        return self._listen(port, lambda client: self._connect(slot, _ToSocket(client), "mqtt"))

    def sdk_address(self, slot: int | None = None) -> str:
        """Return the `host:port` of a connection point for SDK clients. The port opens on the first call."""
        if slot not in self._addresses:
            port = self._listen(0, lambda client: self._connect(slot, _ToSdkSocket(client, self), ""))
            self._addresses[slot] = f"127.0.0.1:{port}"
        return self._addresses[slot]

    def _listen(self, port: int, connect: Callable[[asyncio.Transport], asyncio.Transport]) -> int:
        listener = socket.create_server(("127.0.0.1", port))  # clients wait in its backlog until the server runs
        serving = self._loop.create_server(lambda: _FromSocket(connect, self._clients), sock=listener)
        self._servers.append(self._loop.create_task(serving))
        return int(listener.getsockname()[1])

    async def close(self) -> None:
        for server in self._servers:
            (await server).close()
        await asyncio.sleep(0)
        for client in list(self._clients):  # the event loop may end before a lingering socket closes
            client.abort()
        await asyncio.sleep(0)


class _FromSocket(asyncio.Protocol):
    """Passes a client's bytes to the cluster."""

    def __init__(
        self, connect: Callable[[asyncio.Transport], asyncio.Transport], clients: set[asyncio.Transport]
    ) -> None:
        self._connect = connect
        self._clients = clients
        self._inner: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._socket = cast(asyncio.Transport, transport)
        self._socket.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._clients.add(self._socket)
        try:
            self._inner = self._connect(self._socket)
        except ConnectionRefusedError:
            self._socket.abort()

    def data_received(self, data: bytes) -> None:
        if self._inner is not None:
            self._inner.write(data)

    def connection_lost(self, error: Exception | None) -> None:
        self._clients.discard(self._socket)
        if self._inner is not None:
            self._inner.close()


class _ToSocket(asyncio.Protocol):
    """Writes the cluster's output to a client's socket."""

    def __init__(self, socket: asyncio.Transport) -> None:
        self._socket = socket

    def data_received(self, data: bytes) -> None:
        self._socket.write(data)

    def connection_lost(self, error: Exception | None) -> None:
        """Half-close the client's socket, and close it fully after a delay.

        An immediate close would reset a client that is still sending, before it has read the disconnect reason.
        """
        if not self._socket.is_closing():
            with contextlib.suppress(OSError):  # the socket is already closed
                self._socket.write_eof()
            asyncio.get_running_loop().call_later(LINGER_S, self._socket.close)


class _ToSdkSocket(_ToSocket):
    """Also replaces the addresses in redirects and migrations, which are `in-process:SLOT` inside the cluster."""

    def __init__(self, socket: asyncio.Transport, ports: Ports) -> None:
        super().__init__(socket)
        self._ports = ports
        self._reader = FrameReader(SERVER_FRAME_BYTES_MAX)

    def data_received(self, data: bytes) -> None:
        for frame in map(decode_server_frame, self._reader.feed(data)):
            if isinstance(frame, Move):
                frame = Move(list(map(self._on_loopback, frame.addresses)))
            elif isinstance(frame, Bye) and frame.address.startswith("in-process:"):
                frame = replace(frame, address=self._on_loopback(frame.address))
            super().data_received(encode_frame(frame))

    def _on_loopback(self, address: str) -> str:
        return self._ports.sdk_address(parse_address(address)[1])
