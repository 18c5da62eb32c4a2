"""The rows of the fault table for an uplink and for a link to an MQTT broker. The destinations are stand-ins."""

import asyncio
import contextlib
import json
from functools import partial

import msgspec
import pytest

from actors.broker.edge.control import uplink_flow
from actors.broker.uplink import connection
from actors.broker.uplink.running import running_uplink
from cluster import connect
from cluster.links import mqtt_ends
from cluster.links.directions import Link, LinkOptions
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import ConnackPacket, ConnectPacket, PingrespPacket, PubackPacket, PublishPacket
from cluster.mqtt.reader import PacketReader
from cluster.mqtt.reasons import Reason
from cluster.uplink import attempts
from cluster.uplink.destination import BLANK, PublishingDestination
from cluster.uplink.forms import Route, gateway_stamp
from cluster.uplink.reading import NoPrivacyRules
from cluster.uplink.settings import BrokerSettings, OutboxSettings
from cluster.uplink.source import SubscribingSource
from cluster.uplink.store import decode_entry
from cluster.wire import columns, frames
from cluster.wire.codec import FrameReader, decode_client_frame, encode_frame
from tests.faults.destination_table import FAULTS, Row, check_cell
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation


async def react(script, numbers):
    """Return whether the readings are accepted. Raises ConnectionError to close the connection."""
    reaction = script.receive(numbers)
    await asyncio.sleep({"slow": 0.01, "hang": 3600}.get(reaction, 0))
    if reaction in ("down", "break", "forget"):
        raise ConnectionError
    return reaction != "refuse"


async def kittiwake_broker(script, reader, writer):
    """Like a real one, it refuses single readings, and discards those that it has already."""
    stream, heartbeat_ms = FrameReader(1 << 20), 200 if script.fault == "hanging" else 10_000
    while data := await reader.read(1 << 16):
        for frame in map(decode_client_frame, stream.feed(data)):
            if isinstance(frame, frames.Hello):
                writer.write(encode_frame(frames.Welcome(1, 1, heartbeat_ms, 100, 1 << 20, 1 << 20, 256, 65_536, 9)))
            elif isinstance(frame, frames.Publish):
                payloads = columns.cut(frame.payload, columns.unpack(columns.UINT32, frame.lengths))
                for sequence, payload in enumerate(payloads, frame.first_sequence):
                    n = None if payload == BLANK else msgspec.msgpack.decode(payload)["n"]
                    is_accepted = n is not None and (n in script.stored or await react(script, [n]))
                    rejected = [] if is_accepted else [(sequence, "no")]
                    writer.write(encode_frame(frames.Acknowledged(sequence, 100, 1 << 20, rejected)))


async def mqtt_broker(script, reader, writer):
    stream = PacketReader(1 << 20)
    while data := await reader.read(1 << 16):
        for packet in stream.feed(data):
            answer = ConnackPacket(True, Reason.SUCCESS) if isinstance(packet, ConnectPacket) else PingrespPacket()
            if isinstance(packet, PublishPacket):
                is_accepted = await react(script, [json.loads(packet.payload)["n"]])
                answer = PubackPacket(packet.packet_id, Reason.SUCCESS if is_accepted else Reason.NOT_AUTHORIZED)
            writer.write(encode(answer, 5))


@contextlib.asynccontextmanager
async def open_row(directory, kind, script):
    tasks = []

    async def serve(reader, writer):
        tasks.append(asyncio.current_task())
        with contextlib.closing(writer), contextlib.suppress(ConnectionError, asyncio.CancelledError):
            if not script.is_down:
                await (mqtt_broker if kind == "link" else kittiwake_broker)(script, reader, writer)

    if kind == "link":
        source, destination, route, _ = Link("home", "other", LinkOptions()).to_mqtt()
    else:
        destination = PublishingDestination("house", compress=False, asks_interest=False)  # the fake knows neither
        source, route = SubscribingSource("up"), Route(stamp=gateway_stamp)
    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server, edge_broker(directory) as home:
        url = f"kittiwake://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        started = running_uplink(
            directory / "outbox.db",
            OutboxSettings(send="all", bytes=100 * script.queue_limit),
            route,
            source=source,
            source_dialer=connection.Dialer.to(BrokerSettings(home.url)),
            destination=destination,
            destination_dialer=connection.Dialer.to(BrokerSettings(url)),
            privacy=NoPrivacyRules(),
        )
        async with started as uplink, connect(home.url) as sensor:
            await uplink.subscribed()
            store = uplink._machine._outbox.store
            yield Row(
                lambda numbers: sensor.publish_many([{"n": n} for n in numbers]),
                lambda: script.stored,
                lambda: [decode_entry(one).reading.attributes["n"] for one, _ in store.refused()],
                lambda: sum(uplink.status().dropped.values()),
                lambda: uplink_flow(kind, "up", uplink.status()),
                is_exactly_once=kind == "uplink",
            )
        for task in tasks:
            task.cancel()


@pytest.mark.slow(after=4)
@pytest.mark.full
@pytest.mark.parametrize("fault", [pytest.param(one, marks=[pytest.mark.slow] * (one == "hanging")) for one in FAULTS])
@pytest.mark.parametrize("kind", ["uplink", "link"])
@conversation
async def test_no_reading_is_lost_unnoticed(tmp_path, monkeypatch, kind, fault):
    for module in (connection, attempts):
        monkeypatch.setattr(module, "RETRY_S", (0.005, 0.02))
    monkeypatch.setattr(attempts, "IDLE_US", 0)
    monkeypatch.setattr(mqtt_ends, "KEEP_ALIVE_S", 1 if fault == "hanging" else 20)
    await check_cell(partial(open_row, tmp_path, kind), fault)
