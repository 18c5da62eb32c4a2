"""The scaling benchmark's load: an open-loop publisher, and a churner that opens and closes subscriptions.

Publisher i % publishers sends publication i at begin + i / rate. The churner opens short-lived subscriptions at a fixed
rate. All times are in seconds of the monotonic clock.
"""

import asyncio
import time
from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any

from bench.common.load import (
    DUPLICATE_WAIT_S,
    LAST_S,
    Columns,
    connected_publishers,
    disable_gc,
    finish_publishing,
    leave,
    read,
    trouble,
)
from bench.common.process import run, wait_until
from cluster import Client, connect
from cluster.errors import KittiwakeError

LIFE_S = 1.0
"""The lifetime of a short-lived (churned) subscription, measured from its scheduled start."""


@dataclass
class ChurnLog:
    """Packed columns with one row per short-lived subscription. The time of an event that never occurred is infinite.

    `due`, `asked` and `acked` are the times at which the subscribe request was scheduled, sent and acknowledged.
    `closing` and `closed` are the times at which the unsubscribe request was sent and acknowledged.
    """

    client: bytes
    filter: bytes
    number: bytes
    due: bytes
    asked: bytes
    acked: bytes
    closing: bytes
    closed: bytes


async def _publisher(
    urls: list[str], publications: Sequence[dict[str, Any]], publishers: int, rate: float, end: Any, pipe: Connection
) -> None:
    clients = await connected_publishers(urls, publishers)
    pipe.send(None)
    begin: float = await asyncio.get_running_loop().run_in_executor(None, pipe.recv)
    disable_gc()
    handed = array("d")
    distinct = len(publications)
    number = 0
    while (due := begin + number / rate) < end.value:
        await wait_until(due)
        handed.append(time.monotonic())
        await clients[number % publishers].publish(publications[number % distinct], ack="none")
        number += 1
        await asyncio.sleep(0)
    await finish_publishing(clients, handed.tobytes(), pipe)


def publisher(
    urls: list[str], publications: Sequence[dict[str, Any]], publishers: int, rate: float, end: Any, pipe: Connection
) -> None:
    """Run the load generator process that publishes at a fixed rate.

    It sends None on the pipe when ready, receives the start time, and publishes until the time `end.value`.
    """
    run(_publisher(urls, publications, publishers, rate, end, pipe))


class _Churn:
    """Opens and closes short-lived subscriptions, and records their timings."""

    def __init__(self, clients: list[Client]) -> None:
        self.clients = clients
        self.client = array("H")
        self.filter = array("I")
        self.number = array("q")
        self.due = array("d")
        self.asked = array("d")
        self.acked = array("d")
        self.closing = array("d")
        self.closed = array("d")
        self.trouble: list[str] = []

    async def live(self, text: str, place: int, filter: int, due: float) -> None:
        """Subscribe, wait for LIFE_S and unsubscribe, recording the time of each step."""
        row = len(self.due)
        self.client.append(place)
        self.filter.append(filter)
        self.number.append(-1)
        self.due.append(due)
        for never in (self.acked, self.closing, self.closed):
            never.append(float("inf"))
        self.asked.append(time.monotonic())
        try:
            subscription = await self.clients[place].subscribe(text)
            self.acked[row] = time.monotonic()
            self.number[row] = subscription.id
            await asyncio.sleep(due + LIFE_S - time.monotonic())
            self.closing[row] = time.monotonic()
            await subscription.close()
            self.closed[row] = time.monotonic()
        except KittiwakeError as error:
            self.trouble.append(f"{type(error).__name__}: {error}")

    def log(self) -> ChurnLog:
        columns = (self.client, self.filter, self.number, self.due, self.asked, self.acked, self.closing, self.closed)
        return ChurnLog(*(column.tobytes() for column in columns))


async def _churner(
    urls: list[str], filters: list[str], count: int, publishers: int, rate: float, end: Any, pipe: Connection
) -> None:
    clients = [connect(urls[place % len(urls)], client_id=f"churner-{place}") for place in range(count)]
    for client in clients:
        await client
    columns = [Columns() for _ in clients]
    last = [0.0]
    readers = [
        asyncio.create_task(read(client.notifications(), into, publishers, last))
        for client, into in zip(clients, columns, strict=True)
    ]
    churn = _Churn(clients)
    pipe.send(None)
    begin: float = await asyncio.get_running_loop().run_in_executor(None, pipe.recv)
    disable_gc()
    tasks: set[asyncio.Task[None]] = set()
    number = 0
    while rate and (due := begin + number / rate) < end.value:
        await wait_until(due)
        filter = number % len(filters)
        task = asyncio.create_task(churn.live(filters[filter], number % count, filter, due))
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        number += 1
        await asyncio.sleep(0)
    if tasks:
        _, late = await asyncio.wait(tasks, timeout=LAST_S)
        if late:
            churn.trouble.append(f"{len(late)} churned subscriptions unanswered")
            for task in late:
                task.cancel()
    await asyncio.get_running_loop().run_in_executor(None, pipe.recv)
    await asyncio.sleep(DUPLICATE_WAIT_S)
    pipe.send([one.log() for one in columns])
    pipe.send(churn.log())
    pipe.send(churn.trouble + trouble(clients))
    await leave(clients, readers)


def churner(
    urls: list[str], filters: list[str], clients: int, publishers: int, rate: float, end: Any, pipe: Connection
) -> None:
    """Run the load generator process that keeps opening and closing subscriptions.

    It receives the start time on the pipe, and runs until the time `end.value`. When it then receives None, it sends
    its clients' logs, the ChurnLog and a list of problems.
    """
    run(_churner(urls, filters, clients, publishers, rate, end, pipe))
