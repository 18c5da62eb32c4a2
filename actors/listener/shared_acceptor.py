"""Accepts connections on a port that all connection points of a machine share (SO_REUSEPORT).

The kernel would let any process of the same user share the port, and silently give it some of the clients. So a
connection point joins a port that is in use only if one of its own cluster has announced that it holds the port.

A connection point holds the port for its whole life with a socket that is bound but does not listen. It has listening
sockets only while it serves, so the kernel sends new clients to the others meanwhile.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from typing import Any

from actors.listener.acceptor import BACKLOG, Acceptor, addresses_of, bound_socket, naming_port
from actors.listener.siblings import Siblings, port_lock


class SharedAcceptor(Acceptor):
    """An Acceptor that shares its port with the cluster's other connection points on this machine."""

    def __init__(self, connect: Callable[[socket.socket], Awaitable[object]], siblings: Siblings) -> None:
        super().__init__(asyncio.Protocol, connect=connect)
        self._siblings = siblings
        self._found: list[tuple[Any, ...]] = []
        self._port = 0
        self._held: list[socket.socket] = []

    async def bind(self, host: str, port: int, *, listen: bool = False) -> tuple[str, int]:
        """Reserve the port on all addresses of the host, and return the first address.

        `listen` is ignored, because clients must not queue here while another connection point could serve them.

        Raises:
            OSError: The port cannot be bound, for example because another program or cluster uses it.
        """
        self._found = await asyncio.to_thread(addresses_of, host, port)
        with naming_port(host, port, self.close):
            async with port_lock(port):
                if not self._siblings.is_announced(f"{host} port {port}"):
                    for found in self._found:
                        with bound_socket(found, port) as probe:
                            probe.listen(1)  # several sockets may bind to a port, only one may listen
                for found in self._found:
                    self._held.append(holder := bound_socket(found, port, is_shared=True))
                    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)  # or others could listen beside it
                    self._port = port = holder.getsockname()[1]
                self._held.append(self._siblings.announce(f"{host} port {port}"))
        bound: tuple[str, int] = self._held[0].getsockname()[:2]
        return bound

    def open(self) -> None:
        """Start listening and accepting connections. Idempotent."""
        if not self.is_open:
            self._sockets = [bound_socket(found, self._port, is_shared=True) for found in self._found]
        super().open()

    def suspend(self) -> None:
        """Stop listening but keep the port. Queued connections are accepted first, or the kernel would reset them."""
        for listener in self._sockets:
            for _ in range(BACKLOG):
                if not self._accept(listener):
                    break
        self._stop_listening()

    def close(self) -> None:
        super().close()
        for held in self._held:
            held.close()
        self._held.clear()
