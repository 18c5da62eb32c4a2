"""Runs all queues of one sink, and replaces them when `processes` has changed (`cluster/wire/sink_queues.py`).

1. The new generation inherits the old one's *marks*: the last sequence of each publisher (`queue/marks.py`). Its
   connection points may be others, which cannot know whether the sink has received a retransmitted publication.
2. The new generation subscribes, but writes nothing. Both generations now receive every publication.
3. A barrier waits until the old queues have stored the publications that were matched before step 2. If a crash lost
   one, a new queue with a later publication would drop the retransmission as a duplicate. A new queue is therefore
   *provisional* until the barrier has passed without a recovery. After a recovery, the queue is created again.
4. The old queues are marked as retiring. Each ends when the broker reports it as drained
   (`durable_lifecycle/retiring.py`).
5. The new generation starts to write, one queue in this process and each other one in a child.

So nothing is lost, and nothing overtakes an earlier publication of its publisher. PostgreSQL skips what the old
generation has written already (`postgres_overlap.py`), and Kafka gets it again. The sessions are the only state: after
a crash or another change, the same steps retire all older generations, oldest first.
"""

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any

from actors.services.sinks.consumer import RETRY_S, Consumer, Destination
from actors.services.sinks.sink import OVERLAP_VARIABLE, PAST_VARIABLE, SinkRunner, client_id_of
from cluster.client import Client, Notification, Subscription
from cluster.config import Config
from cluster.coordinator.sink_rows import merged_row
from cluster.errors import KittiwakeError
from cluster.helpers.turns import in_turns
from cluster.language.replay_clauses import split_past
from cluster.rules.keys import publisher_bit
from cluster.wire.sink_queues import PROVISIONAL_VARIABLE, RETIRING_VARIABLE, SinkQueue, queues_of, wanted_queues

POLL_S = 0.05
END_S = 10.0
"""How long the broker has to report that a queue has ended, before the sink ends it again."""
MARKS_PER_REQUEST = 5000

Marks = list[tuple[str, int, int]]


class SinkQueues:
    """One sink in the main sink process. `run_child` runs a queue in another process until it is cancelled."""

    def __init__(
        self,
        config: Config,
        name: str,
        run_child: Callable[[str, SinkQueue], Coroutine[Any, Any, None]],
        retry_s: tuple[float, float] = RETRY_S,
    ) -> None:
        self._name, self._settings, self._run_child = name, config.sinks[name], run_child
        self._arguments = config, name, self._settings, retry_s
        self._id = client_id_of(name, self._settings)
        self._drained: Mapping[str, bool] | None = None  # of every sink's queues, once the coordinator knows them
        self._runners = [SinkRunner(*self._arguments)]  # until the queues are known, it only reports
        self._ended: list[SinkRunner] = []
        self._children: list[SinkQueue] = []
        self._is_changing = False

    def report(self) -> dict[str, Any]:
        """Return the sink's row. The coordinator adds the rows of the `children`."""
        row = merged_row([one.report() for one in self._runners], [one.report() for one in self._ended])
        children = [self._id + one.suffix for one in self._children]
        return row | {"processes": self._settings.processes, "is_resizing": self._is_changing, "children": children}

    def answered(self, answer: Mapping[str, Any]) -> None:
        if answer["drained"] is not None:
            self._drained = answer["drained"]
        for runner in self._runners:
            runner.answered(answer)

    def _existing(self) -> list[SinkQueue]:
        return queues_of(self._id, self._drained or ())

    async def run(self) -> None:
        if not self._settings.enabled:
            return
        await _until(lambda: self._drained is not None)
        wanted = wanted_queues(self._existing(), self._settings.processes, time.time())
        self._runners = []
        if old := [one for one in self._existing() if one.generation < wanted[0].generation]:
            self._is_changing = True
            await self._replace(old, wanted)
            self._is_changing = False
        self._runners, self._children = [SinkRunner(*self._arguments, wanted[0])], wanted[1:]
        async with asyncio.TaskGroup() as tasks:
            for queue in self._children:
                tasks.create_task(self._run_child(self._name, queue))
            await self._runners[0].run()

    async def _replace(self, old: list[SinkQueue], wanted: list[SinkQueue]) -> None:
        waiting = [_WaitingRunner(*self._arguments, one) for one in wanted]
        generations = sorted({one.generation for one in old + wanted})
        async with asyncio.TaskGroup() as tasks:
            retiring = [_RetiringRunner(*self._arguments, one) for one in old]
            for runner in retiring:
                runner.successors = waiting
                runner.next_generation = generations[generations.index(runner.queue.generation) + 1]
                tasks.create_task(self._retire(runner))
            self._runners += waiting
            for successor in waiting:
                successor.predecessors = retiring
            oldest = [one for one in retiring if one.queue.generation == generations[0]]
            await _until(lambda: all(one.has_past is not None or one.queue not in self._existing() for one in oldest))
            # Read the marks only now: the retiring runners record every later row, so that the new queues skip it.
            marks = [mark for runner in retiring for mark in await self._marks_of(runner)]
            for successor in waiting:
                successor.marks = await _marks_for(successor.queue, marks)
                successor.inherits_past = any(one.has_past for one in oldest)
                successor.first_change = generations[1]
                tasks.create_task(self._run_until(successor, lambda: not set(old) & set(self._existing())))
        for successor in waiting:
            successor.marks, successor.predecessors = [], ()  # the runner is kept for its counters
        self._ended += waiting

    async def _marks_of(self, runner: _RetiringRunner) -> Marks:
        while runner.queue in self._existing():
            if (marks := await runner.read_marks()) is not None:
                # A connection point's marks also cover the publishers that it has received only for other sessions.
                return await _marks_for(runner.queue, marks)
        return []

    async def _retire(self, runner: SinkRunner) -> None:
        await _until(lambda: all(one.generation >= runner.queue.generation for one in self._existing()))
        self._runners.append(runner)
        await self._run_until(runner, lambda: runner.queue not in self._existing())
        self._runners.remove(runner)
        self._ended.append(runner)

    @staticmethod
    async def _run_until(runner: SinkRunner, is_over: Callable[[], bool]) -> None:
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(runner.run())
            await _until(is_over)
            running.cancel()


class _Closed(Destination):
    async def write(self, batch: Sequence[Notification]) -> int:
        return await asyncio.Future[int]()


class _WaitingRunner(SinkRunner):
    """Opens a new queue. While it is connected, the policy `block` applies and drops are counted."""

    inherits_past = False
    first_change = 0
    """The generation that replaces the oldest remaining one."""
    marks: Marks
    predecessors: Sequence[SinkRunner] = ()

    def report(self) -> dict[str, Any]:
        row = super().report()
        return row | {"stalled_s": 0.0} if row["state"] == "running" else row

    async def _deliver(self, client: Client, *, only_subscribes: bool = False) -> None:
        if not client.held:
            await self._prepare(client)
        elif PROVISIONAL_VARIABLE in client.context:
            await client.close(end_session=True)
            return
        await super()._deliver(client, only_subscribes=only_subscribes)

    async def _prepare(self, client: Client) -> None:
        """Give the queue its marks and context variables, before it subscribes."""
        await client.set_context({PROVISIONAL_VARIABLE: True})
        admin = await self._source.admin()
        # An empty list is sent too, because the queue would otherwise use its connection point's watermarks.
        for at in range(0, len(self.marks) or 1, MARKS_PER_REQUEST):
            if not await admin._sink_marks(self.client_id, self.marks[at : at + MARKS_PER_REQUEST]):
                raise KittiwakeError(f"the queue {self.client_id} is moving or unreachable")
        if self.inherits_past:
            await client.set_context({PAST_VARIABLE: self._past, OVERLAP_VARIABLE: 0})
        else:  # a new `since` clause asks again for what was written during earlier changes
            await client.set_context({OVERLAP_VARIABLE: self.first_change})

    async def _covering_subscription(self, client: Client, earlier: list[Subscription]) -> Subscription:
        if earlier:
            return await super()._covering_subscription(client, earlier)
        epoch = await self._recovery_epoch()
        subscription = await super()._covering_subscription(client, earlier)
        if await self._recovery_epoch(after_barrier=secrets.token_hex(8)) != epoch:
            raise KittiwakeError(f"a process failed while the queue {self.client_id} was created; creating it again")
        return subscription

    async def _recovery_epoch(self, after_barrier: str = "") -> int:
        while (epoch := await (await self._source.admin())._sink_barrier(after_barrier)) is None:
            await asyncio.sleep(self._retry_s[0])
        return epoch

    def _open_destination(self, client: Client) -> Destination:
        return _Closed()

    async def _open_alarms(self, destination: Destination) -> list[Callable[[], Awaitable[None]]]:
        return [self._keep_reporting_progress]

    async def _keep_reporting_progress(self) -> None:
        """Keep the broker from taking this queue for stalled while the old ones advance."""
        reported = 0
        while True:
            await asyncio.sleep(POLL_S)
            finished = sum(one.finished for one in self.predecessors)
            if finished != reported and self._consumer is not None:
                reported = finished
                self._consumer.report_progress()


class _RetiringRunner(SinkRunner):
    """Delivers an old queue with the subscriptions that it has, and ends it."""

    successors: Sequence[SinkRunner] = ()
    has_past: bool | None = None
    """Whether the queue covers the configured `since` clause, if any; None until it is connected."""
    _is_drained = False

    def answered(self, answer: Mapping[str, Any]) -> None:
        super().answered(answer)
        self._is_drained = bool((answer["drained"] or {}).get(self.client_id))

    async def read_marks(self) -> Marks | None:
        """Return the queue's marks, or None after a pause if they are unavailable."""
        try:
            if reply := await (await self._source.admin())._sink_marks(self.client_id):
                return list(reply["marks"])
        except KittiwakeError as error:
            self._record_failure(error)
        await asyncio.sleep(self._retry_s[0])
        return None

    async def _deliver(self, client: Client, *, only_subscribes: bool = False) -> None:
        if client.held and PROVISIONAL_VARIABLE not in client.context:
            await super()._deliver(client, only_subscribes=only_subscribes)
            if not self._is_drained:
                return
        await client.close(end_session=True)
        await asyncio.sleep(END_S)

    async def _covering_subscription(self, client: Client, earlier: list[Subscription]) -> Subscription:
        pasts = [split_past(one.filter)[1] for one in earlier]
        self.has_past = not self._past or PAST_VARIABLE in client.context or split_past(self._text)[1] in pasts
        return earlier[0]

    async def _finish_filter_change(
        self, client: Client, consumer: Consumer, current: Subscription, earlier: list[Subscription]
    ) -> None:
        await _until(lambda: all(one.has_queue for one in self.successors))
        await client.set_context({RETIRING_VARIABLE: True})
        await _until(lambda: self._is_drained)


async def _marks_for(queue: SinkQueue, marks: Marks) -> Marks:
    buckets = queue.partition().buckets
    return [one async for one in in_turns(marks) if publisher_bit(one[0]) & buckets]


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():
        await asyncio.sleep(POLL_S)
