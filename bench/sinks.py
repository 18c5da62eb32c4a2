"""Measures the webhook sink beside a Node-RED flow, and the PostgreSQL sink beside plain COPY.

    python -m bench.sinks [--requests 5000] [--rows 200000] [--runs 3] [--command edge|up]

Webhooks: one MQTT client publishes readings, with at most IN_FLIGHT of them not yet received by a local HTTP server.
They go through Kittiwake and a signed sink, or through Mosquitto and a flow from `mqtt in` to `http request`.
PostgreSQL: the SDK publishes readings until all are committed, with fsync on. COPY writes the same rows from prepared
tuples in one statement. Every run checks that each reading arrived once.
"""

import argparse
import asyncio
import base64
import contextlib
import json
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import aiomqtt
import psycopg

from bench.common import node_red
from bench.common.brokers import command_process, other_broker
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.process import free_ports, run
from bench.common.servers import LOOPBACK, PostgresServer
from bench.common.webhooks import webhook_receiver
from cluster.client import connect

IN_FLIGHT = 100
TRUCKS = 40
WAIT_LIMIT_S = 120.0
COLUMNS = {"n": "bigint", "truck": "text", "temp": "float8"}
PEERS = {"webhook": "Node-RED", "webhook, per truck": "Node-RED", "PostgreSQL": "COPY"}

Rates = dict[str, list[float]]


def reading(n: int) -> dict[str, Any]:
    return {"n": n, "truck": f"truck-{n % TRUCKS}", "temp": 2 + n % 70 / 10, "lat": 40.41, "lon": -3.7, "door": False}


class Endpoint:
    """Receives the webhooks, and records the number of each reading."""

    def __init__(self) -> None:
        self.numbers: list[int] = []
        self.arrived = asyncio.Event()

    def record(self, document: dict[str, Any]) -> None:
        self.numbers.append(document.get("attributes", document)["n"])
        self.arrived.set()

    async def wait_for(self, count: int) -> None:
        while len(self.numbers) < count:
            self.arrived.clear()
            await self.arrived.wait()


async def repeated(measure: Callable[[int], Awaitable[float]], count: int, runs: int) -> list[float]:
    """Warm up with a fifth of the load, and return the rate of each run."""
    async with asyncio.timeout(WAIT_LIMIT_S):
        await measure(count // 5)
        return [await measure(count) for _ in range(runs)]


async def webhook_rates(endpoint: Endpoint, port: int, topic: str, count: int, runs: int) -> list[float]:
    async def measure(count: int) -> float:
        endpoint.numbers.clear()
        begun_s = time.perf_counter()
        for n in range(count):
            await endpoint.wait_for(n - IN_FLIGHT)
            await client.publish(topic, json.dumps(reading(n)))
        await endpoint.wait_for(count)
        assert sorted(endpoint.numbers) == list(range(count)), "readings were lost or duplicated"
        return count / (time.perf_counter() - begun_s)

    async with aiomqtt.Client(LOOPBACK, port) as client:
        endpoint.numbers.clear()
        await client.publish(topic, json.dumps(reading(0)), retain=True)  # arrives once the flow has subscribed
        await asyncio.wait_for(endpoint.wait_for(1), WAIT_LIMIT_S)
        return await repeated(measure, count, runs)


def flow(port: int, url: str) -> list[dict[str, object]]:
    return [
        {"id": "broker", "type": "mqtt-broker", "broker": LOOPBACK, "port": port, "cleansession": True},
        {"id": "in", "type": "mqtt in", "z": "tab", "broker": "broker", "topic": "ordered", "qos": "0"}
        | {"datatype": "json", "x": 1, "y": 1, "wires": [["out"]]},
        {"id": "out", "type": "http request", "z": "tab", "method": "POST", "url": url, "persist": True}
        | {"ret": "txt", "x": 1, "y": 1, "wires": [[]]},
    ]


async def webhooks(folder: Path, command: str, count: int, runs: int) -> Rates:
    endpoint, port, rates = Endpoint(), free_ports(1), {}
    (folder / "secret").write_bytes(base64.b64encode(bytes(range(32))))
    async with webhook_receiver(endpoint.record) as url:
        hook = {"url": url, "secret_file": str(folder / "secret")}
        sinks = {
            "ordered": {"filter": "topic == 'ordered'", "webhook": hook},
            "keyed": {"filter": "topic == 'keyed'", "webhook": hook | {"per": "truck"}},
        }
        sections = {"sinks": sinks, "mqtt": {"port": port}, "web": {"enabled": False}}
        async with command_process(command, tempfile.mkdtemp(dir=folder), **sections):
            rates["webhook"] = await webhook_rates(endpoint, port, "ordered", count, runs)
            rates["webhook, per truck"] = await webhook_rates(endpoint, port, "keyed", count, runs)
        async with other_broker("mosquitto", str(folder)) as mosquitto:
            with node_red.node_red(folder, flow(mosquitto.port, url)):
                rates["Node-RED"] = await webhook_rates(endpoint, mosquitto.port, "ordered", count, runs)
    return rates


async def postgres(folder: Path, command: str, url: str, count: int, runs: int) -> Rates:
    readings = [reading(n) for n in range(count)]
    now, rest = datetime.now(UTC).isoformat(), json.dumps({"lat": 40.41, "lon": -3.7, "door": False})
    rows = [(now, "publisher", one["n"], one["n"], one["truck"], one["temp"], rest) for one in readings]

    def checked_rate(count: int, begun_s: float) -> float:
        rate = count / (time.perf_counter() - begun_s)
        found = database.execute("SELECT count(*), count(DISTINCT n) FROM readings").fetchone()
        assert found == (count, count), f"{found} rows and distinct rows, instead of {count}"
        database.execute("TRUNCATE readings")
        return rate

    def position() -> int:
        with contextlib.suppress(psycopg.errors.UndefinedTable):
            return sum(one for (one,) in database.execute("SELECT position FROM kittiwake_sinks"))
        return 0

    async def through_sink(count: int) -> float:
        last, begun_s = position() + count, time.perf_counter()
        await client.publish_many(readings[:count])
        while position() < last:
            await asyncio.sleep(0.005)
        return checked_rate(count, begun_s)

    async def by_copy(count: int) -> float:
        begun_s = time.perf_counter()
        with database.cursor().copy("COPY readings FROM STDIN") as copy:
            for row in rows[:count]:
                copy.write_row(row)
        return checked_rate(count, begun_s)

    sink = {"filter": "exists n", "policy": "block", "postgres": {"url": url, "table": "readings", "columns": COLUMNS}}
    sections = {"sinks": {"archive": sink}, "web": {"enabled": False}}
    with psycopg.connect(url, autocommit=True) as database:
        directory = tempfile.mkdtemp(dir=folder)
        async with command_process(command, directory, **sections) as (_, broker), connect(broker) as client:
            rates = {"PostgreSQL": await repeated(through_sink, count, runs)}
        return rates | {"COPY": await repeated(by_copy, count, runs)}


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--requests", type=int, default=5000, help="webhook requests per run; 0 skips them")
    parser.add_argument("--rows", type=int, default=200_000, help="PostgreSQL rows per run; 0 skips them")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--command", choices=("edge", "up"), default="edge", help="how to run the broker")
    options = parser.parse_args(arguments)
    rates: Rates = {}
    with tempfile.TemporaryDirectory() as folder:
        if options.requests:
            rates |= run(webhooks(Path(folder), options.command, options.requests, options.runs))
        if options.rows:
            with PostgresServer() as server:
                rates |= run(postgres(Path(folder), options.command, server.new_database(), options.rows, options.runs))
    print(json.dumps(environment()))
    for name, found in rates.items():
        line = f"{name:20}{statistics.median(found):10,.0f} /s  ({min(found):,.0f} to {max(found):,.0f})"
        if peer := PEERS.get(name):
            ratio = statistics.median(found) / statistics.median(rates[peer])
            line += f"  {ratio:.2f} x {peer}"
        print(line)


if __name__ == "__main__":
    run_alone(main)
