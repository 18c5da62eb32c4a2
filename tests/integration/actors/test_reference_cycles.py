"""No kind of connection leaves a reference cycle, because `process/garbage.py` hardly ever collects old ones.

The clients are blocking sockets in a thread, which leave no garbage of their own. The event loop is uvloop, as in every
process that tunes the collector.
"""

import asyncio
import contextlib
import functools
import gc
import itertools
import socket
import ssl
import struct
import sys
import time
import weakref
from collections import Counter
from types import FunctionType

import pytest
import uvloop

from actors.broker.edge.control import ask_uplink
from actors.broker.listener import gathering
from actors.broker.runtime import lanes
from actors.broker.uplink import connection
from cluster.config import LaneSettings, LaneTls, Metrics, RaySettings
from cluster.messages import CONNECTION_POINT
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import ConnectPacket, DisconnectPacket, PublishPacket
from cluster.wire.codec import encode_frame
from cluster.wire.frames import VERSION, Hello
from tests.integration.actors.broker.listener.one_address import shared_cluster
from tests.support.brokers.edge import edge_broker
from tests.support.brokers.edge_commands import edge, write
from tests.support.brokers.listeners import SECRET, USERS, files_of, trusting
from tests.support.brokers.shells import LOOPBACK, sockets
from tests.support.mqtt.web_socket import UPGRADE, masked
from tests.support.users.certificates import Authority
from tests.support.waiting import WAIT_LIMIT_S, deadline, until

REPEATS = 6
PROXY = "127.0.0.2"
HEADER = b"PROXY TCP4 127.0.0.9 127.0.0.1 4000 1883\r\n"
TIMEOUTS = {
    "proxy: late header": "proxies.HEADER_S",
    "readiness: late": "readiness.REQUEST_S",
    "tls: late": "handshakes.HELLO_S",
}
"""The visits that wait for the broker's timeout, which is shortened for them."""
IGNORED = ("tuple", "dict", "cell", "_get_class_mro")
"""A collection stops tracking some tuples and dicts, and msgspec leaves a closure when it first decodes a class."""


async def garbage_of(repeat) -> dict[str, int]:
    """Call `repeat` with the collector off, and count the classes and functions that keep ending up in cycles.

    `gc.DEBUG_SAVEALL` would miss a cycle through a generator, which the generator's finalizer breaks.
    """

    def census():
        return Counter((one if type(one) is FunctionType else type(one)).__qualname__ for one in gc.get_objects())

    await repeat()  # for lazy imports
    interval_s = sys.getswitchinterval()
    gc.disable()
    gc.freeze()
    try:
        for _ in range(REPEATS):
            await repeat()
        sys.setswitchinterval(WAIT_LIMIT_S)  # no other thread may free objects between the two counts
        before = census()
        gc.collect()
        freed = before - census()
    finally:
        sys.setswitchinterval(interval_s)
        gc.unfreeze()
        gc.enable()
    return {name: count for name, count in freed.items() if count >= REPEATS / 2 and not name.startswith(IGNORED)}


def check(scenario) -> None:
    """Run a coroutine that returns the garbage of each case, and fail if there is any."""

    async def bounded():
        async with deadline():
            return await scenario

    found = [f"{name}: {garbage}" for name, garbage in uvloop.run(bounded()).items() if garbage]
    assert not found, "\n".join(found)


def visit(port, *steps, tls=None, header=None, ending="close"):
    """Connect, send each step and wait for a reply or the end of the connection, and leave as `ending` says."""
    source = (LOOPBACK if header is None else PROXY, 0)
    with contextlib.ExitStack() as stack, contextlib.suppress(ConnectionError, ssl.SSLError):
        client = stack.enter_context(socket.create_connection((LOOPBACK, port), WAIT_LIMIT_S, source))
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        client.sendall(header or b"")
        if tls is not None:
            client = stack.enter_context(tls.wrap_socket(client, server_hostname=LOOPBACK))
        for step in steps:
            client.sendall(step)
            client.recv(1 << 16)
        if ending == "late reset":
            time.sleep(0.005)  # usually long enough for the server to wait for bytes
        if ending.endswith("reset"):
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        elif ending == "close_notify":
            client.unwrap()
        elif ending == "corrupt":
            socket.socket.send(client, b"\x17\3\3\0\x20" + bytes(32))
            client.recv(1)
        elif ending == "taken over":
            visit(port, *steps, tls=tls)


def client_hello(tls):
    outgoing = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        tls.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=LOOPBACK).do_handshake()
    return outgoing.read()


def client_visits(config, tls):
    """Return a function for each way in which a client can come and go."""

    def hello(secret=SECRET, client_id="/lab", **fields):
        return encode_frame(Hello(VERSION, client_id, 1, 100, user="ann", password=secret, **fields))

    def connect(secret=SECRET, client_id="device", **fields):
        login = {"username": "ann", "password": secret.encode()}
        return encode(ConnectPacket(version=4, client_id=client_id, **login, **fields), 4)

    sdk, mqtt = (functools.partial(visit, one.port, tls=tls) for one in (config.client_port, config.mqtt))
    reading, goodbye = encode(PublishPacket("level", b"1", 1, packet_id=1), 4), encode(DisconnectPacket(), 4)
    persistent = connect(client_id="persistent", clean_start=False)
    ways = {  # the port, the steps of a good login, of a persistent session and of a refused login
        "sdk": (sdk, [hello()], [hello(client_id="/durable", durable=True)], [hello("wrong")]),
        "mqtt": (mqtt, [connect(), reading, reading], [persistent, reading], [connect("wrong")]),
        "websocket": (mqtt, *([UPGRADE, masked(one)] for one in (connect(), persistent, connect("wrong")))),
    }
    visits = {}
    for way, (port, login, resumed, refused) in ways.items():
        for ending in ("close", "reset", "taken over", *(("close_notify", "corrupt") if tls else ())):
            visits[f"{way}: {ending}"] = functools.partial(port, *login, ending=ending)
        visits[f"{way}: passed or forwarded"] = functools.partial(port, *resumed)
        visits[f"{way}: refused"] = functools.partial(port, *refused)
        visits[f"{way}: no login"] = functools.partial(port, *login[: way == "websocket"])
        visits[f"{way}: malformed"] = functools.partial(port, *login, b"\xff" * 16)
        visits[f"{way}: proxied"] = functools.partial(port, *login, header=HEADER)
    visits |= {
        "mqtt: disconnect": lambda: mqtt(connect(), goodbye),
        "websocket: disconnect": lambda: mqtt(UPGRADE, masked(connect()), masked(goodbye)),
        "websocket: close frame": lambda: mqtt(UPGRADE, masked(b"", opcode=8)),
        "websocket: text frame": lambda: mqtt(UPGRADE, masked(b"text", opcode=1)),
        "upgrade: no HTTP": lambda: mqtt(b"GO\r\n\r\n"),
        "upgrade: no upgrade": lambda: mqtt(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"),
        "upgrade: long line": lambda: mqtt(b"GET /" + b"a" * 9000 + b" HTTP/1.1\r\n\r\n"),
        "upgrade: bad key": lambda: mqtt(UPGRADE.replace(b"==", b"!")),
        "upgrade: subprotocol": lambda: mqtt(UPGRADE.replace(b"mqtt", b"chat")),
        "upgrade: origin": lambda: mqtt(UPGRADE.replace(b"Host", b"Origin: http://other.example\r\nHost")),
        "proxy: bad header": lambda: mqtt(connect(), tls=None, header=b"PROXY nonsense\r\n"),
        "proxy: late header": lambda: mqtt(b"", tls=None, header=b""),
        "proxy: health check": lambda: visit(config.mqtt.port, header=b"", ending="reset"),
        "readiness": lambda: visit(config.client_port.ready_port, b"GET /ready HTTP/1.0\r\n\r\n"),
        "readiness: reset": lambda: visit(config.client_port.ready_port, ending="late reset"),
        "readiness: late": lambda: visit(config.client_port.ready_port, b""),
    }
    if tls:
        distrusting, first = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), client_hello(tls)
        visits |= {
            "tls: silent": lambda: mqtt(tls=None),
            "tls: late": lambda: sdk(b"", tls=None),
            "tls: plaintext": lambda: sdk(hello(), tls=None),
            "tls: abandoned": lambda: mqtt(first, tls=None, ending="reset"),
            "tls: malformed": lambda: mqtt(first[:9] + bytes(len(first) - 9), tls=None),
            "tls: certificate refused": lambda: mqtt(tls=distrusting),
        }
    return visits


@pytest.mark.full(after=1)
@pytest.mark.parametrize(
    ("has_tls", "kinds"),
    [
        (True, "websocket"),
        *itertools.product([False, True], ["sdk", "mqtt", "upgrade proxy readiness tls"]),
        (False, "websocket"),
    ],
)
def test_clients_leave_no_cycles(has_tls, kinds, tmp_path, monkeypatch):
    monkeypatch.setattr(gathering, "SILENT_US", -1 << 60)  # so that sockets are polled
    monkeypatch.setattr(gathering.Gathering, "_count_sporadic", lambda *_: True)
    monkeypatch.setattr("actors.broker.listener.acceptor.REST_S", 0)
    monkeypatch.setattr("cluster.connection_point.login.authentication.REFUSED_MS", 1)
    authority = Authority(tmp_path)

    async def scenario():
        port = {"proxies": (PROXY,), "tls": files_of(authority, "server") if has_tls else None}
        async with shared_cluster(port=port) as cluster:
            await cluster.set_users(USERS)
            points = [shell.clients for peer, shell in cluster.shells.items() if peer.layer == CONNECTION_POINT]

            async def come_and_go(client):
                await asyncio.to_thread(client)
                await until(lambda: not any(one.sockets or one._closed for one in points))

            visits = client_visits(cluster.config, trusting(authority) if has_tls else None)
            found = {}
            for name in (name for name in visits if name.partition(":")[0] in kinds.split()):
                with monkeypatch.context() as patch:
                    if name in TIMEOUTS:
                        patch.setattr(f"actors.broker.listener.{TIMEOUTS[name]}", 0.005)
                    found[name] = await garbage_of(functools.partial(come_and_go, visits[name]))
            return found

    check(scenario())


@pytest.mark.full(after=1)
@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
def test_lanes_admin_clients_and_scrapes_leave_no_cycles(has_tls, tmp_path, monkeypatch):
    monkeypatch.setattr(lanes, "REDIAL_S", 0.001)
    authority = Authority(tmp_path)
    files = LaneTls(str(authority.file), *map(str, authority.certificate("lanes")))
    # A connection to this address comes from 127.0.0.1, so it counts as one between machines.
    settings = {"ray": RaySettings(lane_host=PROXY), "lanes": LaneSettings(files)} if has_tls else {}

    async def scenario():
        async with sockets(metrics=Metrics(port=0), **settings) as cluster:
            count = len(cluster.links())
            shell, link = next(one for one in cluster.links() if one[1].member and one[1].peer.layer != "coordinator")
            metrics = int(next(iter(cluster.coordinator.endpoints().values())).rpartition(":")[2])

            async def reconnect(end):
                former = weakref.ref(link.protocol)
                end(link.protocol)
                await until(lambda: link.protocol is not former() and len(cluster.links()) == count)

            async def stranger(data):
                def call():
                    with socket.create_connection((link.member.host, link.member.port), WAIT_LIMIT_S) as client:
                        client.sendall(data)

                await asyncio.to_thread(call)
                await asyncio.sleep(0.005)

            async def unreachable():
                with socket.socket() as reserved, contextlib.suppress(OSError):
                    reserved.bind((link.member.host, 0))
                    await shell.lanes._sockets.connect(asyncio.Protocol, *reserved.getsockname())

            cases = {
                "aborted": lambda: reconnect(lambda one: one.abort("cut by the test")),
                "closed": lambda: reconnect(lambda one: one.close()),
                "silent stranger": lambda: stranger(b""),
                "malformed": lambda: stranger(b"\xff" * 16),
                "unreachable": unreachable,
                "admin": cluster.admin.status,
                "scrape": lambda: asyncio.to_thread(visit, metrics, b"GET /metrics HTTP/1.0\r\n\r\n", b""),
                "bad scrape": lambda: asyncio.to_thread(visit, metrics, b"nonsense\r\n\r\n"),
                "reset scrape": lambda: asyncio.to_thread(visit, metrics, ending="reset"),
            }
            return {name: await garbage_of(one) for name, one in cases.items()}

    check(scenario())


@pytest.mark.parametrize("upstream", ["plain", "tls", "untrusted", "unreachable"])
def test_an_uplink_leaves_no_cycles(upstream, tmp_path, monkeypatch):
    monkeypatch.setattr(connection, "RETRY_S", (0.001, 0.001))
    authority, endings = Authority(tmp_path), []
    files = files_of(authority, "server")
    tls = {"tls": {"certificate": files.certificate, "key": files.key}} if upstream in ("tls", "untrusted") else {}
    ended = connection.EndConnection._ended

    def count(self, *arguments):
        endings.append(None)
        ended(self, *arguments)

    monkeypatch.setattr(connection.EndConnection, "_ended", count)

    async def scenario():
        async with edge_broker(tmp_path / "city", client_port=tls) as city, contextlib.AsyncExitStack() as stack:
            (point,), settings = city.supervisor.connection_points, {"url": city.url}
            if tls:
                settings["ca"] = str((authority if upstream == "tls" else Authority(tmp_path, "other")).file)
            elif upstream == "unreachable":
                reserved = stack.enter_context(socket.socket())
                reserved.bind((LOOPBACK, 0))
                settings["url"] = f"{LOOPBACK}:{reserved.getsockname()[1]}"
            home = await stack.enter_async_context(edge(write(tmp_path, upstream=settings, privacy={})))

            async def reconnect():
                before = len(endings)
                if upstream in ("plain", "tls"):
                    await until(lambda: any(not one.is_unread for one in point.clients.sockets.values()))
                    for number in list(point.clients.sockets):
                        point.clients.sockets[number]._transport.abort()
                await until(lambda: len(endings) > before)
                await asyncio.to_thread(ask_uplink, home.config.directory, "status")

            return {upstream: await garbage_of(reconnect)}

    check(scenario())
