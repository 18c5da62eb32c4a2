"""NGSI-v2, served by `kittiwake ngsi` beside an edge."""

import asyncio
from functools import partial
from itertools import batched

import aiohttp

from bench.common.servers import LOOPBACK
from bench.common.webhooks import webhook_receiver
from bench.edge.sites import until
from bench.wide.case import Setup, Trial, expect
from bench.wide.inputs import Reading, readings
from bench.wide.interfaces.http_api import get, post, post_all, session_of
from bench.wide.interfaces.sdk import client_of, take
from bench.wide.setups import edge_with_http

BATCH_PATH = "/v2/op/update?options=keyValues"
SPACING_DEGREES = 0.01
"""The distance between neighbouring entities, which is over 800 m."""


def ngsi(name: str) -> Setup:
    return Setup(name, partial(edge_with_http, command="ngsi", ngsi={"endpoints": [f"http://{LOOPBACK}:*"]}))


def _entities(trial: Trial, count: int, stations: int, kind: str) -> list[Reading]:
    return [{"id": one.pop("station"), "type": kind, **one} for one in readings(trial.rng, count, stations)]


def _batches(entities: list[Reading], size: int) -> list[object]:
    return [{"actionType": "append", "entities": batch} for batch in batched(entities, size)]


async def _subscribe(trial: Trial, http: aiohttp.ClientSession, notified: list[Reading]) -> None:
    url = await trial.enter(webhook_receiver(lambda body: notified.extend(body["data"])))
    subject = {"entities": [{"idPattern": ".*", "type": "Updated"}]}
    notification = {"http": {"url": url}, "attrsFormat": "keyValues"}
    async with http.post("/v2/subscriptions", json={"subject": subject, "notification": notification}) as response:
        location = response.headers["Location"]

    async def delete() -> None:
        (await http.delete(location)).release()

    trial.cleanup.push_async_callback(delete)


async def update(trial: Trial, count: int, connections: int = 1, batch: int = 1, *, notifies: bool = False) -> None:
    """Each connection updates one of 200 entities, or a batch, at a time. A subscriber receives every update."""
    sent, http = _entities(trial, trial.count(count), 200, "Updated"), await session_of(trial)
    subscription = await (await client_of(trial)).subscribe("type == 'Updated'")
    notified: list[Reading] = []
    if notifies:
        await _subscribe(trial, http, notified)
    path = "/v2/entities?options=upsert,keyValues" if batch == 1 else BATCH_PATH
    async with trial.measuring(len(sent)):
        posting = post_all(trial, http, path, sent if batch == 1 else _batches(sent, batch), connections)
        found, _ = await asyncio.gather(take(subscription, len(sent)), posting)
        await until(lambda: not notifies or len(notified) >= len(sent), "the notifications")
    expected = [(one["n"], one["id"], one["no2"]) for one in sent]
    for updates in ([one.attributes for one in found], *([notified] if notifies else [])):
        expect("updates", sorted((one["n"], one["id"], one["no2"]) for one in updates), expected)


def _position(entity: Reading) -> str:
    row, column = divmod(entity["n"], 100)
    return f"{40 + row * SPACING_DEGREES:.2f},{-4 + column * SPACING_DEGREES:.2f}"


def _query(by: str, entity: Reading) -> dict[str, str]:
    """Return a query whose only result is this entity."""
    return {
        "id": {"id": entity["id"]},
        "q": {"q": f"n=={entity['n']}"},
        "near": {"georel": "near;maxDistance:100", "geometry": "point", "coords": _position(entity)},
        "order": {"orderBy": "n", "offset": str(entity["n"]), "limit": "1"},
    }[by]


async def query(trial: Trial, by: str, entities: int, others: int = 0) -> None:
    """A query finds one of this many entities of a type, beside `others` of another type."""
    http, entities = await session_of(trial), trial.count(entities)
    stored = _entities(trial, entities, entities, f"Air{entities}")
    others = trial.count(others)
    for body in _batches([*stored, *_entities(trial, others, others, "Other")], 500):
        await post(http, BATCH_PATH, body)
    places = [
        {"id": one["id"], "type": one["type"], "at": {"type": "geo:point", "value": _position(one)}} for one in stored
    ]
    for body in _batches(places, 500):
        await post(http, "/v2/op/update", body)

    async def ask(entity: Reading) -> list[tuple[str, float]]:
        found = await get(http, "/v2/entities", {"type": entity["type"], "options": "keyValues"} | _query(by, entity))
        return [(one["id"], one["no2"]) for one in found]

    wanted = trial.rng.choices(stored, k=trial.count(50))
    expect("entities", await trial.one_at_a_time(ask, wanted), [[(one["id"], one["no2"])] for one in wanted])
