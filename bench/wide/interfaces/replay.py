"""Subscriptions that read the stored past of an edge."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partial

from bench.wide.case import Place, Server, Setup, Trial, expect
from bench.wide.inputs import readings, station_name
from bench.wide.interfaces.paced import SEGMENT_S
from bench.wide.interfaces.sdk import ALL, client_of, expect_readings
from bench.wide.setups import kittiwake
from cluster import connect


@contextlib.asynccontextmanager
async def _with_past(place: Place, rows: int) -> AsyncIterator[Server]:
    async with kittiwake(place, output={"path": "output", "all": True}) as server:
        server.stored = readings(place.rng, max(round(rows * place.scale), 1))
        async with connect(server.url) as client:
            await client.publish_many(server.stored)
        await asyncio.sleep(SEGMENT_S)
        yield server


def with_past(name: str, rows: int) -> Setup:
    return Setup(name, partial(_with_past, rows=rows))


async def everything(trial: Trial) -> None:
    """A subscription reads all stored readings."""
    client, stored = await client_of(trial), trial.server.stored
    async with trial.measuring(len(stored)):
        found = [one async for one in await client.subscribe(ALL, since="1h", before="now", partial=True)]
    expect_readings(found, stored)


async def through_rule(trial: Trial) -> None:
    """A rule reads all stored readings, and raises an alarm at each station's first."""
    client, stored = await client_of(trial), trial.server.stored
    async with trial.measuring(len(stored)):
        rule = f"{ALL} then when n >= 0 per station"
        found = [one async for one in await client.subscribe(rule, since="1h", before="now", partial=True)]
    expect("readings", [one.attributes["n"] for one in found], range(len({one["station"] for one in stored})))


async def one_device(trial: Trial) -> None:
    """A subscription reads the past of one of 200 stations. The results are per subscription."""
    client, stored = await client_of(trial), trial.server.stored

    async def read(station: str) -> list[object]:
        subscription = await client.subscribe(f"station == '{station}'", since="1h", before="now", partial=True)
        return [one.attributes async for one in subscription]

    stations = [station_name(trial.rng.randrange(200)) for _ in range(trial.count(5))]
    expected = [[one for one in stored if one["station"] == station] for station in stations]
    expect("readings", await trial.one_at_a_time(read, stations), expected)
