"""Sends the same readings by MQTT and the SDK to subscribers of both kinds while a test changes the cluster."""

import asyncio
import contextlib
import json
import re
from collections import Counter

import paho.mqtt.client as paho

from cluster import connect
from tests.support.processes import eventually

FILTER = "no2 > 40 or not (n > 5)"
WAYS = ("mqtt", "sdk")


@contextlib.asynccontextmanager
async def device(port, name, got=None):
    """Yield a reconnecting paho client with a persistent session. It appends matches of FILTER to `got`."""
    client = paho.Client(paho.CallbackAPIVersion.VERSION2, name, clean_session=False)
    client.reconnect_delay_set(1, 1)
    granted = []
    if got is not None:
        client.on_connect = lambda *_: client.subscribe(f"where/{FILTER}/mixed/#", 2)
        client.on_subscribe = lambda *_: granted.append(True)
        client.on_message = lambda _, __, one: got.append((one.topic.split("/")[-1], json.loads(one.payload)["n"]))
    client.connect("127.0.0.1", port)
    client.loop_start()
    try:
        await eventually(lambda: granted or (got is None and client.is_connected()))
        yield client
    finally:
        client.disconnect()
        client.loop_stop()


def published_after_release(log):
    """Yield the packet identifiers for which paho's log shows a PUBLISH after the PUBREL.

    MQTT forbids this [4.3.3-6], and a broker must treat it as a new message. paho 2.2 does it when PUBCOMP was lost and
    its first reconnect attempt fails.
    """
    released = set()
    for line in log:
        if found := re.match(r"Sending PUBREL \(Mid: (\d+)", line):
            released.add(found[1])
        elif (found := re.match(r"Sending PUBLISH .*? m(\d+)\)", line)) and found[1] in released:
            yield int(found[1])


@contextlib.asynccontextmanager
async def mixed_traffic(broker, mqtt_port):
    """Publish in the background, and on exit check that each subscriber received every match.

    Both publishers and one MQTT subscriber use connection point 1, which the test may kill.
    """
    got = {"sdk": [], "mqtt at 0": [], "mqtt at 1": []}
    sent, log, by_packet_id = [], [], {}
    async with (
        device(mqtt_port, "mixed-0", got["mqtt at 0"]),
        device(mqtt_port + 1, "mixed-1", got["mqtt at 1"]),
        device(mqtt_port + 1, "mixed-sensor") as sensor,
        connect(broker.endpoints[1], client_id="mixed-publisher") as publisher,
        connect(broker.endpoints[0], client_id="mixed-subscriber") as subscriber,
        asyncio.TaskGroup() as group,
    ):
        subscription = await subscriber.subscribe(f'({FILTER}) and topic starts_with "mixed/"')
        sensor.on_log = lambda _, __, ___, line: log.append(line)
        last = 1 << 30

        async def read():
            async for one in subscription:
                got["sdk"].append((one.attributes["topic"].split("/")[-1], one.attributes["n"]))

        async def write():
            while len(sent) < last:
                reading = {"n": len(sent), "no2": len(sent) * 37 % 100}
                sent.append(reading)
                by_packet_id[sensor.publish("mixed/mqtt", json.dumps(reading), qos=2).mid] = "mqtt", reading["n"]
                await publisher.publish(reading | {"topic": "mixed/sdk"})
                await asyncio.sleep(0.005)

        reader, writer = group.create_task(read()), group.create_task(write())
        await eventually(lambda: all(got.values()))
        yield
        last = len(sent) + 30
        await writer
        expected = {(way, one["n"]) for way in WAYS for one in sent if one["no2"] > 40 or one["n"] <= 5}
        await eventually(lambda: all(expected <= set(found) for found in got.values()))
        reader.cancel()
    sent_twice = {by_packet_id[packet_id] for packet_id in published_after_release(log)}
    for name, found in got.items():
        assert set(found) == expected, name
        # SDK publications have QoS 1, so the subscriber that lost its connection may receive duplicates.
        once = [one for one in found if name != "mqtt at 1" or one[0] == "mqtt"]
        assert {one for one, count in Counter(once).items() if count > 1} <= sent_twice, name
    print(f"{len(sent)} readings each way, {len(expected)} notifications for each subscriber")
