"""The workload of sources that sleep: sensors, subscribers that come and go, and a device that follows its wanted flag.

After `awake()` has returned, no source withholds a reading that the subscription matches, and those readings arrive.
At rest, a source is wanted exactly if a reading of it matches a subscription. The oracle evaluates the filters on a
grid of readings, and shares no code with the overlap test.
"""

import asyncio
from dataclasses import dataclass, field
from itertools import count, product

from cluster.client import source
from cluster.connection_point.interest import own_sources
from cluster.errors import RejectedError
from cluster.language import Filter, parse
from cluster.mqtt import packets
from tests.sim.client import require
from tests.sim.combined.devices import MqttClient
from tests.sim.combined.roles import BOSS

STAY_S = 4
ABSENT = object()
HALVES = [half / 2 for half in range(17)]
OTHERS = {"b": (ABSENT, 1, 5), "c": (ABSENT, 1)}
"""The values of attributes that a sensor may not have announced."""
FILTERS = (
    *("a > 6", "a < 2", "a between 3 and 4", "a == 5 or b > 4", "not (a in (1, 2)) and station == 0"),
    *("station != 0 and a > 3", "station in (0, 2)", "station == 1 and a <= 4", "b < 2 and a > 4", "exists c"),
    *("missing a and station == 2", "(a > 1) is not true and station == 1", "topic == 'mqtt/1' and a > 3"),
)


class Sources:
    def __init__(self, run):
        self.run, self.wishes, self.ids = run, [], count()
        self._sources = [*(Sensor(self, station) for station in range(3)), Device(self)]
        self.faults = {"slow-sensor": self._slow, "silent-sensor": self._silence}
        run.patch(source, "_clock", run.network.loop.time)
        run.patch(own_sources, "NARROW_MS", run.rng.choice((0, 0, own_sources.NARROW_MS)))

    async def start(self):
        for one in (*self._sources, Subscriber(self, "durable"), Subscriber(self, "plain")):
            self.run.spawn(one.act())
        await asyncio.sleep(1.5)

    async def finish(self):
        await asyncio.sleep(STAY_S + 1)  # until the subscribers have stopped coming and going
        await self.run.settled(self._unsettled)

    def is_wanted(self, reading):
        return any(wish.wakes and wish.filter.matches(reading) for wish in self.wishes)

    def is_forgotten(self, name):
        """Return whether an unreachable sensor has outlived all connection points that knew it. See the manual."""
        alive, silenced = set(self.run.network.parts().values()), self.run.network.silenced
        unreachable = (knew for socket, knew in silenced if name in socket.name and not socket.is_closing())
        return self.run.crashes and any(map(alive.isdisjoint, unreachable))

    def _unsettled(self):
        mistakes = [f"{one.name}: {mistake}" for one in self._sources if (mistake := one.mistake())]
        mistakes += [f"{wish.name} waits for sources" for wish in self.wishes if wish.wakes and not wish.is_awake]
        return mistakes + [f"{wish.name} misses {wish.owed - wish.got}" for wish in self.wishes if wish.owed - wish.got]

    async def _slow(self):
        if (socket := self.run.socket("sensor")) and socket.latency_s == 0:
            socket.latency_s = self.run.rng.choice((0.5, 2.5, 2.5))
            await asyncio.sleep(6)
            socket.latency_s = socket.latency_s and 0

    async def _silence(self):
        """The client gets nothing more, and the broker may end the connection without the client noticing."""
        if socket := self.run.socket("sensor"):
            socket.silence()
            if self.run.rng.random() < 0.5:
                socket._release()
            await asyncio.sleep(2)


def grid(choices):
    """Return every reading that has one of the given values for each attribute."""
    rows = product(*choices.values())
    return [{name: value for name, value in zip(choices, row, strict=True) if value is not ABSENT} for row in rows]


@dataclass(eq=False)
class Wish:
    """An open subscription. `is_awake` means that `awake()` has returned, and the subscription has had no gap since."""

    name: str
    filter: Filter
    wakes: bool
    is_awake: bool = False
    gaps: int = 0
    owed: set = field(default_factory=set)
    got: set = field(default_factory=set)


class Sensor:
    def __init__(self, world, station):
        self._world, run = world, world.run
        self.run, self.station, self.name, rng = run, station, f"sensor-{station}", run.rng
        leases = (1, 1, 2, 10) if "slow-sensor" in run.features else (1, 2, 10)
        self._options = {"others": rng.random() < 0.2, "detail": rng.random() < 0.4, "lease": rng.choice(leases)}
        self._has_b = rng.random() < 0.3
        self._topic = rng.choice(("sensor", "mqtt/1"))  # so that the other workloads do not want it
        self._range = self.source = None

    def _draw_range(self):
        low = self.run.rng.randint(0, 6)
        self._range = low, low + self.run.rng.choice((1, 2))
        self.run.note(f"{self.name} announces a in {self._range}, b: {self._has_b}, {self._options}")
        return self._range

    def readings(self):
        values = [ABSENT, *(a for a in HALVES if self._range[0] <= a <= self._range[1])]
        choices = {"station": [self.station], "topic": [self._topic], "a": values}
        if self._options["others"]:
            return grid(choices | OTHERS)
        return grid(choices | ({"b": OTHERS["b"]} if self._has_b else {}))

    async def act(self):
        run, rng = self.run, self.run.rng
        await asyncio.sleep(rng.random())
        async with run.client(self.name) as client, asyncio.TaskGroup() as group:
            fixed = {"station": self.station, "topic": self._topic, "id": int} | ({"b": (1, 5)} if self._has_b else {})
            self.source = await client.advertise(fixed, a=self._draw_range(), **self._options)
            while run.is_active:
                if rng.random() < 0.02:
                    group.create_task(self._move())
                group.create_task(self._measure())
                await asyncio.sleep(rng.choice((0.02, 0.1, 0.4)))
            await asyncio.Future()

    async def _move(self):
        await self.source.move(a=self._draw_range())

    async def _measure(self):
        run, reading = self.run, self.run.rng.choice(self.readings())
        is_unannounced = not self._options["others"] and run.rng.random() < 0.1
        reading |= {"id": next(self._world.ids)} | ({"c": 1} if is_unannounced else {})
        matching = [wish for wish in self._world.wishes if wish.is_awake and wish.filter.matches(reading)]
        opened = [
            (one, run.network.parts().get(one.peer))
            for one in run.network.sockets.values()
            if one.name.endswith("/plain")
        ]
        if not any(parts and one.number in parts.table.connections for one, parts in opened):
            # An ordinary session has ended with its connection, even if its client has yet to notice.
            matching = [wish for wish in matching if wish.name != "plain"]
        gaps = [wish.gaps for wish in matching]
        try:
            sequence = await self.source.publish(reading)
        except RejectedError:
            require(is_unannounced, f"liveness: {self.name} cannot publish {reading}")
            return
        if sequence is None and self._world.is_forgotten(self.name):
            return
        names = [f"{wish.name} ({wish.filter})" for wish in matching]
        require(sequence is not None or not matching, f"withheld: {self.name} withholds {reading} from {names}")
        for wish, before in zip(matching, gaps, strict=True):
            if wish.gaps == before:
                wish.owed.add(reading["id"])

    def mistake(self):
        """Return how the source's interest differs from the oracle's, or "" if it does not."""
        if self.source is None or not (interest := self.source.interest).known:
            return "no answer"
        wanted = list(map(self._world.is_wanted, readings := self.readings()))
        if not self._options["detail"]:
            return "" if interest.wanted == any(wanted) else f"wanted is {interest.wanted}"
        sent = [interest.wanted and (interest.filter is None or interest.filter.matches(one)) for one in readings]
        return "" if sent == wanted else f"it follows {interest}"


class Subscriber:
    def __init__(self, world, name):
        self._world, self.run, self.name, self._is_durable, self._wishes = world, world.run, name, name == "durable", []
        self._stays_s = self.run.rng.choice(((0.5, 1.5), (1, STAY_S), (STAY_S,)))

    def _lost(self, reason, reconnect):
        self.run.note(f"{self.name} has lost its connection: {reason}")
        for wish in () if self._is_durable else self._wishes:
            wish.is_awake, wish.gaps, wish.owed = False, wish.gaps + 1, set()

    async def act(self):
        async with self.run.client(self.name, durable=self._is_durable) as client:
            client._notices.lost = self._lost
            client._notices.migration_interrupted = lambda: self._lost("during a migration", reconnect=True)
            await asyncio.gather(*(self._come_and_go(client) for _ in range(self.run.rng.randint(1, 2))))

    async def _come_and_go(self, client):
        run, rng = self.run, self.run.rng
        while run.is_active:
            await asyncio.sleep(rng.random())
            wish = Wish(self.name, parse(rng.choice(FILTERS)), wakes=rng.random() < 0.85)
            run.note(f"{self.name} subscribes to {wish.filter}, wakes: {wish.wakes}")
            self._world.wishes.append(wish)
            self._wishes.append(wish)
            async with (
                await client.subscribe(wish.filter, wakes=wish.wakes, keep=False) as subscription,
                asyncio.TaskGroup() as group,
            ):
                tasks = [group.create_task(work(subscription, wish)) for work in (self._read, self._await)]
                await asyncio.sleep(rng.choice(self._stays_s))
                if not run.is_active and rng.random() < 0.6:
                    await asyncio.Future()
                run.note(f"{self.name} unsubscribes from {wish.filter}")
                self._world.wishes.remove(wish)
                for task in tasks:
                    task.cancel()
        await asyncio.Future()

    async def _read(self, subscription, wish):
        async for one in subscription:
            wish.got.add(one.attributes["id"])
            self.run.deliveries += 1

    async def _await(self, subscription, wish):
        while wish.wakes:
            if not wish.is_awake:
                gaps = wish.gaps
                await subscription.awake(timeout=120)
                wish.is_awake = wish.gaps == gaps
                self.run.note(f"{self.name} has awake sources for {wish.filter}")
            await asyncio.sleep(0.5)


class Device(MqttClient):
    """Subscribes to its wanted flag once per session, and relies on a resumed session to keep it."""

    def __init__(self, world):
        super().__init__(world.run, "device", BOSS, is_persistent=world.run.rng.random() < 0.6)
        self._world, self._flag, self._is_subscribed = world, None, False
        self.is_plain = world.run.sometimes("plain", 0.7)

    async def act(self):
        while True:
            self._flag = None
            connection = await self.connect()
            if not (connection.is_resumed and self._is_subscribed):
                connection.send(packets.SubscribePacket(1, (packets.TopicRequest("$kittiwake/wanted/mqtt/1"),)))
            await connection.until(lambda: False)

    def receive(self, connection, packet):
        if isinstance(packet, packets.PublishPacket):
            self.run.note(f"the device's flag is {packet.payload}")
            self._flag = packet.payload
        self._is_subscribed |= isinstance(packet, packets.SubackPacket)

    def mistake(self):
        readings = grid({"topic": ["mqtt/1"], "station": (0, 1, 2), "a": [ABSENT, *HALVES]} | OTHERS)
        wanted = b"1" if any(map(self._world.is_wanted, readings)) else b"0"
        return "" if self._flag == wanted else f"its flag is {self._flag}"
