"""A minimal MQTT client for tests, which sends raw packets and waits for replies."""

import asyncio
import contextlib
import ssl
from typing import Any, ClassVar

from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import (
    NO_PROPERTIES,
    BrokenStream,
    ConnackPacket,
    ConnectPacket,
    Packet,
    Properties,
    PublishPacket,
    SubackPacket,
    SubscribePacket,
    TopicRequest,
)
from cluster.mqtt.reader import PacketReader
from cluster.mqtt.reasons import Reason
from tests.support.waiting import deadline


class Device:
    """One MQTT client connection. `came` buffers received packets that the test has not consumed yet."""

    opened: ClassVar[list[Device]] = []

    def __init__(self, version: int = 5) -> None:
        self.version = version
        self.came: list[Packet | BrokenStream] = []
        self.answer = ConnackPacket()
        self._packets = PacketReader(1 << 24, version=version, topic_aliases=1000)

    async def connect(
        self, port: int, client_id: str = "device", tls: ssl.SSLContext | None = None, **fields: Any
    ) -> Device:
        """Connect and log in. The CONNACK is stored in `answer`."""
        self._reader, self._writer = await asyncio.open_connection("127.0.0.1", port, ssl=tls)
        self._loop = asyncio.get_running_loop()
        self.opened.append(self)
        self.send(ConnectPacket(version=self.version, client_id=client_id, **fields))
        self.answer = await self.get(ConnackPacket)
        return self

    def send(self, *packets: Packet) -> None:
        """Send the packets in a single write."""
        self._writer.write(b"".join(encode(packet, self.version) for packet in packets))

    async def get[P](self, kind: type[P]) -> P:
        """Wait for the next packet of this type. Other packets stay buffered in `came`."""
        async with deadline():
            while True:
                for place, packet in enumerate(self.came):
                    if isinstance(packet, kind):
                        del self.came[place]
                        return packet
                data = await self._reader.read(1 << 16)
                assert data, f"the connection has ended before {kind.__name__}: {self.came}"
                self.came += self._packets.feed(data)

    async def subscribe(
        self, *topics: str | TopicRequest, properties: Properties = NO_PROPERTIES
    ) -> tuple[Reason, ...]:
        """Subscribe, with QoS 2 by default, and return the SUBACK reason codes."""
        asked = tuple(one if isinstance(one, TopicRequest) else TopicRequest(one, 2) for one in topics)
        self.send(SubscribePacket(1, asked, properties))
        return (await self.get(SubackPacket)).reasons

    async def message(self) -> tuple[str, bytes]:
        """Return topic and payload of the next publication."""
        packet = await self.get(PublishPacket)
        return packet.topic, packet.payload

    @classmethod
    async def close_all(cls) -> None:
        """Close all open connections at the end of a test."""
        opened = [one for one in cls.opened if one._loop is asyncio.get_running_loop()]  # not an earlier test's
        cls.opened.clear()
        for device in opened:
            device._writer.close()
            with contextlib.suppress(OSError):
                await device._writer.wait_closed()

    def drop(self) -> None:
        """Abort the connection without sending DISCONNECT."""
        self._writer.transport.abort()

    async def ended(self) -> list[Packet | BrokenStream]:
        """Wait until the broker closes the connection, and return the unconsumed packets."""
        async with deadline():
            while data := await self._reader.read(1 << 16):
                self.came += self._packets.feed(data)
        return self.came
