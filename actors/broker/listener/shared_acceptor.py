"""Accepts connections on a port that all connection points of a machine share (SO_REUSEPORT).

The kernel would let any process of the same user share the port, and silently give it some of the clients. So a
connection point joins a port that is in use only if one of its own cluster has announced that it holds the port.

A connection point holds the port for its whole life with a socket that is bound but does not listen. It has listening
sockets only while it serves, so the kernel sends new clients to the others meanwhile.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from typing import Any

from actors.broker.listener.acceptor import ACCEPTS_MAX, BACKLOG, Acceptor, addresses_of, bound_socket, naming_port
from actors.broker.listener.siblings import Siblings, port_lock


class SharedAcceptor(Acceptor):
    """An Acceptor that shares its port with the cluster's other connection points on this machine.

    Args:
        name: Identifies a port whose number the first connection point may choose. The others then take that number.
    """

    def __init__(
        self, connect: Callable[[socket.socket], Awaitable[object]], siblings: Siblings, name: str = ""
    ) -> None:
        super().__init__(connect)
        self._siblings = siblings
        self._name = name
        self._addresses: list[tuple[Any, ...]] = []
        self._port = 0
        self._held: list[socket.socket] = []  # the sockets that hold the port, followed by the announcement

    async def bind(self, host: str, port: int, *, listen: bool = False) -> tuple[str, int]:
        """Reserve the port on all addresses of the host, and return the first address.

        `listen` applies only to the first holder, because clients must not queue here while another could serve them.

        Raises:
            OSError: The port cannot be bound, for example because another program or cluster uses it.
        """
        self._addresses = await asyncio.to_thread(addresses_of, host, port)
        fact = f"{host} port {self._name or port}"
        with naming_port(host, port, self.close):
            async with port_lock(port):
                announced = self._siblings.number_of(fact)
                if announced is None:  # no sibling holds the port, so it must be free
                    for address in self._addresses:
                        with bound_socket(address, port) as probe:
                            probe.listen(1)  # several sockets may bind to a port, only one may listen
                            port = probe.getsockname()[1]
                self._port = port = announced or port
                for address in self._addresses:
                    self._held.append(holder := bound_socket(address, port, is_shared=True))
                    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)  # or others could listen beside it
                self._held.append(self._siblings.announce(fact, port))
                if listen and announced is None:
                    self._listen()
        bound: tuple[str, int] = self._held[0].getsockname()[:2]
        return bound

    def open(self) -> None:
        """Start listening and accepting connections. Idempotent."""
        if not self._sockets:
            self._listen()
        super().open()

    def _listen(self) -> None:
        for address in self._addresses:
            self._sockets.append(listener := bound_socket(address, self._port, is_shared=True))
            listener.listen(BACKLOG)

    def suspend(self) -> None:
        """Stop listening but keep the port. Queued connections are accepted first, or the kernel would reset them."""
        for listener in self._sockets:
            for _ in range(min(max(self.capacity(), ACCEPTS_MAX), BACKLOG)):
                if not self._accept(listener):
                    break
        self._stop_listening()

    def close(self) -> None:
        super().close()
        for held in self._held:
            held.close()
        self._held.clear()
