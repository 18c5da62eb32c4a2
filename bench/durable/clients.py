"""The same publishers and subscribers for Kittiwake and for NATS JetStream.

A publisher numbers its readings. Reading `n` belongs to group `n % GROUPS`, and each group has one subscriber.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from typing import Any

import msgpack

from cluster import connect

GROUPS = 10
Reading = dict[str, Any]
type Receive = Callable[[Reading], None]


def reading(publisher: int, n: int) -> Reading:
    return {"publisher": publisher, "n": n, "group": n % GROUPS, "station": "plaza-de-castilla", "no2": 41.5}


class KittiwakeClients:
    """SDK clients, which stay connected until `closing` is closed."""

    def __init__(self, url: str, durable: bool) -> None:
        self._url = url
        self._durable = durable
        self._publishers: list[Any] = []

    async def connect_publishers(self, count: int, closing: contextlib.AsyncExitStack) -> None:
        self._publishers = [await closing.enter_async_context(connect(self._url)) for _ in range(count)]

    async def publish(self, publisher: int, one: Reading) -> None:
        await self._publishers[publisher].publish(one)

    async def stream(self, publisher: int, readings: Iterable[Reading]) -> None:
        await self._publishers[publisher].publish_many(readings)

    async def subscribe(self, group: int, receive: Receive, closing: contextlib.AsyncExitStack) -> None:
        connecting = connect(self._url, client_id=f"group-{group}", durable=self._durable)
        subscription = await (await closing.enter_async_context(connecting)).subscribe(f"group == {group}")

        async def read() -> None:
            async for notification in subscription:
                receive(notification.attributes)

        closing.callback(asyncio.create_task(read()).cancel)


class JetStreamClients:
    """nats-py clients of the stream `readings`. Like the SDK, a subscriber acknowledges many messages at once."""

    ACK_EVERY = 100

    def __init__(self, url: str) -> None:
        self._url = url
        self._publishers: list[Any] = []

    async def _connect(self, closing: contextlib.AsyncExitStack) -> Any:
        import nats

        connection = await nats.connect(self._url)
        closing.push_async_callback(connection.close)
        return connection.jetstream(timeout=30)

    async def connect_publishers(self, count: int, closing: contextlib.AsyncExitStack) -> None:
        self._publishers = [await self._connect(closing) for _ in range(count)]

    async def publish(self, publisher: int, one: Reading) -> None:
        await self._publishers[publisher].publish(f"readings.{one['group']}", msgpack.packb(one))

    async def stream(self, publisher: int, readings: Iterable[Reading]) -> None:
        context = self._publishers[publisher]
        for one in readings:
            await context.publish_async(f"readings.{one['group']}", msgpack.packb(one))
        await context.publish_async_completed()

    async def subscribe(self, group: int, receive: Receive, closing: contextlib.AsyncExitStack) -> None:
        from nats.js.api import AckPolicy, ConsumerConfig

        count = 0

        async def read(message: Any) -> None:
            nonlocal count
            receive(msgpack.unpackb(message.data))
            count += 1
            if count % self.ACK_EVERY == 0:
                await message.ack()

        config = ConsumerConfig(ack_policy=AckPolicy.ALL, ack_wait=600, max_ack_pending=10_000)
        context = await self._connect(closing)
        await context.subscribe(f"readings.{group}", durable=f"group-{group}", cb=read, manual_ack=True, config=config)


Clients = KittiwakeClients | JetStreamClients
