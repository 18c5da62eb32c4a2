"""Publishing from the instant that a port opens loses nothing, with a sink, a condition and an uplink."""

import asyncio
import contextlib
import json
import sys

import aiohttp
import aiomqtt
import pytest
import yaml

from bench.common.process import free_ports
from cluster import connect
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation
from tests.support.sinks import Receiver
from tests.support.waiting import take, until

COUNT = 20
START_S = 150


async def opened(port):
    async with asyncio.timeout(START_S):
        while True:
            with contextlib.suppress(OSError):
                return (await asyncio.open_connection("127.0.0.1", port))[1].close()
            await asyncio.sleep(0.002)


async def by_mqtt(port, readings, qos=1):
    await opened(port)
    async with aiomqtt.Client("127.0.0.1", port, timeout=START_S) as client:
        for one in readings:
            await client.publish("trucks", json.dumps(one), qos=qos)


async def by_sdk(port, readings):
    await opened(port)
    async with connect(f"127.0.0.1:{port}") as client:
        await client.publish_many(readings)


async def by_http(port, readings):
    await opened(port)
    async with (
        aiohttp.ClientSession() as http,
        http.post(f"http://127.0.0.1:{port}/v1/publish", json=readings) as reply,
    ):
        assert reply.ok, await reply.text()


@contextlib.asynccontextmanager
async def started(command, path):
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", "from actors.cli import main; main()", command, "--config", path
    )

    async def watch():
        raise AssertionError(f"{command} has exited with {await process.wait()}")

    try:
        async with asyncio.TaskGroup() as tasks:
            watching = tasks.create_task(watch())
            yield
            watching.cancel()
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        await process.wait()


async def check_first_start(command, folder):
    port = free_ports(3)
    publishers = [(by_sdk, port), (by_mqtt, port + 1), (lambda *given: by_mqtt(*given, qos=0), port + 1)]
    publishers += [(by_http, port + 2)] if command == "up" else []
    numbers = list(range(COUNT * len(publishers)))
    async with edge_broker(folder / "city") as city, connect(city.url) as app, Receiver() as all_, Receiver() as warm:
        upstream = await app.subscribe("exists n")
        document = {
            "data_directory": "data",
            "client_port": {"port": port},
            "mqtt": {"port": port + 1},
            "metrics": {"enabled": False},
            "web": {"port": port + 2, "api": True},
            "upstream": city.url,
            "outbox": {"send": "all"},
            "conditions": {"warm": "exists n then when temp > 8 per n"},
            "sinks": {
                "all": {"filter": "exists n", "webhook": {"url": all_.url}},
                "warm": {"filter": 'condition == "warm"', "webhook": {"url": warm.url}},
            },
        }
        (folder / "site.yaml").write_text(yaml.safe_dump(document))
        async with started(command, folder / "site.yaml"):
            readings = [{"n": n, "temp": 9} for n in numbers]
            await asyncio.gather(*(send(to, readings[k :: len(publishers)]) for k, (send, to) in enumerate(publishers)))
            assert sorted(one.attributes["n"] for one in await take(upstream, len(numbers))) == numbers
            await until(lambda: len(all_.accepted) == len(warm.accepted) == len(numbers))
            assert sorted(all_.numbers) == sorted(warm.numbers) == numbers


@conversation
async def test_the_first_start_of_an_edge_loses_nothing(tmp_path):
    await check_first_start("edge", tmp_path)


@pytest.mark.slow
@pytest.mark.soak(after=10)
@pytest.mark.parametrize("command", ["edge", "up"])
@pytest.mark.parametrize("start", range(50))
@conversation
async def test_no_first_start_loses_anything(tmp_path, command, start):
    await check_first_start(command, tmp_path)
