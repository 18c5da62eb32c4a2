"""Output for real sockets that take little of it: what the buffers hold, what they report, and what arrives."""

import asyncio
import contextlib
import random
import socket
import tracemalloc

import pytest
import uvloop
from websockets.frames import Frame, Opcode

from actors.broker.listener import client_socket, write_buffer
from actors.broker.listener.certificate_files import CertificateFiles
from actors.broker.listener.clients import Clients
from actors.broker.listener.mqtt_socket import WebRules
from cluster.messages import ClientFree, ClientFull
from tests.support.brokers.listeners import files_of, trusting
from tests.support.brokers.shells import LOOPBACK
from tests.support.mqtt.web_socket import UPGRADE
from tests.support.users.certificates import Authority
from tests.support.waiting import until

FILE = random.Random(1).randbytes(1_000_000)
KERNEL_BYTES = 16 << 10


class Port:
    """An MQTT port without a state machine. Its peers are blocking sockets, which read only when they are told to."""

    def __init__(self, authority, *, is_web):
        self.events, self.peers = [], {}
        self._authority, self._is_web = authority, is_web
        files = authority and CertificateFiles(files_of(authority, "broker"))
        self.clients = Clients(self.events.append, (LOOPBACK, 0), files)

    @contextlib.asynccontextmanager
    async def connected(self, count):
        await self.clients.bind()
        address = await self.clients.bind_mqtt(LOOPBACK, 0, WebRules((), 1 << 20))
        self.clients.descriptors_max = lambda: 1000
        self.clients.open()
        try:
            for number in range(1, count + 1):
                self.peers[number] = await asyncio.to_thread(self._connect, address)
                await until(lambda: len(self.clients.sockets) == len(self.peers))
                self.clients.sockets[number].accepted.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, KERNEL_BYTES)
            yield
        finally:
            for peer in self.peers.values():
                peer.close()
            self.clients.close()
            await self.clients.flushed()

    def _connect(self, address):
        peer = socket.create_connection(address, 20)
        if self._authority:
            peer = trusting(self._authority).wrap_socket(peer, server_hostname=LOOPBACK)
        if self._is_web:
            peer.sendall(UPGRADE)
            assert b" 101 " in peer.recv(4096)
        return peer

    def send(self, number, *pieces):
        """Write the pieces, and return a function for the bytes that the peer should get."""
        for piece in pieces:
            self.clients.send(number, piece)
        self.clients.flush()
        if self._is_web:
            return lambda: Frame(Opcode.BINARY, b"".join(pieces)).serialize(mask=False)
        return lambda: b"".join(pieces)

    async def read(self, number, size=-1):
        with self.peers[number].makefile("rb") as stream:
            return await asyncio.to_thread(stream.read, size)


@pytest.fixture(params=[uvloop.run, asyncio.run], ids=["uvloop", "asyncio"])
def run(request):
    return request.param


@pytest.fixture(params=["tcp", "tls", "ws", "wss"])
def make_port(request, tmp_path):
    authority = Authority(tmp_path) if request.param in ("tls", "wss") else None
    return lambda: Port(authority, is_web=request.param.startswith("ws"))


def test_clients_that_do_not_read_share_a_file_and_get_it_later(run, make_port):
    async def go():
        port = make_port()
        async with port.connected(10):
            tracemalloc.start()
            expected = {number: port.send(number, b"head %d" % number, FILE, b"tail") for number in port.peers}
            peak_bytes = tracemalloc.get_traced_memory()[1]
            tracemalloc.stop()
            assert peak_bytes < 2 * len(FILE), "a copy for each would be ten files"
            assert len(FILE) <= port.clients.write_buffers.held_bytes < 2 * len(FILE)
            await until(lambda: {one.connection for one in port.events if type(one) is ClientFull} == {*port.peers})
            for number, data in expected.items():
                assert await port.read(number, len(data())) == data()
            await until(lambda: sum(type(one) is ClientFree for one in port.events) == len(port.peers))
            assert port.clients.write_buffers.held_bytes == 0

    run(go())


def test_writes_of_all_sizes_arrive_in_order_before_the_close(run, make_port):
    async def go():
        port, rng = make_port(), random.Random(2)
        async with port.connected(1):
            sizes = [1, 125, 126, 4096, 4097, 16_383, 16_384, 65_535, 65_536, 300_000, 4, 4, 4]
            sent = b"".join([port.send(1, rng.randbytes(size))() for size in sizes + rng.sample(sizes, len(sizes))])
            port.clients.end(1)
            assert (await port.read(1)).removesuffix(b"\x88\x02\x03\xe8") == sent  # a WebSocket's close frame

    run(go())


def test_a_lost_connection_frees_its_buffer(run, make_port):
    async def go():
        port = make_port()
        async with port.connected(1):
            port.send(1, FILE)
            port.peers[1].close()
            await until(lambda: not port.clients.sockets)
            assert port.clients.write_buffers.held_bytes == 0

    run(go())


def test_while_memory_is_scarce_any_unwritten_byte_makes_a_client_full(run, make_port, monkeypatch):
    monkeypatch.setattr(write_buffer, "BUFFERS_BYTES", len(FILE))

    async def go():
        port = make_port()
        async with port.connected(2):
            port.send(1, FILE)
            before = port.clients.write_buffers.held_bytes
            while not port.clients.sockets[2].has_unwritten:
                port.send(2, bytes(4000))
            port.send(2, bytes(4000))
            await until(lambda: any(type(one) is ClientFull and one.connection == 2 for one in port.events))
            assert port.clients.write_buffers.held_bytes - before < 10_000

    run(go())


def test_a_full_client_that_reads_is_reported_again(run, monkeypatch):
    monkeypatch.setattr(client_socket, "PROGRESS_S", 0)

    async def go():
        port = Port(None, is_web=False)
        async with port.connected(1):
            port.send(1, FILE * 3)
            await port.read(1, len(FILE))
            await until(lambda: sum(type(one) is ClientFull for one in port.events) > 1)
            assert not any(type(one) is ClientFree for one in port.events)

    run(go())
