"""The workload of a sink that restarts with other numbers of processes. Its destination is a list.

hole       a reading is written only after its publisher's earlier ones
duplicate  a generation of queues has each reading at one position of one queue, which PostgreSQL's ledger relies on
repeat     a later generation gets only those written readings that a retiring queue has listed as overlap
order      no generation writes after a newer one
liveness   every reading is written, and only the newest generation remains
"""

import asyncio
import contextlib
import random
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
from msgspec.structs import replace

from actors.services.sinks import consumer, sink
from actors.services.sinks.queues import SinkQueues
from cluster.admin import Admin
from cluster.config.sinks import KafkaSink, Sink
from cluster.errors import KittiwakeError
from cluster.helpers import turns
from cluster.messages import COORDINATOR_PEER, OPERATOR, Peer, Received
from tests.sim.client import require
from tests.sim.combined.groups import limit_queues

METERS = ("meter0", "meter1", "meter4")
RETRY_S = (0.05, 0.2)


class Table(consumer.Destination):
    batch_size = 8

    def __init__(self, workload, runner):
        self.workload, self.runner = workload, runner

    async def write(self, batch):
        run = self.workload.run
        for one in batch:
            self.workload.write(self.runner.queue, one, is_retiring=bool(self.runner.next_generation))
        await asyncio.sleep(run.rng.choice((0, 0, 0.05, 1.5)) if run.is_active else 0)
        return len(batch)


class ResizedSink:
    def __init__(self, run):
        self.run, self.rng, self.faults = run, run.rng, {"sink": self._resize}
        self._published, self._written = dict.fromkeys(METERS, 0), dict.fromkeys(METERS, 0)
        self._places, self._generation, self._process = {}, 0, None
        self._policy, self._restarting = self.rng.choice(("block", "drop_oldest")), asyncio.Lock()
        if self._policy == "block":
            limit_queues(run, "/_sink/s")
        run.patch(consumer, "random", SimpleNamespace(Random=lambda: random.Random(0)))
        run.patch(turns, "TURN_S", float("inf"))  # it is measured in real time
        run.patch(sink, "INTERNAL_USER", "boss")
        run.patch(sink, "internal_client", self._client)
        run.patch(sink.SinkRunner, "_open_destination", lambda runner, _: Table(self, runner))
        run.patch(sink.AlarmSource, "admin", AsyncMock(return_value=Admin(self._ask)))
        run.patch(run.network.assembly, "_put", partial(self._put, run.network.assembly._put))
        self._answers, self._first_writes = {}, {}
        self._mistakes = []  # a sink survives the exceptions of its destination

    def _client(self, _, name, **options):
        client = self.run.client(name, **options)
        client.subscribe = partial(client.subscribe, wakes=False)  # another workload's sources must be able to sleep
        return client

    async def _ask(self, request):
        answers = self._answers[operator := Peer(OPERATOR, len(self._answers) + 1)] = asyncio.Queue()
        self.run.network.feed(COORDINATOR_PEER, Received(operator, request))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(5):
                return await answers.get()
        raise KittiwakeError("the coordinator does not answer")

    def _put(self, put, sender, receiver, message):
        if receiver in self._answers:
            self._answers[receiver].put_nowait(message)
        else:
            put(sender, receiver, message)

    async def start(self):
        await self._restart()
        await self.run.settled(self._unrest)
        self._tasks = [self.run.spawn(self._publish(meter)) for meter in METERS]

    async def _resize(self):
        await self._restart()
        await asyncio.sleep(self.rng.choice((0, 3)))  # the readings go on during the change

    async def _restart(self, count=None):
        async with self._restarting:
            if self._process is not None:
                self._process.cancel()
                await asyncio.wait([self._process])
            self._count = count or self.rng.choice((1, 2, 3))
            self.run.note(f"the sink starts with {self._count} processes")
            settings = Sink("exists meter", policy=self._policy, kafka=KafkaSink("-", "t"), processes=self._count)
            self._config = replace(self.run.network.assembly.coordinator.reloads.config, sinks={"s": settings})
            self._process = self.run.spawn(self._serve(SinkQueues(self._config, "s", self._child, RETRY_S), ""))

    async def _child(self, name, queue):
        runner = sink.SinkRunner(self._config, name, self._config.sinks[name], RETRY_S, queue)
        await self._serve(runner, runner.client_id)

    async def _serve(self, runner, child):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(runner.run())
            while True:
                report = {"revision": "", "sinks": {"s": runner.report()}, "child": child}
                if COORDINATOR_PEER not in self.run.network.suspended:
                    runner.answered(msgspec.json.decode(self.run.network.request("sinks", report=report).document))
                require(not self._mistakes, "".join(self._mistakes[:1]))
                await asyncio.sleep(0.2)

    async def _publish(self, meter):
        async with self.run.client(meter) as client:
            while await self.run.pause():
                numbers = range(self._published[meter], self._published[meter] + self.rng.choice((1, 3, 20)))
                await client.publish_many({"meter": meter, "count": n} for n in numbers)
                self._published[meter] = numbers.stop

    def write(self, queue, one, *, is_retiring):
        meter, n = one.attributes["meter"], one.attributes["count"]
        self.run.note(text := f"{queue} writes {n} of {meter} at {one.position}")
        self.run.deliveries += 1
        place = queue.number, one.position
        first_generation, is_listed = self._first_writes.setdefault((meter, n), (queue.generation, is_retiring))
        broken = {
            "repeat": queue.generation != first_generation and not is_listed,
            "hole": n > self._written[meter],
            "duplicate": self._places.setdefault((queue.generation, meter, n), place) != place,
            "order": queue.generation < self._generation,
        }
        self._mistakes += [f"{invariant}: {text}" for invariant, is_broken in broken.items() if is_broken]
        self._written[meter], self._generation = max(self._written[meter], n + 1), queue.generation

    def _row(self):
        return self.run.network.assembly.coordinator.sinks.answer()["sinks"].get("s", {})

    def _unrest(self):
        row = self._row()
        if row.get("state") != "running" or row["is_resizing"] or len(row["queues"]) != self._count:
            return f"the sink's row is {row}"
        return self._written != self._published and f"the sink has written {self._written} of {self._published}"

    async def finish(self):
        await asyncio.wait(self._tasks)
        await self.run.settled(self._unrest)
        require(not self._mistakes, "".join(self._mistakes[:1]))
