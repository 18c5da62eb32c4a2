"""The share of Madrid's readings that leaves an edge which filters them, as CUPUS and the thesis propose.

All stations publish to one real edge. For each pollutant, it forwards the high readings and the results of two
conditions. A subscriber upstream takes everything that arrives, which must equal a plain model.
"""

import asyncio
import contextlib
import json
import tempfile
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any

from actors.broker.edge.broker import single_process_broker
from actors.broker.edge.settings import load_edge_settings
from actors.broker.edge.site import LocalUplink
from bench.papers.measuring import Reading
from bench.papers.state_filters import crossings
from cluster.client import Client, Subscription, connect
from cluster.config import config_from, load_config

THRESHOLDS = {"no2": 40, "pm10": 50, "o3": 120}
STEP = 10
"""The change, in µg/m³, that the second condition reports."""
PORTS = {"client_port": {"port": 0}, "mqtt": {"port": 0}, "metrics": {"enabled": False}}
END = -1
"""The station whose huge readings pass every filter and condition, and so mark the end of each one's results."""
BATCH = 1000
WAIT_LIMIT_S = 500


async def measure(readings: Iterable[Reading]) -> list[dict[str, Any]]:
    chosen = [one for one in readings if one["quantity"] in THRESHOLDS]
    async with asyncio.timeout(WAIT_LIMIT_S), _edge() as (stations, upstream):
        receiving = asyncio.create_task(_receive(upstream))
        for start in range(0, len(chosen), BATCH):
            await stations.publish_many(chosen[start : start + BATCH])
        await stations.publish_many({"station_id": END, "quantity": name, name: 1e6} for name in THRESHOLDS)
        arrived = await receiving
    rows = []
    for name, threshold in THRESHOLDS.items():
        own = [one for one in chosen if name in one]
        expected = {
            "filter": [one for one in own if one[name] > threshold],
            "alarm": crossings(own, name, threshold),
            "change": _changes(own, name),
        }
        row: dict[str, Any] = {"quantity": name, "threshold": threshold, "readings": len(own)}
        for way in expected:
            count = len(arrived[f"{way}-{name}"])
            row |= {way: count, f"{way} %": round(100 * count / max(len(own), 1), 1)}
        is_equal = all(arrived[f"{way}-{name}"] == list(map(_identity, some)) for way, some in expected.items())
        rows.append(row | {"equal": is_equal})
    return rows


@contextlib.asynccontextmanager
async def _edge() -> AsyncIterator[tuple[Client, Subscription]]:
    """Run an edge and its upstream broker. Yield a client of the edge, and an unfiltered subscription upstream."""
    conditions = {}
    for name, threshold in THRESHOLDS.items():
        conditions[f"alarm-{name}"] = f"exists {name} then when {name} > {threshold} per station_id"
        conditions[f"change-{name}"] = f"exists {name} then only abs({name} - told({name})) >= {STEP} per station_id"
    high = " or ".join(f"{name} > {threshold}" for name, threshold in THRESHOLDS.items())
    with tempfile.TemporaryDirectory() as folder:
        async with (
            single_process_broker(config_from({"data_directory": f"{folder}/city", **PORTS})) as city,
            connect(city.url) as subscriber,
        ):
            everything, path = await subscriber.subscribe(), f"{folder}/edge.yaml"
            uplink = {"upstream": city.url, "privacy": {"readings": high, "results": list(conditions)}}
            file = {"data_directory": "edge", "conditions": conditions, **uplink, **PORTS}
            await asyncio.to_thread(Path(path).write_text, json.dumps(file))
            site = LocalUplink(load_config(path), load_edge_settings(path), path)
            async with (
                single_process_broker(site.config) as edge,
                site.running(lambda _: None),
                connect(edge.url) as stations,
            ):
                while [one.state for one in await stations.conditions()] != ["running"] * len(conditions):
                    await asyncio.sleep(0.01)
                yield stations, everything


async def _receive(upstream: Subscription) -> dict[str, list[tuple[int, int]]]:
    """Return what arrives by each condition, and by each quantity's filter as `filter-QUANTITY`."""
    arrived: dict[str, list[tuple[int, int]]] = defaultdict(list)
    open_ways = 3 * len(THRESHOLDS)
    while open_ways:
        for notification in await upstream.take():
            one: Reading = notification.attributes
            if one["station_id"] == END:
                open_ways -= 1
            else:
                arrived[one.get("condition", f"filter-{one['quantity']}")].append(_identity(one))
    return arrived


def _identity(reading: Reading) -> tuple[int, int]:
    return reading["station_id"], reading["time"]


def _changes(readings: list[Reading], quantity: str) -> list[Reading]:
    """Return each station's first reading, and those that differ by `STEP` or more from the last one returned."""
    last: dict[int, float] = {}
    found = []
    for one in readings:
        if one["station_id"] not in last or abs(one[quantity] - last[one["station_id"]]) >= STEP:
            last[one["station_id"]] = one[quantity]
            found.append(one)
    return found
