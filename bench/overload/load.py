"""The publishers of the overload benchmark, which run open-loop and closed-loop phases.

A round is one publication from every publisher. In an open-loop phase, rounds are scheduled by the clock, and are
discarded and counted as refused while a publisher has BACKLOG unacknowledged publications. Publication i belongs to
publisher i % publishers; refused publications are not numbered.
"""

import asyncio
import time
from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any

from bench.common.load import connected_publishers, disable_gc, leave, trouble
from bench.common.process import run
from cluster import Client
from cluster.errors import KittiwakeError

TICK_S = 0.005
BATCH = 256
"""The maximum number of publications that a publisher sends in one batch.

A batch of this size fits in one frame, so batches stay in order.
"""
BACKLOG = 16_384
"""The maximum number of unacknowledged publications per publisher: twice the default publish window."""


@dataclass
class Batches:
    """Packed columns with one row per published batch."""

    publisher: bytes
    first: bytes
    """The position of the batch's first publication in its publisher's sequence."""
    count: bytes
    due: bytes
    acknowledged: bytes
    """The acknowledgement time, or infinity if there was none."""


@dataclass
class Phase:
    """A load phase and its measurements. `rate` is the total publications per second, or None for closed loop."""

    name: str
    rate: float | None
    seconds: float
    begin: float = 0.0
    end: float = 0.0
    offered: int = 0
    refused: int = 0
    acknowledged: int = 0

    @property
    def per_s(self) -> float:
        """Acknowledgements per second."""
        return self.acknowledged / (self.end - self.begin)


class _Load:
    def __init__(self, clients: list[Client], publications: Sequence[dict[str, Any]]) -> None:
        self.clients = clients
        self.publications = publications
        self.rounds = 0
        self.answered = 0
        """The number of acknowledged publications."""
        self._outstanding = [0] * len(clients)
        self.publisher, self.first, self.count = array("H"), array("Q"), array("I")
        self.due, self.acknowledged = array("d"), array("d")
        self.tasks: set[asyncio.Task[None]] = set()
        self.failures: list[str] = []

    def offer(self, rounds: int, due: float) -> None:
        """Send one batch of `rounds` publications from every publisher.

        Each batch is sent by a new task. Tasks start in creation order, so the batches stay in order.
        """
        count, distinct = len(self.clients), len(self.publications)
        for place in range(count):
            numbers = range(self.rounds * count + place, (self.rounds + rounds) * count + place, count)
            batch = [self.publications[number % distinct] for number in numbers]
            row = len(self.due)
            for column, value in zip(
                (self.publisher, self.first, self.count, self.due, self.acknowledged),
                (place, self.rounds, rounds, due, float("inf")),
                strict=True,
            ):
                column.append(value)  # type: ignore[attr-defined]
            self._outstanding[place] += rounds
            task = asyncio.create_task(self._send(place, row, batch))
            self.tasks.add(task)
            task.add_done_callback(self.tasks.discard)
        self.rounds += rounds

    async def _send(self, place: int, row: int, batch: list[dict[str, Any]]) -> None:
        try:
            await self.clients[place].publish_many(batch)
        except KittiwakeError as error:
            self.failures.append(f"{type(error).__name__}: {error}")
        else:
            self.acknowledged[row] = time.monotonic()
            self.answered += len(batch)
        self._outstanding[place] -= len(batch)

    @property
    def outstanding(self) -> int:
        """The largest number of unacknowledged publications of any publisher."""
        return max(self._outstanding)

    async def run(self, phase: Phase) -> None:
        count = len(self.clients)
        rounds_before, answered_before = self.rounds, self.answered
        phase.begin = time.monotonic()
        until = phase.begin + phase.seconds
        taken = 0
        while (now := time.monotonic()) < until:
            if phase.rate is None:
                if self.outstanding <= BACKLOG - BATCH:
                    self.offer(BATCH, now)
                    await asyncio.sleep(0)
                else:
                    await asyncio.sleep(0.001)
                continue
            due = int((now - phase.begin) * phase.rate / count) - taken
            while due > 0:
                rounds = min(due, BATCH)
                if self.outstanding + rounds > BACKLOG:
                    phase.refused += due * count
                    taken += due
                    break
                # Measure the batch's latency from the scheduled time of its first round.
                self.offer(rounds, phase.begin + taken * count / phase.rate)
                taken += rounds
                due -= rounds
                await asyncio.sleep(0)
            await asyncio.sleep(TICK_S)
        phase.end = time.monotonic()
        phase.offered = (self.rounds - rounds_before) * count
        phase.acknowledged = self.answered - answered_before

    def batches(self) -> Batches:
        columns = (self.publisher, self.first, self.count, self.due, self.acknowledged)
        return Batches(*(column.tobytes() for column in columns))


async def _publish(
    urls: list[str], publications: Sequence[dict[str, Any]], publishers: int, drain_s: float, pipe: Connection
) -> None:
    clients = await connected_publishers(urls, publishers)
    disable_gc()
    load = _Load(clients, publications)
    pipe.send(None)
    loop = asyncio.get_running_loop()
    while (phase := await loop.run_in_executor(None, pipe.recv)) is not None:
        await load.run(phase)
        pipe.send(phase)
    if load.tasks:
        await asyncio.wait(load.tasks, timeout=drain_s)
    pipe.send((load.batches(), load.rounds * publishers))
    pipe.send(trouble(clients) + load.failures[:10])
    for task in load.tasks:
        task.cancel()
    await loop.run_in_executor(None, pipe.recv)
    await leave(clients, [])


def publish(
    urls: list[str], publications: Sequence[dict[str, Any]], publishers: int, drain_s: float, pipe: Connection
) -> None:
    """Run the publisher process. It sends None when ready, then runs and returns each Phase that it receives.

    On None, it sends the batches with the publication count, then its problems, and waits for permission to exit.
    """
    run(_publish(urls, publications, publishers, drain_s, pipe))
