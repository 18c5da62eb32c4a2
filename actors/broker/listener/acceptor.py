"""Accepts client connections. The port is bound first, so that its number is known, and opened later.

Each event loop iteration accepts a limited number of connections, whereas asyncio's server accepts all pending ones. A
connection storm therefore does not stall the connected clients.
"""

import asyncio
import contextlib
import errno
import logging
import socket
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any

from actors.broker.process.tasks import Tasks
from cluster.config import ALL_INTERFACES

BACKLOG = 4096
ACCEPTS_MAX = 512
"""The most connections accepted per iteration, which takes about 20 ms."""
PER_TURN = 8
"""Connections admitted per iteration. With one, each login needs its own disk sync, and a busy broker admits few."""
REST_S = 1.0  # the longest pause that `rest` can build up
PAUSE_S = 0.01  # the wait before the next attempt, if there is no capacity
FLOOD_S = 0.05
"""Pauses that add up to this indicate a flood of failing connections."""
SHORTAGES = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
SHORTAGE_S = 1.0
"""Delay before accepting again after running out of file descriptors or memory."""

log = logging.getLogger("kittiwake")


def addresses_of(host: str, port: int) -> list[tuple[Any, ...]]:
    """Resolve a host to the `getaddrinfo` entries to bind. For `*`, omit IPv6 if the kernel lacks it. Blocks."""
    if host != ALL_INTERFACES:
        return list(dict.fromkeys(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)))
    try:
        socket.socket(socket.AF_INET6).close()
    except OSError:
        return addresses_of("0.0.0.0", port)
    return addresses_of("0.0.0.0", port) + addresses_of("::", port)


def bound_socket(found: tuple[Any, ...], port: int, *, is_shared: bool = False) -> socket.socket:
    """Return a non-blocking socket that is bound to the port on an address from `addresses_of`. Raises OSError."""
    family, kind, protocol, _, address = found
    bound = socket.socket(family, kind, protocol)
    try:
        bound.setblocking(False)
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if is_shared:
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if family == socket.AF_INET6:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        bound.bind((address[0], port, *address[2:]))
    except OSError:
        bound.close()
        raise
    return bound


@contextlib.contextmanager
def naming_port(host: str, port: int, undo: Callable[[], None]) -> Iterator[None]:
    """On an OSError, call `undo` and add the host and port to the error message."""
    try:
        yield
    except OSError as error:
        undo()
        raise OSError(error.errno, f"{host} port {port}: {error.strerror}") from error


class Acceptor:
    """Accepts connections on one port, on all addresses of a host. `connect` takes over each accepted socket."""

    def __init__(self, connect: Callable[[socket.socket], Awaitable[object]]) -> None:
        self._loop = asyncio.get_running_loop()
        self._connect = connect
        self._sockets: list[socket.socket] = []
        self.is_open = False
        self.capacity: Callable[[], int] = lambda: PER_TURN
        """Returns how many connections may be accepted now."""
        self.pause_s: Callable[[], float] = lambda: 0.0
        """Returns how long further connections should collect in the kernel, once its queue is empty."""
        self.rests_until = self._flooded_until = 0.0  # times of the event loop
        self._waiting: asyncio.TimerHandle | None = None  # the timer that ends the current pause
        self.connecting = Tasks()

    async def bind(self, host: str, port: int, *, listen: bool = False) -> tuple[str, int]:
        """Bind the port (0 for any free port) on all addresses of the host, and return the first address.

        Args:
            listen: Start listening now, so that clients queue until `open`. Otherwise two processes can bind the same
                port, and one of them fails in `open`.

        Raises:
            OSError: The port cannot be bound.
        """
        addresses = await asyncio.to_thread(addresses_of, host, port)
        with naming_port(host, port, self.close):
            for address in addresses:
                self._sockets.append(listener := bound_socket(address, port))
                if listen:
                    listener.listen(BACKLOG)
                port = listener.getsockname()[1]
        bound: tuple[str, int] = self._sockets[0].getsockname()[:2]
        return bound

    def open(self) -> None:
        """Start accepting connections. Idempotent."""
        if not self.is_open:
            self.is_open = True
            for listener in self._sockets:
                listener.listen(BACKLOG)
            if self._waiting is None:
                self._watch()

    def rest(self, seconds: float) -> None:
        """Pause accepting connections for `seconds`. Repeated pauses add up, to at most REST_S from now."""
        now = self._loop.time()
        self.rests_until = min(max(self.rests_until, now) + seconds, now + REST_S)
        if self.rests_until > now + FLOOD_S:
            self._flooded_until = self.rests_until + REST_S
        self._pause_until(self.rests_until)

    @property
    def is_flooded(self) -> bool:
        return self._loop.time() < self._flooded_until

    def _pause_until(self, when: float) -> None:
        self._unwatch()
        self._waiting = self._loop.call_at(when, self._watch)

    def close(self) -> None:
        self._stop_listening()

    def _stop_listening(self) -> None:
        self.is_open = False
        self._unwatch()
        for listener in self._sockets:
            listener.close()
        self._sockets.clear()

    def _watch(self) -> None:
        self._waiting = None
        if self.is_open:
            for listener in self._sockets:
                self._loop.add_reader(listener, self._accept_some, listener)

    def _unwatch(self) -> None:
        if self._waiting is not None:
            self._waiting.cancel()
            self._waiting = None
        for listener in self._sockets:
            self._loop.remove_reader(listener)

    def _accept_some(self, listener: socket.socket) -> None:
        if (capacity := self.capacity()) <= 0:
            self._pause_until(self._loop.time() + PAUSE_S)
        for _ in range(min(capacity, ACCEPTS_MAX)):
            if not self._accept(listener):
                if self._waiting is None and (pause_s := self.pause_s()):
                    self._pause_until(self._loop.time() + pause_s)
                return

    def _accept(self, listener: socket.socket) -> bool:
        """Accept one connection, and return whether there was one."""
        try:
            accepted, _ = listener.accept()
        except BlockingIOError, InterruptedError, ConnectionAbortedError:
            return False
        except OSError as error:
            if error.errno not in SHORTAGES:
                raise
            log.error("no client can be accepted: %s", error.strerror)
            self.rest(SHORTAGE_S)
            return False
        accepted.setblocking(False)
        self.start(partial(self._connect, accepted))
        return True

    def start(self, connect: Callable[[], Awaitable[object]]) -> None:
        """Run a step of setting up a connection in the background."""
        self.connecting.start(self._serve(connect))

    async def _serve(self, connect: Callable[[], Awaitable[object]]) -> None:
        try:
            await connect()
        except OSError as error:  # the client has already disconnected
            error.__traceback__ = None  # its frames can refer to a future that holds the error, which is a cycle
