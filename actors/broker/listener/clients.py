"""The client connections of a connection point.

Socket events are passed to the state machine. Its output is buffered and written once per event loop iteration.
A new socket goes from its port's Acceptor to a Lobby, where it queues, and then through `_admit` and `_attach` to the
event loop. Its reads go through Gathering, which batches them.
"""

import asyncio
import contextlib
import errno
import logging
import socket
import time
from collections import deque
from collections.abc import Callable

from actors.broker.listener.acceptor import Acceptor
from actors.broker.listener.certificate_files import CertificateFiles
from actors.broker.listener.client_socket import READ_BYTES, ClientSocket
from actors.broker.listener.gathering import Gathering
from actors.broker.listener.handshakes import Handshakes
from actors.broker.listener.lobby import Lobby, Queued, batch_size
from actors.broker.listener.moving_sockets import MovingSockets
from actors.broker.listener.mqtt_socket import MqttSocket, WebRules
from actors.broker.listener.proxies import Proxies
from actors.broker.listener.readiness import READY, Readiness
from actors.broker.listener.shared_acceptor import SharedAcceptor
from actors.broker.listener.siblings import Siblings
from actors.broker.listener.socket_passing import PassedSocket
from actors.broker.listener.socket_state import acknowledge_now, has_unread, limit_unread, waited
from actors.broker.listener.tls_socket import TlsSocket
from actors.broker.listener.write_buffer import WriteBuffers
from actors.broker.process.garbage import collect_young
from cluster.config import ClientPort
from cluster.messages import (
    ClientBytes,
    ClientCaughtUp,
    ClientClosed,
    ClientConnected,
    ClientFree,
    ClientFull,
    ClientPassable,
    ClientWaited,
    Event,
    HandshakeFailed,
    PassClient,
)

CLOSED_A_TURN = 4
CLOSED_REST_S = 0.004
"""Pause between cleaning up one small batch of closed connections and the next.

A network failure closes thousands of connections at once, and cleaning them all up together would starve other clients.
In addition, each new connection triggers the cleanup of one closed connection.
"""
CATCH_UP_S, CATCH_UP_MAX_S = 0.001, 1.0
"""The first and the longest pause before `catch_up` checks a socket again. A client may never stop sending."""
FLUSHED_POLL_S = 0.05
BACKLOGGED_CROWD = 100
"""Among more backlogged clients, each gets a small receive buffer. The kernel would otherwise take gigabytes from them.

A few keep their large buffers, which a fast publisher needs over a long round trip.
"""
COLLECT_EVERY = 250
"""The number of new connections after which the young generations of objects are collected.

Python collects them when allocations exceed deallocations. That does not happen while a fleet reconnects, so a single
collection would later scan the new objects of all devices.
"""

log = logging.getLogger("kittiwake")


class Clients:
    """Owns a connection point's listening ports and client sockets.

    Args:
        address: The client port's address, or None for a role without clients.
        files: The TLS certificate, or None for plaintext.
    """

    def __init__(
        self, dispatch: Callable[[Event], None], address: tuple[str, int] | None, files: CertificateFiles | None = None
    ) -> None:
        self._dispatch = dispatch
        self.gathering = Gathering(dispatch, self._pause_backlogged)
        self._address = address
        self._files = files
        self._loop = asyncio.get_running_loop()
        self.acceptor: Acceptor | None = None  # that of the SDK port that was bound last
        self._acceptors: list[Acceptor] = []  # those of all ports; empty after `close`
        self._lobbies: list[Lobby] = []
        self._without_certificate: dict[Acceptor, CertificateFiles] = {}
        """The TLS ports that do not listen yet. On a shared port, the other connection points get all clients."""
        self._is_open = False
        self.descriptors_max: Callable[[], int] = lambda: 0
        """Returns the number of file descriptors for all client sockets, up to which the lobbies are filled."""
        self.waiting_fill: Callable[[], float] = lambda: 0.0
        """Returns the used fraction of `client_limits.waiting_clients`. Set it before binding a port."""
        self.why_unavailable: Callable[[str, int], str] = lambda host, port: ""
        """Returns why this connection point must leave a port to others, or ""."""
        self.tick_if_overdue: Callable[[], None] = lambda: None
        self._handshakes: Handshakes | None = None
        """The TLS handshakes of the client port and the main MQTT port, which share a certificate."""
        self._all_handshakes: list[Handshakes] = []
        self.sockets: dict[int, ClientSocket] = {}
        self.paused: set[int] = set()  # the connections that the state machine does not read
        self.read_buffer = memoryview(bytearray(READ_BYTES))
        self.write_buffers = WriteBuffers()
        self._out: dict[int, list[bytes]] = {}  # the output that waits for `flush`, by connection
        self._closed: deque[ClientSocket] = deque()
        """Closed connections not yet reported to the state machine."""
        self._is_reporting_closed = False
        self._next_number = 1
        self._proxies = Proxies((), self.handshake_failed)
        self._siblings: Siblings | None = None
        """The connection points that share the ports; None if each has its own."""
        self._readiness: Readiness | None = None
        self.moving: MovingSockets | None = None  # None unless the ports are shared
        self._ports: dict[tuple[str, str], tuple[Callable[[], ClientSocket], Handshakes | None]] = {}
        """How to serve a socket, by `ClientSocket.port`."""
        self._queues_early = True
        """Whether MQTT clients may queue before `open`. A load balancer would take that for readiness."""

    @property
    def is_shared(self) -> bool:
        """Whether the configured ports are shared with the machine's other connection points."""
        return self._siblings is not None

    async def configure(self, settings: ClientPort, secret: bytes) -> None:
        """Apply the settings for load balancers, and open the readiness port. Call this first. Raises OSError."""
        self._proxies = Proxies(settings.proxies, self.handshake_failed)
        self._queues_early = not settings.is_shared
        if settings.is_shared or (settings.shared is None and Siblings(secret).is_supported()):
            self._siblings = Siblings(secret)
            if settings.ready_port is not None:
                self._readiness = Readiness(self._siblings, settings.proxies, self.handshake_failed)
                await self._readiness.listen(settings.host, settings.ready_port)

    def allow_moves(self, slot: int, incarnation: int) -> None:
        """Exchange sockets with the connection points that share the ports. Bind them first. Raises OSError."""
        if self._siblings is not None:
            self.moving = MovingSockets(self._siblings, slot, incarnation, self.gathering, self._attach)

    async def bind(
        self, address: tuple[str, int] | None = None, *, or_any: bool = False, is_own: bool = False
    ) -> tuple[str, int]:
        """Bind a port for SDK clients and return its address. Raises OSError.

        Args:
            address: Replaces the constructor's address.
            or_any: Fall back to any free port if this one is unavailable.
            is_own: Never share this port. The other `bind` methods take the same two arguments.
        """
        assert self._address is not None, "this role has no client port"
        self._handshakes = self._handshakes or self._handshakes_with(self._files)
        self.acceptor = self._acceptor(lambda: ClientSocket(self), self._handshakes, is_own, "sdk")
        listen = or_any and self._may_queue(self.acceptor)  # workers that start together could all bind an idle port
        return await self._bind(self.acceptor, *(address or self._address), listen=listen, or_any=or_any)

    async def bind_mqtt(
        self, host: str, port: int, rules: WebRules, *, or_any: bool = False, is_own: bool = False
    ) -> tuple[str, int]:
        """Bind the MQTT port and return its address. Call this after `bind`. Clients queue until `open`."""
        acceptor = self._acceptor(lambda: MqttSocket(self, rules), self._handshakes, is_own, "mqtt")
        return await self._bind(acceptor, host, port, listen=self._may_queue(acceptor), or_any=or_any)

    async def bind_listener(
        self, host: str, port: int, make: Callable[[], ClientSocket], files: CertificateFiles | None, *, is_own: bool
    ) -> None:
        """Bind an additional port with its own certificate, or without TLS. Clients queue until `open`."""
        acceptor = self._acceptor(make, self._handshakes_with(files), is_own)
        await self._bind(acceptor, host, port, listen=self._may_queue(acceptor), or_any=is_own)

    async def _bind(self, acceptor: Acceptor, host: str, port: int, *, listen: bool, or_any: bool) -> tuple[str, int]:
        obstacle = self.why_unavailable(host, port) if or_any and port else ""
        if not obstacle:
            try:
                return await acceptor.bind(host, port, listen=listen)
            except OSError as error:
                if not or_any or error.errno != errno.EADDRINUSE:
                    raise
        address = await acceptor.bind(host, 0, listen=listen)
        if not isinstance(acceptor, SharedAcceptor):  # `kittiwake up` prints the shared ports
            log.warning("%s port %d %s; using port %d instead", host, port, obstacle or "is in use", address[1])
        return address

    def _may_queue(self, acceptor: Acceptor) -> bool:
        return self._queues_early and acceptor not in self._without_certificate

    def _handshakes_with(self, files: CertificateFiles | None) -> Handshakes | None:
        if files is None:
            return None
        files.on_trust = self._dispatch
        self._all_handshakes.append(Handshakes(files, self.handshake_failed))
        return self._all_handshakes[-1]

    def _acceptor(
        self, make: Callable[[], ClientSocket], handshakes: Handshakes | None, is_own: bool, name: str = ""
    ) -> Acceptor:
        siblings = None if is_own else self._siblings
        port = make().port
        self._ports[port] = make, handshakes

        async def enter(accepted: socket.socket) -> None:
            is_queued = False
            try:
                header = await self._proxies.header_of(accepted)
                if header is None or not self._acceptors:
                    return
                passed = PassedSocket(port, header, is_pinned=siblings is None)
                # A socket is diverted ahead of the lobby, because an overloaded process admits only a few per turn.
                if self.moving is not None and await self.moving.diverts(accepted, passed):
                    return
                if self._acceptors:  # the ports may have been closed meanwhile
                    lobby.add(accepted, passed)
                    is_queued = True
            finally:
                if not is_queued:
                    accepted.close()

        acceptor = Acceptor(enter) if siblings is None else SharedAcceptor(enter, siblings, name)
        lobby = Lobby(acceptor, handshakes, self._admit, self._drop, self.waiting_fill, self._free_descriptors)
        self._acceptors.append(acceptor)
        if handshakes is not None and not handshakes.files.is_loaded:
            self._without_certificate[acceptor] = handshakes.files
        self._lobbies.append(lobby)
        return acceptor

    def _free_descriptors(self) -> int:
        holders: list[Lobby | Handshakes] = [*self._lobbies, *self._all_handshakes]
        return self.descriptors_max() - len(self.sockets) - sum(one.descriptors for one in holders)

    def _drop(self, queued: Queued, reason: str) -> None:
        address = queued.passed.proxied.source
        with queued.accepted, contextlib.suppress(OSError):  # a connection that was reset has no address
            address = address or queued.accepted.getpeername()[0]
        self._dispatch(HandshakeFailed(address, reason, was_queued=True))

    async def _admit(self, accepted: socket.socket, passed: PassedSocket) -> None:
        """Hand a socket from a lobby to the event loop."""
        if self._acceptors:
            await self._attach(accepted, passed)
        else:
            accepted.close()

    async def _attach(self, accepted: socket.socket, passed: PassedSocket) -> None:
        make, handshakes = self._ports[passed.port]
        client = make()
        client.accepted, client.is_pinned = accepted, passed.is_pinned
        if passed.proxied.source:
            client.proxied = passed.proxied
        if passed.state or passed.unread:
            client.passed = passed
        protocol = client if handshakes is None else TlsSocket(handshakes, client)
        await self._loop.connect_accepted_socket(lambda: protocol, accepted)

    def open(self) -> None:
        assert self._acceptors, "no client port is bound"
        self._is_open = True
        for acceptor in self._acceptors:
            if acceptor not in self._without_certificate:
                acceptor.open()
        if self.moving is not None:
            self.moving.is_serving.set()
        if self._readiness is not None:
            self._readiness.set_state(READY)

    def retry_certificates(self) -> set[str]:
        """Open the TLS ports whose files have been repaired, and return the settings whose certificate is unusable."""
        for acceptor, files in list(self._without_certificate.items()):
            files.refresh()
            if files.is_loaded:
                del self._without_certificate[acceptor]
                if self._is_open:
                    acceptor.open()
        return {one.files.setting for one in self._all_handshakes if not one.files.is_usable}

    def lockouts(self) -> list[str]:
        return [text for one in self._all_handshakes for text in one.files.lockouts()]

    def expect(self, slot: int, addresses: list[str]) -> None:
        """Lead reconnecting clients to this machine, and then to the connection point `slot`."""
        if self._readiness is not None:
            self._readiness.attract()
        if self.moving is not None:
            self.moving.divert(slot, addresses)

    def suspend(self, reason: str) -> None:
        """Stop listening on the shared ports until the next `open`. Connected clients stay."""
        self._is_open = False
        if self._readiness is not None:
            self._readiness.set_state(reason)
        for acceptor in self._acceptors:
            if isinstance(acceptor, SharedAcceptor):
                acceptor.suspend()

    def rest(self, seconds: float) -> None:
        assert self._acceptors, "no client port is bound"
        for acceptor in self._acceptors:
            if acceptor not in self._without_certificate:
                acceptor.rest(seconds)

    def close(self) -> None:
        """Close the ports, and close each connection once its write buffer is flushed."""
        if self._readiness is not None:
            self._readiness.close()
        if self.moving is not None:
            self.moving.close()
        while self._acceptors:
            self._acceptors.pop().close()
            self._lobbies.pop().close()
        for handshakes in self._all_handshakes:
            handshakes.close()
        self.gathering.close()
        for client in list(self.sockets.values()):
            client.close()

    async def flushed(self) -> None:
        """Wait, after `close`, until every socket has closed. Each has its own time limit."""
        while self.sockets:
            await asyncio.sleep(FLUSHED_POLL_S)

    def gauges(self) -> dict[str, int]:
        """Return the metrics of the files that expire first."""
        return dict(sorted((pair for one in self._all_handshakes for pair in one.files.gauges().items()), reverse=True))

    # Instructions from the state machine -------------------------------------------------------------------------

    def send(self, connection: int, data: bytes) -> None:
        """Buffer bytes for a client until the next `flush`."""
        self._out.setdefault(connection, []).append(data)

    def send_all(self, chunks: dict[int, bytes]) -> None:
        """Like `send`, for many clients."""
        out = self._out
        for connection, data in chunks.items():
            out[connection] = [*out[connection], data] if connection in out else [data]

    def flush(self) -> None:
        """Write the buffered bytes, with one write per client."""
        self.gathering.turn_began_us = 0
        if self._out:
            out, self._out = self.gathering.write_polled(self._out), {}
            for client, data in zip(map(self.sockets.get, out), out.values(), strict=True):
                if client is not None:
                    client.write(data)

    def end(self, connection: int, has_moved: bool = False) -> None:
        """Flush a client's buffered bytes and close its connection."""
        client, data = self.sockets.get(connection), self._out.pop(connection, None)
        if client is not None:
            if data:
                client.write(data)
            self.gathering.release(connection)
            client.has_moved = has_moved
            client.close()

    def pass_on(self, order: PassClient) -> None:
        """Flush a client's buffered bytes, and pass its socket to another connection point."""
        assert self.moving is not None, "no socket was reported as passable"
        number = order.connection
        client = self.sockets.get(number) or next((one for one in self._closed if one.number == number), None)
        if client is not None:
            client.write(self._out.pop(number, []))
            self.pause(number)
            self.moving.pass_on(client, order)

    def catch_up(self, connection: int, pause_s: float = CATCH_UP_S) -> None:
        """Report ClientCaughtUp once the state machine has all that the socket has received, unless that closes it."""
        self.gathering.hurry(connection)
        if connection not in self.sockets or (tcp := self.sockets[connection].tcp) is None:
            return
        if pause_s <= CATCH_UP_MAX_S and has_unread(tcp):
            self._loop.call_later(pause_s, self.catch_up, connection, 2 * pause_s)
        else:
            self._dispatch(ClientCaughtUp(connection))

    def pause(self, connection: int) -> None:
        if connection in self.sockets:
            self.gathering.release(connection)
            self.sockets[connection].pause()
            self.paused.add(connection)

    def resume(self, connection: int) -> None:
        self.paused.discard(connection)
        if connection not in self.gathering.backlog.paused:
            self._pause_backlogged(connection, False)

    def _pause_backlogged(self, connection: int, is_paused: bool) -> None:
        """Pause or resume a socket, unless the state machine has paused it."""
        if connection in self.sockets and connection not in self.paused:
            self.gathering.release(connection)
            (self.sockets[connection].pause if is_paused else self.sockets[connection].resume)()
            is_mqtt = self.sockets[connection].PROTOCOL  # an SDK client's window bounds its unread bytes
            if is_paused and is_mqtt and len(self.gathering.backlog.paused) > BACKLOGGED_CROWD:
                limit_unread(self.sockets[connection].tcp, READ_BYTES)

    # Callbacks from the sockets ----------------------------------------------------------------------------------

    def connected(self, client: ClientSocket) -> None:
        """Assign a number to a new connection and report it to the state machine."""
        self.gathering.pass_on_ended()
        if self._closed:
            self._report_oldest_closed()
        client.number = self._next_number
        self._next_number += 1
        if not client.number % COLLECT_EVERY:
            collect_young()
        self.sockets[client.number] = client
        passed = client.passed
        state = b"" if passed is None else passed.state
        origin = client.address, client.certificate_name, *client.port, client.is_pinned
        self._dispatch(ClientConnected(client.number, *origin, state, client.certificate))
        if not client.PROTOCOL and not (passed and passed.has_returned):  # an MQTT socket waits for its first byte
            self.passable(client)
        if passed is not None:
            client.passed, client.is_unread = None, not passed.state
            if passed.unread:
                self.received(client, passed.unread)

    def passable(self, client: ClientSocket) -> None:
        if self.moving is not None and not client.has_tls:
            self._dispatch(ClientPassable(client.number))

    def handshake_failed(self, address: str, reason: str) -> None:
        self._dispatch(HandshakeFailed(address, reason))

    def received(self, client: ClientSocket, data: bytes) -> None:
        if client.is_unread:
            client.is_unread = False
            if any(wait := waited(client.tcp)):
                self._dispatch(ClientWaited(client.number, time.time_ns() // 1000, *wait))
        if client.number in self.gathering.awaited:  # the kernel's delay of 40 ms would count as the subscriber's
            acknowledge_now(client.tcp)
        # The NamedTuple constructor takes twice as long as tuple.__new__.
        read = tuple.__new__(ClientBytes, (client.number, data, time.time_ns() // 1000))
        if self.gathering.take(read, is_mqtt=bool(client.PROTOCOL)):
            self.gathering.poll_socket(client)

    def full(self, client: ClientSocket, full: bool) -> None:
        # This is called during a write, so defer the event until the current instructions are done.
        self._loop.call_soon(self._dispatch, ClientFull(client.number) if full else ClientFree(client.number))

    def closed(self, client: ClientSocket) -> None:
        self.gathering.closed(client.number)
        self.sockets.pop(client.number, None)
        self.paused.discard(client.number)
        self._out.pop(client.number, None)
        if not self._is_reporting_closed:
            self._is_reporting_closed = True
            self._loop.call_soon(self._report_closed)
        self._closed.append(client)
        self.tick_if_overdue()

    def _report_oldest_closed(self) -> None:
        client = self._closed.popleft()
        self._dispatch(ClientClosed(client.number, client.fault))

    def _report_closed(self) -> None:
        for _ in range(min(batch_size(len(self._closed), CLOSED_A_TURN), len(self._closed))):
            self._report_oldest_closed()
        self._is_reporting_closed = bool(self._closed)
        if self._closed:
            self._loop.call_later(CLOSED_REST_S, self._report_closed)
