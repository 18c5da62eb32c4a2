"""The queue of accepted sockets: its bound, its order, and the sockets that it skips."""

import asyncio
import contextlib
import socket
from types import SimpleNamespace

import pytest

from actors.broker.listener import lobby
from actors.broker.listener.acceptor import PER_TURN
from actors.broker.listener.clients import Clients
from actors.broker.listener.mqtt_socket import WebRules
from bench.devices.clients import MosquittoClient
from cluster.config import ClientPort
from cluster.messages import ClientBytes, ClientConnected, HandshakeFailed
from tests.support.conversation import conversation
from tests.support.waiting import until

LOOPBACK = "127.0.0.1"
PROXY = b"PROXY TCP4 192.0.2.7 192.0.2.1 4000 1883\r\n"


class Port(contextlib.AsyncExitStack):
    """An MQTT port without a state machine."""

    def __init__(self, descriptors=100, fill=0.0, **settings):
        super().__init__()
        self.events, self.settings = [], ClientPort(**settings)
        self.clients = Clients(self.events.append, (LOOPBACK, 0))
        self.clients.descriptors_max, self.clients.waiting_fill = lambda: descriptors, lambda: fill

    async def __aenter__(self):
        await self.clients.configure(self.settings, b"lobby %d" % id(self))
        _, self.number = await self.clients.bind_mqtt(LOOPBACK, 0, WebRules([], 1 << 20))
        (self.lobby,) = self.clients._lobbies
        self.clients.open()
        self.push_async_callback(until, lambda: not self.clients.sockets)
        self.callback(self.clients.close)
        return self

    def hold(self, is_held=True):
        self.lobby._handshakes = SimpleNamespace(is_behind=True, descriptors=0) if is_held else None

    def connect(self, data=b""):
        client = self.enter_context(socket.create_connection((LOOPBACK, self.number), 10))
        client.sendall((PROXY if self.settings.proxies else b"") + data)
        return client

    def seen(self, kind):
        return [one for one in self.events if type(one) is kind]


@pytest.mark.parametrize("shared", [False, None])
@conversation
async def test_the_listen_queue_is_emptied_as_far_as_descriptors_are_free(shared):
    async with Port(descriptors=30, shared=shared) as port:
        port.hold()
        for number in range(50):
            port.connect(b"%d" % number)
        await until(lambda: len(port.lobby._queue) >= 30)
        for _ in range(20):
            await asyncio.sleep(0)
        assert (port.lobby.descriptors, port.events) == (30, [])
        port.hold(False)
        await until(lambda: len(port.seen(ClientBytes)) == 50)
        assert [int(one.data) for one in sorted(port.seen(ClientBytes))] == list(range(50))


@conversation
async def test_a_long_turn_admits_more_sockets():
    async with Port() as port:
        port.hold()
        for _ in range(lobby.BATCH_MAX + 1):
            port.connect()
        await until(lambda: len(port.lobby._queue) > lobby.BATCH_MAX)
        port.hold(False)
        port.lobby._next_turn.cancel()
        port.lobby._turn_s -= 1
        port.lobby._turn()
        assert len(port.lobby._queue) == 1


@conversation
async def test_a_tls_port_that_is_behind_takes_the_newest_first(monkeypatch):
    monkeypatch.setattr(lobby, "STALE_S", 0)
    async with Port() as port:
        port.hold()
        port.connect(b"old")
        port.connect(b"new")
        await until(lambda: len(port.lobby._queue) == 2)
        port.lobby._handshakes.is_behind = False
        await until(lambda: len(port.seen(ClientBytes)) == 2)
        assert [one.data for one in sorted(port.seen(ClientBytes))] == [b"new", b"old"]


@conversation
async def test_a_flood_of_failures_stays_in_the_kernel():
    async with Port() as port:
        assert port.lobby._capacity() == 100
        port.clients.rest(1)
        assert port.lobby._capacity() == PER_TURN


@conversation
async def test_queued_and_silent_sockets_close_with_the_port():
    async with Port(fill=1) as port:
        silent = port.connect()
        await until(lambda: port.lobby._silent)
        port.hold()
        queued = port.connect()
        await until(lambda: port.lobby._queue)
        port.clients.close()
        assert silent.recv(1) == queued.recv(1) == b""


@conversation
async def test_a_suspended_port_still_answers_its_queue():
    async with Port() as port:
        for _ in range(30):
            port.connect(b"x")
        port.clients.suspend("leaving")
        await until(lambda: len(port.seen(ClientBytes)) == 30)


@pytest.mark.parametrize("proxies", [(), (LOOPBACK,)])
@pytest.mark.parametrize("name", ["short", "long" * 50], ids=len)
@conversation
async def test_a_client_that_has_left_is_skipped_unless_it_has_published(monkeypatch, proxies, name):
    monkeypatch.setattr(lobby, "STALE_S", 0)
    device = MosquittoClient(name)
    published = device.login() + device.publication(b"1", 0)
    async with Port(proxies=proxies) as port:
        for data in (b"", device.login(), b"GET /mqtt HTTP/1.1\r\n\r\n", published):
            port.connect(data).close()
        await until(lambda: port.seen(ClientBytes))
        assert [one.data for one in port.seen(ClientBytes)] == [published]
        address = "192.0.2.7" if proxies else LOOPBACK
        assert [(one.address, one.was_queued) for one in port.seen(HandshakeFailed)] == [(address, True)] * 3


@conversation
async def test_silent_sockets_evict_no_login_and_make_way_when_descriptors_run_out():
    async with Port(descriptors=20, fill=1) as port:
        silent = [port.connect() for _ in range(10)]
        await until(lambda: len(port.lobby._silent) == 10)
        assert not port.events
        silent[5].sendall(b"x")
        await until(lambda: port.seen(ClientBytes))
        port.clients.descriptors_max = lambda: 10
        port.connect(b"y")
        await until(lambda: len(port.seen(ClientBytes)) == 2)
        assert silent[0].recv(1) == b""
        assert len(port.seen(HandshakeFailed)) == 1


@pytest.mark.parametrize(("fill", "outcome"), [(0.9, ClientConnected), (1, HandshakeFailed)])
@conversation
async def test_a_socket_that_stays_silent_is_closed_only_at_the_limit(monkeypatch, fill, outcome):
    monkeypatch.setattr(lobby, "SILENT_S", 0.02)
    async with Port(fill=fill) as port:
        port.connect()
        await until(lambda: port.events)
        assert type(port.events[0]) is outcome
