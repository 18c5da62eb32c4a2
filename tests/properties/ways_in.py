"""Sends one random stream of readings to a broker by every way in, which the attribute `way` names."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import time

from actors.uplink.connection import Dialer
from actors.uplink.gateway import running_gateway
from cluster import connect
from cluster.uplink.reading import NoPrivacyRules
from cluster.uplink.settings import BrokerSettings, DownSettings, OutboxSettings
from tests.edge_broker import edge_broker
from tests.unit.links.test_mqtt import publish
from tests.unit.mqtt.device import Device
from tests.waiting import until

TRUCKS = "abc"
MQTT = {"payloads": [{"topic": "batch/#", "split": True}]}
SECTIONS = {"mqtt": MQTT, "output": {"path": "output", "all": True}}
"""The configuration that the receiving broker needs."""
WAYS = ("sdk", "sdk batch", "mqtt", "mqtt batch", "http", "http list", "http batch", "edge", "edge backlog")


def stream_of(seed, count):
    """Return readings of the last hours, some without a time. Every truck ends cool, so that no timer is left."""
    rng, time_s, readings = random.Random(seed), int(time.time()) - 20 * count - 100, []
    for n, truck in enumerate([*rng.choices(TRUCKS, k=count), *TRUCKS]):
        time_s += rng.choice([0.5, 4, 20])
        is_last = n >= count
        reading = {"n": n, "truck": truck, "temp": 2.5 if is_last else rng.choice([3.5, 9.25, 12.5, 20.5])}
        readings.append(reading | ({"time": time_s} if is_last or rng.random() < 0.85 else {}))
    return readings


def batches(rng, readings):
    while readings:
        size = rng.randint(1, 8)
        yield readings[:size]
        readings = readings[size:]


async def send_by_every_way(api, folder, seed, readings):
    """Return when the broker behind `api` has acknowledged the readings of each of WAYS."""
    rng, by_way = random.Random(seed), {way: [one | {"way": way} for one in readings] for way in WAYS}
    async with connect(api.broker.url) as client:
        for one in by_way["sdk"]:
            await client.publish(one)
        for batch in batches(rng, by_way["sdk batch"]):
            await client.publish_many(batch)
    device = await Device().connect(api.broker.mqtt_port, "device")
    for one in by_way["mqtt"]:
        await publish(device, "single", json.dumps(one).encode())
    for batch in batches(rng, by_way["mqtt batch"]):
        await publish(device, "batch/mqtt", json.dumps(batch).encode())
    device.drop()
    for one in by_way["http"]:
        await api.post("publish", one)
    for batch in batches(rng, by_way["http list"]):
        await api.post("publish", batch)
    for batch in batches(rng, by_way["http batch"]):
        await api.post("topics/batch/http", batch)
    await _send_by_edge(api.broker, folder, rng, by_way["edge"], by_way["edge backlog"])


async def _send_by_edge(upstream, folder, rng, live, delayed):
    @contextlib.asynccontextmanager
    async def connected(sent):
        async with running_gateway(
            name="edge",
            directory=folder,
            upstream=BrokerSettings(upstream.url),
            outbox=OutboxSettings(send="all"),
            down=DownSettings(()),
            prefix="",
            home=Dialer.to(BrokerSettings(edge.url)),
            privacy=NoPrivacyRules(),
        ) as gateway:
            await gateway.up.subscribed()
            yield
            await until(lambda: gateway.up.status().sent == sent)

    async with edge_broker(folder / "broker", mqtt=MQTT) as edge:
        device, sent = await Device().connect(edge.mqtt_port, "device"), len(live)
        async with connected(sent):
            for one in live:
                await publish(device, "single", json.dumps(one).encode())
        middle = rng.randrange(1, len(delayed))
        for cut in (delayed[:middle], delayed[middle:]):
            for batch in batches(rng, cut):
                await publish(device, "batch/edge", json.dumps(batch).encode())
                await asyncio.sleep(0.02)  # so that conditions last at the edge, though not on arrival
            sent += len(cut)
            async with connected(sent):
                pass
        device.drop()
