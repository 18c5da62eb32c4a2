"""MQTT clients that follow the standard, in version 3.1.1 or 5, and connect again when a connection ends."""

import asyncio
from collections import deque

from cluster.messages import ClientPassable
from cluster.mqtt import packets
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import Properties
from cluster.mqtt.reader import PacketReader
from cluster.mqtt.reasons import Reason
from tests.sim.client import require
from tests.sim.combined.messages import mqtt_message, split_message

IN_FLIGHT = 10
EXPECTED_ENDS = Reason.NOT_AUTHORIZED, Reason.SESSION_TAKEN_OVER
"""After any other DISCONNECT, a device that should return would stay away. `Moves` checks the ends without one."""


class Connection(asyncio.Protocol):
    """One MQTT connection, with its will (or None) and the messages it published with QoS 0 (`unanswered`)."""

    def __init__(self, client):
        self._client, self._reader = client, PacketReader(1 << 20, version=client.version)
        self.began, self.will, self.unanswered = client.run.now, None, []
        self.is_in = self.is_resumed = self.is_over = self.said_goodbye = self.is_processed = False
        self.refusal = self.end_reason = None  # the reason codes of CONNACK and DISCONNECT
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
                self.end_reason = packet.reason
                require(packet.reason in EXPECTED_ENDS, f"liveness: {text}")
            elif isinstance(packet, packets.ConnackPacket):
                self._client.run.note(
                    f"{self._client.name} at {self.socket.peer} has {packet.reason!r}, {packet.session_present}"
                )
                self.is_in, self.is_resumed, self.refusal = not packet.reason, packet.session_present, packet.reason
                self.entered = self._client.run.now
            else:
                self._client.receive(self, packet)
        self.changed.set()

    def connection_lost(self, error):
        self.is_over, self.ended = True, self._client.run.now
        self.changed.set()

    async def until(self, condition):
        """Wait for a condition; return False if the connection has ended instead."""
        while not self.is_over and not condition():
            self.changed.clear()
            await self.changed.wait()
        return not self.is_over


class MqttClient:
    keep_alive_s = 0
    is_plain = False
    """Whether its socket can be passed to another process, unlike one with TLS."""
    receive_maximum = None

    def __init__(self, run, name, login, *, is_persistent):
        self.run, self.name, self.login, self.is_persistent = run, name, login, is_persistent
        self.version = run.rng.choice((4, 5, 5))
        self.connections = []

    def will(self):
        return None

    async def connect(self, **options):
        """Return a connection that is logged in."""
        while True:
            connection = await self.dial(**options)
            if await connection.until(lambda: connection.is_in):  # noqa: B023  awaited at once
                return connection
            await asyncio.sleep(0.2)

    async def dial(self, *, clean_start=False, expiry_s=86_400):
        """Return a connection that has sent its CONNECT."""
        while True:
            connection = Connection(self)
            try:
                socket = self.run.network.open(connection, "mqtt", name=self.name)
            except ConnectionRefusedError:
                await asyncio.sleep(0.2)
                continue
            if self.is_plain:
                self.run.network.feed(socket.peer, ClientPassable(socket.number))
            self.connections.append(connection)
            will = connection.will = self.will()
            expiry = expiry_s if self.is_persistent and self.version == 5 else None
            connect = packets.ConnectPacket(
                version=self.version,
                client_id=self.name,
                keep_alive=self.keep_alive_s,
                clean_start=clean_start or not self.is_persistent,
                username=self.login.user,
                password=self.run.password(self.login).encode(),
                will=will and packets.Will(will.topic, will.payload, 1, will.retain, _properties(will)),
                properties=Properties(session_expiry_interval=expiry, receive_maximum=self.receive_maximum),
            )
            connection.send(connect)
            return connection


def _properties(message):
    return Properties(user_property=message.properties)


def _packet(message, packet_id, *, duplicate=False):
    fields = {"packet_id": packet_id if message.qos else 0, "properties": _properties(message), "duplicate": duplicate}
    return packets.PublishPacket(message.topic, message.payload, message.qos, message.retain, **fields)


class Device(MqttClient):
    """Publishes in bursts, and sometimes leaves between two of them, with or without DISCONNECT."""

    def __init__(self, ledger, name, login, sizes=(1, 1, 2, 3, 6)):
        run = ledger.run
        super().__init__(run, name, login, is_persistent=run.rng.random() < 0.6)
        self._ledger, self._sizes, self._left = ledger, sizes, []
        self._in_flight, self._released, self._packet_id = {}, set(), 0
        self.wills, self.is_plain = [], run.sometimes("plain", 0.7)

    def _message(self, level, *, retain):
        topic = f"dev/{self.login.user}/{level}"
        if self.run.sometimes("split", 0.7):
            message = self._ledger.add(split_message, self.login, topic)
        else:
            message = self._ledger.add(mqtt_message, self.login, topic, self.version)
        if retain:
            message.retain, message.key = True, level
        return message

    def will(self):
        if "wills" not in self.run.features:
            return None
        will = self._message("will", retain=self.run.sometimes("retained", 0.3))
        will.sent, will.is_resent = self.run.now, True  # the wills of several connections have no order
        self.run.note(f"{self.name} has the will #{will.number}; persistent: {self.is_persistent}")
        self.wills.append(will)
        return will

    async def act(self):
        run, connection = self.run, await self.connect()
        while await run.pause():
            waiting = deque(self._burst(count := run.rng.choice(self._sizes)))
            while not await self._publish(connection, waiting):
                connection = await self.connect()
                self._send_again(connection, waiting)
            if count > 100:
                break
            if run.rng.random() < 0.15:
                await self._leave(connection)
                connection = await self.connect()
        await self._leave(connection)

    def _burst(self, count):
        levels = [qos for qos in range(3) if f"qos{qos}" in self.run.features] or [1]
        qos = 0 if count > 100 else self.run.rng.choice(levels)
        for _ in range(count):
            retain = qos > 0 and self.run.sometimes("retained", 0.5)
            message = self._message("state" if retain else "air", retain=retain)
            message.qos = qos
            yield message

    async def _publish(self, connection, waiting):
        """Publish and wait for the answers; return False if the connection has ended first."""
        while waiting:
            if not await connection.until(lambda: len(self._in_flight) < IN_FLIGHT):
                return False
            message = waiting.popleft()
            if not message.is_resent:
                is_exact = self.is_persistent and message.qos == 2
                message.sent, message.stream = self.run.now, (self.name, 0 if is_exact else len(self.connections))
            self.run.note(f"{self.name} publishes #{message.number} {message}")
            self._packet_id += 1
            if message.qos:
                self._in_flight[self._packet_id] = message
            else:
                connection.unanswered.append(message)
            connection.send(_packet(message, self._packet_id))
        return await connection.until(lambda: not self._in_flight)

    def _send_again(self, connection, waiting):
        for message in self._in_flight.values():
            message.is_resent = True
            if not (connection.is_resumed and message.qos == 2):
                message.may_repeat, message.stream = True, None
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
            self._ledger.answered(message, self._outcome(message, packet.reason))

    def _outcome(self, message, reason):
        if self.version < 5:  # MQTT 3.1.1 cannot reject a publication
            return "accepted" if self._ledger.is_allowed(message) else None
        return {Reason.SUCCESS: "accepted", Reason.QUOTA_EXCEEDED: "not retained"}.get(reason, "refused")

    def drop(self):
        """Close the connection without DISCONNECT."""
        if self.connections and (connection := self.connections[-1]).is_in and not connection.is_over:
            self.run.note(f"{self.name} leaves{' with DISCONNECT' * connection.said_goodbye}")
            # The broker may have closed it to move it: between workers, or because a pass has left it unable to follow.
            features = self.run.features
            if not (connection.socket.was_expelled and ("workers" in features or {"moves", "failed-pass"} <= features)):
                self._left.append(connection)
            connection.socket.close()

    async def _leave(self, connection):
        """Close the connection, and wait until the broker has processed everything sent on it."""
        if not connection.is_over and self.run.rng.random() < 0.5:
            connection.said_goodbye = True
            connection.send(packets.DisconnectPacket())
        self.drop()
        roles, socket = self.run.network.assembly.roles, connection.socket
        await self.run.until(
            lambda: socket.peer not in roles or socket.number not in roles[socket.peer].machine._mqtt.clients,
            lambda: "a closed connection stays",
        )
        await self.run.until(self.run.network.is_moving, lambda: "the network stands still")
        await asyncio.sleep(0.2)  # time to reach a persistent session's home connection point
        connection.is_processed = not socket.was_lost

    def settle(self):
        """Record the unanswered messages that must arrive, and return the wills that must not. The faults are over."""
        run, unwanted = self.run, []
        for connection in self._left:
            if self.login.token_role and run.now - connection.began > run.token_s - 1:
                continue
            if connection.socket.was_expelled and not self.is_plain and "moves" in run.features:
                continue  # it was disconnected to move, before it could leave
            is_calm = connection.is_processed and run.was_calm(connection.began)
            owed = [*connection.unanswered] if is_calm and not run.crashes else []
            # A crash or a disconnect for a move holds the will, and the device's return then drops it.
            following = [one for one in self.connections if one.is_in and one.began > connection.began]
            may_be_held = following and (
                connection.socket.was_moved or run.faults.has_lost_point(connection.began, following[0].entered)
            )
            if connection.said_goodbye:
                unwanted += [connection.will] if is_calm and not run.crashes else []
            elif connection.will and (not following or ((is_calm or self.is_persistent) and not may_be_held)):
                owed.append(connection.will)
            for message in filter(self._ledger.is_allowed, owed):
                self._ledger.answered(message, "accepted")
        return unwanted
