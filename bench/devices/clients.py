"""Minimal MQTT 3.1.1, NATS and STOMP clients. Full client libraries would use more CPU than the broker under test."""

import asyncio
import struct
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

from cluster.mqtt.fields import write_variable

TOPIC = "devices"
CONNECT, CONNACK, PUBLISH, PUBACK, SUBSCRIBE, SUBACK = 0x10, 0x20, 0x30, 0x40, 0x82, 0x90
DUPLICATE = 0x08


class DeviceClient(asyncio.Protocol, ABC):
    """A connection to a broker, which passes received payloads to the callback `take`."""

    FILTERS = False
    """Whether the broker filters by content. If not, subscribers receive everything."""
    TESTED: tuple[str, float] = "no2", 0
    """The expression that a content filter tests, and by how much its value is below `no2`."""

    def __init__(self, name: str, qos: int = 0, take: Callable[[list[bytes]], None] | None = None) -> None:
        self.name = name
        self.qos = qos
        self.transport: Any = None
        self.unacknowledged = 0
        """The number of publications that await an acknowledgement. Only `PersistentClient` counts them."""
        self.on_acknowledged: Callable[[], None] | None = None
        self._take = take
        self._answered = asyncio.Event()
        self._rest = b""

    async def connect(self, port: int, source: str | None = None) -> None:
        loop, local = asyncio.get_running_loop(), None if source is None else (source, 0)
        self.transport, _ = await loop.create_connection(lambda: self, "127.0.0.1", port, local_addr=local)
        await self.request(self.login())

    async def request(self, data: bytes) -> None:
        """Send a login or a subscription, and wait until the broker has accepted it. Raises TimeoutError."""
        self._answered.clear()
        self.transport.write(data)
        await asyncio.wait_for(self._answered.wait(), 60)

    def data_received(self, data: bytes) -> None:
        payloads, self._rest = self._cut(self._rest + data)
        if payloads and self._take is not None:
            self._take(payloads)

    def value(self, no2: int, values: int) -> int:
        """Return the value that this device publishes, given one that is spread evenly over `range(values)`."""
        return no2

    @abstractmethod
    def login(self) -> bytes:
        """Encode the login request."""

    @abstractmethod
    def subscription(self, condition: str) -> bytes:
        """Encode a subscription to all devices, with a content filter unless `condition` is empty."""

    @abstractmethod
    def publication(self, payload: bytes, no2: int) -> bytes:
        """Encode a publication. `no2` repeats the payload's value for brokers that filter on headers."""

    @abstractmethod
    def _cut(self, data: bytes) -> tuple[list[bytes], bytes]:
        """Parse the broker's messages and wake any waiting request. Return the payloads and the unparsed bytes."""


def mqtt_packet(kind: int, body: bytes) -> bytes:
    size = len(body)
    return (bytes((kind, size)) if size < 128 else bytes([kind]) + write_variable(size)) + body


def mqtt_text(value: str) -> bytes:
    return struct.pack(">H", len(value)) + value.encode()


class MosquittoClient(DeviceClient):
    """MQTT 3.1.1, with a clean session."""

    def login(self) -> bytes:
        self._head = mqtt_text(f"{TOPIC}/{self.name}") + (b"\0\1" if self.qos else b"")
        return mqtt_packet(CONNECT, mqtt_text("MQTT") + bytes([4, 2, 0, 0]) + mqtt_text(self.name))

    def subscription(self, condition: str) -> bytes:
        where = f"where/{condition}/" if condition and self.FILTERS else ""
        return mqtt_packet(SUBSCRIBE, b"\0\1" + mqtt_text(f"{where}{TOPIC}/#") + b"\0")

    def publication(self, payload: bytes, no2: int) -> bytes:
        return mqtt_packet(PUBLISH | self.qos << 1, self._head + payload)

    def _cut(self, data: bytes) -> tuple[list[bytes], bytes]:
        payloads = []
        at, end = 0, len(data)
        while end - at > 2:
            size, begin = data[at + 1], at + 2
            if size & 128:
                size, begin = size & 127 | data[begin] << 7, begin + 1
            if end < begin + size:
                break
            if data[at] == PUBLISH:
                payloads.append(data[begin + 2 + data[begin + 1] : begin + size])
            elif data[at] in (CONNACK, SUBACK) and data[begin + size - 1] == 0:
                self._answered.set()
            at = begin + size
        return payloads, data[at:]


class KittiwakeClient(MosquittoClient):
    """An MQTT 3.1.1 client that puts its content filter in a `where/` topic prefix."""

    FILTERS = True


class ComputingClient(KittiwakeClient):
    """Filters by the difference of two attributes."""

    TESTED = "no2 - temperature", 21.5


class RangeTopicClient(MosquittoClient):
    """An MQTT 3.1.1 client that replaces content filters by topics: one topic level names the range of the value."""

    FILTERS = True
    RANGE = 100
    """The number of values in each range. Subscriber N receives range N."""

    def subscription(self, condition: str) -> bytes:
        return mqtt_packet(SUBSCRIBE, b"\0\1" + mqtt_text(f"{TOPIC}/{self.name.rpartition('-')[2]}/#") + b"\0")

    def publication(self, payload: bytes, no2: int) -> bytes:
        return mqtt_packet(PUBLISH, mqtt_text(f"{TOPIC}/{no2 // self.RANGE}/{self.name}") + payload)


class LoginClient(MosquittoClient):
    """An MQTT 3.1.1 client whose name is also its user name and its secret."""

    def login(self) -> bytes:
        super().login()
        return mqtt_packet(CONNECT, mqtt_text("MQTT") + bytes([4, 0xC2, 0, 0]) + 3 * mqtt_text(self.name))


class PersistentClient(DeviceClient):
    """MQTT 3.1.1 with a persistent session, which publishes and subscribes with QoS 1."""

    def login(self) -> bytes:
        self._topic, self._packet_id = mqtt_text(f"{TOPIC}/{self.name}"), 0
        return mqtt_packet(CONNECT, mqtt_text("MQTT") + bytes([4, 0, 0, 0]) + mqtt_text(self.name))

    def subscription(self, condition: str) -> bytes:
        return mqtt_packet(SUBSCRIBE, b"\0\1" + mqtt_text(f"{TOPIC}/#") + b"\1")

    def publication(self, payload: bytes, no2: int) -> bytes:
        self.unacknowledged += 1
        self._packet_id = self._packet_id % 65_535 + 1
        return mqtt_packet(PUBLISH | 2, self._topic + self._packet_id.to_bytes(2) + payload)

    def _cut(self, data: bytes) -> tuple[list[bytes], bytes]:
        """Parse the broker's packets, and acknowledge each QoS 1 PUBLISH.

        Packets must be at most 127 bytes long. A PUBLISH with another QoS is ignored.
        """
        payloads, replies = [], []
        at = 0
        while at + 2 <= len(data) and (end := at + 2 + data[at + 1]) <= len(data):
            if data[at] & ~DUPLICATE == PUBLISH | 2:
                begin = at + 6 + data[at + 3]
                replies.append(mqtt_packet(PUBACK, data[begin - 2 : begin]))
                payloads.append(data[begin:end])
            elif data[at] == PUBACK:
                self.unacknowledged -= 1
                if self.on_acknowledged is not None:
                    self.on_acknowledged()
            elif (data[at], data[end - 1]) in ((CONNACK, 0), (SUBACK, 1)):
                self._answered.set()
            at = end
        if replies:
            self.transport.write(b"".join(replies))
        return payloads, data[at:]


class PrefixClient(PersistentClient):
    """A persistent session with one of PREFIXES topic prefixes. Device N publishes to subscriber N modulo PREFIXES.

    A device publishes only values in its subscriber's range, so that a misrouted message is detected.
    """

    FILTERS = True
    PREFIXES = 16

    def login(self) -> bytes:
        packet = super().login()
        self._prefix = int(self.name.rpartition("-")[2]) % self.PREFIXES
        self._topic = mqtt_text(f"{TOPIC}/{self._prefix}/{self.name}")
        return packet

    def value(self, no2: int, values: int) -> int:
        return (self._prefix * values + no2) // self.PREFIXES

    def subscription(self, condition: str) -> bytes:
        return mqtt_packet(SUBSCRIBE, b"\0\1" + mqtt_text(f"{TOPIC}/{self._prefix}/#") + b"\1")


class NatsClient(DeviceClient):
    """A core NATS client. Each request is followed by a PING, whose PONG confirms the request."""

    def login(self) -> bytes:
        return b'CONNECT {"verbose": false}\r\nPING\r\n'

    def subscription(self, condition: str) -> bytes:
        return f"SUB {TOPIC}.> 1\r\nPING\r\n".encode()

    def publication(self, payload: bytes, no2: int) -> bytes:
        return f"PUB {TOPIC}.{self.name} {len(payload)}\r\n".encode() + payload + b"\r\n"

    def _cut(self, data: bytes) -> tuple[list[bytes], bytes]:
        *lines, rest = data.split(b"\r\n")
        if b"PONG" in lines:
            self._answered.set()
        if b"PING" in lines:
            self.transport.write(b"PONG\r\n")
        return [line for line in lines if line.startswith(b"{")], rest


class ActiveMqClient(DeviceClient):
    """A STOMP client that filters with selectors. Selectors see only headers, so the value is repeated in a header."""

    FILTERS = True

    def login(self) -> bytes:
        return b"CONNECT\n\n\0"

    def subscription(self, condition: str) -> bytes:
        selector = f"selector:{condition}\n" if condition else ""
        return f"SUBSCRIBE\ndestination:/topic/{TOPIC}\n{selector}receipt:1\n\n\0".encode()

    def publication(self, payload: bytes, no2: int) -> bytes:
        return f"SEND\ndestination:/topic/{TOPIC}\nno2:{no2}\n\n".encode() + payload + b"\0"

    def _cut(self, data: bytes) -> tuple[list[bytes], bytes]:
        *frames, rest = data.split(b"\0")
        payloads = []
        for frame in frames:
            head, _, body = frame.lstrip().partition(b"\n\n")
            if head.startswith(b"MESSAGE"):
                payloads.append(body)
            elif head.startswith((b"CONNECTED", b"RECEIPT")):
                self._answered.set()
        return payloads, rest


class ActiveMqComputingClient(ActiveMqClient):
    """Tests the difference of two JMS headers. Other STOMP headers are strings, which selectors cannot subtract."""

    TESTED = "JMSXGroupSeq - JMSPriority", 4

    def publication(self, payload: bytes, no2: int) -> bytes:
        return f"SEND\ndestination:/topic/{TOPIC}\nJMSXGroupSeq:{no2}\npriority:4\n\n".encode() + payload + b"\0"
