"""Figure 9 of the CUPUS crowd sensing paper: what walkers send when subscriptions cover only some of their readings.

The paper's data are not public, so the 16,835 readings are generated. A walker announces its 1 km cell, and moves to
another after 15 % of its readings, which is what the paper's crossing point implies. Kittiwake's walkers are SDK
sources. Mosquitto's walkers publish every reading with QoS 1. A proxy counts the messages and the bytes, without TCP/IP
headers. As in the paper, acknowledgements count as bytes but not as messages. CoAP is given by the paper's formula.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import tempfile
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import msgspec

from actors.edge.broker import single_process_broker
from bench.common.brokers import other_broker
from bench.devices.clients import PersistentClient
from cluster.client import connect
from cluster.client.address import parse_url
from cluster.config import config_from
from cluster.wire import frames

WALKERS, SIDE, MOVING = 20, 10, 0.15
QUANTITIES = {"temperature": (27, 4), "pressure": (1002, 5), "humidity": (52, 12), "co": (0.9, 0.4)}
MESSAGES = [one.__struct_config__.tag for one in (frames.Publish, frames.Advertise, frames.InterestChanged)]
PATIENCE_S = 120

Walk = list[dict[str, Any]]


async def measure(readings: int, coverages: list[int], seed: int) -> list[dict[str, Any]]:
    rng = random.Random(seed)
    walks = [_walk(walker, len(range(walker, readings, WALKERS)), rng) for walker in range(WALKERS)]
    per_cell = Counter(reading["cell"] for walk in walks for reading in walk)
    changes = sum(not step or one["cell"] != walk[step - 1]["cell"] for walk in walks for step, one in enumerate(walk))
    mqtt_bytes, rows = await _mosquitto(walks), []
    for percent in coverages:
        cells: list[str] = []
        wanted = 0
        for cell, count in rng.sample(sorted(per_cell.items()), len(per_cell)):
            if wanted + count / 2 <= readings * percent / 100 or not cells:
                cells.append(cell)
                wanted += count
        counts, is_complete = await _kittiwake(walks, cells)
        rows.append(
            {
                "wanted %": round(100 * wanted / readings),
                "MQTT": readings,
                "Kittiwake": sum(counts[tag] for tag in MESSAGES),
                "CUPUS (formula)": wanted + 2 * changes,
                "CoAP (formula)": wanted + 3 * changes,
                "Mosquitto kB": round(mqtt_bytes / 1000),
                "Kittiwake kB": round(counts["bytes"] / 1000),
                "equal": is_complete,
            }
        )
    return rows


def _walk(walker: int, count: int, rng: random.Random) -> Walk:
    row, column, walk = rng.randrange(SIDE), rng.randrange(SIDE), []
    for step in range(count):
        if rng.random() < MOVING:
            north, east = rng.choice(((0, 1), (1, 0), (0, -1), (-1, 0)))
            row, column = (row + north) % SIDE, (column + east) % SIDE
        reading = {"sensor": walker, "cell": f"33TWL7{column}7{row}", "time": 1_404_463_127 + 60 * step}
        reading["lat"] = round(45.77 + 0.009 * (row + rng.random()), 6)
        reading["lon"] = round(15.92 + 0.013 * (column + rng.random()), 6)
        walk.append(reading | {name: round(rng.gauss(*normal), 2) for name, normal in QUANTITIES.items()})
    return walk


async def _mosquitto(walks: list[Walk]) -> int:
    """Publish every reading as JSON, and return the bytes in both directions."""

    async def publish(walk: Walk, port: int) -> None:
        client, acknowledged = PersistentClient(str(walk[0]["sensor"])), asyncio.Event()
        client.on_acknowledged = acknowledged.set
        await client.connect(port)
        for reading in walk:
            acknowledged.clear()
            client.transport.write(client.publication(json.dumps(reading, separators=(",", ":")).encode(), 0))
            await acknowledged.wait()
        client.transport.close()

    with tempfile.TemporaryDirectory() as folder:
        async with other_broker("mosquitto", folder) as broker, _proxy(broker.port) as (port, streams):
            await asyncio.wait_for(asyncio.gather(*(publish(walk, port) for walk in walks)), PATIENCE_S)
    return sum(map(len, streams))


async def _kittiwake(walks: list[Walk], cells: list[str]) -> tuple[Counter[object], bool]:
    """Return the walkers' bytes and their frames by tag, and whether exactly the wanted readings were delivered."""

    async def publish(walk: Walk, port: int) -> None:
        async with connect(f"127.0.0.1:{port}", client_id=str(walk[0]["sensor"])) as client:
            cell = walk[0]["cell"]
            source = await client.advertise(dict.fromkeys(walk[0], float) | {"sensor": walk[0]["sensor"], "cell": cell})
            for reading in walk:
                if cell != (cell := reading["cell"]):
                    await source.move(cell=cell)
                await source.publish(reading)

    async def receive() -> list[Any]:
        received = []
        while "end" not in (reading := (await anext(subscription)).attributes):
            received.append(reading)
        return sorted(received, key=lambda one: (one["sensor"], one["time"]))

    with tempfile.TemporaryDirectory() as folder:
        ports = {"client_port": {"port": 0}, "mqtt": {"port": 0}, "metrics": {"enabled": False}}
        async with (
            single_process_broker(config_from({"data_directory": folder, **ports})) as broker,
            connect(broker.url) as subscriber,
            _proxy(parse_url(broker.url)[0][1]) as (port, streams),
            asyncio.timeout(PATIENCE_S),
        ):
            subscription = await subscriber.subscribe(f"cell in ({json.dumps(cells)[1:-1]}) or exists end")
            receiving = asyncio.create_task(receive())
            await asyncio.gather(*(publish(walk, port) for walk in walks))
            await subscriber.publish({"end": True})
            is_complete = await receiving == [one for walk in walks for one in walk if one["cell"] in cells]
    counts: Counter[object] = Counter({"bytes": sum(map(len, streams))})
    for stream in streams:
        start = 0
        while start < len(stream):
            end = start + 4 + int.from_bytes(stream[start : start + 4], "little")
            counts[msgspec.msgpack.decode(stream[start + 4 : end])[0]] += 1
            start = end
    return counts, is_complete


@contextlib.asynccontextmanager
async def _proxy(target: int) -> AsyncIterator[tuple[int, list[bytearray]]]:
    """Forward loopback connections to a port. Yield the proxy's port, and the bytes of each direction of each."""
    streams: list[bytearray] = []
    connections: list[asyncio.Future[Any]] = []

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        streams.append(stream := bytearray())
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                stream += data
                writer.write(data)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        onward_reader, onward_writer = await asyncio.open_connection("127.0.0.1", target)
        connections.append(asyncio.gather(copy(reader, onward_writer), copy(onward_reader, writer)))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield server.sockets[0].getsockname()[1], streams
        await asyncio.gather(*connections)
