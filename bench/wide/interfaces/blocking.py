"""The blocking client, with the same loads as the asyncio client, and paho as its peer."""

import asyncio
import queue
import time
from itertools import batched, islice

from paho.mqtt import client as paho
from paho.mqtt.enums import CallbackAPIVersion

from bench.common.servers import LOOPBACK
from bench.wide.case import Trial, expect
from bench.wide.inputs import PLAIN, readings
from bench.wide.interfaces.sdk import (
    ALL,
    BURST,
    durable_backlog,
    end_acknowledged_session,
    expect_in_order_by_station,
    expect_readings,
    group_backlog,
)
from bench.wide.mqtt_client import ARRIVAL_LIMIT_S
from cluster import connect_sync
from cluster.client import Notification
from cluster.client.blocking import BlockingClient


def _client_of(trial: Trial) -> BlockingClient:
    """Connect a client until the trial ends, which also ends a thread that still waits for it."""
    return trial.cleanup.enter_context(connect_sync(trial.server.url))


async def lone(trial: Trial) -> None:
    """A client publishes a reading, and waits for its acknowledgement and its notification."""
    sent, client = readings(trial.rng, trial.count(300)), _client_of(trial)
    subscription = client.subscribe(ALL)

    def exchange() -> list[Notification]:
        found = []
        for reading in sent:
            began_s = time.monotonic()
            client.publish(reading)
            found.append(next(subscription))
            trial.latencies_s.append(time.monotonic() - began_s)
        return found

    async with trial.measuring(len(sent)):
        found = await asyncio.to_thread(exchange)
    expect_readings(found, sent)


async def unacknowledged(trial: Trial) -> None:
    """A client publishes bursts with `ack="none"`, and reads each burst."""
    sent, client = readings(trial.rng, trial.count(20_000)), _client_of(trial)
    subscription = client.subscribe(ALL)

    def exchange() -> list[Notification]:
        found: list[Notification] = []
        for burst in batched(sent, BURST):
            for reading in burst:
                client.publish(reading, ack="none")
            found += islice(subscription, len(burst))
        return found

    async with trial.measuring(len(sent)):
        found = await asyncio.to_thread(exchange)
    expect_readings(found, sent)


async def acknowledge(trial: Trial) -> None:
    """A durable session reads its backlog, and acknowledges each notification."""
    sent = readings(trial.rng, trial.count(10_000))
    found: list[Notification] = []
    options = await durable_backlog(trial, sent)

    def read() -> None:
        with trial.cleanup.enter_context(connect_sync(trial.server.url, **options)) as client:
            for notification in islice(client.subscribe(ALL), len(sent)):
                found.append(notification)
                client.ack(notification)

    async with trial.measuring(len(sent)):
        await asyncio.to_thread(read)
    expect_readings(found, sent)
    await end_acknowledged_session(trial, options)


async def group(trial: Trial) -> None:
    """A member of a durable worker group reads the group's backlog."""
    sent = readings(trial.rng, trial.count(10_000))
    options = await group_backlog(trial, sent)

    def read() -> list[Notification]:
        with _client_of(trial) as member:
            return list(islice(member.subscribe(ALL, **options), len(sent)))

    async with trial.measuring(len(sent)):
        found = await asyncio.to_thread(read)
    expect_in_order_by_station((one.attributes for one in found), sent)


async def with_paho(trial: Trial, count: int, burst: int, qos: int) -> None:
    """paho publishes bursts of JSON payloads, and reads each burst."""
    sent, events = readings(trial.rng, trial.count(count)), queue.SimpleQueue[bytes]()
    client = paho.Client(CallbackAPIVersion.VERSION2)
    client.on_subscribe = lambda *_: events.put(b"")
    client.on_message = lambda _client, _data, message: events.put(bytes(message.payload))
    client.connect(LOOPBACK, trial.server.mqtt_port)
    client.loop_start()
    trial.cleanup.callback(client.loop_stop)
    trial.cleanup.callback(client.disconnect)
    client.subscribe("readings")
    events.get(timeout=ARRIVAL_LIMIT_S)

    def exchange() -> list[bytes]:
        found: list[bytes] = []
        for batch in batched(sent, burst):
            began_s = time.monotonic()
            published = [client.publish("readings", PLAIN.encode(one), qos) for one in batch]
            published[-1].wait_for_publish(ARRIVAL_LIMIT_S)
            found += (events.get(timeout=ARRIVAL_LIMIT_S) for _ in batch)
            if burst == 1:
                trial.latencies_s.append(time.monotonic() - began_s)
        return found

    async with trial.measuring(len(sent)):
        found = await asyncio.to_thread(exchange)
    expect("payloads", found, [PLAIN.encode(one) for one in sent])
