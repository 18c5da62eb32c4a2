"""A program written against 661587ec, with what is new since 7fb84452. It has to keep working, unchanged.

    uv run python program.py URL         URL: as for the earlier programs

Prints a line for each group; exits with 1 if a check fails, and reports what broke. `admin` needs a cluster's secret,
and the web server a configuration, so those groups start brokers of their own.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from urllib.parse import quote

sys.dont_write_bytecode = True

from dock import HERE, config, reading  # noqa: E402
from support import Broker, Device, equal, http, run, scratch, take, until, write  # noqa: E402

from kittiwake import F, as_filter, connect, in_zone  # noqa: E402
from kittiwake.testing import LocalCluster  # noqa: E402


async def zones(_: str) -> None:
    async with LocalCluster() as cluster, cluster.connect() as client:
        await client.define("depots", as_filter(F.van == "V1"), when=in_zone("lat", "lon", HERE / "configs" / "depots.geojson"), per="van")  # fmt: skip
        equal({one.name for one in await cluster.admin.zones("depots")}, {"North depot", "South depot", "Yard"}, "the zones")
        stream = await client.subscribe("condition == 'depots'")
        await client.publish_many(reading("V1", place) for place in ("north", "no fix", "south"))
        found = [(one.what, one.per, one.attributes["zone"], one.attributes["zone.code"]) for one in await take(stream, 3)]
        expected = [("entered", "North depot", "N"), ("left", "North depot", "N"), ("entered", "South depot", "S")]
        equal(found, [(what, ("V1", zone), zone, code) for what, zone, code in expected], "a trip")
        renamed = in_zone("lat", "lon", json.loads(config("depots.geojson")), name_by="code")
        await client.define("depots", "van == 'V1'", when=renamed, per="van", replace=True)
        found = [(one.what, one.attributes["zone"], "condition_note" in one.attributes) for one in await take(stream, 2)]
        equal([found[0], found[1][:2]], [("left", "South depot", True), ("entered", "S")], "renamed zones")


async def distances(url: str) -> None:
    async with connect(url) as client:
        stream = await client.subscribe("van == 'V2' then only distance(lat, lon, previous(lat), previous(lon)) > 5000 per van")
        await client.publish_many(reading("V2", place) for place in ("north", "no fix", "yard", "south"))
        equal((await anext(stream)).attributes, reading("V2", "south"), "the first jump of more than 5 km")


async def delays(url: str) -> None:
    async with connect(url, client_id="delays", durable=True, manual_ack=True) as client:
        stream = await client.subscribe("exists job", keep=True)
        await client.publish({"job": 1})
        began = time.monotonic()
        await (await anext(stream)).refuse("3s")
    async with connect(url, client_id="delays", durable=True) as client, client.subscribe("exists job") as stream:
        equal([(await anext(stream)).redelivered, time.monotonic() - began > 2.9], [True, True], "a delay after a reconnect")


async def positions(_: str) -> None:
    async def get(path: str) -> object:
        return (await http(broker.web, f"GET {path}", user="")).body

    with scratch() as folder:
        for name in ("depots.geojson", "devices.csv"):
            write(folder / name, config(name))
        broker = Broker(folder / "config.yaml", config("every-key.yaml"))
        async with broker.serving(), broker.serving("web"), broker.connect() as client:
            stream = await client.subscribe("exists lat and missing condition")
            device = await Device.connect(broker.mqtt, "tracker", "any", "any")
            for topic, payload in {
                "text/V1": {"latlng": "60.17,24.94"},
                "point/V2": {"at": {"type": "Point", "coordinates": [24.94, 60.17]}},
                "scaled/V3": {"y": 601700000, "x": 249400000},
                "listed/V4": {"battery": 80},
                "text/V2": {"latlng": "60.11,24.94"},
            }.items():
                await device.publish(topic, json.dumps(payload), retain=True)
            await device.close()
            found = [(one.attributes["lat"], one.attributes["lon"]) for one in await take(stream, 4)]
            equal(found, [(60.17, 24.94)] * 4, "the forms of a position")
            answer = await get(f"/v1/latest?current=true&per=van&filter={quote('near(lat, lon, 60.17, 24.94, 500)')}")
            equal(sorted(one["attributes"]["van"] for one in answer["readings"]), ["V1", "V3", "V4"], "who is there now")
            drawn = dict((await get("/zones?condition=depots"))["zones"])
            equal([sorted(drawn), [60.1, 24.9] in drawn["South depot"][0][0]], [["North depot", "South depot", "Yard"], True], "/zones")

            async def track() -> object:
                answer = await get("/track?station=V2&days=1")
                return len(answer.get("positions", [])) == 2 and answer["filling"] is False and answer["positions"]

            equal([one[1:] for one in await until("the track", track)], [[60.17, 24.94], [60.11, 24.94]], "/track")


if __name__ == "__main__":
    sys.exit(asyncio.run(run([zones, distances, delays, positions], sys.argv[1])) if len(sys.argv) == 2 else __doc__)
