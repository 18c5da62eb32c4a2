"""Non-blocking MQTT connections on one epoll set, in a process that serves calls from the benchmark."""

import asyncio
import contextlib
import heapq
import itertools
import math
import resource
import select
import socket
import time
from collections.abc import Callable
from typing import Any, NamedTuple, cast

from bench.common.certificates import device_context
from bench.common.workers import Workers
from bench.devices.clients import CONNACK, CONNECT, mqtt_packet, mqtt_text
from bench.sweep.tls import TlsConnection

PING, PINGRESP, DISCONNECT = b"\xc0\0", 0xD0, 0xE0
CLEAN, WILL_WITH_QOS_1, USER_AND_PASSWORD = 0x02, 0x0C, 0xC0
"""Flags of a CONNECT."""
RECONNECT_S = 1.0
LOGINS_S = 90.0
EVENTS_PER_TURN = 64
"""A small number, so that timers run on time while all sockets are ready."""


class Address(NamedTuple):
    port: int
    authority: str | None
    """The path of the CA certificate, or None without TLS."""
    host: str = "127.0.0.1"
    credentials: tuple[str, str] | None = None


class Network:
    """An event loop. Its public methods, and those of a subclass, can be called with `call`."""

    def __init__(self, address: Address) -> None:
        self.address, self.tls = address, device_context(address.authority) if address.authority else None
        self.epoll = select.epoll()
        self.clients: dict[int, Client] = {}  # by file descriptor
        self.now = time.monotonic()
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._keep_alive()

    def later(self, delay_s: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._timers, (self.now + delay_s, next(self._order), action))

    def serve(self, pipe: Any) -> None:
        """Run until the pipe delivers None. Any other message is a method's name and arguments, and gets a reply."""
        self.epoll.register(pipe.fileno(), select.EPOLLIN)
        while True:
            if pipe.fileno() in self.turn():
                if (request := pipe.recv()) is None:
                    return
                pipe.send(getattr(self, request[0])(*request[1:]))

    def turn(self, longest_wait_s: float = math.inf) -> list[int]:
        """Wait for events, serve the clients and the timers, and return the other descriptors that are ready."""
        wait_s = min(max(self._timers[0][0] - time.monotonic(), 0), longest_wait_s)
        events, others = self.epoll.poll(wait_s, EVENTS_PER_TURN), []
        self.now = time.monotonic()
        for descriptor, mask in events:
            if client := self.clients.get(descriptor):
                client.on_event(mask)
            else:
                others.append(descriptor)
        self.run_timers()
        return others

    def run_timers(self) -> None:
        while self._timers[0][0] <= self.now:
            heapq.heappop(self._timers)[2]()

    def _keep_alive(self) -> None:
        self.later(1.0, self._keep_alive)
        for client in list(self.clients.values()):
            if client.is_online and self.now - client.sent_at >= client.keep_alive_s - 1:
                client.send(PING)


def raise_file_limit() -> None:
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))


def serve(kind: Callable[..., Network], *arguments: Any, pipe: Any) -> None:
    """The entry point of a load generator's process."""
    raise_file_limit()
    kind(*arguments).serve(pipe)


async def start(workers: Workers, name: str, kind: Callable[..., Network], *arguments: Any) -> None:
    """Run a `Network` in a named process, and wait until its `is_ready` returns true. Raises TimeoutError."""
    workers.start(name, serve, kind, *arguments)
    async with asyncio.timeout(LOGINS_S):
        while not await call(workers, name, "is_ready"):
            await asyncio.sleep(0.1)


async def stop(workers: Workers) -> None:
    """End all processes that `start` has started."""
    for name in workers.pids:
        with contextlib.suppress(OSError):  # the process has failed
            workers.send(name, None)
    await asyncio.to_thread(workers.close)


async def call(workers: Workers, name: str, method: str, *arguments: Any) -> Any:
    """Call a method of the `Network` in a named process."""
    workers.send(name, (method, *arguments))
    return await workers.receive(name)


class BufferedSocket:
    """A non-blocking socket whose `sendall` keeps what the kernel does not accept."""

    def __init__(self, network: Network, send_buffer_bytes: int | None, source_host: str | None = None) -> None:
        self.tcp, self._epoll = socket.socket(), network.epoll
        self.unsent: bytes | memoryview = b""
        self.tcp.setblocking(False)
        self.tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if send_buffer_bytes:
            self.tcp.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, send_buffer_bytes)
        if source_host:
            self.tcp.bind((source_host, 0))
        self.tcp.connect_ex((network.address.host, network.address.port))
        self._epoll.register(self.tcp, select.EPOLLIN)
        self.recv = self.tcp.recv

    def sendall(self, data: bytes) -> None:
        if self.unsent:
            self.unsent = b"".join((self.unsent, data))
        elif rest := self._send(data):
            self.unsent = memoryview(rest)  # so that sending a part does not copy the remainder
            self._epoll.modify(self.tcp, select.EPOLLIN | select.EPOLLOUT)

    def flush(self) -> None:
        self.unsent = self._send(self.unsent)
        if not self.unsent:
            self._epoll.modify(self.tcp, select.EPOLLIN)

    def _send(self, data: bytes | memoryview) -> bytes | memoryview:
        try:
            return data[self.tcp.send(data) :]
        except BlockingIOError:
            return data
        except OSError:
            return b""  # the next read reports the failure


def _long_length(data: bytes, at: int) -> tuple[int, int]:
    """Return a packet's remaining length and the offset of its body, which is beyond `data` if the length is cut."""
    size = 0
    for position, byte in enumerate(data[at : at + 4]):
        size |= (byte & 127) << 7 * position
        if byte < 128:
            return size, at + position + 1
    return size, len(data) + 1


class Client:
    """An MQTT client that reconnects after it has been disconnected. The default login is a clean 3.1.1 session."""

    keep_alive_s = 60
    send_buffer_bytes: int | None = None
    source_host: str | None = None

    def __init__(self, network: Network, name: str) -> None:
        self.network, self.name = network, name
        self.is_online = False
        self.disconnects = 0
        self.sent_at = 0.0

    def connect(self) -> None:
        self.socket, self._rest = BufferedSocket(self.network, self.send_buffer_bytes, self.source_host), b""
        tls = self.network.tls
        self._stream = TlsConnection(cast(socket.socket, self.socket), tls) if tls else self.socket
        self.network.clients[self.socket.tcp.fileno()] = self
        self.send(self.login())

    def login(self) -> bytes:
        return self.connect_packet(CLEAN)

    def connect_packet(self, flags: int, properties: bytes | None = None, will: bytes = b"") -> bytes:
        """Encode a CONNECT, with MQTT 5 if it has properties."""
        login = b"".join(map(mqtt_text, self.network.address.credentials or ()))
        flags |= USER_AND_PASSWORD if login else 0
        head = mqtt_text("MQTT") + bytes([4 if properties is None else 5, flags]) + self.keep_alive_s.to_bytes(2)
        if properties is not None:
            head += bytes([len(properties)]) + properties
        return mqtt_packet(CONNECT, head + mqtt_text(self.name) + will + login)

    def send(self, data: bytes) -> None:
        self.sent_at = self.network.now
        self._stream.sendall(data)

    def close(self) -> None:
        self.is_online = False
        del self.network.clients[self.socket.tcp.fileno()]
        self.socket.tcp.close()

    def on_event(self, mask: int) -> None:
        if mask & select.EPOLLOUT:
            self.socket.flush()
        if mask == select.EPOLLOUT:
            return
        try:
            data = self._stream.recv(1 << 17)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if data:
            self.on_data(data)
        elif data is not None:
            self.close()
            self.disconnects += 1
            self.on_disconnected()

    def on_data(self, data: bytes) -> None:
        data, at, on_packet = self._rest + data, 0, self.on_packet
        end = len(data)
        while end - at >= 2:
            kind, size, begin = data[at], data[at + 1], at + 2
            if size & 128:
                size, begin = _long_length(data, at + 1)
            if end < begin + size:
                if self.take_incomplete(kind, data, begin, begin + size):
                    at = end
                break
            at = begin + size
            if kind != CONNACK:
                on_packet(kind, data, begin, at)
            elif not data[begin + 1]:  # the broker closes the connection after a refusal
                self.is_online = True
                self.on_connected(has_session=bool(data[begin]))
        self._rest = data[at:]

    def on_connected(self, *, has_session: bool) -> None:
        """Handle an accepted login."""

    def on_packet(self, kind: int, data: bytes, begin: int, end: int) -> None:
        """Handle a packet whose body is `data[begin:end]`."""

    def take_incomplete(self, kind: int, data: bytes, begin: int, end: int) -> bool:
        """Return whether the subclass reads the rest of a packet that ends beyond `data`. Otherwise, it is buffered."""
        return False

    def on_disconnected(self) -> None:
        self.network.later(RECONNECT_S, self.connect)
