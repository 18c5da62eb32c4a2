"""Table 3.1 of the state-based publish/subscribe thesis: of 6,600 readings, 22 pass the filters at the sensors.

The thesis's weather data are not in this project. The generated 30 hours have its layout, and one warm spell: 35
sensors, of which 11 are in the four regions that ten subscribers watch, with thresholds just above 10 degrees.
"""

from __future__ import annotations

import asyncio
import json
import math
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from actors.edge.broker import single_process_broker
from actors.edge.settings import load_edge_settings
from actors.edge.site import Site
from cluster.client import connect
from cluster.config import config_from, load_config
from cluster.testing import LocalCluster

SENSORS = (3, 3, 3, 2, *(2,) * 12)
"""The number of sensors in each of the 16 regions."""
WATCHED = (0, 0, 0, 1, 1, 2, 2, 3, 3, 3)
"""The region of each subscriber."""
STEPS, STEP_S = 600, 180


async def measure() -> list[dict[str, Any]]:
    readings = list(_readings())
    async with LocalCluster() as cluster, cluster.connect() as client, asyncio.timeout(60):
        for number, region in enumerate(WATCHED):
            is_warm = f"temp > 10.0{number}"
            await client.define(f"sensor-{number}", f"region == {region}", when=is_warm, per="sensor")
            anywhere = f"how_many(sensor, {is_warm}) >= 1"
            await client.define(f"region-{number}", of=f"sensor-{number}", when=anywhere, per="region")
        covered = await client.subscribe(f"region <= {max(WATCHED)}")
        stream, results = client.notifications(), []
        await client.subscribe("exists condition")
        await client.publish_many(readings)
        # A last, hot reading in each region passes every filter, and so marks the end of each one's results.
        await client.publish_many({"sensor": "end", "region": region, "temp": 99} for region in set(WATCHED))
        ended = 0
        while ended < len(WATCHED):
            notification = await anext(stream)
            if notification.attributes["sensor"] != "end":
                results.append(notification)
            elif notification.publisher.startswith("condition/region"):
                ended += 1
    passed = [one.attributes for one in results if one.publisher.startswith("condition/sensor")]
    delivered = [one.attributes for one in results if one.publisher.startswith("condition/region")]
    found = {
        "published readings": (21_000, len(readings)),
        "readings in watched regions": (6_600, sum(covered.id in one.subscription_ids for one in results)),
        "filters at the sensors": (27, len({(one["condition"], one["sensor"]) for one in passed})),
        "readings that pass them": (22, len({(one["sensor"], one["time"]) for one in passed})),
        "messages that an edge sends instead of the readings": (22, await _sent_by_an_edge(readings)),
        "readings that pass the filters of the regions": (8, len({(one["sensor"], one["time"]) for one in delivered})),
        "deliveries": (20, len(delivered)),
    }
    return [
        {"what": what, "thesis": one, "found": other, "equal": one == other} for what, (one, other) in found.items()
    ]


async def _sent_by_an_edge(readings: list[dict[str, Any]]) -> int:
    """Run the sensors' filter, with one threshold, as a condition at an edge. Count what arrives upstream."""
    with tempfile.TemporaryDirectory() as folder:
        ports = {"client_port": {"port": 0}, "mqtt": {"port": 0}, "metrics": {"enabled": False}}
        async with (
            single_process_broker(config_from({"data_directory": f"{folder}/city", **ports})) as city,
            connect(city.url) as subscriber,
            asyncio.timeout(60),
        ):
            everything, path = await subscriber.subscribe(), f"{folder}/edge.yaml"
            conditions = {"warm": f"region <= {max(WATCHED)} then when temp > 10 per sensor"}
            uplink = {"upstream": city.url, "privacy": {"readings": "none", "results": ["warm"]}}
            file = {"data_directory": "edge", "conditions": conditions, **uplink, **ports}
            await asyncio.to_thread(Path(path).write_text, json.dumps(file))
            site = Site(load_config(path), load_edge_settings(path), path)
            async with (
                single_process_broker(site.config) as edge,
                site.running(lambda _: None),
                connect(edge.url) as sensors,
            ):
                while [one.state for one in await sensors.conditions()] != ["running"]:
                    await asyncio.sleep(0.01)
                await sensors.publish_many([*readings, {"sensor": "end", "region": 0, "temp": 99}])
                count = 0
                while (await anext(everything)).attributes["sensor"] != "end":
                    count += 1
                return count


def _readings() -> Iterator[dict[str, Any]]:
    regions = [region for region, count in enumerate(SENSORS) for _ in range(count)]
    for step in range(STEPS):
        for sensor, region in enumerate(regions):
            temperature = 8.5 + region / 10 - 4 * math.cos(2 * math.pi * step * STEP_S / 86_400)
            yield {"sensor": sensor, "region": region, "time": step * STEP_S, "temp": round(temperature, 1)}
