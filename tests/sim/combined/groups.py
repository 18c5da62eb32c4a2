"""The workload of a durable worker group, whose members come, stop, fail and die.

liveness   every reading is finished, the partitions end up evenly spread over the members and the connection
           points, and a deleted group leaves nothing
order      a member gets a reading only after the key's earlier readings are finished
overlap    no two members handle one key at the same time
duplicate  every repeat is flagged as redelivered
"""

import asyncio
from contextlib import suppress
from itertools import count

from msgspec.structs import replace

from cluster.connection_point.durable.session import DurableSession
from cluster.errors import ConnectionLostError
from cluster.wire.groups import group_of
from tests.sim.client import require

KEYS = 6


def limit_queues(run, part_of_id):
    """With the feature `small-quota`, let some sessions hold only a few notifications. `block` must drop none."""
    create = DurableSession.__init__

    def create_small(session, number, client_id, journal, usage, config, flow, frame_bytes):
        if part_of_id in client_id:
            config, flow = replace(config, queue_messages=3), replace(flow, queue_messages=8)
        create(session, number, client_id, journal, usage, config, flow, frame_bytes)

    if "small-quota" in run.features:
        run.patch(DurableSession, "__init__", create_small)


class HandlerError(Exception):
    pass


class WorkerGroup:
    def __init__(self, run):
        self.run, self.rng = run, run.rng
        self.faults = {"worker-group": self._restart_cluster}
        self._per = "truck" if self.rng.random() < 0.85 else None
        self._partitions = self.rng.choice((1, 2, 3, 3, 5))
        self._names, self._published = count(), 0
        self._members, self._failing = {}, set()  # the task of each client; those whose handler raises next
        self._seen, self._finished, self._handlers = set(), set(), {}
        limit_queues(run, "$group/billing/")

    async def start(self):
        async with self._client() as client:
            await self._join(client)  # from now on, the queue fills without a member
        for _ in range(self.rng.randint(0, 2)):
            self._add()
        self._tasks = [self.run.spawn(self._publish()), self.run.spawn(self._change_members())]

    def _client(self):
        return self.run.client(f"member{next(self._names)}", receive_window=self.rng.choice((4, 4096)))

    async def _join(self, client, **options):
        options |= {"per": self._per, "partitions": self._partitions, "max_deliver": 1000}
        return await client.subscribe("exists job", group="billing", durable=True, wakes=False, **options)

    async def _publish(self):
        async with self.run.client("dispatcher") as client:
            while await self.run.pause():
                jobs = range(self._published, self._published + self.rng.choice((1, 3, 20)))
                await client.publish_many({"job": job, "truck": job % KEYS} for job in jobs)
                self._published = jobs.stop

    def _add(self):
        client = self._client()
        self._members[client] = self.run.spawn(self._work(client))

    async def _work(self, client):
        is_manual, limit = self.rng.random() < 0.4, self.rng.choice((1, 1, 5))
        with suppress(HandlerError):
            async with client, await self._join(client, manual_ack=is_manual) as stream:
                while batch := await stream.take(limit):
                    for one in batch:
                        await self._handle(client, one)
                    if is_manual:
                        await batch[-1].ack(upto=True)
        require(client not in self._members, f"liveness: the loop of {client.client_id} ends")

    async def _handle(self, client, one):
        run, job = self.run, one.attributes["job"]
        key, text = job % KEYS if self._per else job, f"{client.client_id} gets job {job}"
        run.note(text + " again" * one.redelivered)
        run.deliveries += 1
        require(one.redelivered or job not in self._seen, f"duplicate: {text} again without the flag")
        require(key not in self._handlers, f"overlap: {text} while {self._handlers.get(key)} handles its key")
        require(job == key or job - KEYS in self._finished, f"order: {text} before job {job - KEYS} is finished")
        self._seen.add(job)
        self._handlers[key] = client.client_id
        try:
            await asyncio.sleep(self.rng.choice((0, 0, 0.01, 0.4)) if run.is_active else 0)
        finally:
            del self._handlers[key]
        if client in self._failing:
            raise HandlerError
        self._finished.add(job)

    async def _change_members(self):
        while await self.run.pause():
            connected = [one for one in self._members if one.connected]
            change = self.rng.choice(("add", "add", "stop", "kill", "fail")) if connected else "add"
            if change == "add":
                if len(self._members) < 4:
                    self._add()
                continue
            task = self._members.pop(client := self.rng.choice(connected))
            self.run.note(f"{client.client_id}: {change}")
            if change == "kill":
                for socket in [one for one in self.run.network.sockets.values() if one.name == client.client_id]:
                    socket.cut()
                client._connection.stop(ConnectionLostError("killed"))
                task.cancel()
            else:
                self._failing |= {client} if change == "fail" else set()
                client.stop()
        if not self._members:  # the dispatcher may be waiting for one
            self._add()

    def _restart_cluster(self):
        """Lose the coordinator's knowledge of the members together with all their connections."""
        if {"crash", "coordinator"} <= self.run.features:
            self.run.faults.restart_coordinator()
            self.run.faults.crash(*self.run.network.assembly.connection_points())

    def _stored(self):
        return [list(filter(group_of, one.resident_sessions.partitions)) for one in self.run.network.parts().values()]

    def _unrest(self):
        if missing := set(range(self._published)) - self._finished:
            return f"the jobs {sorted(missing)} are not finished"
        if max(counts := list(map(len, self._stored())) or [0]) - min(counts) > 1:
            return f"the connection points have {counts} partitions"
        groups = self.run.network.assembly.coordinator.status().get("groups", [])
        shares = [len(one["partitions"]) for group in groups for one in group["members"]]
        is_even = sum(shares) == self._partitions and max(shares) - min(shares) <= 1
        return not (is_even and len(shares) == len(self._members) and not groups[0]["backlog"]) and f"status: {groups}"

    async def finish(self):
        await asyncio.wait(self._tasks)
        await self.run.settled(self._unrest)
        members, self._members = self._members, {}
        for client in members:
            client.stop()
        await asyncio.wait(members.values())
        async with self._client() as client:
            await client.delete_group("billing")
        require(not any(left := self._stored()), f"liveness: {left} outlive their group")
