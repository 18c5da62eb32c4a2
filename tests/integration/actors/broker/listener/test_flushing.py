"""A connection point that has stopped still delivers what it has written to clients that were not reading."""

import asyncio
import contextlib
import socket

import pytest

from actors.broker.listener import client_socket
from cluster.client import connect
from cluster.config import MqttListener, MqttSettings
from cluster.messages import CONNECTION_POINT, Peer
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import ConnectPacket, PingreqPacket, PublishPacket, SubscribePacket, TopicRequest
from cluster.mqtt.reader import PacketReader
from tests.integration.actors.broker.listener.one_address import shared_cluster, unused_ports
from tests.support.brokers.listeners import files_of, trusting
from tests.support.clients.blocked import blocked_sdk_subscriber
from tests.support.conversation import conversation
from tests.support.users.certificates import Authority
from tests.support.waiting import until


@contextlib.asynccontextmanager
async def one_point(scheme="kittiwake", port=None, **options):
    """Yield a cluster with one connection point, its URL and a publisher."""
    async with shared_cluster(1, port=port) as cluster:
        url = f"{scheme}://127.0.0.1:{cluster.config.client_port.port}"
        async with connect(url, **options) as publisher:
            yield cluster, url, publisher


async def replace(cluster):
    """Replace the connection point, and return its `Clients` once it has stopped."""
    shell = cluster.shells[Peer(CONNECTION_POINT, 0)]
    await cluster.admin.replace(CONNECTION_POINT, 0)
    await until(lambda: shell.is_stopped)
    return shell.clients


@pytest.mark.parametrize("scheme", ["kittiwake", "kittiwakes"])
@conversation
async def test_a_moved_sdk_client_reads_its_backlog_after_the_stop(scheme, tmp_path, monkeypatch):
    authority = Authority(tmp_path)
    port, tls = ({"tls": files_of(authority, "a")}, {"ca": authority.file}) if scheme == "kittiwakes" else ({}, {})
    async with (
        one_point(scheme, port, **tls) as (cluster, url, publisher),
        blocked_sdk_subscriber(url, publisher, monkeypatch, **tls) as read_on,
    ):
        clients = await replace(cluster)
        await read_on()
        await clients.flushed()


@conversation
async def test_a_moved_sdk_client_that_never_reads_is_disconnected(monkeypatch):
    monkeypatch.setattr(client_socket, "MOVED_LINGER_S", 0.05)
    async with (
        one_point() as (cluster, url, publisher),
        blocked_sdk_subscriber(url, publisher, monkeypatch),
    ):
        await (await replace(cluster)).flushed()


@conversation
async def test_a_tls_device_that_must_reconnect_can_send_while_it_reads_its_last_messages(tmp_path, monkeypatch):
    monkeypatch.setattr(client_socket, "LINGER_S", 0)
    authority, (port,) = Authority(tmp_path), unused_ports(1)
    mqtt = MqttSettings(listeners=[MqttListener(port=port, tls=files_of(authority, "a"))])
    packets, came = PacketReader(1 << 16, version=4), []

    def log_in():
        tcp = socket.create_connection(("127.0.0.1", port), timeout=30)
        device = trusting(authority).wrap_socket(tcp, server_hostname="127.0.0.1")
        for packet in (ConnectPacket(version=4, client_id="slow"), SubscribePacket(1, (TopicRequest("t", 1),))):
            device.sendall(encode(packet, 4))
            packets.feed(device.recv(1 << 16))
        return device

    def read_on():
        while data := device.recv(16):
            came.extend(one for one in packets.feed(data) if type(one) is PublishPacket)
            device.sendall(encode(PingreqPacket(), 4))  # raises after a reset

    async with shared_cluster(1, mqtt=mqtt) as cluster:
        with await asyncio.to_thread(log_in) as device:
            async with connect(f"kittiwake://127.0.0.1:{cluster.config.client_port.port}") as publisher:
                await publisher.publish_many({"topic": "t", "n": n} for n in range(50))
            clients = await replace(cluster)
            await asyncio.to_thread(read_on)
        await clients.flushed()
    assert len(came) == 50
