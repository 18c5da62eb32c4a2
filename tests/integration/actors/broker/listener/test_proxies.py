"""The PROXY protocol, and a cluster behind the real HAProxy with the shipped configuration."""

import asyncio
import contextlib
import random
import socket
import ssl
import struct

import pytest
from websockets.asyncio.client import connect as connect_web

from actors.broker.clients import service_login
from actors.broker.listener.certificate_files import CertificateFiles
from actors.broker.listener.clients import Clients
from actors.broker.listener.mqtt_socket import WebRules
from actors.broker.listener.proxies import MISSING
from cluster.client import connect
from cluster.config import ClientPort
from cluster.errors import CodecError
from cluster.messages import CONNECTION_POINT, ClientBytes, ClientConnected, HandshakeFailed, Peer
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import ConnectPacket, PublishPacket
from cluster.wire.codec import encode_frame
from cluster.wire.proxy_header import BINARY, UNLISTED, ProxyHeader, parse_header
from tests.integration.actors.broker.listener.one_address import (
    MACHINES,
    ask_ready,
    haproxy,
    shared_cluster,
    unused_ports,
)
from tests.support.brokers.listeners import SECRET, USERS, durable_hello, files_of, leave_session, trusting
from tests.support.brokers.shells import LOOPBACK, sockets
from tests.support.conversation import conversation
from tests.support.mqtt.device import Device
from tests.support.users.certificates import Authority
from tests.support.waiting import until

CLIENT, BALANCER = "192.0.2.7", "198.51.100.1"
TEXT = f"PROXY TCP4 {CLIENT} {BALANCER} 5000 7400\r\n".encode()
IPV4 = socket.inet_aton(CLIENT) + socket.inet_aton(BALANCER) + bytes(4)


def binary(command=0x21, family=0x11, body=IPV4):
    return BINARY + struct.pack("!BBH", command, family, len(body)) + body


def ipv6(*addresses):
    return b"".join(socket.inet_pton(socket.AF_INET6, one) for one in addresses) + bytes(4)


LOCAL = binary(0x20, 0, b"")
VALID = [
    (TEXT, CLIENT, BALANCER),
    (b"PROXY TCP6 2001:DB8:0::7 ::1 5000 7400\r\n", "2001:db8::7", "::1"),
    (b"PROXY UNKNOWN\r\n", "", ""),
    (b"PROXY UNKNOWN anything at all\r\n", "", ""),
    (binary(), CLIENT, BALANCER),
    (binary(family=0x21, body=ipv6(f"::ffff:{CLIENT}", "::1") + b"\x04\x00\x02ab"), CLIENT, "::1"),
    (binary(0x20), "", ""),
    (LOCAL, "", ""),
]


@pytest.mark.parametrize(("header", "source", "destination"), VALID)
def test_a_header_is_parsed_once_it_is_complete(header, source, destination):
    assert [parse_header(header[:size]) for size in range(len(header))] == [None] * len(header)
    assert parse_header(header + b"\r\nrest") == ProxyHeader(len(header), source, destination)


@pytest.mark.parametrize("first", [b"\x10", b"\x16\x03", b"GET /", b"P\0", b"\r\n\0\0"])
def test_the_start_of_a_client_protocol_is_not_a_header(first):
    assert parse_header(first) == ProxyHeader(0)


@pytest.mark.parametrize(
    "header",
    [
        b"PROXIMA",
        b"PROXY " + b"x" * 101,
        b"PROXY \r\n",
        b"PROXY TCP4 1.2.3 1.2.3.4 1 2\r\n",
        b"PROXY TCP4 ::1 ::1 1 2\r\n",
        b"PROXY TCP6 fe80::1%\n ::1 1 2\r\n",
        b"PROXY TCP4 1.2.3.4 1.2.3.4 1 65536\r\n",
        b"PROXY TCP4 1.2.3.4 1.2.3.4 1\r\n",
        b"\r\n\r\nGET / HTTP/1.0",
        binary(0x11),
        binary(0x22),
        binary(family=0x12),
        binary(body=bytes(11)),
        BINARY + b"\x21\x11\xff\xff",
    ],
)
def test_an_invalid_header_is_refused(header):
    with pytest.raises(CodecError):
        parse_header(header)


def test_a_corrupted_header_raises_nothing_else():
    rng = random.Random(1)
    for _ in range(3000):
        header = bytearray(rng.choice(VALID)[0])
        header[rng.randrange(len(header))] = rng.randrange(256)
        with contextlib.suppress(CodecError):
            found = parse_header(bytes(header))
            assert found is None or found.size <= len(header)


@contextlib.asynccontextmanager
async def mqtt_port(proxies, files=None):
    """Yield the number of an MQTT port, and the list of the events that it reports."""
    events = []
    clients = Clients(events.append, (LOOPBACK, 0), files and CertificateFiles(files))
    await clients.configure(ClientPort(proxies=proxies), b"secret")
    await clients.bind()
    _, port = await clients.bind_mqtt(LOOPBACK, 0, WebRules([], 1 << 20))
    clients.open()
    try:
        yield port, events
    finally:
        clients.close()
        await asyncio.sleep(0)


async def send(port, *chunks):
    """Send the chunks one by one, end the stream, and wait until the broker closes the connection."""
    reader, writer = await asyncio.open_connection(LOOPBACK, port)
    for chunk in chunks:
        writer.write(chunk)
        await asyncio.sleep(0.002)
    with contextlib.suppress(OSError):
        writer.write_eof()
        await reader.read()
    writer.close()


@pytest.mark.parametrize(
    ("chunks", "address"),
    [
        ([TEXT + b"data"], CLIENT),
        ([binary()[:2], binary()[2:20], binary()[20:], b"data"], CLIENT),
        ([LOCAL, b"data"], LOOPBACK),
    ],
)
@conversation
async def test_the_client_gets_the_address_in_the_header_and_keeps_its_bytes(chunks, address):
    async with mqtt_port(["127.0.0.0/8"]) as (port, events):
        await send(port, *chunks)
        assert events[0] == ClientConnected(1, address, "", "mqtt", "")
        assert [one.data for one in events if isinstance(one, ClientBytes)] == [b"data"]


@conversation
async def test_a_listed_address_without_a_header_is_refused():
    async with mqtt_port([LOOPBACK]) as (port, events):
        await send(port, b"data")
        assert events == [HandshakeFailed(LOOPBACK, MISSING)]


@pytest.mark.parametrize(("has_tls", "proxy"), [(False, "127.0.0.0/8"), (True, LOOPBACK), (False, BALANCER)])
@conversation
async def test_the_web_process_and_health_checks_connect_from_any_address(has_tls, proxy, tmp_path, monkeypatch):
    port = {"proxies": [proxy], "tls": files_of(Authority(tmp_path), "server") if has_tls else None}
    async with shared_cluster(1, port=port) as cluster:
        monkeypatch.setattr(service_login, "read_run_file", lambda _: None)
        monkeypatch.setattr(service_login, "read_status", lambda _: cluster.admin.status())
        async with service_login.local_client(cluster.config):
            assert cluster.addresses() == {LOOPBACK}
        assert await ask_ready(cluster.config.client_port.ready_port) == (200, "ready")


@conversation
async def test_health_checks_are_not_reported(tmp_path, caplog):
    async with mqtt_port([LOOPBACK], files_of(Authority(tmp_path), "server")) as (port, events):
        for check in (b"", LOCAL, b"PROXY UNKNOWN\r\n", f"PROXY TCP4 {LOOPBACK} {LOOPBACK} 1 2\r\n".encode()):
            await send(port, check)
        assert events == []
    assert "PROXY" not in caplog.text


@pytest.mark.parametrize(("data", "reason"), [(b"PROXY nonsense\r\n", "nonsense"), (TEXT[:20], "not complete within")])
@conversation
async def test_a_bad_header_is_refused_and_reported(data, reason, monkeypatch):
    monkeypatch.setattr("actors.broker.listener.proxies.HEADER_S", 0.1 if data == TEXT[:20] else 60)
    async with mqtt_port([LOOPBACK]) as (port, events):
        await send(port, data)
        (failed,) = events
        assert failed.address == LOOPBACK
        assert failed.reason.startswith("PROXY header: ")
        assert reason in failed.reason


@pytest.mark.parametrize("has_tls", [False, True])
@conversation
async def test_a_header_from_an_unlisted_address_is_refused(has_tls, tmp_path):
    async with mqtt_port([BALANCER], files_of(Authority(tmp_path), "server") if has_tls else None) as (port, events):
        await send(port, TEXT + b"data")
        await until(lambda: HandshakeFailed(LOOPBACK, UNLISTED) in events)
        assert not any(isinstance(one, ClientBytes) or CLIENT in one for one in events)


@conversation
async def test_the_sdk_port_logs_a_header_from_an_unlisted_address(caplog):
    async with sockets() as cluster:
        await send(int(cluster.doors[0].rpartition(":")[2]), binary())
    assert f"from {LOOPBACK}: {UNLISTED}" in caplog.text


@conversation
async def test_a_failed_tls_handshake_is_reported_with_the_clients_address(tmp_path):
    async with mqtt_port([LOOPBACK], files_of(Authority(tmp_path), "server")) as (port, events):
        await send(port, TEXT + b"plain")
        await until(lambda: events)
        assert events == [HandshakeFailed(CLIENT, "the client does not speak TLS")]


@pytest.mark.full
@pytest.mark.parametrize("send_proxy", ["send-proxy", "send-proxy-v2"])
@conversation
async def test_haproxy_reports_the_address_of_a_websocket_client_with_tls(send_proxy, tmp_path):
    authority, (sdk, mqtt), source = Authority(tmp_path), unused_ports(2), "127.0.0.77"
    port = {"proxies": [LOOPBACK], "tls": files_of(authority, "server")}
    async with shared_cluster(3, apart=True, port=port) as cluster:
        with haproxy(cluster.config, sdk, mqtt, tmp_path, send=send_proxy):
            context: ssl.SSLContext = trusting(authority)
            async with connect_web(f"wss://{LOOPBACK}:{mqtt}", ssl=context, local_addr=(source, 0), proxy=None) as web:
                await web.send(encode(ConnectPacket(version=5, client_id="page"), 5))
                assert (await web.recv())[0] == 0x20
                assert cluster.addresses() == {source}
        assert cluster.gauge(CONNECTION_POINT, "refused") == 0


@pytest.mark.full
@conversation
async def test_haproxy_prefers_the_machine_that_expects_clients(tmp_path, monkeypatch):
    monkeypatch.setattr("actors.broker.listener.readiness.EXPECT_S", 1000)
    sdk, mqtt = unused_ports(2)
    async with shared_cluster(3, apart=True, port={"proxies": [LOOPBACK]}) as cluster:
        cluster.shells[Peer(CONNECTION_POINT, 2)].clients.expect(2, [])
        with haproxy(cluster.config, sdk, mqtt, tmp_path):
            for number in range(90):
                await Device().connect(mqtt, f"device-{number}")
                counts = [len(cluster.point(slot).parts.table.sessions) for slot in range(3)]
                if counts[2] > max(counts[:2]) + 5:
                    return
                await asyncio.sleep(0.05)
            pytest.fail(f"the clients are spread evenly: {counts}")


@conversation
async def test_the_weight_of_a_machine_follows_its_number_of_connection_points():
    async def weight():
        reader, writer = await asyncio.open_connection(LOOPBACK, cluster.config.client_port.ready_port)
        with contextlib.closing(writer):
            writer.write(b"WEIGHT\n\n")
            return await reader.readline()

    async with shared_cluster(3) as cluster:
        assert await weight() == b"300%\n"
        cluster.shells[Peer(CONNECTION_POINT, 2)].clients.suspend("leaving")
        assert await weight() == b"200%\n"
        cluster.shells[Peer(CONNECTION_POINT, 1)].clients.expect(1, [])
        assert await weight() == b"1000%\n"


@pytest.mark.full
@conversation
async def test_clients_behind_haproxy_lose_nothing_when_connection_points_leave_and_die(tmp_path):
    sdk, mqtt = unused_ports(2)
    url, port = f"kittiwake://{LOOPBACK}:{sdk}", {"proxies": [LOOPBACK], "advertise": f"{LOOPBACK}:{sdk}"}
    async with shared_cluster(3, apart=True, port=port) as cluster, contextlib.AsyncExitStack() as stack:
        stack.enter_context(haproxy(cluster.config, sdk, mqtt, tmp_path))
        clients = [await stack.enter_async_context(connect(url, client_id=f"c{n}", durable=n < 3)) for n in range(6)]
        subscriptions = [await one.subscribe("exists n") for one in clients]
        publisher = await stack.enter_async_context(connect(url, client_id="publisher"))
        assert all(cluster.point(slot).parts.table.sessions for slot in range(3))

        async def received(subscription, count):
            numbers = []
            while len(numbers) < count:
                one = await anext(subscription)
                if not (one.redelivered and one.attributes["n"] in numbers):
                    numbers.append(one.attributes["n"])
            return numbers

        scaling, count = asyncio.create_task(cluster.admin.scale(connection_points=2)), 0
        while not scaling.done():
            await publisher.publish({"n": count})
            count += 1
        assert (await scaling)["state"] == "done"
        for subscription in subscriptions[3:]:
            assert await received(subscription, count) == list(range(count))

        await cluster.die(Peer(CONNECTION_POINT, 0))
        await publisher.publish({"n": count})
        device = await Device().connect(mqtt)
        device.send(PublishPacket("t", b'{"n": %d}' % (count + 1)))
        for subscription in subscriptions[:3]:
            assert await received(subscription, count + 2) == list(range(count + 2))
        assert {one.url for one in clients} == {url}


@conversation
async def test_failed_logins_and_forwarded_clients_have_the_address_in_the_header(caplog):
    balancer = "127.0.0.77"
    async with (
        shared_cluster(apart=True, port={"proxies": [balancer]}) as cluster,
        contextlib.AsyncExitStack() as stack,
    ):
        await cluster.set_users(USERS)
        await leave_session(cluster, 0, client_id="ann/lab", user="ann", password=SECRET)
        for password in (SECRET, "wrong"):
            _, writer = await asyncio.open_connection(
                MACHINES[1], cluster.config.client_port.port, local_addr=(balancer, 0)
            )
            stack.callback(writer.close)
            writer.write(binary() + encode_frame(durable_hello("/lab", user="ann", password=password)))
        await until(lambda: f"login refused: user 'ann' from {CLIENT}" in caplog.text)
        await until(lambda: cluster.addresses() == {CLIENT})
        assert cluster.point(0)._forwarded.endpoints
