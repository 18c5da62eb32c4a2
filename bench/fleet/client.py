"""Extends the benchmark's device with MQTT 5, clean sessions, wills, keep-alives and retransmission."""

import asyncio
import contextlib
import random
import ssl
import time
from collections import deque

from bench.devices.clients import (
    CONNACK,
    CONNECT,
    DUPLICATE,
    PUBACK,
    PUBLISH,
    SUBACK,
    SUBSCRIBE,
    mqtt_packet,
    mqtt_text,
)
from bench.fleet.ledger import Entry, FleetLedger
from bench.fleet.load import FleetDevice
from bench.fleet.traffic import Device, Message, Profile

PINGREQ, DISCONNECT, RETAIN = 0xC0, 0xE0, 0x01
FAILURE = 0x80
"""The lowest reason code of a refusal."""
SESSION_EXPIRY = b"\x11" + (86_400).to_bytes(4)
LOOPBACK = "127.0.0.1"
KEEP_ALIVE_S = 60
IN_FLIGHT = 10
"""The most unacknowledged publications, which is below the Receive Maximum of common brokers."""


def _span(data: bytes, at: int) -> tuple[int, int]:
    """Return the bounds of the bytes that follow a variable-length size. If incomplete, they exceed the data."""
    size = 0
    for digits, byte in enumerate(data[at : at + 4], 1):
        size |= (byte & 127) << 7 * (digits - 1)
        if byte < 128:
            return at + digits, at + digits + size
    return at, len(data) + 1


class MixedClient(FleetDevice):
    """A client that behaves as its profile describes, and records everything in the ledger.

    Args:
        application: The name of the client that receives this client's messages.
        credentials: A user name and a password.
    """

    def __init__(
        self, profile: Profile, ledger: FleetLedger, application: str = "", credentials: tuple[str, str] | None = None
    ) -> None:
        super().__init__(profile.name)
        ledger.register(profile, application)
        self.profile, self.application = profile, application
        self.dead: set[Device] = set()
        self.task: asyncio.Task[None] | None = None
        """Keeps the client connected. None while it is stopped."""
        self.last_error = "none"
        self.in_flight_max = IN_FLIGHT
        self.host = LOOPBACK
        self.tls: ssl.SSLContext | None = None
        self._ledger, self._account, self._credentials = ledger, ledger.accounts[profile.name], credentials
        self._jitter = random.Random(profile.name).random
        self._outbox: deque[tuple[str, Message]] = deque()
        self._in_flight: dict[bytes, Entry] = {}
        self._packet_id = 0
        self._is_subscribed = self._has_heard = self._is_leaving = False
        self._ping_timer: asyncio.TimerHandle | None = None

    @property
    def is_online(self) -> bool:
        return self._account.is_online

    @property
    def backlog(self) -> int:
        return len(self._outbox) + len(self._in_flight)

    async def connect(self, port: int, source: str | None = None) -> None:
        loop, local = asyncio.get_running_loop(), (source, 0) if source and self.host == LOOPBACK else None
        self.transport, _ = await loop.create_connection(lambda: self, self.host, port, local_addr=local, ssl=self.tls)
        await self.request(self.login())

    def start(self, port: int) -> None:
        self._is_leaving = False
        self.task = self.task or asyncio.create_task(self.stay_connected(port))

    def stop(self, *, is_cut: bool) -> None:
        """Stop reconnecting, and end the connection: abruptly, or with DISCONNECT."""
        self._ledger.offline(self.name, is_cut=is_cut)
        if self.task is not None:
            self.task.cancel()
            self.task = None
        if not is_cut:
            self._is_leaving = True
            self._write(mqtt_packet(DISCONNECT, b""))
        elif self.transport is not None:
            self.transport.abort()

    async def wait_closed(self) -> None:
        """Wait until the broker has closed after DISCONNECT. An earlier login would trigger the will."""
        while self.transport is not None and not self.transport.is_closing():
            await asyncio.sleep(0.01)

    async def delete_session(self, port: int) -> None:
        """After `stop`, delete a persistent session by a clean login, if the broker is reachable."""
        await self.wait_closed()
        if self.profile.persistent and self._account.connection:
            with contextlib.suppress(OSError):
                reader, writer = await asyncio.open_connection(self.host, port, ssl=self.tls)
                with contextlib.closing(writer):
                    writer.write(self._connect_packet(False, None))
                    await reader.read(1)
                    writer.write(mqtt_packet(DISCONNECT, b""))
                    await reader.read()

    def send(self, messages: list[Message], receiver: str | None = None) -> None:
        """Queue messages for the application or another receiver, and transmit as many as possible."""
        self._outbox.extend((receiver or self.application, one) for one in messages)
        while self._outbox and self.is_online and len(self._in_flight) < self.in_flight_max:
            entry, packet_id = self._ledger.sent(self.name, *self._outbox.popleft()), b""
            if self.profile.qos:
                self._packet_id = self._packet_id % 65_535 + 1
                self._in_flight[packet_id := self._packet_id.to_bytes(2)] = entry
            self._transmit(entry.message, packet_id)

    def login(self) -> bytes:
        self._ledger.connecting(self.name)
        return self._connect_packet(self.profile.persistent, self.profile.will)

    def subscription(self, condition: str) -> bytes:
        filters = b"".join(mqtt_text(one) + b"\1" for one in self.profile.subscriptions)
        return mqtt_packet(SUBSCRIBE, b"\0\1" + self._properties() + filters)

    async def request(self, data: bytes) -> None:
        self._answered.clear()
        self._write(data)
        if not self._is_lost:
            await self._answered.wait()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # With TLS and a busy loop, the end of the previous connection can be reported after this attempt has begun.
        self._is_lost = False

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._ledger.offline(self.name)
        if self._ping_timer is not None:
            self._ping_timer.cancel()
        if not self.profile.persistent:
            self._in_flight.clear()
            self._outbox.clear()

    def _connect_packet(self, persistent: bool, will: Message | None) -> bytes:
        flags, payload = 0 if persistent else 0x02, mqtt_text(self.name)
        if will is not None:
            flags |= 0x0C | will.retain << 5  # a will with QoS 1
            payload += self._properties() + mqtt_text(will.topic) + len(will.payload).to_bytes(2) + will.payload
        if self._credentials is not None:
            flags |= 0xC0
            payload += b"".join(map(mqtt_text, self._credentials))
        header = mqtt_text("MQTT") + bytes([self.profile.version, flags]) + KEEP_ALIVE_S.to_bytes(2)
        return mqtt_packet(CONNECT, header + self._properties(SESSION_EXPIRY if persistent else b"") + payload)

    def _properties(self, encoded: bytes = b"") -> bytes:
        return bytes([len(encoded)]) + encoded if self.profile.version == 5 else b""

    def _after_properties(self, body: bytes, at: int) -> bytes:
        return body[_span(body, at)[1] if self.profile.version == 5 else at :]

    def _transmit(self, message: Message, packet_id: bytes, flags: int = 0) -> None:
        body = mqtt_text(message.topic) + packet_id + self._properties() + message.payload
        self._write(mqtt_packet(PUBLISH | flags | self.profile.qos << 1 | message.retain, body))

    def _write(self, data: bytes) -> None:
        if self.transport is not None and not self.transport.is_closing():
            self.transport.write(data)

    def _cut(self, data: bytes) -> tuple[list[bytes], bytes]:
        self._has_heard, at = True, 0
        while (span := _span(data, at + 1))[1] <= len(data) and not self._is_leaving:
            self._handle(data[at], data[span[0] : span[1]])
            at = span[1]
        return [], data[at:]

    def _handle(self, first: int, body: bytes) -> None:
        if first & 0xF0 == PUBLISH:
            self._receive(first, body)
        elif first == PUBACK and (entry := self._in_flight.pop(body[:2], None)):
            entry.reply = "refused" if len(body) > 2 and body[2] >= FAILURE else "acknowledged"
            self._record_latency("puback", entry)
            self.send([])
        elif first == CONNACK and body[1] == 0:
            self._ledger.accepted(self.name, bool(body[0]))
            self._is_subscribed &= bool(body[0])
            if self._is_subscribed:  # subscribing again would hide a session that has lost its subscriptions
                self._go_online()
            else:
                self._write(self.subscription(""))
        elif first == SUBACK and max(self._after_properties(body, 2)) < FAILURE:
            self._is_subscribed = True
            self._go_online()
        elif name := {CONNACK: "CONNACK", SUBACK: "SUBACK", DISCONNECT: "DISCONNECT"}.get(first):
            self._fail(f"{name} {body!r}")

    def _receive(self, first: int, body: bytes) -> None:
        at = 2 + int.from_bytes(body[:2])
        topic = body[2:at].decode(errors="replace")
        if first & 0x06:  # QoS 1
            self._write(mqtt_packet(PUBACK, body[at : at + 2]))
            at += 2
        if first & RETAIN and not self.profile.devices:
            return  # the state from before an application's subscription, which may be from an earlier run
        payload = self._after_properties(body, at)
        self._record_latency("delivery", self._ledger.received(self.name, topic, payload, dup=bool(first & DUPLICATE)))
        for device in self.profile.devices:
            if topic == device.COMMANDS.format(device.name):
                self.send(device.respond(payload))

    def _record_latency(self, event: str, entry: Entry | None) -> None:
        if entry is not None and entry.message.taken_s is not None:
            now_s = time.time()
            self._ledger.latencies[event].append((now_s, now_s - entry.message.taken_s))

    def _go_online(self) -> None:
        self._ledger.online(self.name)
        for packet_id, entry in self._in_flight.items():
            entry.transmissions += 1
            self._transmit(entry.message, packet_id, DUPLICATE)
        self.send(list(self.profile.bridge))
        for device in self.profile.devices:
            self.send([self.profile.death(device)] if device in self.dead else device.birth())
        self._ping_timer = asyncio.get_running_loop().call_later(KEEP_ALIVE_S * self._jitter(), self._ping)
        self._answered.set()

    def _ping(self) -> None:
        if not self._has_heard:
            self._fail("no PINGRESP")
            return
        self._has_heard = False
        self._write(mqtt_packet(PINGREQ, b""))
        self._ping_timer = asyncio.get_running_loop().call_later(KEEP_ALIVE_S, self._ping)

    def _fail(self, reason: str) -> None:
        self.last_error = reason
        self.transport.abort()
