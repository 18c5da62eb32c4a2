"""Measures publishing over HTTP, beside a Node-RED flow from HTTP to Mosquitto.

Each connection posts one reading after another. An MQTT subscriber counts the readings, and a run ends when it has
all of them. Kittiwake responds after the cluster's acknowledgement; the flow responds without waiting for Mosquitto.

    python -m bench.http_api
"""

import argparse
import asyncio
import contextlib
import json
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from pathlib import Path
from typing import Any, NamedTuple

from actors.launch import launch
from actors.services.web.child import web_child
from bench.common.brokers import START_S, other_broker
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.node_red import node_red
from bench.common.printing import show
from bench.common.process import run
from bench.common.servers import LOOPBACK
from cluster.config import config_from

READING = {"station": 28, "no2": 41.5, "lat": 40.42, "lon": -3.71, "kind": "counted"}
BATCH = 100
_MARK = b"counted"
_SUBSCRIBE = b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x00\x00\x00" + b"\x82\x06\x00\x01\x00\x01#\x00"
"""An MQTT 3.1.1 CONNECT without a client id, and a SUBSCRIBE to `#`."""
_SUBSCRIBED_BYTES = 9

Measurement = Callable[[argparse.Namespace, Path], Coroutine[Any, Any, dict[str, Any]]]


class Target(NamedTuple):
    http_port: int
    mqtt_port: int


@contextlib.asynccontextmanager
async def kittiwake(directory: Path) -> AsyncIterator[Target]:
    free = {"port": 0}
    sections = {"client_port": free, "mqtt": free, "metrics": free, "web": {"port": 0, "api": True}}
    config = config_from({"name": "http", "data_directory": str(directory / "data"), **sections})
    async with launch(config) as broker, web_child(config, print) as page:
        assert page is not None
        address = next(filter(None, (row.get("mqtt_address") for row in (await broker.status())["members"])))
        yield Target(int(page.url.rstrip("/").rpartition(":")[2]), int(address.rpartition(":")[2]))


@contextlib.asynccontextmanager
async def flow(directory: Path) -> AsyncIterator[Target]:
    async with other_broker("mosquitto", str(directory)) as mosquitto:
        place = {"z": "tab", "x": 1, "y": 1}
        nodes: list[dict[str, object]] = [
            {"id": "broker", "type": "mqtt-broker", "broker": LOOPBACK, "port": mosquitto.port, "keepalive": 60},
            {"id": "in", "type": "http in", "url": "/v1/publish", "method": "post", "wires": [["ok", "out"]], **place},
            {"id": "ok", "type": "http response", "statusCode": "200", "wires": [], **place},
            {"id": "out", "type": "mqtt out", "topic": "air", "qos": "1", "broker": "broker", "wires": [], **place},
        ]
        with node_red(directory, nodes) as port:
            yield Target(port, mosquitto.port)


async def post_until(port: int, body: bytes, end_s: float) -> int:
    """Post at least once on one connection, and return the number of requests that got status 200."""
    head = f"POST /v1/publish HTTP/1.1\r\nHost: {LOOPBACK}\r\nContent-Type: application/json\r\n"
    request = f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body
    reader, writer = await asyncio.open_connection(LOOPBACK, port)
    accepted = 0
    with contextlib.closing(writer):
        while True:
            writer.write(request)
            response = (await reader.readuntil(b"\r\n\r\n")).lower()
            await reader.readexactly(int(response.partition(b"content-length:")[2].split()[0]))
            accepted += response.startswith(b"http/1.1 200")
            if time.monotonic() > end_s:
                return accepted


async def readings_per_s(target: Target, connections: int, batch: int, seconds: float) -> float:
    """Return the rate of delivered readings. Raises TimeoutError if an accepted reading does not arrive."""
    reader, writer = await asyncio.open_connection(LOOPBACK, target.mqtt_port)
    writer.write(_SUBSCRIBE)
    await reader.readexactly(_SUBSCRIBED_BYTES)
    body = json.dumps(READING if batch == 1 else [READING] * batch).encode()
    arrived = 0

    async def count() -> None:
        nonlocal arrived
        rest = b""
        while data := await reader.read(1 << 20):
            arrived += (rest + data).count(_MARK)
            rest = (rest + data)[1 - len(_MARK) :]

    counting, began = asyncio.create_task(count()), time.monotonic()
    try:
        posted = await asyncio.gather(
            *(post_until(target.http_port, body, began + seconds) for _ in range(connections))
        )
        async with asyncio.timeout(10):
            while arrived < batch * sum(posted):
                await asyncio.sleep(0.002)
        return arrived / (time.monotonic() - began)
    finally:
        counting.cancel()
        writer.close()


async def measure_target(
    target: Target, cases: dict[str, tuple[int, int]], options: argparse.Namespace
) -> dict[str, Any]:
    async with asyncio.timeout(START_S):
        while True:  # the flow starts, and connects to Mosquitto, after its port has opened
            with contextlib.suppress(TimeoutError):
                if await asyncio.wait_for(readings_per_s(target, 1, 1, 0), 1):
                    break
            await asyncio.sleep(0.2)
    await readings_per_s(target, 8, 1, options.seconds)
    results = {}
    for name, (connections, batch) in cases.items():
        rates = [round(await readings_per_s(target, connections, batch, options.seconds)) for _ in range(options.runs)]
        results[name] = {"median": statistics.median(rates), "lowest": min(rates), "highest": max(rates)}
    return results


async def measure(options: argparse.Namespace, directory: Path) -> dict[str, Any]:
    cases = {"1_connection": (1, 1), "32_connections": (32, 1)}
    async with flow(directory) as target:
        peer = await measure_target(target, cases, options)
    async with kittiwake(directory) as target:
        own = await measure_target(target, cases | {f"batches_of_{BATCH}": (8, BATCH)}, options)
    ratios = {name: round(own[name]["median"] / peer[name]["median"], 2) for name in cases}
    return {"node_red_per_s": peer, "kittiwake_per_s": own, "ratio": ratios, "goal": 1, "environment": environment()}


def run_command(name: str, description: str, measurement: Measurement, arguments: list[str] | None) -> int:
    """Parse the options of a benchmark that compares with the flow, run it in a temporary folder, and print it."""
    parser = argparse.ArgumentParser(prog=name, description=description.partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of each run")
    parser.add_argument("--runs", type=int, default=3, help="runs of each case")
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="kittiwake-http-") as directory, contextlib.redirect_stdout(sys.stderr):
        results = run(measurement(options, Path(directory)))
    show(results, as_json=options.json)
    return 0


def main(arguments: list[str] | None = None) -> int:
    return run_command("bench.http_api", __doc__ or "", measure, arguments)


if __name__ == "__main__":
    sys.exit(run_alone(main))
