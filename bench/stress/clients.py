"""Publishers and persistent subscribers with QoS 1, which run in the benchmark's own process and keep a ledger.

A payload is a reading of `bench.overload`, or a *file*: a reading that is made binary and padded with random bytes.
Subscribers compare a file with the original as it arrives, because thousands of partial copies would not fit in memory.
"""

import random
import time
from collections import Counter, deque
from collections.abc import Iterable, Sequence

from bench.devices.clients import PUBACK, PUBLISH, SUBACK, mqtt_packet, mqtt_text
from bench.overload.mqtt.case import DEVICE_AT, NUMBER_AT, READING
from bench.overload.mqtt.fleet import PACKET_IDS, PARALLEL_LOGINS
from bench.overload.mqtt.ledger import NUMBER_BITS, Received, Sent, audit
from bench.overload.mqtt.network import DISCONNECT, RECONNECT_S, Address, Client, Network
from bench.overload.mqtt.subscribers import Subscriber

READING_BYTES = len(READING % (0, 0, 0, 21))
PADDING = random.Random(1).randbytes(3_000_000)
HEAD_BYTES = 1000
"""This much of a PUBLISH includes its topic, its properties and the reading."""


def payload_of(source: int, number: int, size: int) -> bytes:
    reading = READING % (source, number, 0, 21)
    return reading if size == READING_BYTES else b"\xff" + reading[1:] + PADDING[READING_BYTES:size]


class Crowd(Network):
    """All clients of a run. They log in PARALLEL_LOGINS at a time, also after a disconnect."""

    def __init__(self, address: Address) -> None:
        super().__init__(address)
        self.publishers: list[Publisher] = []
        self.subscribed = self.delivered = self.disconnects = 0
        self.progressed_at = self.now
        """When a subscription or a publication was last acknowledged, or a part of a message arrived."""
        self._waiting: deque[Client] = deque()
        self._logging_in: set[Client] = set()

    def log_in(self, clients: Iterable[Client]) -> None:
        self._waiting.extend(clients)
        while self._waiting and len(self._logging_in) < PARALLEL_LOGINS:
            self._logging_in.add(client := self._waiting.popleft())
            client.connect()

    def on_login_ended(self, client: Client) -> None:
        self._logging_in.discard(client)
        # Not at once: a new socket could get the descriptor of one that was closed in this turn, and its events.
        self.later(0, lambda: self.log_in(()))

    def on_connection_lost(self, client: Client) -> None:
        self.disconnects += client not in self._logging_in
        self.on_login_ended(client)

    def close(self) -> None:
        for client in list(self.clients.values()):
            client.close()
        self.epoll.close()


class Publisher(Client):
    """A clean MQTT 3.1.1 session. It does not reconnect once it has published."""

    send_buffer_bytes = 1 << 16

    def __init__(self, crowd: Crowd) -> None:
        self.crowd, self.index = crowd, len(crowd.publishers)
        super().__init__(crowd, f"publisher-{self.index}")
        crowd.publishers.append(self)
        self.sizes: list[int] = []
        """The payload size of each message."""
        self.acknowledged = 0
        self.acknowledged_at = 0.0

    @property
    def is_settled(self) -> bool:
        return self.acknowledged == len(self.sizes)

    @property
    def ledger(self) -> Sent:
        return Sent(1, len(self.sizes), self.acknowledged)

    def encode(self, topic: str, size: int = READING_BYTES) -> bytes:
        """Return the next PUBLISH, which counts as sent."""
        number = len(self.sizes)
        self.sizes.append(size)
        packet_id = (number % PACKET_IDS + 1).to_bytes(2)
        return mqtt_packet(PUBLISH | 2, mqtt_text(topic) + packet_id + payload_of(self.index, number, size))

    def publish(self, topic: str, size: int = READING_BYTES, count: int = 1) -> None:
        self.send(b"".join(self.encode(topic, size) for _ in range(count)))

    def on_connected(self, *, has_session: bool) -> None:
        self.crowd.on_login_ended(self)

    def on_packet(self, kind: int, data: bytes, begin: int, end: int) -> None:
        if kind == PUBACK:
            self.acknowledged += 1
            self.acknowledged_at = self.crowd.progressed_at = time.monotonic()

    def on_disconnected(self) -> None:
        self.crowd.on_connection_lost(self)
        if not self.sizes:
            self.crowd.later(RECONNECT_S, lambda: self.crowd.log_in([self]))


class Receiver(Subscriber):
    """A persistent MQTT 5 session, which records a message only when its last byte has arrived."""

    def __init__(self, crowd: Crowd, name: str, topics: str, window: int = 1000) -> None:
        super().__init__(crowd, name, topics, window)
        self.crowd = crowd
        self.leaves_after: int | None = None
        """It disconnects once it has subscribed and has this many messages. With None, it stays."""
        self.keys: list[int] = []
        self.corrupt = 0
        self.completed_at = 0.0
        """When the last message had arrived whole."""
        self._may_repeat = 0  # how many of the first keys arrived before a connection was lost
        self._key = self._position = self._size = 0  # of the message that is arriving
        self._held_acks = b""

    @property
    def ledger(self) -> Received:
        return Received(self.keys, self.keys[: self._may_repeat])

    def on_connected(self, *, has_session: bool) -> None:
        self.crowd.on_login_ended(self)
        super().on_connected(has_session=has_session)

    def on_disconnected(self) -> None:
        self._may_repeat, self._position, self._held_acks = len(self.keys), self._size, b""
        self.crowd.on_connection_lost(self)
        self.crowd.later(RECONNECT_S, lambda: self.crowd.log_in([self]))

    def on_data(self, data: bytes) -> None:
        if missing := self._size - self._position:
            self._compare(data[:missing])
            data = data[missing:]
            self.acknowledge(b"")
        super().on_data(data)
        if self.is_subscribed and self.leaves_after is not None and len(self.keys) >= self.leaves_after:
            self.send(bytes([DISCONNECT, 0]))
            self.close()

    def acknowledge(self, packets: bytes) -> None:
        self._held_acks += packets
        if self._held_acks and self._position == self._size:
            self.send(self._held_acks)
            self._held_acks = b""

    def take_incomplete(self, kind: int, data: bytes, begin: int, end: int) -> bool:
        if has_head := kind & 0xF0 == PUBLISH and len(data) - begin >= HEAD_BYTES:
            self.on_packet(kind, data, begin, end)
        return has_head

    def on_packet(self, kind: int, data: bytes, begin: int, end: int) -> None:
        if kind == SUBACK and not self.is_subscribed:
            self.crowd.subscribed += 1
            self.crowd.progressed_at = self.crowd.now
        super().on_packet(kind, data, begin, end)

    def on_message(self, kind: int, data: bytes, begin: int, end: int) -> None:
        source = int(data[begin + DEVICE_AT : begin + DEVICE_AT + 5])
        number = int(data[begin + NUMBER_AT : begin + NUMBER_AT + 7])
        self._key, self._position, self._size = source << NUMBER_BITS | number, READING_BYTES, end - begin
        self.corrupt += self._size != self.crowd.publishers[source].sizes[number]
        self._compare(data[begin + READING_BYTES : end])

    def _compare(self, padding: bytes) -> None:
        self.corrupt += not PADDING.startswith(padding, self._position)
        self._position += len(padding)
        self.crowd.progressed_at = self.crowd.now
        if self._position == self._size:
            self.crowd.delivered += not (self._may_repeat and self._key in self.keys)
            self.keys.append(self._key)
            self.completed_at = self.crowd.now


def audit_each(publishers: Sequence[Publisher], receivers: Iterable[Receiver]) -> Counter[str]:
    """Return the sum of the receivers' audits. Each is owed every message of the crowd's first publishers."""
    sent, total = [one.ledger for one in publishers], Counter[str]()
    for receiver in receivers:
        total.update(audit(sent, [receiver.ledger], is_shared=True) | {"corrupt": receiver.corrupt})
    return total
