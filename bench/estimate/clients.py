"""The publishers and subscribers.

The SDK's clients are written with its frames, because the real ones need more CPU time than the broker does.
"""

import random
from collections.abc import Iterator, Sequence

from bench.devices.clients import PUBACK, PUBLISH, mqtt_packet, mqtt_text
from bench.estimate.loads import Load
from bench.overload.mqtt.fleet import PACKET_IDS
from bench.overload.mqtt.network import CLEAN, Client, Network
from cluster.wire import frames
from cluster.wire.codec import FrameReader, decode_server_frame, encode_frame

WINDOW = 2
"""The messages or batches that a publisher has in flight at most. With one, the worker would wait for the generator."""
RECEIVE_WINDOW = 65_536
SUBSCRIBE_WINDOW = 500
"""The subscriptions that a client requests at a time."""


class Device(Client):
    """An MQTT publisher. With QoS 0, a message counts as acknowledged once it is sent."""

    def __init__(self, network: Network, name: str, load: Load, payloads: Iterator[bytes]) -> None:
        super().__init__(network, name)
        self._load, self._payloads = load, payloads
        self._topic = mqtt_text(f"devices/{name}")
        self._sent = self._unacknowledged = 0

    @property
    def may_publish(self) -> bool:
        return self._unacknowledged < WINDOW

    def login(self) -> bytes:
        return self.connect_packet(0 if self._load.is_persistent else CLEAN)

    def publish(self) -> None:
        qos = self._load.qos
        packet_id = (self._sent % PACKET_IDS + 1).to_bytes(2) if qos else b""
        self.send(mqtt_packet(PUBLISH | qos << 1, self._topic + packet_id + next(self._payloads)))
        self._sent += 1
        self._unacknowledged += qos

    def on_packet(self, kind: int, data: bytes, begin: int, end: int) -> None:
        self._unacknowledged -= kind == PUBACK


class SdkClient(Client):
    """A connection to the SDK's port."""

    keep_alive_s = 1 << 20  # the broker sends the pings

    def login(self) -> bytes:
        self._reader = FrameReader(1 << 26)
        instance = random.getrandbits(62)
        return encode_frame(frames.Hello(1, self.name, instance, RECEIVE_WINDOW, folds=True, shared_rules=True))

    def on_data(self, data: bytes) -> None:
        for frame in map(decode_server_frame, self._reader.feed(data)):
            if isinstance(frame, frames.Ping):
                self.send(encode_frame(frames.Pong()))
            elif isinstance(frame, frames.Refused | frames.Bye | frames.Dropped):
                raise RuntimeError(f"{self.name} received {frame}")
            else:
                self.is_online = True
                self.on_frame(frame)

    def on_frame(self, frame: object) -> None:
        """Handle a frame that is no error."""


class Gateway(SdkClient):
    """An SDK publisher. `batches` yields the lengths and the payload of each frame."""

    def __init__(self, network: Network, name: str, load: Load, batches: Iterator[tuple[bytes, bytes]]) -> None:
        super().__init__(network, name)
        self._size, self._batches = load.batch, batches
        self._sent = self._acknowledged = self._credit_upto = 0

    @property
    def may_publish(self) -> bool:
        return self._sent + self._size <= min(self._credit_upto, self._acknowledged + WINDOW * self._size)

    def publish(self) -> None:
        self.send(encode_frame(frames.Publish(self._sent + 1, frames.ACKNOWLEDGE_MATCHED, *next(self._batches))))
        self._sent += self._size

    def on_frame(self, frame: object) -> None:
        if isinstance(frame, frames.Welcome):
            self._credit_upto = frame.publish_window
        elif isinstance(frame, frames.Acknowledged):
            assert not frame.rejected, frame
            self._acknowledged, self._credit_upto = frame.upto, frame.upto + frame.window


class SdkSubscriber(SdkClient):
    """Opens a subscription for each filter, and counts the notifications."""

    def __init__(self, network: Network, name: str, filters: Sequence[str]) -> None:
        super().__init__(network, name)
        self._filters = filters
        self._requested = self._opened = self.count = 0

    @property
    def is_subscribed(self) -> bool:
        return self.is_online and self._opened == len(self._filters)

    def on_frame(self, frame: object) -> None:
        if isinstance(frame, frames.Notify):
            self.count += len(frame.run) // 4
            self.send(encode_frame(frames.Consumed(self.count)))
        self._opened += isinstance(frame, frames.Done)
        if self._opened == self._requested < len(self._filters):
            numbers = range(self._requested, min(self._requested + SUBSCRIBE_WINDOW, len(self._filters)))
            requests = (frames.Subscribe(number + 1, number, self._filters[number], "block") for number in numbers)
            self.send(b"".join(map(encode_frame, requests)))
            self._requested = numbers.stop
