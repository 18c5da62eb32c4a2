"""A scripted webhook receiver, and sinks that run on the test's event loop against a real broker."""

import asyncio
import contextlib
import json
from typing import NamedTuple

import aiohttp
import msgspec
import psycopg
from aiohttp import web

from actors.broker.storage.session_stores import read_dead_letters
from actors.services.sinks.sink import SinkRunner
from cluster.client import Notification, connect
from cluster.wire.dead_letters import pending_letters
from tests.support.waiting import deadline, until

FAST_RETRY_S = (0.01, 0.05)


class Request(NamedTuple):
    headers: dict
    body: bytes
    target: str
    transport: asyncio.Transport

    @property
    def attributes(self):
        return json.loads(self.body)["attributes"]


class Receiver:
    """An HTTP server on loopback. `respond` returns a status or a response for a request, and may be async."""

    def __init__(self, respond=lambda request: 200):
        self.respond = respond
        self.requests = []
        self.accepted = []

    @property
    def numbers(self):
        return [one.attributes["n"] for one in self.accepted]

    async def _handle(self, raw):
        request = Request(dict(raw.headers), await raw.read(), raw.raw_path, raw.transport)
        self.requests.append(request)
        response = self.respond(request)
        if asyncio.iscoroutine(response):
            response = await response
        if isinstance(response, int):
            response = web.Response(status=response)
        if response.status < 300:
            self.accepted.append(request)
        return response

    async def __aenter__(self):
        self._runner = web.ServerRunner(web.Server(self._handle, handler_cancellation=True), shutdown_timeout=0.01)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", 0).start()
        self.port = self._runner.addresses[0][1]
        self.url = f"http://127.0.0.1:{self.port}/hook/s3cret"
        return self

    async def __aexit__(self, *_):
        await self._runner.cleanup()


@contextlib.asynccontextmanager
async def running(broker, name, **changes):
    """Run one of the broker's configured sinks, with changed settings, and yield its runner once it has started."""
    settings = msgspec.structs.replace(broker.config.sinks[name], **changes)
    runner = SinkRunner(broker.config, name, settings, FAST_RETRY_S)
    task = asyncio.create_task(runner.run())
    try:
        await until(lambda: runner.progress.state != "starting")
        yield runner
    finally:
        task.cancel()
        await asyncio.wait([task])


@contextlib.asynccontextmanager
async def alertmanager(directory, port, pager=None, **route):
    """Run a real Alertmanager, which notifies the URL `pager`."""
    receiver = {"name": "pager", "webhook_configs": [{"url": pager}] if pager else []}
    (directory / "am.yaml").write_text(json.dumps({"route": {"receiver": "pager", **route}, "receivers": [receiver]}))
    options = "--config.file=am.yaml", "--storage.path=am", "--cluster.listen-address=", "--log.level=error"
    address = f"--web.listen-address=127.0.0.1:{port}"
    process = await asyncio.create_subprocess_exec("prometheus-alertmanager", *options, address, cwd=directory)
    try:
        await until_alerts(port, lambda _: True)
        yield
    finally:
        process.terminate()  # it then saves what it has notified of
        await process.wait()


async def until_alerts(port, is_expected):
    async with deadline(), aiohttp.ClientSession() as session:
        while True:
            with contextlib.suppress(aiohttp.ClientError):
                async with session.get(f"http://127.0.0.1:{port}/api/v2/alerts") as response:
                    if is_expected([one["labels"] for one in await response.json()]):
                        return
            await asyncio.sleep(0.05)


async def publish(broker, readings, **login):
    async with connect(broker.url, **login) as client:
        await client.publish_many(list(readings))


def numbered(*limits, **attributes):
    return [{"n": n, **attributes} for n in range(*limits)]


def letters(broker):
    return [json.loads(line) for line in pending_letters(read_dead_letters(broker.config))]


def query(url, statement):
    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else None


def notification(position=1, time_us=1_700_000_000_000_000, **attributes):
    return Notification(("p", 7, time_us), position, msgspec.msgpack.encode(attributes), (), 0, None, position)
