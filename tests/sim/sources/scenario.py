"""One run: sensors and subscribers act during faults, and then the interest must settle to the oracle's."""

from __future__ import annotations

import asyncio
import itertools
import random
from unittest.mock import patch

import msgspec

from cluster.config import Config, Layers
from cluster.connection_point.interest import own_sources
from cluster.messages import OperatorRequest, Relay, Send
from tests.sim.client import require
from tests.sim.combined import scenario
from tests.sim.combined.network import Network
from tests.sim.sources.clients import Device, Sensor, Subscriber

PATIENCE_S = 90
FAULTS = (
    *((), ("scale",), ("move",), ("crash",), ("crash", "scale"), ("slow",), ("silence",)),
    ("cut", "slow", "silence", "hold", "crash", "scale"),
)
"""The kinds of fault in a run. Seeds take them in turn."""


class SlowNetwork(Network):
    """A network whose relayed messages can be held up, and whose sockets can be slow or silent towards their client."""

    def __init__(self, config, rng):
        self.names, self.latency_s, self.silent, self._arrival = {}, {}, set(), {}
        self.held = {}
        """Until when the messages between connection points are lost, by (sender, receiver)."""
        super().__init__(config, rng)

    def open(self, protocol, speaks="", address=None, name=""):
        socket = super().open(protocol, speaks, address)
        self.names[socket.number] = name
        return socket

    def _output(self, peer, number, data):
        if number in self.sockets and number not in self.silent:
            due = self.loop.time() + self.latency_s.get(number, 0)
            self._arrival[number] = max(due, self._arrival.get(number, 0) + 1e-6)
            self.loop.call_at(self._arrival[number], Network._output, self, peer, number, data)

    def _cut_all(self, peer):
        for number in [number for number in self.silent & self.sockets.keys() if self.sockets[number].peer == peer]:
            del self.sockets[number]  # its client does not notice
        super()._cut_all(peer)

    def _is_held(self, instruction):
        relay = instruction.message if type(instruction) is Send else None
        return type(relay) is Relay and self.held.get((relay.sender, relay.receiver), 0) > self.loop.time()

    def _instruct(self, peer, instructions):
        """Lose the held messages, as a failing access point would. Their sender retransmits them."""
        return super()._instruct(peer, [one for one in instructions if not self._is_held(one)])


class Run:
    """The cluster, its clients and its faults, all drawn from one seed."""

    def __init__(self, seed, trace):
        self.rng = rng = random.Random(seed)
        self._loop, self._trace = asyncio.get_running_loop(), trace
        layers = Layers(
            connection_points=rng.choice((1, 2, 3, 3)), access_points=rng.choice((1, 2)), matchers=1, exit_points=1
        )
        self.network = SlowNetwork(Config(layers=layers), rng)
        self._kinds = FAULTS[seed % len(FAULTS)]
        self.is_active, self.wishes, self.ids, self.deliveries = True, [], itertools.count(), 0
        self._sources = [*(Sensor(self, station) for station in range(3)), Device(self)]
        self._subscribers = [Subscriber(self, "durable", is_durable=True), Subscriber(self, "plain", is_durable=False)]

    def close(self):
        self.network.assembly.roles.clear()  # each matcher's index reserves much address space

    @property
    def now(self):
        return self._loop.time()

    def note(self, text):
        self._trace.append(f"{self.now:8.3f} {text}")

    def password(self, login):
        return ""

    def is_wanted(self, reading):
        return any(wish.wakes and wish.filter.matches(reading) for wish in self.wishes)

    # Faults -------------------------------------------------------------------------------------------------------

    def _socket(self, prefix=""):
        network = self.network
        sockets = [one for one in network.sockets.values() if network.names[one.number].startswith(prefix)]
        return self.rng.choice(sockets) if sockets else None

    def _cut(self, name=""):
        if socket := self._socket(name):
            self.note(f"the connection of {self.network.names[socket.number]!r} breaks")
            socket.cut()

    def _slow(self):
        if socket := self._socket("sensor"):
            self.note(f"the connection of {self.network.names[socket.number]} becomes slow")
            self.network.latency_s[socket.number] = self.rng.choice((0.5, 2.5))

    def _silence(self):
        """The client gets nothing more, and the broker may end the connection without the client noticing."""
        if socket := self._socket("sensor"):
            self.note(f"the connection of {self.network.names[socket.number]} falls silent")
            self.network.silent.add(socket.number)
            if self.rng.random() < 0.5:
                socket._release()

    def _hold(self):
        pairs, seconds = self.rng.sample(list(itertools.permutations(range(3), 2)), 2), self.rng.choice((1, 7))
        self.note(f"messages between the connection points {pairs} take {seconds} s")
        self.network.held |= dict.fromkeys(pairs, self.now + seconds)

    def _crash(self):
        assembly = self.network.assembly
        if not assembly.roles:
            return
        peer = self.rng.choice([*sorted(assembly.roles), *assembly.connection_points()])
        self.note(f"{peer} crashes")
        self.network.crash(peer)

    def _scale(self, layer=None, count=None):
        layer = layer or self.rng.choice(("connection_points", "access_points", "matchers", "exit_points"))
        count = count or self.rng.choice((1, 2, 3, 3))
        self.note(f"the cluster is scaled to {count} {layer}")
        self.network.assembly.request(OperatorRequest("scale", msgspec.json.encode({layer: count})))
        self.network.wake()

    def _move(self):
        """Remove the third connection point while the other two cannot exchange messages, or add it again."""
        if len(self.network.assembly.serving) == 3:
            self.network.held |= dict.fromkeys([(0, 1), (1, 0)], self.now + 2)
            self._scale("connection_points", 2)
        else:
            self._scale("connection_points", 3)
            self._loop.call_later(0.5, self._cut, "plain")

    async def _faults(self):
        for _ in range(self.rng.choice((4, 10))):
            await asyncio.sleep(self.rng.choice((0.002, 0.02, 2, 5)))  # the short ones hit a view change or recovery
            if self._kinds:
                getattr(self, f"_{self.rng.choice(self._kinds)}")()
        await asyncio.sleep(8)
        self.network.latency_s.clear()

    # The run ------------------------------------------------------------------------------------------------------

    def _unsettled(self):
        mistakes = [f"{one.name}: {mistake}" for one in self._sources if (mistake := one.mistake())]
        mistakes += [f"{wish.name} waits for sources" for wish in self.wishes if wish.wakes and not wish.is_awake]
        return mistakes + [f"{wish.name} misses {wish.owed - wish.got}" for wish in self.wishes if wish.owed - wish.got]

    async def play(self):
        with (
            patch("cluster.client.source._clock", self._loop.time),
            patch.object(own_sources, "NARROW_MS", self.rng.choice((0, 0, own_sources.NARROW_MS))),
        ):
            while not self.network.assembly.serving:
                await asyncio.sleep(0.1)
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(one.act()) for one in (*self._sources, *self._subscribers)]
                await asyncio.sleep(4)
                await self._faults()
                self.is_active = False
                await asyncio.sleep(22)  # until the subscribers have stopped coming and going
                began = self.now
                while unsettled := self._unsettled():
                    require(self.now - began < PATIENCE_S, f"liveness: {unsettled}")
                    await asyncio.sleep(2)
                for task in tasks:
                    task.cancel()


def play(seed):
    return scenario.play(seed, Run)
