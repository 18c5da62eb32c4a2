"""Common steps of MQTT tests: connecting, publishing and acknowledging."""

import asyncio
from collections.abc import Awaitable, Callable

from cluster.messages import COORDINATOR_PEER, ClientBytes, ClientConnected, Store, Tick
from cluster.mqtt.connection import MqttConnection
from cluster.mqtt.encoding import encode
from cluster.mqtt.link import MqttSettings
from cluster.mqtt.packets import (
    ConnectPacket,
    DisconnectPacket,
    Packet,
    Properties,
    PublishPacket,
    SubscribePacket,
    TopicRequest,
)
from cluster.mqtt.payloads import PayloadReader
from cluster.mqtt.reader import KnownTopics
from cluster.testing import LocalCluster
from cluster.wire import frames
from tests.support.cluster.connection_point import Edge, hello
from tests.support.mqtt.device import Device
from tests.support.mqtt.many_devices import Fleet
from tests.support.mqtt.site import Firmware

Body = Callable[[LocalCluster, int, int], Awaitable[None]]


def in_cluster(body: Body, **options: object) -> None:
    """Call `body` with a running cluster and the ports of its two connection points."""

    async def go() -> None:
        if "config" not in options:
            options.update(connection_points=2, matchers=2)
        async with LocalCluster(**options) as cluster:  # type: ignore[arg-type]
            last = 0 if "config" in options else 1
            try:
                await body(cluster, await cluster.listen_mqtt(), await cluster.listen_mqtt(connection_point=last))
            finally:
                await Device.close_all()

    asyncio.run(go())


READING = b'{"no2": 41, "temperature": 21.5}'


def publish(fleet, devices, qos=0):
    fleet.send({number: PublishPacket("t", READING, qos, packet_id=qos) for number in devices})
    fleet.settle()


def with_persistent_subscriber(devices, receive_maximum=100):
    """Return a fleet whose client 0 has a persistent session with a QoS 1 subscription, and its list of disk writes."""
    fleet = Fleet(devices)
    fleet.send({0: b"\xe0\0"})
    fleet.settle()
    fleet.assembly.feed(fleet.peer, ClientConnected(0, protocol="mqtt"))
    properties = Properties(session_expiry_interval=60, receive_maximum=receive_maximum)
    fleet.send({0: ConnectPacket(version=5, client_id="persistent", properties=properties)})
    fleet.send({0: SubscribePacket(1, (TopicRequest("#", 1),))})
    fleet.wait(100)
    stores = []

    def record(_, instructions):
        stores.extend(one for one in instructions if isinstance(one, Store))
        return instructions

    fleet.assembly.instruct = record
    return fleet, stores


def acknowledge(fleet):
    """Acknowledge what client 0 has received since the last call, and return how many messages those were."""
    packets = fleet.got(0)
    fleet.written.clear()
    fleet.send({0: b"".join(b"\x40\2" + packet.packet_id.to_bytes(2) for packet in packets)})
    fleet.settle()
    return len(packets)


def tick_all(fleet):
    fleet.now_ms += 50
    for peer in (COORDINATOR_PEER, *fleet.assembly.roles):
        fleet.assembly.feed(peer, Tick(fleet.now_ms))


def send_and_sleep(site, login, slot, *packets):
    """Send CONNECT, the packets and DISCONNECT in one write, and close the socket without waiting for a reply."""
    device = Firmware(site, login, slot)
    peer, number = device.socket
    data = b"".join(encode(one, login.version) for one in (login, *packets, DisconnectPacket()))
    site.assembly.feed(peer, ClientBytes(number, data, site.assembly.wall_us()))
    device.drop()


def connected(*packets: Packet) -> MqttConnection:
    """Return an MqttConnection that has processed these packets."""
    connection = MqttConnection(1, MqttSettings(), KnownTopics(), PayloadReader(), has_users=False)
    connection.received(b"".join(encode(packet, 5) for packet in packets), 1)
    return connection


def welcome() -> frames.ServerFrame:
    """Return the Welcome of a connection point."""
    edge = Edge()
    connection = edge.connect()
    edge.say(connection, hello())
    return edge.heard(connection)[0]
