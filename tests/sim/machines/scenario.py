"""One run: clients publish and subscribe while machines are lost one after another, and the cluster scales.

safety    each durable subscriber gets, in order, everything acknowledged that was sent after it had subscribed;
          the retained publications are the last acknowledged ones; the output has each matched publication once
pause     while the store is up, a lost machine delays acknowledgements by 5 s, or by 12 s if it had the coordinator
calm      the loss of only the store replaces nothing, and does not stop publications that need no write
return    when a machine has come back, no former process is left, and the layers are spread again
"""

import asyncio
import random
from collections import Counter
from itertools import pairwise, permutations

import msgspec

from cluster.config import ClientPort, Config, Layers, OutputSettings, RaySettings, StoreSettings
from cluster.health.paths import STORE
from cluster.messages import CONNECTION_POINT, OPERATOR, OperatorRequest, Peer, Received
from tests.sim.client import require
from tests.sim.combined import scenario
from tests.sim.machines.clients import Device, Publisher, Reader, check_retained
from tests.sim.machines.site import Network, Site
from tests.support.cluster.contents import matched_rows

PAUSE_S, COORDINATOR_PAUSE_S = 5, 12
FAULTS = ("dies", "cut off", "briefly cut off", "store away", "reboots", "dies with the store")


class Run:
    """The cluster, its clients and its faults, all drawn from one seed."""

    until = scenario.Run.until
    first = None  # the machine of the first coordinator, or None for any
    needs_output = False

    def __init__(self, seed, trace, *, spreads=True):
        self.rng = rng = random.Random(seed)
        self._loop, self._trace = asyncio.get_running_loop(), trace
        self._spreads = rng.random() < 0.7 and spreads  # a packed cluster has its whole view on one machine
        self._has_workers = seed % 4 == 3
        self.config = Config(
            layers=Layers(
                connection_points=rng.choice((2, 3)),
                access_points=rng.choice((1, 2)),
                matchers=1,
                exit_points=rng.choice((1, 2)),
                matcher_copies=rng.choice((1, 1, 2)),
            ),
            ray=RaySettings(placement="spread" if self._spreads else "pack"),
            store=StoreSettings(url="postgresql:///simulated"),
            client_port=ClientPort(advertise="balancer:7400"),
            output=OutputSettings(path="s3://simulated" if rng.random() < 0.5 or self.needs_output else None),
        )
        self.network = self.site = Site(self.config, rng, self.note, self.first)
        self.is_publishing = True
        self._read = Publisher(self, "read")
        self._retained = Publisher(self, "retained", retains=True)
        self._publishers, self._receivers, self._pauses = {}, [], []

    @property
    def now(self):
        return self._loop.time()

    def note(self, text):
        self._trace.append(f"{self.now:8.3f} {text}")

    def password(self, login):
        return ""

    @property
    def deliveries(self):
        return sum(len(one.got) for one in self._receivers)

    def close(self):
        for process in self.site.running:
            process.handler = None  # each matcher's index reserves much address space

    def _publish(self, publisher):
        self._publishers[publisher] = self.group.create_task(publisher.act())
        return publisher

    def _receive(self, receiver, *arguments):
        self._receivers.append(receiver)
        self._reading.append(self.group.create_task(receiver.act(*arguments)))

    # Faults -------------------------------------------------------------------------------------------------------

    def _scale(self):
        rng, leader = self.rng, self.site.leader
        sizes = rng.choice(("connection_points", "access_points", "matchers", "exit_points"))
        request = {"workers" if self._has_workers else sizes: rng.randint(1, 3)}
        self.note(f"the cluster is scaled: {request}")
        leader.feed(Received(Peer(OPERATOR, 0), OperatorRequest("scale", msgspec.json.encode(request))))

    async def _faults(self):
        for number in range(self.rng.choice((1, 1, 2))):
            await self._fault(number)

    async def _fault(self, number):
        site, rng = self.site, self.rng
        kind = rng.choices(FAULTS, (3, 5, 2, 1, 1, 1))[0]
        machine = rng.choice([process.machine for process in site.running])
        # This publisher has no subscriber yet, so it needs neither the store nor another machine.
        unread = self._publish(Publisher(self, f"unread{number}", lambda process: process.machine is machine))
        await self.until(lambda: unread.acknowledged, lambda: "a new publisher is not served")
        if is_scaling := rng.random() < 0.4:
            self._scale()
        await asyncio.sleep(rng.choice((0.005, 0.05, 0.5)) * rng.random())
        leader = site.leader
        began, has_leader, recovered = self.now, machine is leader.machine, leader.handler.status()["recovered"]
        self.note(f"FAULT: {kind}{', with the coordinator' * has_leader}: machine {machine.name}")
        limit_s = COORDINATOR_PAUSE_S if has_leader else PAUSE_S
        if kind == "store away":
            site.store.is_up = False
            await asyncio.sleep(7)
            if not is_scaling:
                self._check_pause(unread, began, 1)
            site.store.is_up = True
            await asyncio.sleep(2)
            is_same = leader.is_alive and leader.handler.status()["recovered"] == recovered
            require(is_same, "calm: a process was replaced while the store was away")
        elif kind == "briefly cut off":
            machine.is_cut_off = True
            await asyncio.sleep(rng.uniform(0.5, 8 if has_leader else 3.5))
        elif kind == "reboots":
            site.kill(machine)
            await asyncio.sleep(rng.uniform(0.5, 3))
        elif kind == "dies with the store":
            site.kill(machine)
            await asyncio.sleep(rng.choice((0, rng.uniform(2, 3.5))))  # at once, or in the middle of the recovery
            site.store.is_up = False
            await asyncio.sleep(6)
            site.store.is_up = True
            await asyncio.sleep(COORDINATOR_PAUSE_S)
            self._check_pause(self._read, self.now - COORDINATOR_PAUSE_S, COORDINATOR_PAUSE_S - 1)
        else:
            if kind == "dies":
                site.kill(machine)
            else:
                machine.is_cut_off = True
            await asyncio.sleep(limit_s - PAUSE_S + 3)
            self._receive(Reader(self, f"late{number}", unread), lambda process: process.machine is not machine)
            await asyncio.sleep(3)
            self._check_pause(self._read, began, limit_s)
        self.note(f"machine {machine.name} is back")
        site.restore(machine)
        await asyncio.sleep(0.5)
        await self.until(self._is_whole, lambda: f"return: the cluster is not whole again: {site.running}")

    def _check_pause(self, publisher, began, limit_s):
        times = [began, *(moment for moment in publisher.acknowledged if moment > began), self.now]
        pause_s = max(later - earlier for earlier, later in pairwise(times))
        if pause_s > limit_s:
            self._pauses.append(f"{publisher.topic} has waited {pause_s:.1f} s, and not {limit_s} s")

    def _is_whole(self):
        site = self.site
        if not site.leader.is_alive or not site.leader.handler.calm:
            return False
        members = site.leader.handler.processes()
        slices = [one for one in site.running if one is not site.leader]
        if sorted((one.peer, one.incarnation) for one in slices) != sorted(members):
            return False
        placed = {(name, one.machine) for one in slices if (name := site.leader.handler.process_of(one.peer))}
        require(len(placed) == len(dict(placed)), f"safety: a process is on two machines: {slices}")
        points = [one for one in slices if one.peer.layer == CONNECTION_POINT]
        machines = {one.machine for one in points}
        return all(one.is_ready for one in points) and (not self._spreads or len(machines) == min(len(points), 3))

    # The run ------------------------------------------------------------------------------------------------------

    async def play(self):
        await self.until(self.site.ready, lambda: "the cluster does not start")
        if self._has_workers:
            self._scale()
            await self.until(self._is_whole, lambda: "the workers do not start")
        async with asyncio.TaskGroup() as self.group:
            self._reading = []
            self._receive(Reader(self, "reader", self._read))
            self._receive(Device(self, "device", self._read))
            await self.until(lambda: not self._missing(), lambda: "nobody can subscribe")
            self._publish(self._read)
            self._publish(self._retained)
            await self._faults()
            self.is_publishing = False
            await self.until(lambda: not self._stalled(), lambda: f"{self._stalled()} cannot publish")
            await self._restart_connection_points()
            await self.until(lambda: not self._missing(), lambda: f"acknowledged and lost: {self._missing()}")
            await check_retained(self, self._retained)
            self._check_output()
            require(not self._pauses, f"pause: {self._pauses}")  # last, so that a long pause does not hide a loss
            for task in self._reading:
                task.cancel()

    async def _restart_connection_points(self):
        """Make the remaining checks depend on what is in the store."""
        for process in self.site.ready():
            self.site.end(process, "it is restarted")
        await asyncio.sleep(0.1)
        await self.until(self._is_whole, lambda: "the connection points do not restart")

    def _stalled(self):
        return [publisher.topic for publisher, task in self._publishers.items() if not task.done()]

    def _missing(self):
        return {one.name: missing for one in self._receivers if (missing := one.missing())}

    def _check_output(self):
        if self.config.output.path is None:
            return
        rows = Counter((row.run.publisher, row.sequence) for *_, row in matched_rows(self.site.store.output))
        twice = [key for key, count in rows.items() if count > 1]
        require(not twice, f"safety: the output has {twice} twice")
        for one in self._receivers:
            lost = [n for n in one.owed() if (f"publisher-{one.publisher.topic}", n) not in rows]
            require(not lost, f"safety: the output lacks {lost} of {one.publisher.topic}")


class Survivor(Run):
    """A machine with every layer reaches only the store, whose answers end just before the machine is replaced."""

    first = "a"

    def __init__(self, seed, trace):
        super().__init__(seed, trace, spreads=False)

    async def _faults(self):
        site = self.site
        machine = site.ready()[0].machine
        others = [one for one in site.machines.values() if one is not machine]
        site.hand_over()
        await self.until(lambda: site.leader.machine in others and self._is_whole(), lambda: "no standby takes over")
        unread = self._publish(Publisher(self, "unread", lambda process: process.machine is machine))
        await self.until(lambda: unread.acknowledged, lambda: "a new publisher is not served")
        await self._cut(machine, others)
        await self.until(lambda: any(one.machine in others for one in site.ready()), lambda: "no replacement serves")
        self._receive(Reader(self, "late", unread), lambda process: process.machine in others)
        await asyncio.sleep(PAUSE_S)
        site.net = Network()
        await self.until(self._is_whole, lambda: f"return: the cluster is not whole again: {site.running}")

    async def _cut(self, machine, others):
        site = self.site
        site.net.drops = {path for one in others for path in permutations((machine.name, one.name))}
        await self.until(lambda: site.kills, lambda: "nothing is replaced")
        site.net.drops.add((machine.name, STORE))


class WalledSurvivor(Survivor):
    """A machine with every layer loses the store and the coordinator's port. All machines still answer its probes."""

    async def _cut(self, machine, others):
        site = self.site
        closed = {(machine.name, site.leader.machine.name)}
        site.net = Network(drops={(machine.name, STORE)}, closed_ports=closed, is_slow_to_end=True)
        await self.until(lambda: site.kills, lambda: "nothing is replaced")


def play(seed, kind=Run):
    return scenario.play(seed, kind)
