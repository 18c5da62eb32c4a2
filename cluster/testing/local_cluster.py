"""A whole cluster in one process for application tests: the real state machines, without Ray or sockets.

    async with LocalCluster() as cluster:
        async with cluster.connect("lab") as client:
            ...

            await cluster.admin.scale(matchers=3)

Pass `users`, in the format of `users.yaml`, to test permissions. `connect("maria/1", user="maria")` then needs no
password, but a password that is given is checked.

Delivery, ordering and acknowledgements are the same as in a real cluster; speed, crashes and network latency are not
modelled. Requires the `testing` extra.
"""

import asyncio
import time
from collections.abc import Callable, Coroutine
from secrets import token_hex
from types import TracebackType
from typing import Any, Self

import msgspec

from cluster.admin import Admin, Question
from cluster.client import Client
from cluster.client.address import SCHEME, Connector
from cluster.client.loop_thread import LoopThread
from cluster.config import Config, Layers
from cluster.errors import KittiwakeError
from cluster.messages import (
    CONNECTION_POINT,
    COORDINATOR_PEER,
    Answer,
    ClientBytes,
    ClientClosed,
    ClientConnected,
    OperatorRequest,
    Peer,
    Status,
)
from cluster.messages.documents import ClusterStatus
from cluster.readings.devices import with_devices
from cluster.testing.assembly import Assembly
from cluster.testing.sockets import Ports
from cluster.testing.users import LocalUsers, local_users
from cluster.users.document import encode

TICK_S = 0.05


class LocalCluster:
    """A cluster for tests. `async with` runs it on the current event loop, and `with` in a background thread.

    Args:
        config: A full configuration, for example to set limits. It overrides the layer sizes.
        users: A users file, or its contents as dicts. With None, every client may do everything.
    """

    def __init__(
        self,
        *,
        connection_points: int = 1,
        access_points: int = 1,
        matchers: int = 1,
        exit_points: int = 1,
        matcher_copies: int = 1,
        config: Config | None = None,
        users: LocalUsers | None = None,
    ) -> None:
        self._users = None if users is None else local_users(users)
        self._config = config or Config(
            layers=Layers(
                connection_points=connection_points,
                access_points=access_points,
                matchers=matchers,
                exit_points=exit_points,
                matcher_copies=matcher_copies,
            )
        )
        self._sockets: dict[tuple[Peer, int], _Transport] = {}
        self._next_connection = 1
        self._thread: LoopThread | None = None
        self._pump_due = False
        self._ticker: asyncio.TimerHandle | None = None
        self._closed = False
        self.admin = Admin(self._ask)
        """The administration API, for example to scale the cluster; see `cluster.admin`."""

    async def __aenter__(self) -> Self:
        self._loop = asyncio.get_running_loop()
        self._ports = Ports(self._accept)
        self._assembly = Assembly(
            with_devices(self._config),
            self._client_output,
            lambda: time.time_ns() // 1000,
            token_hex(4),
            now_ms=lambda: time.monotonic_ns() // 1_000_000,
        )
        self._assembly.stopper = self._stop
        if self._users is not None:
            arguments = msgspec.json.encode({"document": encode(self._users)})
            answer = self._assembly.request(OperatorRequest("users", arguments))
            assert isinstance(answer, Answer), "a coordinator that cannot crash has not answered"
            assert not answer.error, answer.error
        self._pump()
        assert self._assembly.serving, "the cluster does not serve"
        self._tick()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._closed = True
        if self._ticker is not None:
            self._ticker.cancel()
        for transport in list(self._sockets.values()):
            transport.cut()
        await self._ports.close()
        # A matcher's index reserves a lot of address space, so release it now rather than at garbage collection.
        self._assembly.roles.clear()

    def __enter__(self) -> Self:
        async def start() -> None:
            await self.__aenter__()
            self._ports.sdk_address()  # so that other threads only read it

        self._thread = LoopThread()
        try:
            self._thread.wait(start())
        except BaseException:
            self._thread.stop()
            raise
        return self

    def __exit__(self, *exception: object) -> None:
        assert self._thread is not None
        try:
            self.run(self.__aexit__(None, None, None))
        finally:
            self._thread.stop()

    def run[T](self, call: Coroutine[Any, Any, T]) -> T:
        """Complete a call to a cluster in a `with` block: `cluster.run(cluster.admin.scale(matchers=2))`."""
        if self._thread is None:
            call.close()
            raise RuntimeError("run is for `with LocalCluster()`; inside `async with`, await the call")
        return self._thread.wait(call)

    @property
    def url(self) -> str:
        """A loopback URL for `connect`, `connect_sync` and other processes. Users need their passwords there."""
        return SCHEME + self._ports.sdk_address()

    def _accept(self, slot: int | None, protocol: asyncio.Protocol, speaks: str) -> asyncio.Transport:
        first = min(self._assembly.serving, default=Peer(CONNECTION_POINT, 0))
        return self._open(first if slot is None else Peer(CONNECTION_POINT, slot), protocol, speaks=speaks)

    @property
    def _is_in_other_thread(self) -> bool:
        return self._thread is not None and asyncio._get_running_loop() is not self._loop

    def _check_thread(self) -> None:
        if self._is_in_other_thread:
            raise RuntimeError("this cluster runs in its own thread: connect to cluster.url, or use cluster.run(call)")

    def connect(self, client_id: str | None = None, *, connection_point: int = 0, **options: Any) -> Client:
        """Return a client of this cluster. Takes the same options as `kittiwake.connect`.

        Args:
            connection_point: The index of the connection point, from 0. If it is removed, the client uses the first
                one.
        """
        self._check_thread()
        chosen = self._assembly.connection_points()[connection_point]
        certified = str(options.get("user") or "") if not options.get("password") else ""

        async def connector(factory: Callable[[], asyncio.Protocol]) -> asyncio.Transport:
            serving = self._assembly.serving
            return self._open(chosen if chosen in serving else min(serving), factory(), certified)

        def resolve(address: str) -> Connector:
            return self._resolve(address, certified)

        return Client(connectors=[connector], client_id=client_id, resolve=resolve, **options)

    async def change_users(self, users: LocalUsers) -> None:
        """Replace the users. On return, the change also applies to clients that are already connected."""
        self._users = local_users(users)
        await self.admin.users(encode(self._users))
        while (await self.admin.users())["waiting"]:
            await asyncio.sleep(0)

    async def listen_mqtt(self, port: int = 0, *, connection_point: int = 0) -> int:
        """Accept MQTT clients on a loopback port, without TLS, and return the port number.

        Args:
            port: The port to listen on; 0 picks a free one.
            connection_point: The index of the connection point that serves the clients, from 0.
        """
        self._check_thread()
        return self._ports.listen_mqtt(self._assembly.connection_points()[connection_point].slot, port)

    def _resolve(self, address: str, certified: str) -> Connector:
        peer = Peer(CONNECTION_POINT, int(address.rpartition(":")[2]))

        async def connector(factory: Callable[[], asyncio.Protocol]) -> asyncio.Transport:
            return self._open(peer, factory(), certified)

        return connector

    def status(self) -> ClusterStatus:
        """Return the coordinator's status document."""

        async def read() -> ClusterStatus:
            return self.status()

        if self._is_in_other_thread:
            return self.run(read())
        return self._assembly.coordinator.status()

    async def _ask(self, question: Question) -> Answer | Status:
        self._check_thread()
        if self._closed:
            raise KittiwakeError("the local cluster is closed")
        answer = self._assembly.request(question)
        if answer is None:
            self._pump()  # the coordinator has forwarded the request to a slice
            answer = self._assembly.take_answer()
        assert answer is not None, "a coordinator that cannot crash has not answered"
        self._schedule()
        return answer

    def _stop(self, peer: Peer, incarnation: int) -> None:
        self._assembly.stop(peer, incarnation)
        if peer not in self._assembly.roles:
            for key in [key for key in self._sockets if key[0] == peer]:
                self._loop.call_soon(self._sockets[key].cut)

    def _open(self, peer: Peer, protocol: asyncio.Protocol, certified: str = "", speaks: str = "") -> asyncio.Transport:
        """Connect a client to a connection point.

        Args:
            certified: The user whose certificate the client presents; empty for none.
            speaks: The protocol, as in ClientConnected.
        """
        if self._closed:
            raise ConnectionRefusedError("the local cluster is closed")
        if peer not in self._assembly.serving:
            raise ConnectionRefusedError(f"{peer} does not serve")
        number = self._next_connection
        self._next_connection += 1
        transport = self._sockets[peer, number] = _Transport(self, peer, number, protocol)
        user = None if self._users is None else self._users.users.get(certified)
        certificate = None if user is None else user.certificate
        self._assembly.feed(peer, ClientConnected(number, "127.0.0.1", certificate or "", speaks))
        protocol.connection_made(transport)
        return transport

    def client_wrote(self, transport: _Transport, data: bytes) -> None:
        if not self._closed:
            self._assembly.feed(transport.peer, ClientBytes(transport.number, data, time.time_ns() // 1000))
            self._schedule()

    def client_left(self, transport: _Transport) -> None:
        if self._sockets.pop((transport.peer, transport.number), None) is not None and not self._closed:
            self._assembly.feed(transport.peer, ClientClosed(transport.number))
            self._schedule()

    def _client_output(self, peer: Peer, connection: int, data: bytes | None) -> None:
        transport = self._sockets.get((peer, connection))
        if transport is None:
            return
        if data is not None:
            transport.arrive(data)
        else:
            self._loop.call_soon(transport.cut)

    def _schedule(self) -> None:
        if not self._pump_due:
            self._pump_due = True
            self._loop.call_soon(self._pump)

    def _pump(self) -> None:
        """Deliver messages, flush batches and sync the simulated disks until the cluster is idle."""
        self._pump_due = False
        if self._closed:
            return
        assembly = self._assembly
        while True:
            while assembly.lanes:
                assembly.deliver(*next(iter(assembly.lanes)))
            if not assembly.touched:
                unsynced = assembly.unsynced()
                if not unsynced:
                    return
                for peer in unsynced:
                    assembly.sync(peer)
            for peer in sorted(assembly.touched):
                assembly.drain(peer)

    def _tick(self) -> None:
        for peer in (COORDINATOR_PEER, *self._assembly.roles):
            self._assembly.tick(peer)
        self._schedule()
        self._ticker = self._loop.call_later(TICK_S, self._tick)


class _Transport(asyncio.Transport):
    def __init__(self, cluster: LocalCluster, peer: Peer, number: int, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self._cluster = cluster
        self._protocol = protocol
        self._loop = asyncio.get_running_loop()
        self._closing = False
        self.peer = peer
        self.number = number

    def write(self, data: Any) -> None:
        if not self._closing:
            self._cluster.client_wrote(self, bytes(data))

    def arrive(self, data: bytes) -> None:
        """Deliver bytes to the client in a later iteration of the event loop, as a socket would."""
        self._loop.call_soon(self._give, data)

    def _give(self, data: bytes) -> None:
        if not self._closing:
            self._protocol.data_received(data)

    def is_closing(self) -> bool:
        return self._closing

    def close(self) -> None:
        if not self._closing:
            self._closing = True
            self._cluster.client_left(self)
            self._loop.call_soon(self._protocol.connection_lost, None)

    def abort(self) -> None:
        """Close the connection. There is no buffer to discard."""
        self.close()

    def cut(self) -> None:
        """Close the connection from the cluster's side."""
        self.close()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return default
