"""A light MQTT 3.1.1 client, and a fleet of them with a subscriber that checks what arrives."""

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from itertools import batched
from typing import cast

from websockets.asyncio.client import ClientConnection
from websockets.asyncio.client import connect as connect_websocket
from websockets.typing import Subprotocol

from bench.common.servers import LOOPBACK
from bench.wide.case import Trial, WrongResultError, expect
from bench.wide.inputs import PLAIN, Format, Reading
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import (
    ConnectPacket,
    Packet,
    PublishPacket,
    PubrecPacket,
    PubrelPacket,
    SubackPacket,
    SubscribePacket,
    TopicRequest,
    Will,
)
from cluster.mqtt.reader import PacketReader

VERSION = 4
DISCONNECT = b"\xe0\0"
DEVICES = 200
CONNECTING_AT_ONCE = 50
ARRIVAL_LIMIT_S = 30.0
PROBE_S = 0.1


def encoded(packets: Iterable[Packet]) -> list[bytes]:
    return [encode(packet, VERSION) for packet in packets]


def subscribing(topic_filters: Iterable[str], packet_id: int = 1) -> SubscribePacket:
    return SubscribePacket(packet_id, tuple(map(TopicRequest, topic_filters)))


class MqttClient(asyncio.Protocol):
    """A clean session that subscribes with QoS 0. Only one task at a time may wait for it."""

    def __init__(self) -> None:
        self.messages: list[PublishPacket] = []
        self.arrivals_s: list[float] = []
        self._packets = PacketReader(1 << 24, version=VERSION)
        self._awaited_replies = 0
        self._failure = ""
        self._changed = asyncio.Event()
        self._transport: asyncio.Transport | None = None
        self._write: Callable[[bytes], None]

    async def connect(self, port: int, name: str, will: Will | None = None) -> None:
        await asyncio.get_running_loop().create_connection(lambda: self, LOOPBACK, port)
        await self._log_in(name, will)

    async def connect_by_websocket(self, trial: Trial, name: str) -> None:
        url, outgoing = f"ws://{LOOPBACK}:{trial.server.mqtt_port}/mqtt", asyncio.Queue[bytes]()

        async def send(websocket: ClientConnection) -> None:
            while True:
                await websocket.send(await outgoing.get())

        async def receive(websocket: ClientConnection) -> None:
            async for data in websocket:
                self.data_received(cast(bytes, data))

        connecting = connect_websocket(url, subprotocols=[Subprotocol("mqtt")], compression=None, proxy=None)
        websocket = await trial.enter(connecting)
        for pump in (send, receive):
            trial.cleanup.callback(asyncio.create_task(pump(websocket)).cancel)
        self._write = outgoing.put_nowait
        await self._log_in(name)

    async def _log_in(self, name: str, will: Will | None = None) -> None:
        await self.request(*encoded([ConnectPacket(version=VERSION, client_id=name, will=will)]))

    def close(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(DISCONNECT)
            self._transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._write = self._transport.write

    def connection_lost(self, exc: Exception | None) -> None:
        self._failure = "the broker has closed the connection"
        self._changed.set()

    def data_received(self, data: bytes) -> None:
        now_s = time.monotonic()
        for packet in self._packets.feed(data):
            match packet:
                case PublishPacket():
                    self.messages.append(packet)
                    self.arrivals_s.append(now_s)
                case PubrecPacket():
                    self._write(encode(PubrelPacket(packet.packet_id), VERSION))
                case SubackPacket() if any(packet.reasons):
                    self._failure = "the broker has refused a subscription"
                case _:
                    self._awaited_replies -= 1
        self._changed.set()

    async def _change(self) -> None:
        if self._failure:
            raise WrongResultError(self._failure)
        self._changed.clear()
        await self._changed.wait()

    def send(self, *packets: bytes) -> None:
        """Send encoded packets that each get a reply, without waiting for it."""
        self._awaited_replies += len(packets)
        self._write(b"".join(packets))

    async def request(self, *packets: bytes) -> None:
        """Send encoded packets, and wait for the replies to all that were sent."""
        self.send(*packets)
        while self._awaited_replies:
            await self._change()

    async def subscribe(self, *topic_filters: str) -> None:
        await self.request(*encoded([subscribing(topic_filters)]))

    async def wait_for(self, count: int) -> None:
        """Wait until `messages` has this many."""
        try:
            async with asyncio.timeout(ARRIVAL_LIMIT_S):
                while len(self.messages) < count:
                    await self._change()
        except TimeoutError:
            raise WrongResultError(f"only {len(self.messages)} of {count} messages have arrived") from None

    def take(self) -> list[PublishPacket]:
        messages, self.messages, self.arrivals_s = self.messages, [], []
        return messages


async def connected(trial: Trial, count: int, *, port: int = 0, by_websocket: bool = False) -> list[MqttClient]:
    """Connect clients until the trial ends."""

    async def connect(client: MqttClient) -> None:
        name = f"client-{trial.rng.getrandbits(48):x}"
        trial.cleanup.callback(client.close)
        if by_websocket:
            await client.connect_by_websocket(trial, name)
        else:
            await client.connect(port or trial.server.mqtt_port, name)

    clients = [MqttClient() for _ in range(count)]
    for batch in batched(clients, CONNECTING_AT_ONCE):
        await asyncio.gather(*map(connect, batch))
    return clients


def messages_of(
    readings: Iterable[Reading], form: Format = PLAIN, *, qos: int = 1, retain: bool = False
) -> list[PublishPacket]:
    return [
        PublishPacket(form.topic.format(one["station"]), form.encode(one), qos, retain, packet_id=n % 65_535 + 1)
        for n, one in enumerate(readings)
    ]


def topic_filter(form: Format = PLAIN) -> str:
    """Return a subscription to all stations, which also tests the decoded payload if the format has a filter."""
    where = f"where/{form.decoded}/" if form.decoded else ""
    return where + form.topic.format("+")


def _published(message: PublishPacket) -> tuple[str, bytes]:
    """Return the topic and the payload. A content filter's subscriber gets the topic behind its `where/` prefix."""
    topic = message.topic.split("/", 2)[2] if message.topic.startswith("where/") else message.topic
    return topic, message.payload


def expect_messages(found: Iterable[PublishPacket], sent: Iterable[PublishPacket]) -> None:
    """Check that these messages have arrived once, unchanged, and in order for each topic."""

    def by_topic(messages: Iterable[PublishPacket]) -> list[tuple[str, bytes]]:
        return sorted(map(_published, messages), key=lambda one: one[0])

    expect("messages", by_topic(found), by_topic(sent))


type Assigned = tuple[MqttClient, PublishPacket, bytes]
"""A message with its device and its encoding."""


class Fleet:
    """Devices that send messages, of which each topic belongs to one device, and a subscriber that receives them."""

    def __init__(self, trial: Trial, devices: list[MqttClient], subscriber: MqttClient) -> None:
        self._trial = trial
        self._devices = devices
        self._subscriber = subscriber
        self._sent_s: dict[tuple[str, bytes], float] = {}
        self._sent: list[PublishPacket] = []

    @classmethod
    async def connect(
        cls, trial: Trial, devices: int = DEVICES, form: Format = PLAIN, *, by_websocket: bool = False
    ) -> Fleet:
        server = trial.server
        (subscriber,) = await connected(trial, 1, port=server.upstream_port)
        await subscriber.subscribe(topic_filter(form))
        fleet = cls(trial, await connected(trial, devices, by_websocket=by_websocket), subscriber)
        if server.upstream_port:
            await fleet._wait_for_interest()
        return fleet

    async def _wait_for_interest(self) -> None:
        """Send probes until the newest has arrived, because a gateway discards what it does not know to be wanted."""
        probes = 0
        while True:
            probes += 1
            (probe,) = messages_of([{"station": "probe", "no2": probes}])
            await self._devices[0].request(*encoded([probe]))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(PROBE_S * probes):
                    while probe.payload not in (one.payload for one in self._subscriber.take()):
                        await self._subscriber.wait_for(1)
                return

    async def skip(self, count: int) -> None:
        """Discard this many messages that the subscriber receives from other clients."""
        await self._subscriber.wait_for(count)
        self._subscriber.take()

    def assigned(self, messages: Sequence[PublishPacket]) -> list[Assigned]:
        """Prepare messages for sending, which is then cheap while it is measured."""
        topics = dict.fromkeys(one.topic for one in messages)
        owners = {topic: self._devices[place % len(self._devices)] for place, topic in enumerate(topics)}
        return [(owners[one.topic], one, data) for one, data in zip(messages, encoded(messages), strict=True)]

    def _record(self, message: PublishPacket) -> None:
        self._sent.append(message)
        self._sent_s[message.topic, message.payload] = time.monotonic()

    async def send(self, assigned: Iterable[Assigned]) -> None:
        """Let each device send one message at a time, and wait until all have arrived. A lone device waits for each."""

        async def send_own(device: MqttClient) -> None:
            for message, data in by_device[device]:
                self._record(message)
                await device.request(data)
                if len(self._devices) == 1:
                    await self._subscriber.wait_for(len(self._sent))

        by_device: defaultdict[MqttClient, list[tuple[PublishPacket, bytes]]] = defaultdict(list)
        for device, message, data in assigned:
            by_device[device].append((message, data))
        await asyncio.gather(*map(send_own, by_device))
        await self._subscriber.wait_for(len(self._sent))

    async def send_at(self, rate: float, assigned: Iterable[Assigned]) -> None:
        """Send messages at a fixed rate, and wait for the end of the last interval and until all have arrived."""
        due_s = time.monotonic()
        for device, message, data in assigned:
            self._record(message)
            device.send(data)
            due_s += 1 / rate
            await asyncio.sleep(due_s - time.monotonic())
        await asyncio.gather(*(device.request() for device in self._devices))
        await self._subscriber.wait_for(len(self._sent))

    def check(self, unmeasured: int = 0) -> None:
        """Check what the subscriber has received, and record the latencies of all but the first `unmeasured`."""
        messages = self._subscriber.messages
        expect_messages(messages, self._sent)
        arrivals = list(zip(messages, self._subscriber.arrivals_s, strict=True))[unmeasured:]
        self._trial.latencies_s += [at_s - self._sent_s[_published(one)] for one, at_s in arrivals]
