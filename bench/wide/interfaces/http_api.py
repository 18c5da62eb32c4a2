"""The HTTP API, served by `kittiwake web` beside an edge."""

import asyncio
import json
import time
from collections.abc import Sequence
from functools import partial
from itertools import batched
from typing import Any

import aiohttp

from bench.wide.case import Setup, Trial, expect
from bench.wide.inputs import Reading, readings
from bench.wide.interfaces.sdk import ALL, client_of, take
from bench.wide.setups import edge_with_http


def web(name: str) -> Setup:
    return Setup(name, partial(edge_with_http, command="web", web={"api": True}))


async def session_of(trial: Trial) -> aiohttp.ClientSession:
    return await trial.enter(aiohttp.ClientSession(trial.server.http_url, raise_for_status=True))


async def get(http: aiohttp.ClientSession, path: str, query: dict[str, str]) -> Any:
    async with http.get(path, params=query) as response:
        return await response.json()


async def post(http: aiohttp.ClientSession, path: str, document: object) -> None:
    async with http.post(path, json=document) as response:
        await response.read()


async def post_all(
    trial: Trial, http: aiohttp.ClientSession, path: str, documents: Sequence[object], connections: int
) -> None:
    """Post the documents, one at a time on each connection, and record the latencies."""

    async def post_own(connection: int) -> None:
        for document in documents[connection::connections]:
            began_s = time.monotonic()
            await post(http, path, document)
            trial.latencies_s.append(time.monotonic() - began_s)

    await asyncio.gather(*map(post_own, range(connections)))


def _bodies(sent: list[Reading], batch: int) -> Sequence[object]:
    return sent if batch == 1 else list(batched(sent, batch))


async def publish(trial: Trial, count: int, connections: int = 1, batch: int = 1) -> None:
    """Each connection posts one reading or batch at a time to `/v1/publish`, and an SDK subscriber receives all."""
    sent, http = readings(trial.rng, trial.count(count)), await session_of(trial)
    subscription = await (await client_of(trial)).subscribe(ALL)
    async with trial.measuring(len(sent)):
        posting = post_all(trial, http, "/v1/publish", _bodies(sent, batch), connections)
        found, _ = await asyncio.gather(take(subscription, len(sent)), posting)
    expect("readings", sorted((one.attributes for one in found), key=lambda one: one["n"]), sent)


async def latest(trial: Trial, stations: int) -> None:
    """`/v1/latest` is asked for the retained reading of one station among this many."""
    stations, http = trial.count(stations), await session_of(trial)
    retained = readings(trial.rng, stations, stations)
    await post(http, "/v1/publish?valid_for=1h&key={station}", retained)

    async def ask(reading: Reading) -> list[Reading]:
        document = await get(http, "/v1/latest", {"filter": f"station == '{reading['station']}'"})
        return [one["attributes"] for one in document["readings"]]

    wanted = trial.rng.choices(retained, k=trial.count(100))
    expect("latest readings", await trial.one_at_a_time(ask, wanted), [[one] for one in wanted])


async def events(trial: Trial, count: int, streams: int, batch: int) -> None:
    """An SDK client publishes one batch at a time to this many event streams. The results are per event."""
    sent, http, client = readings(trial.rng, trial.count(count)), await session_of(trial), await client_of(trial)
    responses = [await trial.enter(http.get("/v1/events", params={"filter": ALL})) for _ in range(streams)]
    found: list[list[bytes]] = [[] for _ in responses]

    async def read(response: aiohttp.ClientResponse, into: list[bytes], total: int) -> None:
        while len(into) < total:
            if (line := await anext(aiter(response.content))).startswith(b"data:"):
                into.append(line)

    async with trial.measuring(len(sent) * streams):
        for some in batched(sent, batch):
            await client.publish_many(some)
            for response, into in zip(responses, found, strict=True):
                await read(response, into, some[-1]["n"] + 1)
    for lines in found:
        expect("events", [json.loads(line.removeprefix(b"data:"))["attributes"] for line in lines], sent)
