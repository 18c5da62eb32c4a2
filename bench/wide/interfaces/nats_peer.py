"""The peer of the asyncio client: nats-py with NATS, and with JetStream, which does not sync before it acknowledges."""

import contextlib
from collections.abc import AsyncIterator, Iterable
from itertools import batched

import nats
from msgspec.msgpack import decode, encode
from nats.aio.client import Client
from nats.js import JetStreamContext

from bench.common.servers import LOOPBACK, find_program, serving, unused_port
from bench.wide.case import Place, Server, Setup, Trial, expect
from bench.wide.inputs import Reading, readings
from bench.wide.interfaces.sdk import BURST, unique_name
from bench.wide.mqtt_client import ARRIVAL_LIMIT_S

SUBJECT = "readings"
FETCH = 500


@contextlib.asynccontextmanager
async def _start(place: Place) -> AsyncIterator[Server]:
    port = unused_port()
    command = [find_program("nats-server"), "-a", LOOPBACK, "-p", port, "-js", "-sd", place.folder]
    with serving(command, (LOOPBACK, port)) as process:
        yield Server(place, [process.pid], f"nats://{LOOPBACK}:{port}", counts_syncs=False)


NATS = Setup("nats", _start, is_peer=True)


async def _client_of(trial: Trial) -> Client:
    return await trial.enter(await nats.connect(trial.server.url))


async def _stream(trial: Trial, backlog: Iterable[Reading]) -> tuple[JetStreamContext, str]:
    """Create a stream until the trial ends, and return its name, which is also its subject."""
    context, name = (await _client_of(trial)).jetstream(timeout=ARRIVAL_LIMIT_S), unique_name(trial)
    await context.add_stream(name=name, subjects=[name])
    trial.cleanup.push_async_callback(context.delete_stream, name)
    for reading in backlog:
        await context.publish_async(name, encode(reading))
    await context.publish_async_completed()
    return context, name


async def lone(trial: Trial) -> None:
    """A client publishes a reading, flushes, and waits for the message."""
    sent, client = readings(trial.rng, trial.count(300)), await _client_of(trial)
    messages = (await client.subscribe(SUBJECT)).messages

    async def exchange(reading: Reading) -> object:
        await client.publish(SUBJECT, encode(reading))
        await client.flush()
        return decode((await anext(messages)).data)

    expect("readings", await trial.one_at_a_time(exchange, sent), sent)


async def unacknowledged(trial: Trial) -> None:
    """A client publishes bursts, and reads each burst."""
    sent, client = readings(trial.rng, trial.count(20_000)), await _client_of(trial)
    messages, found = (await client.subscribe(SUBJECT)).messages, []
    async with trial.measuring(len(sent)):
        for burst in batched(sent, BURST):
            for reading in burst:
                await client.publish(SUBJECT, encode(reading))
            found += [decode((await anext(messages)).data) for _ in burst]
    expect("readings", found, sent)


async def request_and_reply(trial: Trial) -> None:
    """A client publishes a request, and waits for the reply of another client."""
    asker, responder = await _client_of(trial), await _client_of(trial)
    replies, requests = (await asker.subscribe("replies")).messages, (await responder.subscribe(SUBJECT)).messages
    await responder.flush()

    async def ask(reading: Reading) -> object:
        await asker.publish(SUBJECT, encode(reading))
        await responder.publish("replies", encode({"reply": decode((await anext(requests)).data)["n"]}))
        return decode((await anext(replies)).data)["reply"]

    sent = readings(trial.rng, trial.count(300))
    expect("replies", await trial.one_at_a_time(ask, sent), range(len(sent)))


async def subscribe_and_close(trial: Trial) -> None:
    """A client opens a subscription and closes it, and flushes after each."""
    client = await _client_of(trial)

    async def open_and_close(subject: str) -> None:
        subscription = await client.subscribe(subject)
        await client.flush()
        await subscription.unsubscribe()
        await client.flush()

    await trial.one_at_a_time(open_and_close, [unique_name(trial) for _ in range(trial.count(200))])


async def durable_lone(trial: Trial) -> None:
    """A client publishes a reading to a stream, and its durable consumer receives and acknowledges it."""
    sent = readings(trial.rng, trial.count(300))
    context, name = await _stream(trial, [])
    messages = (await context.subscribe(name, durable=name)).messages

    async def exchange(reading: Reading) -> object:
        await context.publish(name, encode(reading))
        await (message := await anext(messages)).ack()
        return decode(message.data)

    expect("readings", await trial.one_at_a_time(exchange, sent), sent)


async def acknowledge(trial: Trial) -> None:
    """A pull consumer reads a stream's backlog in batches of 500, and acknowledges each message."""
    sent, found = readings(trial.rng, trial.count(10_000)), list[object]()
    context, name = await _stream(trial, sent)
    async with trial.measuring(len(sent)):
        consumer = await context.pull_subscribe(name, name)
        while missing := len(sent) - len(found):
            for message in await consumer.fetch(min(FETCH, missing), timeout=ARRIVAL_LIMIT_S):
                found.append(decode(message.data))
                await message.ack()
    expect("readings", found, sent)
