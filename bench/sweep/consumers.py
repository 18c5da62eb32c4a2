"""One consumer of everything, in place of the subscribers of the persistent workload.

    shared   the same MQTT subscribers, as members of one shared subscription
    group    a durable worker group with `per="topic"` and the default partitions
    sink     a sink's queues, consumers and ledgers, which write to a real PostgreSQL server

A group or sink has one process for each connection point, with a core of its own. They all connect to the
first connection point, and the cluster spreads their queues. PostgreSQL is not limited to a core, so in slowed time it
is that many times faster than it would be. The sink's supervisor and status reports are left out.
"""

import asyncio
import ctypes
import multiprocessing
import os
import signal
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from multiprocessing.connection import Connection
from operator import itemgetter
from typing import Any

import msgspec

from actors.services.sinks.sink import SinkRunner
from bench.sweep.clients import SweepError
from bench.sweep.devices import Devices
from bench.sweep.logins import SECRET
from bench.sweep.processes import TIMEOUT_S, Processes, answer_of, next_command
from bench.sweep.store import running_store
from bench.sweep.trial import Trial, configure
from cluster.client import Client, connect
from cluster.client.groups.options import PARTITIONS
from cluster.config.sinks import PostgresSink, Sink
from cluster.messages import CONNECTION_POINT, Peer
from cluster.wire.sink_queues import SinkQueue

EVERYTHING = "exists no2"
POLL_S = 0.005
FIELDS = ("id", "n", "no2", "temperature")

Reading = tuple[float, ...]
_reading = itemgetter(*FIELDS)


def check_streams(due: Iterable[Reading], streams: list[list[Reading]]) -> None:
    """Raise SweepError unless the streams have each reading once, and each has a device's readings in order."""
    is_ordered = all(sorted(one, key=itemgetter(0)) == sorted(one) for one in streams)
    if not is_ordered or sorted(due) != sorted(reading for one in streams for reading in one):
        raise SweepError("the consumer received missing, duplicate, reordered or unexpected readings")


class SharedDevices(Devices):
    """Devices whose readings go to a shared subscription."""

    def _range_topics(self, client: int) -> str:
        return "$share/all/devices/#"

    def _streams(self) -> list[list[Reading]]:
        return [_decoded(self._received.pop(client, [])) for client in range(self._ranges)]

    def check(self) -> None:
        due = [one for client in range(self._ranges) for one in _decoded(self._due.pop(client, []))]
        check_streams(due, self._streams())
        super().check()  # the alarms


class ConsumedDevices(SharedDevices):
    """Devices whose readings go to the processes of a group or sink. The MQTT subscribers stay idle."""

    def __init__(self, trial: Trial, cluster: Processes, stack: ExitStack) -> None:
        super().__init__(trial.publishers * trial.size.connection_points, trial.subscribers, is_persistent=True)
        self._trial, self._url = trial, f"kittiwake://{cluster.connection_points()[0]['client_address']}"
        self._database = stack.enter_context(running_store()).url if trial.consumer == "sink" else ""
        if self._database:  # the column `place` records the order of writing
            self._query("CREATE TABLE readings (place bigserial, time timestamptz); CREATE INDEX ON readings (time)")
        count = trial.size.connection_points
        self._counts = multiprocessing.RawArray(ctypes.c_long, count)
        forks = [cluster.fork(partial(self._consume, number)) for number in range(count)]
        self.pids = {Peer(trial.consumer, number): pid for number, (pid, _) in enumerate(forks)}
        self._pipes = [pipe for _, pipe in forks]
        for pid, _ in forks:
            stack.callback(os.kill, pid, signal.SIGKILL)  # before the cluster, whose end they would log
        list(map(answer_of, self._pipes))
        _wait_until_spread(cluster, count if self._database else PARTITIONS)

    @property
    def completed(self) -> int:
        self.notifications = sum(self._counts)
        return super().completed

    def _range_topics(self, client: int) -> str:
        return "nothing"

    def _streams(self) -> list[list[Reading]]:
        if self._database:
            taken = "WITH taken AS (DELETE FROM readings RETURNING *)"
            return [self._query(f"{taken} SELECT {', '.join(FIELDS)} FROM taken ORDER BY place")]
        for pipe in self._pipes:
            pipe.send(None)
        return list(map(answer_of, self._pipes))

    def _query(self, statement: Any) -> list[Reading]:
        import psycopg

        with psycopg.connect(self._database) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []

    async def _consume(self, number: int, pipe: Connection) -> None:
        if self._trial.factor > 1:
            ctypes.CDLL(None).pace()
        readings: list[Reading] = []
        login = partial(connect, self._url, user="fleet", password=SECRET, connect_timeout_s=TIMEOUT_S)
        async with asyncio.TaskGroup() as tasks:
            work = self._write if self._database else partial(self._read, readings)
            tasks.create_task(work(number, login, lambda: pipe.send(None)))
            while True:
                await next_command(pipe)
                pipe.send(readings)
                readings.clear()

    async def _read(
        self, readings: list[Reading], number: int, login: Callable[..., Client], ready: Callable[[], None]
    ) -> None:
        async with login() as client, client.subscribe(EVERYTHING, group="all", per="topic", durable=True) as stream:
            ready()
            while batch := await stream.take(4096):
                readings += [_reading(one.attributes) for one in batch]
                self._counts[number] += len(batch)

    async def _write(self, number: int, login: Callable[..., Client], ready: Callable[[], None]) -> None:
        class Runner(SinkRunner):
            def _connect(self, prefix: str, **options: Any) -> Client:
                return login(client_id=self.client_id, **options)

        table = PostgresSink("readings", self._database, columns=dict.fromkeys(FIELDS, "float8"))
        settings, queue = Sink(EVERYTHING, "fleet", postgres=table), SinkQueue(1, number, len(self._counts))
        runner = Runner(configure(self._trial, "unused"), "all", settings, queue=queue)
        running = asyncio.create_task(runner.run())
        while not runner.has_queue:
            await asyncio.sleep(POLL_S)
        ready()
        while not running.done():
            self._counts[number] = runner.progress.delivered
            await asyncio.sleep(POLL_S)


def _decoded(payloads: list[bytes]) -> list[Reading]:
    return [_reading(msgspec.json.decode(one)) for one in payloads]


def _connected_partitions(roles: dict[str, Any]) -> int:
    return sum(one.is_connected for one in roles[CONNECTION_POINT].machine.parts.resident_sessions.partitions.values())


def _wait_until_spread(cluster: Processes, partitions: int) -> None:
    hosts = [
        host
        for host, layers in zip(cluster.pids, cluster.call(list, cluster.pids), strict=True)
        if CONNECTION_POINT in layers
    ]
    deadline = time.monotonic() + TIMEOUT_S
    while sum(counts := cluster.call(_connected_partitions, hosts)) != partitions or max(counts) - min(counts) > 1:
        if time.monotonic() > deadline:
            raise SweepError(f"the consumer's queues are not spread evenly: {counts}")
        time.sleep(0.1)
