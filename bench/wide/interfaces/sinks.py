"""Sinks and links under the plain MQTT load. The destination is not measured."""

import asyncio
import base64
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import psycopg

from bench.common.servers import PostgresServer
from bench.common.webhooks import webhook_receiver
from bench.wide.case import Place, Server, Setup, Trial, expect
from bench.wide.inputs import readings
from bench.wide.mqtt_client import DEVICES, Fleet, messages_of
from bench.wide.setups import kittiwake, service, upstream_edge

POLL_S = 0.002


@contextlib.asynccontextmanager
async def _webhook(place: Place) -> AsyncIterator[Server]:
    posted: list[int] = []

    def sunk() -> list[int]:
        numbers = posted.copy()
        posted.clear()
        return numbers

    (secret := place.folder / "secret").write_bytes(base64.b64encode(place.rng.randbytes(32)))
    async with webhook_receiver(lambda body: posted.append(body["attributes"]["n"])) as url:
        sink = {"filter": "exists n", "webhook": {"url": url, "secret_file": str(secret), "per": "station"}}
        async with kittiwake(place, sinks={"hook": sink}) as server:
            server.sunk = sunk
            yield server


@contextlib.asynccontextmanager
async def _postgres(place: Place) -> AsyncIterator[Server]:
    def sunk() -> list[int]:
        with contextlib.suppress(psycopg.errors.UndefinedTable):  # the sink creates it
            return [n for (n,) in database.execute("DELETE FROM readings RETURNING n")]
        return []

    # The server may run as another user, who cannot read the library that counts syncs.
    with (
        PostgresServer(variables={"LD_PRELOAD": ""}) as postgres,
        psycopg.connect(url := postgres.new_database(), autocommit=True) as database,
    ):
        table = {"url": url, "table": "readings", "columns": {"n": "bigint", "station": "text", "no2": "float8"}}
        sink: dict[str, Any] = {"filter": "exists n", "policy": "block", "postgres": table}
        async with kittiwake(place, sinks={"archive": sink}) as server:
            server.sunk = sunk
            yield server


@contextlib.asynccontextmanager
async def _link(place: Place) -> AsyncIterator[Server]:
    async with upstream_edge(place) as destination, kittiwake(place) as source:
        ends = "--from", source.url, "--to", destination.url
        async with service(place, "link", *ends, "--directory", str(place.folder / "link")) as link:
            source.roots.append(link.pid)
            source.upstream_port = destination.mqtt_port
            yield source


WEBHOOK = Setup("webhook", _webhook)
POSTGRES = Setup("postgres", _postgres)
LINK = Setup("link", _link)


async def sink(trial: Trial, count: int, devices: int = DEVICES) -> None:
    """A sink writes every reading. A lone device waits until its reading has reached the destination."""
    fleet = await Fleet.connect(trial, devices)
    sent = fleet.assigned(messages_of(readings(trial.rng, trial.count(count), devices)))
    found: list[int] = []
    async with trial.measuring(len(sent)):
        for batch in ([one] for one in sent) if devices == 1 else [sent]:
            expected = len(found) + len(batch)
            await fleet.send(batch)
            while len(found) < expected:
                await asyncio.sleep(POLL_S)
                found += trial.server.sunk()
    fleet.check()
    expect("readings at the destination", sorted(found), range(len(sent)))
