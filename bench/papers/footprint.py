"""The bytes that Madrid's stations exchange by MQTT, CoAP and Kittiwake, after figure 9 of the CUPUS sensing paper.

Each reading is sent alone, as the same MessagePack map, and is acknowledged. A proxy counts the bytes in both
directions, without the headers of TCP, UDP and IP. The protocols differ in what a station knows of the subscriber:

    MQTT       nothing, so it publishes every reading to Mosquitto, with QoS 1
    CoAP       which of its sensors are observed
    Kittiwake  the filter, because the station is a source with `detail`
"""

import asyncio
import tempfile
from collections import defaultdict
from collections.abc import Iterable
from typing import Any

import msgspec

from actors.broker.edge.broker import single_process_broker
from bench.common.brokers import other_broker
from bench.common.servers import LOOPBACK
from bench.devices.clients import PersistentClient
from bench.edge.sites import Line
from bench.papers import coap
from bench.papers.edge_share import PORTS
from bench.papers.measuring import Reading
from cluster.client import connect
from cluster.client.address import parse_url
from cluster.config import config_from
from cluster.language import parse

WANTED = {"exists quantity": None, "exists no2": "no2", "no2 > 40": "no2", "no2 > 100": "no2"}
"""The subscriber's filters, each with the quantity that a CoAP client must observe for it, or None for all."""
WAIT_LIMIT_S = 500

Stations = dict[int, list[Reading]]


async def measure(source: Iterable[Reading]) -> list[dict[str, Any]]:
    readings, rows = list(source), []
    stations: Stations = defaultdict(list)
    for one in readings:
        stations[one["station_id"]].append(one)
    async with asyncio.timeout(WAIT_LIMIT_S):
        mqtt_bytes = await _mosquitto(stations)
        observed = {name: [one for one in readings if name in (None, one["quantity"])] for name in WANTED.values()}
        by_coap = {name: await coap.observe(some) for name, some in observed.items()}
        for filter, name in WANTED.items():
            matches = parse(filter).matches
            wanted = [one for own in stations.values() for one in own if matches(one)]
            kittiwake_bytes, delivered = await _kittiwake(stations, filter, len(wanted))
            coap_bytes, received = by_coap[name]
            rows.append(
                {
                    "filter": filter,
                    "readings": len(readings),
                    "wanted": len(wanted),
                    "payload bytes": sum(len(msgspec.msgpack.encode(one)) for one in wanted),
                    "MQTT bytes": mqtt_bytes,
                    "CoAP bytes": coap_bytes,
                    "Kittiwake bytes": kittiwake_bytes,
                    "equal": delivered == wanted and received == observed[name],
                }
            )
    return rows


async def _mosquitto(stations: Stations) -> int:
    """Publish every reading, and return the bytes."""

    async def publish(station: int, port: int) -> None:
        client, acknowledged = PersistentClient(str(station)), asyncio.Event()
        client.on_acknowledged = acknowledged.set
        await client.connect(port)
        for reading in stations[station]:
            acknowledged.clear()
            client.transport.write(client.publication(msgspec.msgpack.encode(reading), 0))
            await acknowledged.wait()
        client.transport.close()

    with tempfile.TemporaryDirectory() as folder:
        async with other_broker("mosquitto", folder) as broker, Line(broker.port, 0).listening() as line:
            await asyncio.gather(*(publish(station, line.port) for station in stations))
    return line.bytes


async def _kittiwake(stations: Stations, filter: str, count: int) -> tuple[int, list[Reading]]:
    """Offer every reading to its station's source. Return the bytes, and `count` notifications sorted by station."""

    async def publish(station: int, port: int) -> None:
        async with connect(f"{LOOPBACK}:{port}", client_id=str(station)) as client:
            source = await client.advertise(station_id=station, others=True, detail=True)
            for reading in stations[station]:
                await source.publish(reading)

    async def receive() -> list[Reading]:
        received = [dict((await anext(subscription)).attributes) for _ in range(count)]
        return [one for station in stations for one in received if one["station_id"] == station]

    with tempfile.TemporaryDirectory() as folder:
        async with (
            single_process_broker(config_from({"data_directory": folder, **PORTS})) as broker,
            connect(broker.url) as subscriber,
            Line(parse_url(broker.url)[0][1], 0).listening() as line,
        ):
            subscription = await subscriber.subscribe(filter)
            receiving = asyncio.create_task(receive())
            await asyncio.gather(*(publish(station, line.port) for station in stations))
            return line.bytes, await receiving
