"""Runs `kittiwake edge` and the commands that query it."""

import asyncio
import contextlib
import json

import yaml
from click.testing import CliRunner

from actors.broker.edge.broker import single_process_broker
from actors.broker.edge.settings import load_edge_settings
from actors.broker.edge.site import LocalUplink
from actors.cli import main
from cluster.config import load_config
from tests.support.sinks import running
from tests.support.waiting import deadline


@contextlib.asynccontextmanager
async def reporting(broker, **changes):
    async def report():
        while True:
            await broker.admin.sinks({"revision": "", "sinks": {"chat": runner.report()}})
            await asyncio.sleep(0.02)

    async with running(broker, "chat", **changes) as runner:
        task = asyncio.create_task(report())
        try:
            yield runner
        finally:
            task.cancel()
            await asyncio.wait([task])


FREE_PORTS = {"client_port": {"port": 0}, "mqtt": {"port": 0}, "metrics": {"port": 0}}


def write(folder, **keys):
    path = folder / "edge.yaml"
    path.write_text(yaml.safe_dump({"name": "house", "data_directory": "data", **FREE_PORTS, **keys}))
    return str(path)


@contextlib.asynccontextmanager
async def edge(path, lines=None):
    site = LocalUplink(load_config(path), load_edge_settings(path), path)
    report = ([] if lines is None else lines).append
    async with single_process_broker(site.config, more_series=site.series) as broker, site.running(report):
        yield broker


def invoke(*words, **options):
    return CliRunner().invoke(main, ["edge", *words], catch_exceptions=False, **options)


async def ask(path, *words):
    return await asyncio.to_thread(invoke, *words, "--config", path)


async def status_when(path, condition):
    async with deadline():
        while not condition(found := json.loads((await ask(path, "status", "--json")).output)):
            await asyncio.sleep(0.02)
    return found
