"""The benchmark's publishers. Each queues the readings that it cannot send yet, and records their scheduled times."""

import math
from abc import ABC, abstractmethod
from array import array
from collections.abc import Iterator

from bench.devices.clients import DUPLICATE, PUBACK, PUBLISH, mqtt_text
from bench.overload.mqtt.case import LIGHT_DEVICES, READING, no2_of
from bench.overload.mqtt.fleet import PACKET_IDS
from bench.overload.mqtt.network import Client, Network

SUBSCRIBERS = 16
"""Each reading's value is in the range of one of this many subscribers."""


class Source(ABC):
    """A publisher, whose readings are numbered from 0."""

    window = 2
    """The readings that it has in flight at most."""
    queue_max = 100
    """With this many readings waiting to be sent, it skips the next ones."""
    disconnects = 0

    def __init__(self, index: int) -> None:
        self.index = index
        self.due, self.delivered = array("d"), array("d")
        """When each reading was due, and when it first reached its subscriber."""
        self.sent = self.acknowledged = 0
        self.is_flooding = False
        self.interrupted: list[range] = []
        """The readings that were unacknowledged at each disconnect, and may therefore arrive twice."""

    def queue(self, due_s: float = math.nan) -> None:
        """Add a reading. One without a schedule has no latency."""
        self.due.append(due_s)
        self.delivered.append(math.inf)

    def take(self) -> range:
        """Return the readings that are due and fit into the window, and count them as sent."""
        end = self.acknowledged + self.window
        while self.is_flooding and len(self.due) < end:
            self.queue()
        numbers = range(self.sent, min(end, len(self.due)))
        self.sent += len(numbers)
        return numbers

    @abstractmethod
    def connect(self) -> None:
        """Begin to log in."""

    @abstractmethod
    def pump(self) -> None:
        """Send what can be sent."""


class Device(Client, Source):
    """A persistent MQTT 3.1.1 session with QoS 1. A light device starts or ends an alarm with each reading."""

    def __init__(self, network: Network, index: int) -> None:
        Client.__init__(self, network, f"device-{index}")
        Source.__init__(self, index)
        self._topic = mqtt_text(f"devices/{self.name}")

    def login(self) -> bytes:
        return self.connect_packet(0)

    def pump(self) -> None:
        if self.is_online and (numbers := self.take()):
            self.send(b"".join(self._packets(numbers, 0)))

    def _packets(self, numbers: range, flags: int) -> Iterator[bytes]:
        for number in numbers:
            degrees = 31 if self.index < LIGHT_DEVICES and not number % 2 else 21
            reading = READING % (self.index, number, no2_of(self.index, number, SUBSCRIBERS), degrees)
            body = self._topic + (number % PACKET_IDS + 1).to_bytes(2) + reading
            yield bytes([PUBLISH | 2 | flags, len(body)]) + body

    def on_data(self, data: bytes) -> None:
        super().on_data(data)
        self.pump()

    def on_packet(self, kind: int, data: bytes, begin: int, end: int) -> None:
        if kind == PUBACK:
            assert data[begin] << 8 | data[begin + 1] == self.acknowledged % PACKET_IDS + 1, "a PUBACK is out of order"
            self.acknowledged += 1

    def on_connected(self, *, has_session: bool) -> None:
        if self.sent > self.acknowledged:
            self.send(b"".join(self._packets(range(self.acknowledged, self.sent), DUPLICATE)))

    def on_disconnected(self) -> None:
        self.interrupted.append(range(self.acknowledged, self.sent))
        super().on_disconnected()
