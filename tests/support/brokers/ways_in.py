"""Sends one random stream of readings to a broker by every way in, which the attribute `way` names."""

import asyncio
import contextlib
import json
import random
import time

from actors.broker.uplink.connection import Dialer
from actors.broker.uplink.gateway import running_gateway
from cluster import connect
from cluster.readings.json_lines import JsonLinesFile
from cluster.uplink.reading import NoPrivacyRules
from cluster.uplink.settings import BrokerSettings, DownSettings, OutboxSettings
from tests.support.brokers.edge import edge_broker
from tests.support.brokers.links import linked, publish
from tests.support.mqtt.device import Device
from tests.support.waiting import until

TRUCKS = "abc"
RULES = [{"preset": "chirpstack", "root": "object.log"}]
SECTIONS = {"mqtt": {"payloads": RULES}, "output": {"path": "output", "all": True, "payloads": True}}
"""The configuration that the receiving broker needs."""
WAYS = (
    *("sdk", "sdk-batch", "file", "mqtt", "mqtt-list", "mqtt-lines", "mqtt-senml"),
    *("http", "http-list", "http-topic", "things-stack", "chirpstack", "edge", "edge-backlog", "link", "link-backlog"),
)


def stream_of(seed, count):
    """Return readings of the last hour, some without a time. Every truck ends cool, so that no timer is left."""
    rng, time_s, readings = random.Random(seed), int(time.time()) - 20 * count - 200, []
    for n, truck in enumerate([*rng.choices(TRUCKS, k=count), *TRUCKS]):
        time_s += rng.choice([0.5, 4, 20])
        is_last = n >= count
        reading = {"n": n, "truck": truck, "temp": 2.5 if is_last else rng.choice([3.5, 9.25, 12.5, 20.5])}
        readings.append(reading | ({"time": time_s} if is_last or rng.random() < 0.85 else {}))
    return readings


def first_accepted(attributes, accepted_s):
    """Return when the first broker accepted a reading. A gateway's estimate of the last one's clock can be ahead."""
    return min(accepted_s, attributes.get("edge.time", attributes.get("origin.time", accepted_s)))


def batches(rng, readings):
    while readings:
        size = rng.randint(1, 8)
        yield readings[:size]
        readings = readings[size:]


def _line(one):
    stamp = f" {round(one['time'] * 1000)}" if "time" in one else ""
    return f"cold,way={one['way']},truck={one['truck']} n={one['n']}i,temp={one['temp']}{stamp}"


def _records(one):
    values = {name: value for name, value in one.items() if name != "time"}
    shared = {"bn": f"reading-{one['n']}:", "t": one.get("time", 0)}
    return [shared | {"n": name, "vs" if type(value) is str else "v": value} for name, value in values.items()]


async def send_by_every_way(api, folder, seed, readings):
    """Return when the broker behind `api` has acknowledged the readings of each of WAYS."""
    rng, by_way = random.Random(seed), {way: [one | {"way": way} for one in readings] for way in WAYS}
    await _send_by_sdk(api.broker, folder, rng, by_way)
    await _send_by_mqtt(api.broker, rng, by_way)
    await _send_by_http(api, rng, by_way)
    for name, forwarder in (("edge", _gateway), ("link", _link)):
        (folder / name).mkdir()
        await _forward(forwarder, api.broker, folder / name, rng, by_way[name], by_way[f"{name}-backlog"])


async def _send_by_sdk(broker, folder, rng, by_way):
    (path := folder / "readings.jsonl").write_text("\n".join(map(json.dumps, batches(rng, by_way["file"]))))
    async with connect(broker.url) as client:
        for one in by_way["sdk"]:
            await client.publish(one)
        for batch in (*batches(rng, by_way["sdk-batch"]), JsonLinesFile(path)):
            await client.publish_many(batch)


async def _send_by_mqtt(broker, rng, by_way):
    device = await Device().connect(broker.mqtt_port, "device")
    for one in by_way["mqtt"]:
        await publish(device, "single", json.dumps(one).encode())
    for batch in batches(rng, by_way["mqtt-list"]):
        await publish(device, "batch/list", json.dumps(batch).encode())
    for batch in batches(rng, by_way["mqtt-lines"]):
        await publish(device, "batch/lines", "\n".join(map(_line, batch)).encode())
    for batch in batches(rng, by_way["mqtt-senml"]):
        await publish(device, "batch/senml", json.dumps([each for one in batch for each in _records(one)]).encode())
    device.drop()


async def _send_by_http(api, rng, by_way):
    for one in by_way["http"]:
        await api.post("publish", one)
    for batch in batches(rng, by_way["http-list"]):
        await api.post("publish", batch)
    for batch in batches(rng, by_way["http-topic"]):
        await api.post("topics/batch/http", batch)
    for one in by_way["things-stack"]:
        device = {"device_id": "d", "application_ids": {"application_id": "a"}}
        envelope = {"end_device_ids": device} | ({"received_at": one["time"]} if "time" in one else {})
        await api.post("things-stack", envelope | {"uplink_message": {"decoded_payload": one}})
    for batch in batches(rng, by_way["chirpstack"]):
        device = {"applicationId": "a", "devEui": "01"}
        await api.post("chirpstack?event=up", {"deviceInfo": device, "object": {"log": batch}})


@contextlib.asynccontextmanager
async def _gateway(folder, source, destination):
    async with running_gateway(
        name="edge",
        directory=folder,
        upstream=destination if isinstance(destination, BrokerSettings) else BrokerSettings(destination),
        outbox=OutboxSettings(send="all"),
        down=DownSettings(()),
        prefix="",
        home=Dialer.to(BrokerSettings(source)),
        privacy=NoPrivacyRules(),
    ) as gateway:
        await gateway.up.subscribed()
        yield gateway.up


@contextlib.asynccontextmanager
async def _link(folder, source, destination):
    async with linked(folder, source, destination, sends_all=True) as link:
        yield link.forward


async def _forward(forwarder, upstream, folder, rng, live, delayed):
    """Publish at another broker: `live` while the forwarder runs, and `delayed` during two cuts."""
    async with edge_broker(folder / "broker", mqtt=SECTIONS["mqtt"]) as first:
        device, sent = await Device().connect(first.mqtt_port, "device"), len(live)
        async with forwarder(folder, first.url, upstream.url) as uplink:
            for one in live:
                await publish(device, "single", json.dumps(one).encode())
            await until(lambda: uplink.status().sent == sent)
        middle = rng.randrange(1, len(delayed))
        for cut in (delayed[:middle], delayed[middle:]):
            for batch in batches(rng, cut):
                await publish(device, "batch/list", json.dumps(batch).encode())
                await asyncio.sleep(0.02)  # so that conditions last at the first broker, though not on arrival
            sent += len(cut)
            async with forwarder(folder, first.url, upstream.url) as uplink:
                await until(lambda: uplink.status().sent == sent)  # noqa: B023
        device.drop()
