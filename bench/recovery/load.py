"""Open-loop publishers that record the time of every acknowledgement.

Publisher i % publishers sends publication i at begin + i / rate. Publications queue up in this process during a
disconnect or backpressure, and that wait counts as latency.
"""

import asyncio
import time
from array import array
from collections.abc import Sequence
from multiprocessing.connection import Connection
from typing import Any

from bench.common.load import connected_publishers, disable_gc, leave, trouble
from bench.common.process import run, wait_until
from cluster import Client
from cluster.errors import KittiwakeError, RejectedError

NEVER = float("inf")


class _Publishers:
    """The publishing clients. They share their progress with the parent process through the array `latest`."""

    def __init__(self, clients: list[Client], latest: Any) -> None:
        self.clients = clients
        self.latest = latest
        self.acknowledged = array("d")
        self.in_flight: set[asyncio.Task[None]] = set()
        self.rejected: list[str] = []

    def publish(self, number: int, due: float, publication: dict[str, Any]) -> None:
        """Publish in a new task. Tasks start in creation order, so publications stay in order."""
        self.acknowledged.append(NEVER)
        task = asyncio.create_task(self._publish(number, due, publication))
        self.in_flight.add(task)
        task.add_done_callback(self.in_flight.discard)

    async def _publish(self, number: int, due: float, publication: dict[str, Any]) -> None:
        place = number % len(self.clients)
        try:
            await self.clients[place].publish(publication)
        except RejectedError as error:
            self.rejected.append(f"publication {number}: {error}")
        except KittiwakeError:
            return  # closed clients are reported separately
        else:
            self.acknowledged[number] = time.monotonic()
            self.latest[place] = max(self.latest[place], due)


async def _publish(
    urls: list[str],
    publications: Sequence[dict[str, Any]],
    publishers: int,
    rate: float,
    end: Any,
    latest: Any,
    drain_s: float,
    pipe: Connection,
) -> None:
    clients = await connected_publishers(urls, publishers)
    pipe.send(None)
    begin: float = await asyncio.get_running_loop().run_in_executor(None, pipe.recv)
    disable_gc()
    load = _Publishers(clients, latest)
    number = 0
    while (due := begin + number / rate) < end.value:
        await wait_until(due)
        load.publish(number, due, publications[number % len(publications)])
        number += 1
        await asyncio.sleep(0)
    if load.in_flight:
        await asyncio.wait(load.in_flight, timeout=drain_s)
    pipe.send(load.acknowledged.tobytes())
    wrong = trouble(clients)
    if load.rejected:
        wrong.append(f"{len(load.rejected)} publications rejected, the first: {load.rejected[0]}")
    pipe.send((wrong, sum(client.reconnections for client in clients)))
    for task in load.in_flight:
        task.cancel()
    await asyncio.get_running_loop().run_in_executor(None, pipe.recv)
    await leave(clients, [])


def publish(
    urls: list[str],
    publications: Sequence[dict[str, Any]],
    publishers: int,
    rate: float,
    end: Any,
    latest: Any,
    drain_s: float,
    pipe: Connection,
) -> None:
    """Run the load generator process that publishes at a fixed rate.

    It sends None on the pipe when ready, receives the start time, and publishes until the time `end.value`. It then
    sends the acknowledgement times (infinity if none came within `drain_s`), followed by its problems and reconnect
    count, and waits for permission to exit.
    """
    run(_publish(urls, publications, publishers, rate, end, latest, drain_s, pipe))
