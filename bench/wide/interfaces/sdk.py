"""The asyncio client, and the preparations and checks that the other interfaces share with it."""

from collections.abc import Iterable
from itertools import batched
from typing import Any

import pydantic

from bench.wide.case import Trial, expect
from bench.wide.inputs import Reading, readings
from cluster import Client, connect
from cluster.client import Notification, Subscription

ALL = "exists n"
BURST = 2_000
"""A client publishes this many readings before it reads them, which its receive window allows."""


def expect_readings(found: Iterable[Notification], sent: list[Reading]) -> None:
    expect("readings", [one.attributes for one in found], sent)


def expect_in_order_by_station(found: Iterable[Reading], sent: list[Reading]) -> None:
    def station(reading: Reading) -> str:
        return str(reading["station"])

    expect("readings", sorted(found, key=station), sorted(sent, key=station))


def unique_name(trial: Trial) -> str:
    return f"bench-{trial.rng.getrandbits(48):x}"


async def client_of(trial: Trial, **options: Any) -> Client:
    """Connect a client until the trial ends."""
    return await trial.enter(connect(trial.server.url, **options))


async def take(subscription: Subscription, count: int) -> list[Notification]:
    return [await anext(subscription) for _ in range(count)]


async def durable_backlog(trial: Trial, sent: list[Reading]) -> dict[str, Any]:
    """Queue readings for an offline durable session, and return the options of `connect` that resume it."""
    options: dict[str, Any] = {"client_id": unique_name(trial), "durable": True, "manual_ack": True}
    async with connect(trial.server.url, **options) as client:
        await client.subscribe(ALL)
    await (await client_of(trial)).publish_many(sent)
    return options


async def end_acknowledged_session(trial: Trial, options: dict[str, Any]) -> None:
    """Check that nothing is delivered again to a durable session, and end it."""
    async with connect(trial.server.url, **options) as client:
        subscription = await client.subscribe(ALL)
        await client.publish({"n": -1})
        expect_readings(await take(subscription, 1), [{"n": -1}])
        await client.close(end_session=True)


async def group_backlog(trial: Trial, sent: list[Reading]) -> dict[str, Any]:
    """Queue readings for a durable worker group, and return the options of `subscribe` that join it."""
    options: dict[str, Any] = {"group": unique_name(trial), "per": "station", "durable": True}
    async with connect(trial.server.url) as member:
        await member.subscribe(ALL, **options)
    publisher = await client_of(trial)
    await publisher.publish_many(sent)
    trial.cleanup.push_async_callback(publisher.delete_group, options["group"])
    return options


async def lone(trial: Trial, *, durable: bool = False) -> None:
    """A client publishes a reading, and waits for its acknowledgement and its notification."""
    sent, client = (
        readings(trial.rng, trial.count(300)),
        await client_of(trial, client_id=unique_name(trial), durable=durable),
    )
    subscription = await client.subscribe(ALL)

    async def exchange(reading: Reading) -> Notification:
        await client.publish(reading)
        return await anext(subscription)

    expect_readings(await trial.one_at_a_time(exchange, sent), sent)
    await client.close(end_session=True)


async def unacknowledged(trial: Trial, values: int = 1) -> None:
    """A client publishes bursts with `ack="none"`, and reads each burst."""
    sent, client = readings(trial.rng, trial.count(20_000), values=values), await client_of(trial)
    subscription, found = await client.subscribe(ALL), []
    async with trial.measuring(len(sent)):
        for burst in batched(sent, BURST):
            for reading in burst:
                await client.publish(reading, ack="none")
            found += await take(subscription, len(burst))
    expect_readings(found, sent)


class _Air(pydantic.BaseModel):
    no2: float
    pm10: float


class _Report(pydantic.BaseModel):
    station: str
    n: int
    air: _Air


async def models(trial: Trial) -> None:
    """A client publishes nested pydantic models in bursts, and decodes them again."""
    sent = [_Report(**one, air=_Air(**one)) for one in readings(trial.rng, trial.count(10_000), values=2)]
    client = await client_of(trial)
    subscription, found = await client.subscribe(ALL), []
    async with trial.measuring(len(sent)):
        for burst in batched(sent, BURST):
            for report in burst:
                await client.publish(report, ack="none")
            found += [one.decode(_Report) for one in await take(subscription, len(burst))]
    expect("models", found, sent)


async def request_and_reply(trial: Trial) -> None:
    """A client publishes a request, and waits for the reply of another client."""
    asker, responder = await client_of(trial), await client_of(trial)
    replies, requests = await asker.subscribe("exists reply"), await responder.subscribe(ALL)

    async def ask(reading: Reading) -> object:
        await asker.publish(reading, ack="none")
        await responder.publish({"reply": (await anext(requests)).attributes["n"]}, ack="none")
        return (await anext(replies)).attributes["reply"]

    sent = readings(trial.rng, trial.count(300))
    expect("replies", await trial.one_at_a_time(ask, sent), range(len(sent)))


async def acknowledge(trial: Trial, count: int = 10_000) -> None:
    """A durable session reads its backlog, and acknowledges each notification."""
    sent, found = readings(trial.rng, trial.count(count)), []
    options = await durable_backlog(trial, sent)
    async with trial.measuring(len(sent)), connect(trial.server.url, **options) as client:
        subscription = await client.subscribe(ALL)
        for _ in sent:
            found.append(notification := await anext(subscription))
            await notification.ack()
    expect_readings(found, sent)
    await end_acknowledged_session(trial, options)


async def group(trial: Trial) -> None:
    """A member of a durable worker group reads the group's backlog."""
    sent = readings(trial.rng, trial.count(10_000))
    options = await group_backlog(trial, sent)
    async with trial.measuring(len(sent)), connect(trial.server.url) as member:
        found = await take(await member.subscribe(ALL, **options), len(sent))
    expect_in_order_by_station((one.attributes for one in found), sent)


async def live_group(trial: Trial) -> None:
    """A client publishes 50 readings at a time, which a member of a durable worker group reads."""
    sent, found = readings(trial.rng, trial.count(2_500)), []
    options, publisher = await group_backlog(trial, []), await client_of(trial)
    jobs = await (await client_of(trial)).subscribe(ALL, **options)
    async with trial.measuring(len(sent)):
        for batch in batched(sent, 50):
            await publisher.publish_many(batch)
            found += await take(jobs, len(batch))
    expect_in_order_by_station((one.attributes for one in found), sent)


async def subscribe_and_close(trial: Trial, among: int = 0) -> None:
    """A client with this many other subscriptions opens one and closes it."""
    client = await client_of(trial)
    if among:
        await client.subscribe_many(f"level == {trial.rng.random()}" for _ in range(trial.count(among)))

    async def open_and_close(limit: float) -> None:
        await (await client.subscribe(f"no2 > {limit}")).close()

    await trial.one_at_a_time(open_and_close, [trial.rng.random() for _ in range(trial.count(200))])
    notifications, kept = client.notifications(), await client.subscribe(ALL)
    await client.publish({"n": 0, "no2": 2})
    expect("matching subscriptions", (await anext(notifications)).subscription_ids, [kept.id])
