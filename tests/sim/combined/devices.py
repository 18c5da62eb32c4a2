"""MQTT clients that follow the standard, in version 3.1.1 or 5, and connect again when a connection ends."""

from __future__ import annotations

import asyncio
from collections import deque

from cluster.mqtt import packets
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import Properties
from cluster.mqtt.reader import PacketReader
from cluster.mqtt.reasons import Reason
from tests.sim.client import require
from tests.sim.combined.ledger import Delivery
from tests.sim.combined.messages import mqtt_message

IN_FLIGHT = 10
EXPECTED_ENDS = (
    *(Reason.NOT_AUTHORIZED, Reason.SESSION_TAKEN_OVER, Reason.USE_ANOTHER_SERVER),
    *(Reason.SERVER_BUSY, Reason.SERVER_SHUTTING_DOWN),
)


class Connection(asyncio.Protocol):
    """One MQTT connection, with its will (or None) and the messages it published with QoS 0 (`unanswered`)."""

    def __init__(self, client):
        self._client, self._reader = client, PacketReader(1 << 20, version=client.version)
        self.began, self.will, self.unanswered = client.run.now, None, []
        self.is_in = self.is_over = self.said_goodbye = False
        self.changed = asyncio.Event()

    def connection_made(self, transport):
        self.socket = transport

    def send(self, packet):
        self.socket.write(encode(packet, self._client.version))

    def data_received(self, data):
        for packet in self._reader.feed(data):
            if isinstance(packet, packets.DisconnectPacket):
                text = f"{self._client.name} is cut off with {packet.reason!r}: {packet.properties.reason_string}"
                self._client.run.note(text)
                require(packet.reason in EXPECTED_ENDS, f"liveness: {text}")
            elif isinstance(packet, packets.ConnackPacket):
                self._client.run.note(f"{self._client.name} at {self.socket.peer} has {packet.reason!r}")
                self.is_in, self.is_resumed = not packet.reason, packet.session_present
            else:
                self._client.receive(self, packet)
        self.changed.set()

    def connection_lost(self, error):
        self.is_over = True
        self.changed.set()

    async def until(self, condition):
        """Wait for a condition; return False if the connection has ended instead."""
        while not self.is_over and not condition():
            self.changed.clear()
            await self.changed.wait()
        return not self.is_over


class MqttClient:
    def __init__(self, run, name, login, *, is_persistent):
        self.run, self.name, self.login, self.is_persistent = run, name, login, is_persistent
        self.version = run.rng.choice((4, 5, 5))
        self.connections = []

    def will(self):
        return None

    async def connect(self):
        """Return a connection that is logged in."""
        while True:
            connection = Connection(self)
            try:
                self.run.network.open(connection, "mqtt")
            except ConnectionRefusedError:
                await asyncio.sleep(0.2)
                continue
            self.connections.append(connection)
            will = connection.will = self.will()
            expiry = 86_400 if self.is_persistent and self.version == 5 else None
            connect = packets.ConnectPacket(
                version=self.version,
                client_id=self.name,
                clean_start=not self.is_persistent,
                username=self.login.user,
                password=self.run.password(self.login).encode(),
                will=will and packets.Will(will.topic, will.payload, 1, will.retain, _properties(will)),
                properties=Properties(session_expiry_interval=expiry),
            )
            connection.send(connect)
            if await connection.until(lambda: connection.is_in):  # noqa: B023  awaited at once
                return connection
            await asyncio.sleep(0.2)


def _properties(message):
    return Properties(user_property=message.properties)


def _packet(message, packet_id, *, duplicate=False):
    fields = {"packet_id": packet_id if message.qos else 0, "properties": _properties(message), "duplicate": duplicate}
    return packets.PublishPacket(message.topic, message.payload, message.qos, message.retain, **fields)


class Device(MqttClient):
    """Publishes in bursts, and sometimes leaves between two of them, with or without DISCONNECT."""

    def __init__(self, run, name, login, bursts):
        super().__init__(run, name, login, is_persistent=run.rng.random() < 0.3)
        self._bursts, self._has_will = bursts, run.rng.random() < 0.7
        self._in_flight, self._released, self._packet_id = {}, set(), 0
        self.retained = []

    def _new_message(self, number, topic):
        return mqtt_message(self.run.rng, number, self.login, topic, self.version)

    def _message(self, level, *, retain):
        message = self.run.ledger.add(lambda number: self._new_message(number, f"dev/{self.login.user}/{level}"))
        message.retain = retain
        if retain:
            self.retained.append(message)
        return message

    def will(self):
        if not self._has_will:
            return None
        will = self._message("will", retain=self.run.rng.random() < 0.3)
        will.sent = self.run.now
        return will

    async def act(self):
        rng, connection = self.run.rng, await self.connect()
        for count in self._bursts:
            await asyncio.sleep(rng.random())
            waiting = deque(self._burst(count))
            while not await self._publish(connection, waiting):
                connection = await self.connect()
                self._send_again(connection, waiting)
            if rng.random() < 0.2:
                await self._leave(connection)
                connection = await self.connect()
        await self._leave(connection)

    def _burst(self, count):
        rng = self.run.rng
        qos = 0 if count > 100 else rng.choice((0, 1, 1, 2))
        for _ in range(count):
            retain = qos > 0 and rng.random() < 0.3
            message = self._message("state" if retain else "air", retain=retain)
            message.qos = qos
            yield message

    async def _publish(self, connection, waiting):
        """Publish and wait for the answers; return False if the connection has ended first."""
        while waiting:
            if not await connection.until(lambda: len(self._in_flight) < IN_FLIGHT):
                return False
            message = waiting.popleft()
            message.sent = message.sent or self.run.now
            self.run.note(f"{self.name} publishes #{message.number} {message}")
            self._packet_id += 1
            if message.qos:
                self._in_flight[self._packet_id] = message
            else:
                connection.unanswered.append(message)
            connection.send(_packet(message, self._packet_id))
        return await connection.until(lambda: not self._in_flight)

    def _send_again(self, connection, waiting):
        if not connection.is_resumed:
            waiting.extendleft(one for key, one in reversed(self._in_flight.items()) if key not in self._released)
            self._in_flight.clear()
        for key, message in self._in_flight.items():
            connection.send(
                packets.PubrelPacket(key) if key in self._released else _packet(message, key, duplicate=True)
            )

    def receive(self, connection, packet):
        message = self._in_flight[packet.packet_id]
        if isinstance(packet, packets.PubrecPacket) and not packet.reason:
            self._released.add(packet.packet_id)
            connection.send(packets.PubrelPacket(packet.packet_id))
        else:
            del self._in_flight[packet.packet_id]
        if not isinstance(packet, packets.PubcompPacket):
            self.run.ledger.answered(message, self._outcome(message, packet.reason))

    def _outcome(self, message, reason):
        if self.version < 5:  # MQTT 3.1.1 cannot reject a publication
            return "accepted" if self.run.ledger.is_allowed(message) else None
        return {Reason.SUCCESS: "accepted", Reason.QUOTA_EXCEEDED: "not retained"}.get(reason, "refused")

    async def _leave(self, connection):
        """Close the connection, and wait until the broker has processed everything sent on it."""
        if not connection.is_over and self.run.rng.random() < 0.5:
            connection.said_goodbye = True
            connection.send(packets.DisconnectPacket())
        self.run.note(f"{self.name} leaves{' with DISCONNECT' * connection.said_goodbye}")
        connection.socket.close()
        await self.run.until(lambda: not self.run.knows(connection.socket))
        await asyncio.sleep(0.2)  # time to reach a persistent session's home connection point
        # A recovery holds a will back, and a crash of its connection point meanwhile may still lose it.
        await self.run.until(lambda: not self.run.is_publishing_will(), lambda: "a will is never published")
        if connection.socket.was_lost or not self.run.was_calm(self.login, connection.began):
            return
        # Nothing is kept for a closed connection but its will.
        owed = [] if self.run.has_crashes else connection.unanswered
        if connection.will is not None and connection.said_goodbye:
            connection.will.must_not_come = not self.run.has_crashes
        elif connection.will is not None:
            owed = [*owed, connection.will]
        for message in filter(self.run.ledger.is_allowed, owed):
            self.run.ledger.answered(message, "accepted")


class Subscriber(MqttClient):
    """Subscribes to all topics; a persistent one does so once, and is sometimes away."""

    def __init__(self, run, name, login, *, is_persistent):
        super().__init__(run, name, login, is_persistent=is_persistent)
        self.is_ready, self.retained, self.request = False, {}, packets.TopicRequest("#", 1)

    async def act(self):
        while True:
            connection = await self.connect()
            if self.is_persistent and self.is_ready:
                require(connection.is_resumed, f"liveness: {self.name} has lost its session")
            else:
                connection.send(packets.SubscribePacket(1, (self.request,)))
            if self.run.has_faults and self.is_ready and self.run.rng.random() < 0.5:
                await asyncio.sleep(self.run.rng.random())
                connection.socket.close()
                await asyncio.sleep(self.run.rng.random())
            await connection.until(lambda: False)

    def receive(self, connection, packet):
        if isinstance(packet, packets.SubackPacket):
            self.is_ready = True
            return
        self._take(connection, packet)
        if packet.qos:
            connection.send(packets.PubackPacket(packet.packet_id))

    def _take(self, connection, packet):
        properties = packet.properties.user_property if self.version == 5 else None
        delivery = Delivery(packet.topic, packet.payload, properties)
        message = self.run.ledger.delivered(self.name, self.login, connection.began, delivery)
        if packet.retain:
            self.retained.setdefault(packet.topic, []).append(message)
        return message

    def missing(self):
        if not self.is_persistent:
            return []
        ledger = self.run.ledger
        numbers = ledger.missing(self.name, self.login, self.run.owed_since(self.login))
        # With QoS 0, messages in flight when a connection closes are not redelivered.
        return [number for number in numbers if ledger.messages[number].qos or len(self.connections) == 1]
