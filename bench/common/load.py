"""Publisher and subscriber helpers for load generators. All times are in seconds of the monotonic clock."""

import asyncio
import contextlib
import gc
import time
from array import array
from collections.abc import Mapping
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any

from bench.common.process import run
from cluster import Client, connect
from cluster.config import ProcessSettings, Timing
from cluster.errors import KittiwakeError

PATIENT = Timing(role_lost_ms=5_000)
"""A long failure timeout, so that a broker process competing with the load generator for CPU is not declared dead."""
SEPARATE = ProcessSettings(placement="separate")
"""One process per slice, for a benchmark that measures, slows or kills single slices, or that a split would distort."""
QUIET_S = 15.0
"""Missing notifications count as lost once none has arrived for this long."""
LAST_S = 60.0
"""How long to wait for outstanding acknowledgements after the load ends."""
DUPLICATE_WAIT_S = 0.3
"""How long to wait for duplicates after all expected notifications have arrived."""


def publisher_name(place: int) -> str:
    return f"publisher-{place}"


async def connected_publishers(urls: list[str], count: int) -> list[Client]:
    """Connect `count` publishers, distributed round-robin over the URLs."""
    clients = [connect(urls[place % len(urls)], client_id=publisher_name(place)) for place in range(count)]
    for client in clients:
        await client
    return clients


@dataclass
class Log:
    """The notifications that one subscriber received, as packed columns in arrival order."""

    publisher: bytes
    sequence: bytes
    time: bytes
    counts: bytes
    ids: bytes
    """The matching subscription ids of all rows, concatenated. `counts` has the number of ids in each row."""
    redelivered: bytes = b""
    """The indexes of the rows that the broker flagged as possible duplicates."""


class Columns:
    """Collects one subscriber's notifications in growing columns, to build a `Log`."""

    def __init__(self) -> None:
        self.publisher = array("H")
        self.sequence = array("Q")
        self.time = array("d")
        self.counts = array("I")
        self.ids = array("I")
        self.redelivered = array("I")

    def log(self) -> Log:
        return Log(*(column.tobytes() for column in vars(self).values()))


async def read(stream: Any, columns: Columns, publishers: int, last: list[float]) -> None:
    """Record every notification of the stream in `columns`, and keep the latest arrival time in `last[0]`."""
    places = {publisher_name(place): place for place in range(publishers)}
    clock = time.monotonic
    publisher, sequence, times, counts, ids, redelivered = vars(columns).values()
    async for notification in stream:
        now = clock()
        numbers = notification.subscription_ids
        if notification.redelivered:
            redelivered.append(len(times))
        publisher.append(places.get(notification.publisher, 0xFFFF))
        sequence.append(notification.sequence)
        times.append(now)
        counts.append(len(numbers))
        ids.extend(numbers)
        last[0] = now


async def _subscribers(
    urls: list[str],
    shares: list[list[str]],
    publishers: int,
    pipe: Connection,
    quiet_s: float,
    options: Mapping[str, Any],
) -> None:
    clients = [
        connect(urls[place % len(urls)], client_id=f"subscriber-{place}", **options) for place in range(len(shares))
    ]
    for client in clients:
        await client
    begin = time.monotonic()
    groups = await asyncio.gather(
        *(client.subscribe_many(share) for client, share in zip(clients, shares, strict=True))
    )
    pipe.send(time.monotonic() - begin)
    disable_gc()
    columns = [Columns() for _ in groups]
    last = [time.monotonic()]
    readers = [
        asyncio.create_task(read(group, into, publishers, last)) for group, into in zip(groups, columns, strict=True)
    ]
    wanted: list[int] = await asyncio.get_running_loop().run_in_executor(None, pipe.recv)
    last[0] = time.monotonic()
    while time.monotonic() - last[0] < quiet_s:
        if all(len(one.sequence) >= count for one, count in zip(columns, wanted, strict=True)):
            break
        await asyncio.sleep(0.02)
    await asyncio.sleep(DUPLICATE_WAIT_S)
    pipe.send([one.log() for one in columns])
    pipe.send(trouble(clients))
    await leave(clients, readers)


def subscribers(
    urls: list[str],
    shares: list[list[str]],
    publishers: int,
    pipe: Connection,
    quiet_s: float = QUIET_S,
    options: Mapping[str, Any] | None = None,
) -> None:
    """Run the subscriber process, with one client for each list of filters in `shares`.

    Sends the time taken to subscribe through the pipe, receives the expected notification count of each client, and
    then sends the logs and a list of problems. Stops waiting after `quiet_s` without a notification.
    """
    run(_subscribers(urls, shares, publishers, pipe, quiet_s, options or {}))


def disable_gc() -> None:
    """Disable the garbage collector, whose pauses would add to the measured latency."""
    gc.collect()
    gc.freeze()
    gc.disable()


def trouble(clients: list[Client]) -> list[str]:
    """Return messages about dropped notifications and closed clients."""
    found = []
    if dropped := sum(sum(client.dropped.values()) for client in clients):
        found.append(f"{dropped} notifications dropped")
    if closed := [client.client_id for client in clients if client.closed]:
        found.append(f"ended: {', '.join(closed)}")
    return found


async def leave(clients: list[Client], readers: list[asyncio.Task[None]]) -> None:
    for reader in readers:
        reader.cancel()
    with contextlib.suppress(KittiwakeError):
        await asyncio.gather(*(client.close() for client in clients))


async def finish_publishing(clients: list[Client], handed: bytes, pipe: Connection) -> None:
    """Wait for the outstanding acknowledgements, and send the publishers' results to the parent process.

    The wait lasts at most LAST_S. The results are the send times and a list of problems. The clients disconnect when
    the parent asks.
    """
    deadline = time.monotonic() + LAST_S
    while any(client.unacknowledged for client in clients) and time.monotonic() < deadline:
        await asyncio.sleep(0.005)
    pipe.send(handed)
    wrong = trouble(clients)
    for name in ("unacknowledged", "rejected"):
        if count := sum(getattr(client, name) for client in clients):
            wrong.append(f"{count} publications {name}")
    pipe.send(wrong)
    await asyncio.get_running_loop().run_in_executor(None, pipe.recv)
    await leave(clients, [])
