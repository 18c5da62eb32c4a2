"""Starts the servers that several interfaces use. Settings that are not given here are the defaults."""

import asyncio
import contextlib
import subprocess
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

from bench.common.brokers import START_S, command_process, inside, kittiwake_of, other_broker
from bench.common.servers import LOOPBACK, unused_port
from bench.wide.case import Place, Server, Setup


@contextlib.asynccontextmanager
async def kittiwake(place: Place, command: str = "edge", **sections: Any) -> AsyncIterator[Server]:
    """Run `kittiwake edge` or `kittiwake up`. `sections` are top-level keys of its configuration."""
    port = unused_port()
    sections["mqtt"] = sections.get("mqtt", {}) | {"port": port}
    place.folder.mkdir(parents=True, exist_ok=True)
    async with command_process(command, str(place.folder), place.checkout, **sections) as (process, url):
        yield Server(place, [process.pid], url, port)


@contextlib.asynccontextmanager
async def service(place: Place, *words: str) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run a `kittiwake` command that serves until it is terminated."""
    with (place.folder / "stderr").open("ab") as errors:
        process = await asyncio.create_subprocess_exec(
            *kittiwake_of(place.checkout), *words, stdout=subprocess.PIPE, stderr=errors, **inside(place.checkout)
        )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        await process.communicate()


@contextlib.asynccontextmanager
async def edge_with_http(place: Place, command: str, **sections: Any) -> AsyncIterator[Server]:
    """Run an edge, and `kittiwake web` or `kittiwake ngsi` beside it."""
    port, config = unused_port(), str(place.folder / "config.yaml")
    async with (
        kittiwake(place, **sections) as server,
        service(place, command, "--config", config, "--port", str(port)) as process,
    ):
        assert process.stdout is not None
        if not await asyncio.wait_for(process.stdout.readline(), START_S):
            raise RuntimeError(f"kittiwake {command} has ended: {(place.folder / 'stderr').read_text()}")
        server.roots.append(process.pid)
        server.http_url = f"http://{LOOPBACK}:{port}"
        yield server


@contextlib.asynccontextmanager
async def upstream_edge(place: Place) -> AsyncIterator[Server]:
    async with kittiwake(place._replace(folder=place.folder / "upstream"), name="upstream") as upstream:
        yield upstream


@contextlib.asynccontextmanager
async def _gateway(place: Place) -> AsyncIterator[Server]:
    async with (
        upstream_edge(place) as upstream,
        kittiwake(place, name="gateway", upstream={"url": upstream.url}) as gateway,
    ):
        gateway.upstream_port = upstream.mqtt_port
        yield gateway


@contextlib.asynccontextmanager
async def _mosquitto(place: Place) -> AsyncIterator[Server]:
    # Its default queue would drop retained messages from a large fetch.
    async with other_broker("mosquitto", str(place.folder), "set_tcp_nodelay true\nmax_queued_messages 0\n") as broker:
        yield Server(place, broker.pids, mqtt_port=broker.port)


def edge(name: str, **sections: Any) -> Setup:
    """Return the setup of an edge. Cases that leave state behind get one under a name of their own."""
    return Setup(name, partial(kittiwake, **sections))


EDGE = edge("edge")
GATEWAY = Setup("gateway", _gateway)
"""Only the gateway is measured, and not the edge upstream."""
MOSQUITTO = Setup("mosquitto", _mosquitto, is_peer=True)
