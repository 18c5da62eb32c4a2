"""Measure how many open live maps affect the web process and a publisher.

    python -m bench.viewers --viewers 1000 --seconds 10

Each simulated viewer queries one of six pollutants over a WebSocket, and changes its query every 30 s. A third of the
queries are limited to an area. The publisher sends synthetic readings, first one hour of data per second and then at
full speed. Readings carry their send time, so the `clock` field of a frame gives the latency.

The baselines are the publisher alone, and the publisher with one SDK subscriber. The last phase suspends the web
process while its subscriptions stay open.
"""

import argparse
import asyncio
import contextlib
import itertools
import os
import random
import re
import signal
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

import aiohttp

from actors.broker.listener.open_files import allow_open_files
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.printing import show
from bench.common.process import cpu_s, rss_mb, run
from bench.common.workers import Workers
from cluster.client import Client, connect
from cluster.config import config_from
from cluster.readings import CityGenerator
from cluster.readings.generator import READINGS_AN_HOUR

QUANTITIES = ("no2", "o3", "pm10", "pm25", "so2", "co")
QUERY_INTERVAL_S = 30.0
CLOCK = re.compile(r'\{"picture":\d+,"clock":([\d.]+),"new"')


class SimulatedViewers:
    """WebSocket clients that behave like browsers and record the latency of each update."""

    def __init__(self) -> None:
        self.delays_s: list[float] = []
        self.answered: set[int] = set()
        self.disconnected = 0

    async def view(self, websocket: aiohttp.ClientWebSocketResponse, number: int) -> None:
        """Run one viewer until cancelled."""
        asking = asyncio.create_task(self._ask(websocket, random.Random(number)))
        try:
            async for message in websocket:
                if update := CLOCK.match(message.data):
                    self.delays_s.append(time.time() - float(update[1]))
                elif message.data.startswith('{"ask"'):
                    self.answered.add(number)
            self.disconnected += 1
        finally:
            asking.cancel()

    async def _ask(self, websocket: aiohttp.ClientWebSocketResponse, rng: random.Random) -> None:
        for number in itertools.count(1):
            south, west = rng.uniform(41.33, 41.37), rng.uniform(2.2, 2.25)
            area = rng.choice([None, None, [south, west, south + 0.04, west + 0.07]])
            await websocket.send_json({"ask": number, "quantity": rng.choice(QUANTITIES), "area": area})
            await asyncio.sleep(QUERY_INTERVAL_S * (rng.random() if number == 1 else 1))


def hold_viewers(url: str, count: int, pipe: Any) -> None:
    """Run the viewer process. It answers each True on the pipe with the new latencies and the disconnect count."""

    async def hold() -> None:
        viewers = SimulatedViewers()
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:
            tasks = [asyncio.create_task(viewers.view(await http.ws_connect(f"{url}live"), n)) for n in range(count)]
            while len(viewers.answered) + viewers.disconnected < count:
                await asyncio.sleep(0.05)
            pipe.send("ready")
            while await asyncio.to_thread(pipe.recv):
                pipe.send((viewers.delays_s, viewers.disconnected))
                viewers.delays_s = []
            for task in tasks:
                task.cancel()

    allow_open_files()
    run(hold())


def hold_subscriber(endpoint: str, pipe: Any) -> None:
    """Run a subscriber process that consumes all readings until it receives a message on the pipe."""

    async def hold() -> None:
        async with connect(endpoint) as client:
            stream = await client.subscribe_many([f"{name} is number" for name in QUANTITIES], policy="drop_oldest")

            async def read() -> None:
                while await stream.take():
                    pass

            reading = asyncio.create_task(read())
            pipe.send("ready")
            await asyncio.to_thread(pipe.recv)
            reading.cancel()

    run(hold())


@contextlib.asynccontextmanager
async def _beside(target: Callable[..., None], *arguments: object) -> AsyncIterator[Workers]:
    with contextlib.closing(Workers()) as workers:
        workers.start("load", target, *arguments)
        await workers.receive("load")
        yield workers
        workers.send("load", False)


async def _publish(client: Client, seconds: float, *, paced: bool) -> dict[str, float]:
    """Publish for `seconds`. Return the throughput or, if paced, the acknowledgement latency of the batches."""
    city = ({**one, "time": time.time()} for one in itertools.cycle(list(CityGenerator(24 * READINGS_AN_HOUR))))
    begun_s = time.monotonic()
    if not paced:
        count = await client.publish_many(itertools.takewhile(lambda _: time.monotonic() < begun_s + seconds, city))
        return {"publications_per_s": round(count / (time.monotonic() - begun_s))}
    waits_s = []
    while (sent_s := time.monotonic()) < begun_s + seconds:
        await client.publish_many(itertools.islice(city, READINGS_AN_HOUR))
        waits_s.append(time.monotonic() - sent_s)
        await asyncio.sleep(1 - waits_s[-1])
    return {"acknowledged_ms_p50": _quantile_ms(waits_s, 0.5), "acknowledged_ms_max": _quantile_ms(waits_s, 1)}


def _quantile_ms(seconds: list[float], share: float) -> float:
    return round(1000 * sorted(seconds or [float("nan")])[int(share * max(0, len(seconds) - 1))], 1)


async def measure(endpoint: str, url: str, web_pid: int, viewers: int, seconds: float) -> dict[str, dict[str, float]]:
    """Run all phases against a running cluster and web process, and return the results by phase."""
    async with aiohttp.ClientSession() as http, http.get(url):
        pass  # the web process has started when it answers
    async with connect(endpoint) as client:
        results = {"paced, alone": await _publish(client, seconds, paced=True) | {"web_mb": round(rss_mb(web_pid))}}
        results["full, alone"] = await _publish(client, seconds, paced=False)
        async with _beside(hold_subscriber, endpoint):
            results["full, one subscriber"] = await _publish(client, seconds, paced=False)
        async with _beside(hold_viewers, url, viewers) as workers:
            for phase in ("paced", "full"):
                before_s, begun_s = cpu_s(web_pid), time.monotonic()
                published = await _publish(client, seconds, paced=phase == "paced")
                used_s, took_s = cpu_s(web_pid) - before_s, time.monotonic() - begun_s
                workers.send("load", True)
                delays_s, disconnected = await workers.receive("load")
                results[f"{phase}, viewers"] = published | {
                    "web_cores": round(used_s / took_s, 3),
                    "web_mb": round(rss_mb(web_pid)),
                    "frames_per_s": round(len(delays_s) / took_s),
                    "delay_ms_p50": _quantile_ms(delays_s, 0.5),
                    "delay_ms_p99": _quantile_ms(delays_s, 0.99),
                    "disconnected": disconnected,
                }
            os.kill(web_pid, signal.SIGSTOP)
            try:
                results["full, web hung"] = await _publish(client, seconds, paced=False)
            finally:
                os.kill(web_pid, signal.SIGCONT)
    return results


async def _on_own_cluster(viewers: int, seconds: float) -> dict[str, dict[str, float]]:
    from actors.launch import launch
    from actors.services.web.child import web_child

    with tempfile.TemporaryDirectory() as folder:
        web = {"port": 0, "viewers": viewers, "viewers_per_address": viewers}
        ports = {section: {"port": 0} for section in ("client_port", "metrics", "mqtt")}
        placement = {"processes": {"placement": "separate"}}  # a split would change the capacity between two phases
        config = config_from({"name": "viewers", "data_directory": folder, "web": web, **ports, **placement})
        async with launch(config) as broker, web_child(config, print) as page:
            assert page is not None
            assert page.process is not None
            return await measure(broker.endpoints[0], page.url, page.process.pid, viewers, seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--viewers", type=int, default=1000)
    parser.add_argument("--seconds", type=float, default=10, help="duration of each of the six phases")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    show({**run(_on_own_cluster(arguments.viewers, arguments.seconds)), **environment()}, as_json=arguments.json)


if __name__ == "__main__":
    run_alone(main)
