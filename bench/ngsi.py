"""Measures updates of NGSI-v2 entities, beside the Node-RED flow of `bench.http_api`.

Each connection updates its own entity, one request after another. A run ends when an SDK subscriber has every update.
Kittiwake responds when the entity is on disk; the flow stores nothing, and responds without waiting for Mosquitto.
The last case adds an NGSI subscription, and ends when its endpoint has every notification.

    python -m bench.ngsi
"""

import argparse
import asyncio
import contextlib
import itertools
import json
import statistics
import sys
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

from aiohttp import web

from actors.broker.clients.service_login import local_client
from actors.launch import launch
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.servers import LOOPBACK
from bench.http_api import READING, flow, measure_target, run_command
from cluster.client import Subscription
from cluster.config import Config, config_from

CONNECTIONS = 32
BATCH = 100
_values = itertools.count()

type Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Arrivals:
    """Counts what has reached the SDK subscriber and the endpoint."""

    def __init__(self) -> None:
        self.publications = self.notifications = 0

    async def read(self, subscription: Subscription) -> None:
        while batch := await subscription.take():
            self.publications += len(batch)

    async def handle(self, request: web.BaseRequest) -> web.Response:
        await request.read()
        self.notifications += 1
        return web.Response()


@contextlib.asynccontextmanager
async def ngsi_process(config: Config) -> AsyncIterator[int]:
    """Run `kittiwake ngsi`, and provide its port."""
    options = ("--config", config.data_directory, "--port", "0", "--allow", f"http://{LOOPBACK}:*")
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "actors.cli", "ngsi", *options, stdout=asyncio.subprocess.PIPE
    )
    assert process.stdout is not None
    try:
        yield int((await process.stdout.readline()).rpartition(b":")[2])
    finally:
        process.terminate()
        await process.communicate()


async def post(streams: Streams, path: str, value: object) -> None:
    body = json.dumps(value).encode()
    head = f"POST {path} HTTP/1.1\r\nHost: {LOOPBACK}\r\nContent-Type: application/json\r\n"
    streams[1].write(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
    response = await streams[0].readuntil(b"\r\n\r\n")
    assert response.startswith(b"HTTP/1.1 20"), response


async def update_until(port: int, name: int, batch: int, end_s: float) -> int:
    """Update entities on one connection, and return the number of updates."""
    streams, count = await asyncio.open_connection(LOOPBACK, port), 0
    with contextlib.closing(streams[1]):
        while time.monotonic() < end_s:
            entities = [{"id": f"S{name}-{n}", "type": "Air", **READING, "no2": next(_values)} for n in range(batch)]
            if batch == 1:
                await post(streams, "/v2/entities?options=upsert,keyValues", entities[0])
            else:
                await post(streams, "/v2/op/update?options=keyValues", {"actionType": "append", "entities": entities})
            count += batch
    return count


async def rates(
    port: int, connections: int, batch: int, arrived: Callable[[], int], options: argparse.Namespace
) -> dict[str, float]:
    """Return the updates per second, after a warm-up. Raises TimeoutError if an update does not arrive."""
    found = []
    for seconds in (0.5, *[options.seconds] * options.runs):
        before, began = arrived(), time.monotonic()
        count = sum(await asyncio.gather(*(update_until(port, n, batch, began + seconds) for n in range(connections))))
        async with asyncio.timeout(20):
            while arrived() < before + count:
                await asyncio.sleep(0.002)
        found.append(round(count / (time.monotonic() - began)))
    return {"median": statistics.median(found[1:]), "lowest": min(found[1:]), "highest": max(found[1:])}


async def measure_ngsi(config: Config, options: argparse.Namespace) -> dict[str, dict[str, float]]:
    arrivals, results = Arrivals(), {}
    cases = {"1_connection": (1, 1), "32_connections": (CONNECTIONS, 1), f"batches_of_{BATCH}": (8, BATCH)}
    server = web.Server(arrivals.handle, access_log=None)
    endpoint = await asyncio.get_running_loop().create_server(server, LOOPBACK, 0)
    async with endpoint, ngsi_process(config) as port, local_client(config) as client:
        reading = asyncio.create_task(arrivals.read(await client.subscribe('type == "Air"')))
        for name, (connections, batch) in cases.items():
            results[name] = await rates(port, connections, batch, lambda: arrivals.publications, options)
        notification = {"http": {"url": f"http://{LOOPBACK}:{endpoint.sockets[0].getsockname()[1]}/"}}
        streams = await asyncio.open_connection(LOOPBACK, port)
        with contextlib.closing(streams[1]):
            subject = {"entities": [{"idPattern": ".*"}]}
            await post(streams, "/v2/subscriptions", {"subject": subject, "notification": notification})
        results["notified"] = await rates(port, CONNECTIONS, 1, lambda: arrivals.notifications, options)
    await reading
    return results


async def measure(options: argparse.Namespace, directory: Path) -> dict[str, Any]:
    async with flow(directory) as target:
        peer = await measure_target(target, {"32_connections": (CONNECTIONS, 1)}, options)
    sections = {name: {"port": 0} for name in ("client_port", "mqtt", "metrics")}
    config = config_from({"name": "ngsi", "data_directory": str(directory / "data"), **sections})
    async with launch(config):
        own = await measure_ngsi(config, options)
    ratio = round(own["32_connections"]["median"] / peer["32_connections"]["median"], 2)
    return {"node_red_per_s": peer, "kittiwake_per_s": own, "ratio": ratio, "goal": 0.5, "environment": environment()}


def main(arguments: list[str] | None = None) -> int:
    return run_command("bench.ngsi", __doc__ or "", measure, arguments)


if __name__ == "__main__":
    sys.exit(run_alone(main))
