"""The MQTT listener: standard clients over TCP, TLS and WebSocket, port selection, and allowed origins."""

import asyncio
import shutil
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiomqtt
import pytest
from websockets.asyncio.client import connect as open_web_socket
from websockets.exceptions import ConnectionClosed, InvalidStatus

from actors.broker.listener.client_socket import ClientSocket
from actors.broker.listener.clients import CLOSED_A_TURN, Clients
from actors.broker.listener.mqtt_socket import WebRules
from actors.broker.listener.web_socket import FIRST_BYTES, WebSocket
from actors.broker.runtime.start import MQTT_PORT, _client_port, _mqtt_port
from cluster.client import connect
from cluster.config import ClientPort, Config, MqttSettings, TlsFiles
from cluster.messages import CONNECTION_POINT, ClientClosed, ClientConnected, Event, Peer
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import PubackPacket, PublishPacket
from tests.support.brokers.shells import LOOPBACK, Sockets, sockets
from tests.support.conversation import conversation
from tests.support.users.certificates import Authority

NEEDED = pytest.mark.skipif(shutil.which("mosquitto_pub") is None, reason="mosquitto-clients (Debian) is not installed")
HELLO = bytes.fromhex("100d00044d51545404020000000161")
"""CONNECT of version 3.1.1, client "a"."""
RULES = WebRules([], 1 << 20)
WELCOME = bytes.fromhex("20020000")


@asynccontextmanager
async def serving(**sections: Any) -> AsyncIterator[tuple[Sockets, int]]:
    """Run a cluster; yield it with its port for MQTT."""
    sections = {"mqtt": MqttSettings(port=0), **sections}
    async with sockets(**sections) as cluster:
        (address,) = [row["mqtt_address"] for row in cluster.coordinator.status()["members"] if row["mqtt_address"]]
        yield cluster, int(address.rpartition(":")[2])


async def program(*command: str) -> str:
    """Run a program, assert that it succeeds, and return its output."""
    process = await asyncio.create_subprocess_exec(*command, stdout=-1, stderr=-1)
    out, complaints = await process.communicate()
    assert (process.returncode, complaints) == (0, b"")
    return out.decode()


@NEEDED
@conversation
async def test_mosquittos_programs_and_the_sdk_hear_each_other() -> None:
    async with serving() as (cluster, port), connect(cluster.doors[0]) as client:
        hot = await client.subscribe("temperature > 20 and topic == 'home/kitchen'")
        for version, temperature in (("mqttv311", 21.5), ("mqttv5", 22.5)):
            where = ("-h", LOOPBACK, "-p", str(port), "-V", version, "-t", "home/kitchen", "-q", "1")
            for value in (10, temperature):
                await program("mosquitto_pub", *where, "-m", f'{{"temperature": {value}}}')
            assert (await anext(hot)).attributes["temperature"] == temperature
        listening = asyncio.create_task(
            program("mosquitto_sub", "-h", LOOPBACK, "-p", str(port), "-t", "where/no2 > 40/air/#", "-C", "1")
        )
        while not listening.done():
            await client.publish_many([{"topic": "air/28", "no2": 30}, {"topic": "air/28", "no2": 41}])
            await asyncio.sleep(0.01)
        assert '"no2":41' in listening.result().replace(" ", "")


@pytest.mark.parametrize("way", ["tcp", "websockets"])
@conversation
async def test_clients_speak_by_tls_too(way: Any, tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    certificate, key = authority.certificate(LOOPBACK)
    files = TlsFiles(certificate=str(certificate), key=str(key))
    context = ssl.create_default_context(cafile=authority.file)
    async with serving(client_port=ClientPort(port=0, tls=files)) as (_, port):
        options: Any = {"websocket_path": "/mqtt"} if way == "websockets" else {}
        async with aiomqtt.Client(LOOPBACK, port, transport=way, tls_context=context, **options) as client:
            await client.subscribe("air/+", qos=1)
            await client.publish("air/28", b"\0" * 100_000, qos=1)
            message = await anext(client.messages)
            assert (message.topic.value, message.payload) == ("air/28", b"\0" * 100_000)
        reader, writer = await asyncio.open_connection(LOOPBACK, port)
        writer.write(HELLO)
        assert await reader.read() == b"", "a client without TLS"
        writer.close()


@conversation
async def test_by_web_socket_messages_are_binary_and_bounded() -> None:
    async with serving() as (_, port):
        url = f"ws://{LOOPBACK}:{port}"
        async with open_web_socket(f"{url}/mqtt", subprotocols=["mqtt"]) as client:  # type: ignore[list-item]
            for byte in HELLO:  # packets may be cut anywhere
                await client.send(bytes([byte]))
            assert await client.recv() == WELCOME
            await client.send("text")
            with pytest.raises(ConnectionClosed, match="1003"):
                await client.recv()
        async with open_web_socket(f"{url}/mqtt", subprotocols=["mqtt"]) as client:  # type: ignore[list-item]
            await client.send(b"\x10" + bytes(FIRST_BYTES))
            with pytest.raises(ConnectionClosed, match="1009"):
                await client.recv()
        with pytest.raises(InvalidStatus, match="400"):
            await open_web_socket(url, subprotocols=["chat"])  # type: ignore[list-item]
        for path, offered in (("", ["mqtt"]), ("/ws?key=1", ["chat", "mqttv3.1"]), ("/mqtt", None)):
            async with open_web_socket(url + path, subprotocols=offered) as client:  # type: ignore[arg-type]
                assert client.subprotocol == (offered and offered[-1])
                await client.send(HELLO)
                assert await client.recv() == WELCOME


@conversation
async def test_by_web_socket_a_large_packet_passes_and_a_refusal_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async with serving() as (_, port):
        with pytest.raises(InvalidStatus, match="403"):
            await open_web_socket(f"ws://{LOOPBACK}:{port}", origin="https://elsewhere.example")  # type: ignore[arg-type]
        async with open_web_socket(f"ws://{LOOPBACK}:{port}") as client:
            await client.send(HELLO)
            assert await client.recv() == WELCOME
            await client.send(encode(PublishPacket("devices", b"x" * 2_000_000, 1, packet_id=1), 4))
            assert await client.recv() == encode(PubackPacket(1), 4)
    (line,) = [one for one in caplog.messages if "refused" in one]
    assert f"from {LOOPBACK}: WebSocket: pages of https://elsewhere.example may not connect" in line


def request(origin: str | None, host: str) -> bytes:
    lines = ["GET /mqtt HTTP/1.1", f"Host: {host}", "Upgrade: websocket", "Connection: Upgrade"]
    lines += [
        "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==",
        "Sec-WebSocket-Version: 13",
        "Sec-WebSocket-Protocol: mqtt",
    ]
    return "\r\n".join([*lines, *([f"Origin: {origin}"] if origin is not None else []), "", ""]).encode()


@pytest.mark.parametrize(
    ("origin", "host", "is_local", "status"),
    [
        (None, "broker:1883", False, 101),
        ("http://broker", "broker:1883", False, 101),
        ("https://broker:1883", "broker:1883", False, 101),
        ("https://elsewhere.example", "broker:1883", False, 403),
        ("https://dashboard.example", "broker:1883", False, 101),
        ("http://localhost:8000", "localhost:1883", True, 101),
        ("http://[::1]:8000", "[::1]:1883", True, 101),
        ("http://any.example:1883", "any.example:1883", True, 403),  # a name that leads to 127.0.0.1
        ("null", "localhost:1883", True, 403),
        ("http://[", "localhost:1883", True, 403),
    ],
)
def test_pages_of_other_hosts_may_not_connect(origin: str | None, host: str, is_local: bool, status: int) -> None:
    one = WebSocket(["https://dashboard.example"], 1 << 20, is_local=is_local)
    assert one.received(request(origin, host)) == b""
    assert one.to_send().startswith(f"HTTP/1.1 {status} ".encode())
    assert one.is_over == (status != 101)


def test_which_port_it_is() -> None:
    assert _mqtt_port(2, Config(), "") == (LOOPBACK, MQTT_PORT + 2, True)
    assert _mqtt_port(2, Config(mqtt=MqttSettings(port=2000)), "") == (LOOPBACK, 2002, False)
    assert _mqtt_port(2, Config(mqtt=MqttSettings(port=0)), "") == (LOOPBACK, 0, False)
    assert _mqtt_port(0, Config(mqtt=MqttSettings(enabled=False)), "") is None
    # Reuse the previous incarnation's port, because its clients reconnect there.
    assert _mqtt_port(2, Config(), f"{LOOPBACK}:7402 {LOOPBACK}:4711") == (LOOPBACK, 4711, True)
    assert _client_port(2, Config(), f"{LOOPBACK}:7402 {LOOPBACK}:4711") == (LOOPBACK, 7402)
    # Native clients may have been redirected to port 1883 or the ports after it.
    assert _mqtt_port(0, Config(client_port=ClientPort(port=1880)), "") == (LOOPBACK, 0, True)
    public = ClientPort(host="0.0.0.0", insecure=True)
    assert _mqtt_port(0, Config(client_port=public), "") is None
    assert _mqtt_port(0, Config(client_port=public, mqtt=MqttSettings(port=1883)), "") == ("0.0.0.0", 1883, False)


@conversation
async def test_a_port_that_is_taken_is_an_error_if_it_is_named() -> None:
    events: list[Event] = []
    clients = Clients(events.append, (LOOPBACK, 0))
    with socket.create_server((LOOPBACK, 0)) as other:
        taken = other.getsockname()[1]
        with pytest.raises(OSError, match=f"port {taken}: Address already in use"):
            await clients.bind_mqtt(LOOPBACK, taken, RULES)
        host, port = await clients.bind_mqtt(LOOPBACK, taken, RULES, or_any=True)
        assert (host, port != taken) == (LOOPBACK, True)
    clients.close()


@conversation
async def test_a_replacement_listens_where_the_first_one_did() -> None:
    async with serving() as (cluster, port):
        peer = Peer(CONNECTION_POINT, 0)
        before = cluster.incarnations[peer]
        await cluster.die(peer)
        while cluster.incarnations.get(peer, before) == before:
            await asyncio.sleep(0.01)
        reader, writer = await asyncio.open_connection(LOOPBACK, port)
        writer.write(HELLO)
        assert await reader.readexactly(4) == WELCOME
        writer.close()


@conversation
async def test_simultaneous_disconnects_are_reported_in_batches_and_one_with_each_new_connection() -> None:
    events: list[Event] = []
    clients = Clients(events.append, (LOOPBACK, 0))
    sockets = [ClientSocket(clients) for _ in range(20)]
    for one in sockets:
        clients.connected(one)
    for one in sockets:
        clients.closed(one)
    events.clear()
    await asyncio.sleep(0)
    assert len(events) == CLOSED_A_TURN
    clients.connected(ClientSocket(clients))
    assert events.pop() == ClientConnected(21)
    assert len(events) == CLOSED_A_TURN + 1
    while len(events) < 20:
        await asyncio.sleep(0.005)
    assert events == [ClientClosed(number) for number in range(1, 21)]
