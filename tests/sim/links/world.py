"""Three clusters, six links and their clients, as the real state machines on a seeded network.

A run has several rounds. In each, every city picks a subscription, and the links get time to hear of it. Then stations
publish while lines are cut, links and slices crash, and layers scale. After healing, each subscriber must have exactly
the matching readings of all three cities, in order and with their origin. At the end all subscribers leave, and no link
may remain subscribed.
"""

import random
from collections import Counter, deque
from itertools import count, permutations

import msgspec

from cluster.config import config_from
from cluster.language import parse
from cluster.links.directions import Link, LinkOptions
from cluster.messages import (
    COORDINATOR_PEER,
    ClientBytes,
    ClientClosed,
    ClientConnected,
    Died,
    OperatorRequest,
)
from cluster.testing.assembly import Assembly
from cluster.uplink.dating import Now
from cluster.uplink.destination import PublishingDestination
from cluster.uplink.forms import reading_of
from cluster.uplink.machine import Uplink
from cluster.uplink.reading import NoPrivacyRules, Reading
from cluster.uplink.settings import OutboxSettings
from cluster.uplink.source import SubscribingSource
from cluster.wire.retention import REMOVED, WITHDRAWALS_FILTER
from tests.sim.client import Violation
from tests.sim.edge.network import MemoryStore
from tests.support.cluster.clocks import origins
from tests.support.cluster.crashes import crash_peer

STEP_MS = 100
EPOCH_US = 1_800_000_000_000_000
LEAVE_S = 10
"""The time within which the links must have unsubscribed after the last subscriber has left."""
CONFIG = config_from({"name": "city", "layers": {"connection_points": 2}, "output": {"path": None}})
"""All three clusters have the same name, as they do if nobody has named them."""
FILTERS = {
    "no2 > 40": lambda one: one["no2"] > 40,
    "no2 between 20 and 60": lambda one: 20 <= one["no2"] <= 60,
    "city == 1 or no2 < 10": lambda one: one["city"] == 1 or one["no2"] < 10,
    "missing o3": lambda _: True,
    None: lambda _: False,
}


class SimulatedCluster(Assembly):
    def __init__(self, world, number):
        self.wires = {}
        super().__init__(
            CONFIG,
            self._to_client,
            lambda: world.now.wall_us,
            f"{number:08x}",
            now_ms=lambda: world.now_ms,
            origin_ms=world.origin_ms,
        )

    @property
    def id(self):
        return self.coordinator.status()["id"]

    def _to_client(self, peer, number, data):
        if (wire := self.wires.get((peer, number))) is not None:
            wire.down.append(data)

    def stop(self, peer, incarnation):
        super().stop(peer, incarnation)
        for (at, _), wire in list(self.wires.items()):
            if at not in self.roles:
                wire.cut()

    def work(self, chance):
        """Deliver the messages between the slices in a random order, until the cluster is idle."""
        while self.lanes or self.touched or self.unsynced():
            while self.lanes:
                self.deliver(*chance.choice(list(self.lanes)))
            for peer in sorted(self.touched):
                self.drain(peer)
            for peer in self.unsynced():
                self.sync(peer)


class Wire:
    """Keeps one end connected to a cluster. A cut loses the bytes that are in flight."""

    def __init__(self, world, end, cluster, disconnected=None):
        self.world, self.end, self.cluster = world, end, cluster
        self._disconnected = disconnected or (lambda one: one.disconnected())
        self.socket = None
        self.up, self.down = deque(), deque()
        self.down_until_ms = 0

    def cut(self, for_ms=0):
        self.down_until_ms = max(self.down_until_ms, self.world.now_ms + for_ms)
        self.up.clear()
        self.down.clear()
        if self.socket is not None:
            (peer, number), self.socket = self.socket, None
            del self.cluster.wires[peer, number]
            self.cluster.feed(peer, ClientClosed(number))
            self._disconnected(self.end)

    def receive(self):
        world, end = self.world, self.end
        if self.socket is None:
            if world.now_ms >= self.down_until_ms and self.cluster.serving:
                points = sorted(self.cluster.serving)
                named = [one for one in points if end.redirect == f"in-process:{one.slot}"]
                end.redirect, self.socket = "", (world.chance.choice(named or points), next(world.numbers))
                self.cluster.wires[self.socket] = self
                self.cluster.feed(self.socket[0], ClientConnected(self.socket[1], "127.0.0.1"))
                self._disconnected(end)
                end.connected("", "", world.now.uptime_us)
            return
        while self.down and end.closing is None and world.passes():
            if (data := self.down.popleft()) is None:
                self.cut()
                return
            end.received(data, world.now.uptime_us)
        end.tick(world.now.uptime_us)

    def send(self):
        if self.end.closing is not None:
            self.cut()
        if self.socket is not None:
            self.up += self.end.output
            while self.up and self.world.passes():
                self.cluster.feed(
                    self.socket[0], ClientBytes(self.socket[1], self.up.popleft(), self.world.now.wall_us)
                )
        self.end.output.clear()


class SimulatedLink:
    """A link's process. Its outbox survives a crash."""

    def __init__(self, world, source, destination):
        self.world, self.cities, self.outbox = world, (source, destination), MemoryStore()
        self.wires = []
        self.restart()

    def restart(self, after_ms=0):
        for wire in self.wires:
            wire.cut()
        world, (source, destination) = self.world, self.cities
        ends = Link(source.cluster.id, f"city-{destination.number}", LinkOptions()).to_cluster()
        self.machine = Uplink(
            *(
                self.outbox,
                OutboxSettings(window=8, grace=1),
                ends.route,
                ends.source,
                ends.destination,
                NoPrivacyRules(),
            ),
            instance=world.chance.getrandbits(63),
            boot_id="boot",
            now=world.now,
        )
        self.wires = [
            Wire(world, end, city.cluster, self.machine.disconnected)
            for end, city in zip((ends.source, ends.destination), self.cities, strict=True)
        ]
        for wire in self.wires:
            wire.cut(after_ms)

    def step(self):
        for wire in self.wires:
            wire.receive()
        self.machine.turn(self.world.now)
        source = self.cities[0]
        if (taken := self.machine.status().taken) > len(source.published):
            raise Violation(f"a link has taken {taken} readings, and city {source.number} has published fewer")
        if self.world.happens("link crashes", 0.01):  # after the commit, and before anything is written
            self.restart(self.world.chance.choice((0, 500, 8000)))
        for wire in self.wires:
            if self.world.happens("cuts", 0.01):
                wire.cut(self.world.chance.choice((0, 500, 8000)))
            wire.send()


class City:
    """A cluster with a station that publishes, and a durable subscriber."""

    def __init__(self, world, number):
        self.world, self.number = world, number
        self.cluster = SimulatedCluster(world, number)
        self.station = PublishingDestination("station", compress=False, asks_interest=False)
        self.subscriber = SubscribingSource("subscriber", keeps_all=False)
        self.subscriber._subscribe_frame = self._without_retained(self.subscriber._subscribe_frame)
        self.wires = [Wire(world, self.station, self.cluster, self._rewind), Wire(world, self.subscriber, self.cluster)]
        self.published, self.received, self.filter = [], [], None
        self._sent = 0

    @staticmethod
    def _without_retained(make):
        return lambda *arguments, **options: msgspec.structs.replace(make(*arguments, **options), initial="none")

    def _rewind(self, station):
        station.disconnected()
        self._sent = station.acknowledged

    def subscribe(self, text):
        self.filter = text
        self.subscriber.want(text and parse(text).normal_form)

    def publish(self):
        chance = self.world.chance
        attributes = {"city": self.number, "n": len(self.published) + 1, "no2": chance.randrange(100)}
        self.published.append(Reading(attributes, valid_for_ms=chance.choice((0, 0, 3_600_000))))

    def step(self):
        world, cluster, chance = self.world, self.cluster, self.world.chance
        for peer in (COORDINATOR_PEER, *cluster.roles):
            cluster.tick(peer)
        for wire in self.wires:
            wire.receive()
        if self.station.credit:
            self._sent += self.station.send(self._sent + 1, self.published[self._sent :])
        self.received += (reading_of(one).attributes for one in self.subscriber.arrivals)
        self.subscriber.stored()
        for wire in self.wires:
            wire.send()
        if cluster.coordinator.calm and world.happens("slice crashes", 0.008):
            peer = chance.choice(sorted(cluster.roles))
            incarnation = cluster.incarnations[peer]
            crash_peer(cluster, peer)
            cluster.feed(COORDINATOR_PEER, Died(peer, incarnation, "crashed"))
        elif cluster.coordinator.calm and world.happens("scalings", 0.008):
            layer = chance.choice(("connection_points", "access_points", "matchers", "exit_points"))
            cluster.request(OperatorRequest("scale", msgspec.json.encode({layer: chance.randint(1, 2)})))
        cluster.work(chance)

    def link_subscriptions(self):
        tables = [self.cluster.roles[peer].machine.parts.table for peer in self.cluster.connection_points()]
        sessions = [one for table in tables for one in table.sessions.values() if one.client_id.startswith("/link/to")]
        return [
            held.filter
            for one in sessions
            for held in one.subscription_texts.values()
            if held.filter != WITHDRAWALS_FILTER and REMOVED not in held.filter
        ]


class World:
    def __init__(self, seed):
        self.chance = random.Random(seed)
        self.now_ms, self.numbers = 1000, count(1)
        self.origin_ms = origins(self.chance)
        self._booted_ms = self.now_ms - self.origin_ms()  # of the machine that runs the links
        self.has_faults, self.counts = False, Counter()
        self.cities = [City(self, number) for number in range(3)]
        self.links = [SimulatedLink(self, *pair) for pair in permutations(self.cities, 2)]

    @property
    def now(self):
        return Now(1000 * (self.now_ms - self._booted_ms), EPOCH_US + 1000 * self.now_ms)

    def happens(self, fault, probability):
        does = self.has_faults and self.chance.random() < probability
        self.counts[fault] += does
        return does

    def passes(self):
        """Return whether the next piece of data on a wire arrives in this step."""
        return not self.has_faults or self.chance.random() < 0.7

    def step(self):
        self.now_ms += STEP_MS
        for one in (*self.links, *self.cities):
            one.step()

    def wait(self, seconds):
        for _ in range(1000 * seconds // STEP_MS):
            self.step()

    def _is_drained(self):
        wires = [wire for one in (*self.links, *self.cities) for wire in one.wires]
        statuses = (one.machine.status() for one in self.links)
        return (
            all(one.cluster.coordinator.calm and one.station.acknowledged == len(one.published) for one in self.cities)
            and all(wire.end.is_open for wire in wires)
            and not any(one.waiting or one.numbered for one in statuses)
        )

    def settle(self):
        """Run until nothing has been in flight for a second."""
        calm = 0
        for _ in range(120_000 // STEP_MS):
            self.step()
            calm = calm + 1 if self._is_drained() else 0
            if calm * STEP_MS >= 1000:
                return
        raise Violation("the links do not come to rest")

    def play_round(self):
        for city in self.cities:
            city.subscribe(self.chance.choice(list(FILTERS)))
        self.settle()
        self.wait(1)
        first = [len(city.published) for city in self.cities]
        self.has_faults = True
        for _ in range(60):
            for _ in range(self.chance.randrange(4)):
                self.chance.choice(self.cities).publish()
            self.step()
        self.has_faults = False
        self.settle()
        for city in self.cities:
            for source in self.cities:
                self._check(city, source, [one.attributes for one in source.published[first[source.number] :]])
            self.counts["deliveries"] += len(city.received)
            city.received.clear()

    def _check(self, city, source, published):
        expected = [one["n"] for one in published if FILTERS[city.filter](one)]
        received = [one for one in city.received if one["city"] == source.number]
        where = f"city {city.number} with {city.filter!r}, of city {source.number}"
        if (numbers := [one["n"] for one in received]) != expected:
            raise Violation(f"{where}: received {numbers} instead of {expected}")
        for one in received:
            origin = one.get("origin.cluster"), one.get("origin.publisher"), one.get("origin.sequence")
            if origin != ((None,) * 3 if source is city else (f"city-{source.number:08x}", "station", one["n"])):
                raise Violation(f"{where}: reading {one['n']} has the origin {origin}")

    def leave(self):
        for city in self.cities:
            city.subscribe(None)
        self.wait(LEAVE_S)
        if remaining := [text for city in self.cities for text in city.link_subscriptions()]:
            raise Violation(f"{LEAVE_S} s after the last subscriber has left, links subscribe to {remaining}")


def play(seed, rounds=3):
    """Simulate one seed, and return the counts of deliveries and faults. Raises Violation."""
    world = World(seed)
    for _ in range(rounds):
        world.play_round()
    world.leave()
    return world.counts
