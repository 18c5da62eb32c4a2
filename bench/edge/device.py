"""A minimal MQTT 3.1.1 publisher with QoS 2 and a persistent session.

Paho cannot be used to count duplicates: after a failed reconnect, it publishes released messages again.
"""

import asyncio
import contextlib

from bench.common.servers import LOOPBACK
from bench.devices.clients import CONNECT, PUBLISH, mqtt_packet, mqtt_text

PUBREC, PUBREL, PUBCOMP = 0x50, 0x62, 0x70
QOS_2, DUPLICATE = 4, 8
RETRY_S = 0.2


class ExactlyOnceDevice:
    def __init__(self, name: str) -> None:
        self._name = name
        self._packet_id = 0
        self._pending: dict[bytes, bytes] = {}
        """The packet to send again after a reconnect, by packet identifier and in order."""
        self._writer: asyncio.StreamWriter | None = None

    def publish(self, topic: str, payload: bytes) -> None:
        self._packet_id = self._packet_id % 65_535 + 1
        packet_id = self._packet_id.to_bytes(2)
        body = mqtt_text(topic) + packet_id + payload
        self._pending[packet_id] = mqtt_packet(PUBLISH | QOS_2 | DUPLICATE, body)
        if self._writer is not None and not self._writer.is_closing():
            self._writer.write(mqtt_packet(PUBLISH | QOS_2, body))

    async def run(self, port: int) -> None:
        """Stay connected until cancelled."""
        while True:
            with contextlib.suppress(OSError, asyncio.IncompleteReadError):
                reader, writer = await asyncio.open_connection(LOOPBACK, port)
                with contextlib.closing(writer):
                    await self._converse(reader, writer)
            await asyncio.sleep(RETRY_S)

    async def _converse(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(mqtt_packet(CONNECT, mqtt_text("MQTT") + bytes([4, 0, 0, 0]) + mqtt_text(self._name)))
        if (await reader.readexactly(4))[3]:
            return
        self._writer = writer
        writer.write(b"".join(self._pending.values()))
        while True:
            packet = await reader.readexactly(4)
            if packet[0] == PUBREC:
                self._pending[packet[2:]] = mqtt_packet(PUBREL, packet[2:])
                writer.write(self._pending[packet[2:]])
            elif packet[0] == PUBCOMP:
                self._pending.pop(packet[2:], None)
