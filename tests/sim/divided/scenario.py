"""One run: a rule runs twice on the same readings, divided and undivided, and each key's results must be the same.

A lifetime keeps the twin undivided. Each key has one publisher, so both see its readings in the same order. Event time
advances by an hour with each reading, so the few simulated minutes of a run fire no timer of a rule with `at`.
"""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from unittest.mock import patch

import msgspec

from cluster.client import Client
from cluster.config import Config, Durable, FoldingSettings, Layers, OutputSettings
from cluster.connection_point.rules.conditions import divisions
from cluster.folding.keys import ALL_BUCKETS, BUCKETS
from cluster.messages import CONNECTION_POINT, COORDINATOR_PEER, EXIT_POINT, MATCHER, Died, OperatorRequest
from cluster.wire.results import publisher_of
from tests.sim.client import require
from tests.sim.combined import scenario
from tests.sim.combined.network import Network

PATIENCE_S = 90
START_S = 1_500_000_000 // 3600 * 3600 + 600
END_S = START_S + 10**7
"""Event times are between these two, and long before the simulated clock."""
KEYS = 16
SLOW_DISK_S = 0.3
SILENT_S = 6
ON_THE_CLOCK = f"when x > 4 lasting 1s silent {SILENT_S}s per k"
"""Its timers depend on when readings arrive and on outages, which differ between the twins after a crash."""
RULES = (
    "show count() as n, sum(x) as sum per k",
    "when x > 4 until x < 2 per k",
    "only x > previous(x) per k, publisher()",
    "top 2 by x desc within 3 readings per k",
    "when x > 3 lasting 90m silent 150m per k at time",
    "when mean(x, 3h) > 4 per k at time late 2h ordered",
    "show max(x) as most, count() as n every 3h per k at time late 1h",
    ON_THE_CLOCK,
)
DELIVERING = ((MATCHER, EXIT_POINT), (EXIT_POINT, CONNECTION_POINT))
STAGES = ("bringing", "held", "flushing", "flushed", "cut", "handing", "taken")
FAULTS = (
    ("scale",),
    ("ambush",),
    ("scale", "crash"),
    ("scale", "ambush", "coordinator"),
    ("scale", "scale", "ambush", "crash", "coordinator", "cut"),
)
"""The kinds of fault in a run. Seeds take them in turn."""


class StallingNetwork(Network):
    """A network in which a disk, or a lane to or from an exit point, may stand still while other messages pass."""

    def __init__(self, config, rng):
        self._stalled = {}
        super().__init__(config, rng)

    def stall(self):
        lanes = [(one, other) for one in sorted(self.assembly.roles) for other in sorted(self.assembly.roles)]
        lanes = [lane for lane in lanes if (lane[0].layer, lane[1].layer) in DELIVERING]
        now = self.loop.time()
        if lanes and self._stalled.get(lane := self.rng.choice(lanes), 0) < now - 0.2:
            self._stalled[lane] = now + self.rng.choice((0.1, 0.6))

    def stall_disk(self, peer):
        self._stalled[peer] = self.loop.time() + SLOW_DISK_S

    def _pump(self):
        lanes, now = self.assembly.lanes, self.loop.time()
        self._is_due = False
        while self.rng.random() > 0.02:
            moving = [lane for lane in lanes if self._stalled.get(lane, 0) <= now]
            if moving and self.rng.random() < 0.9:
                self.assembly.deliver(*self.rng.choice(moving))
            elif self.assembly.touched:
                self.assembly.drain(self.rng.choice(sorted(self.assembly.touched)))
            elif unsynced := [peer for peer in self.assembly.unsynced() if self._stalled.get(peer, 0) <= now]:
                self.assembly.sync(self.rng.choice(unsynced), 1)
            elif not moving:
                return  # the next tick resumes the stalled lanes and disks
        self.wake(0.01)


class Run:
    """The cluster, its clients and its faults, all drawn from one seed."""

    def __init__(self, seed, trace):
        self.rng = rng = random.Random(seed)
        self._loop, self._trace = asyncio.get_running_loop(), trace
        self._is_warm = rng.random() < 0.15
        layers = Layers(
            connection_points=rng.choice((1, 1, 2)),
            access_points=rng.choice((1, 2)),
            matchers=rng.choice((1, 1, 2)),
            exit_points=rng.choice((1, 2)),
        )
        config = Config(
            layers=layers,
            folding=FoldingSettings(divide_keys=rng.choice((1, 8))),
            durable=Durable(max_deliver=10**6),
            output=OutputSettings(path="output", all=True) if self._is_warm else OutputSettings(),
        )
        self.network = StallingNetwork(config, rng)
        self._kinds = FAULTS[seed % len(FAULTS)]
        self._rules = rng.sample(RULES, 2)
        self._is_active, self._has_crashed, self.deliveries = True, False, 0
        self._results = defaultdict(lambda: defaultdict(list))
        """By condition and key."""
        self._numbers = {}

    def close(self):
        self.network.assembly.roles.clear()  # each matcher's index reserves much address space

    def note(self, text):
        self._trace.append(f"{self._loop.time():8.3f} {text}")

    def _request(self, kind, **arguments):
        answer = self.network.assembly.request(OperatorRequest(kind, msgspec.json.encode(arguments)))
        self.network.wake()
        return answer

    def _parts(self):
        assembly = self.network.assembly
        return {peer: assembly.roles[peer].machine.parts for peer in assembly.connection_points()}

    async def _until(self, mistake):
        began = self._loop.time()
        while found := mistake():
            require(self._loop.time() - began < PATIENCE_S, f"liveness: {found}")
            await asyncio.sleep(0.5)

    # Clients ------------------------------------------------------------------------------------------------------

    def _client(self, name, **options):
        def connector(address=None):
            async def connect(factory):
                return self.network.open(factory(), address=address)

            return connect

        rng = random.Random(self.rng.random())
        options |= {"instance": rng.getrandbits(63), "rng": rng, "backoff_s": (0.05, 0.5), "connect_timeout_s": 600}
        return Client([connector()], resolve=connector, client_id=name, **options)

    async def _publish(self, name, keys):
        rng, hours, sending = self.rng, dict.fromkeys(keys, 0), []
        async with self._client(name) as client, asyncio.TaskGroup() as group:
            while self._is_active:
                readings = []
                for key in rng.choices(keys, k=rng.choice((1, 1, 4))):
                    hours[key] += rng.choice((1, 1, 1, 3))
                    hour = hours[key] - rng.choice((0, 0, 0, 0, 2))
                    readings.append({"k": key, "x": rng.randrange(10), "time": START_S + 3600 * hour})
                sending = [task for task in sending if not task.done()]
                sending.append(group.create_task(client.publish_many(readings)))
                await (sending[0] if len(sending) > 8 else asyncio.sleep(0))
                is_dividing = any(one.divisions.underway for one in self._parts().values())
                if rng.random() < 0.25:
                    self.network.stall()
                await asyncio.sleep(rng.random() * (0.06 if is_dividing else 0.8))

    async def _watch(self, subscription):
        async for one in subscription:
            name, last = one.attributes["condition"], self._numbers.get((one.publisher, one.instance))
            if one.redelivered and one.number <= (last or 0):
                continue
            self.note(f"{name} gives {one.what} of {one.per} as {one.number}")
            require(one.publisher == f"condition/{name}", f"safety: {one.publisher} publishes for {name}")
            require(last in (None, one.number - 1), f"safety: {name} gives {one.number} after {last}")
            require(one.what not in ("restarted", "full", "ended"), f"safety: {name} gives {one.what}")
            self._numbers[one.publisher, one.instance] = one.number
            self._results[name][one.per].append(_told(one))
            self.deliveries += 1

    # Faults -------------------------------------------------------------------------------------------------------

    async def _scale(self):
        layer = self.rng.choice(("connection_points",) * 5 + ("access_points", "matchers", "exit_points"))
        self._resize(layer, self.rng.choice((1, 2, 3, 4) if layer == "connection_points" else (1, 2)))

    def _resize(self, layer, count):
        self.note(f"the cluster is scaled to {count} {layer}")
        self._request("scale", **{layer: count})

    async def _crash(self, *peers):
        assembly = self.network.assembly
        self._has_crashed = True
        for peer in peers or self.rng.sample(sorted(assembly.roles), min(1, len(assembly.roles))):
            if peer in assembly.roles:
                self.note(f"{peer} crashes")
                incarnation = assembly.incarnations[peer]
                self.network.crash(peer)
                if self.network.assembly.coordinator._shared.records[peer].join is None:  # it has no lane to lose
                    self.network.feed(COORDINATOR_PEER, Died(peer, incarnation, "crashed"))

    async def _coordinator(self):
        self.note("the coordinator restarts")
        self._has_crashed = True
        self.network.assembly.restart_coordinator()
        self.network.wake()

    async def _cut(self):
        if self.network.sockets:
            self._has_crashed = True
            self.rng.choice(list(self.network.sockets.values())).cut()

    async def _ambush(self):
        """Cause a division, and strike when it has reached a stage."""
        rng, stage = self.rng, self.rng.randrange(len(STAGES))
        self._resize("connection_points", len(self._parts()) % 4 + 1)
        for _ in range(600):
            await asyncio.sleep(0.005)
            parts = self._parts()
            for giver, division in (
                (peer, one) for peer, own in parts.items() for one in own.divisions.underway.values()
            ):
                if STAGES.index(division.stage) >= stage:
                    self.note(f"a division at {giver} is {division.stage}")
                    taker = giver._replace(slot=division.cut.receiver)
                    if rng.random() < 0.5:  # delay one process's writes, so that a crash can lose them
                        self.network.stall_disk(rng.choice((giver, giver, taker)))
                        await asyncio.sleep(rng.uniform(0, SLOW_DISK_S))
                    victims = rng.choice(((giver,), (giver,), (taker,), (giver, taker), (), "coordinator", "shrink"))
                    if victims == "shrink":
                        return self._resize("connection_points", rng.choice((1, len(parts) - 1)))
                    return await (self._coordinator() if victims == "coordinator" else self._crash(*victims))
        return None

    # Checks -------------------------------------------------------------------------------------------------------

    def _unsettled(self):
        """Return why the conditions are not yet evenly divided and at rest, or None."""
        parts = self._parts()
        sessions = [(peer, one) for peer, own in parts.items() for one in own.table.sessions.values() if one.durable]
        if any(own.divisions.underway for own in parts.values()):
            return "a division does not end"
        if waiting := [one.client_id for _, one in sessions if one.durable.unsettled or one.durable.arriving]:
            return f"{waiting} are not at rest"
        for number in range(len(self._rules)):
            name = f"condition/d{number}"
            own = [(peer, divisions.buckets_of(one)) for peer, one in sessions if publisher_of(one.client_id) == name]
            counts = [sum(buckets.bit_count() for home, buckets in own if home == peer) for peer in parts]
            is_whole = sum(buckets for _, buckets in own) == ALL_BUCKETS and sum(counts) == BUCKETS
            is_large = self.network.assembly.coordinator._shared.stored.conditions[f"d{number}"].parts
            if not is_whole or not all(buckets for _, buckets in own) or (is_large and max(counts) - min(counts) > 1):
                return f"d{number} has the buckets {[(str(peer), hex(buckets)) for peer, buckets in own]}"
        return None

    def _difference(self, divided, whole, rule):
        """Return how two conditions' results differ, or None."""
        for key in sorted(divided.keys() | whole.keys()):
            ours, theirs = divided[key], whole[key]
            if rule == ON_THE_CLOCK:
                for pair in (("entered", "left"), ("silent", "back")):
                    turns = [one[0] for one in ours if one[0] in pair]
                    require(turns == [pair[at % 2] for at in range(len(turns))], f"safety: {key} has {turns}")
                ours, theirs = (_states(one) if self._has_crashed else _timed(one) for one in (ours, theirs))
            elif self._has_crashed and " at time" not in rule:  # a retransmission is accepted at a later time
                ours, theirs = ([one[:3] for one in results] for results in (ours, theirs))
            if ours != theirs:
                at = next((at for at, pair in enumerate(zip(ours, theirs, strict=False)) if pair[0] != pair[1]), -1)
                return (
                    f"{key} of {rule!r} has {len(ours)} results for {len(theirs)}: {ours[at:][:1]}, {theirs[at:][:1]}"
                )
        return None

    def _differences(self):
        pairs = ((self._results[f"d{at}"], self._results[f"w{at}"], rule) for at, rule in enumerate(self._rules))
        return next(filter(None, (self._difference(*pair) for pair in pairs)), None)

    async def _check_retained(self, client):
        """Check that a new subscriber gets the last result of each key of an alarm, whichever part has published it."""
        for number, rule in enumerate(self._rules):
            if rule.startswith("when") and "silent" not in rule:
                due = {key: results[-1] for key, results in self._results[f"d{number}"].items() if results}
                subscription, found = await client.subscribe(f"condition == 'd{number}'", initial="valid"), []
                reading = asyncio.create_task(_read(subscription, found))
                await asyncio.sleep(2)
                reading.cancel()
                require(sorted(found) == sorted(due.items()), f"safety: d{number} retains {found}, and not {due}")

    # The run ------------------------------------------------------------------------------------------------------

    async def play(self):
        rng = self.rng
        with patch.object(divisions, "KEYS_AT_ONCE", rng.choice((4, 1000, 1000))):
            await self._until(lambda: not self.network.assembly.serving and "the cluster does not start")
            async with self._client("watcher", durable=True) as watcher, asyncio.TaskGroup() as group:
                watching = group.create_task(self._watch(await watcher.subscribe("exists condition")))
                for number, rule in enumerate(self._rules):
                    self.note(f"d{number} and w{number} are {rule!r}")
                    await watcher.define(f"d{number}", f"exists x then {rule}{' since now' * self._is_warm}")
                    await watcher.define(f"w{number}", f"exists x then {rule} lifetime 30d")
                publishing = [group.create_task(self._publish(f"p{at}", range(at, KEYS, 2))) for at in range(2)]
                await asyncio.sleep(3)
                self._resize("connection_points", rng.choice((2, 3)))
                for _ in range(rng.choice((2, 4))):
                    await asyncio.sleep(rng.choice((0.02, 0.3, 1, 2)))
                    await getattr(self, f"_{rng.choice(self._kinds)}")()
                await asyncio.sleep(2)
                self._is_active = False
                await self._until(lambda: not all(task.done() for task in publishing) and "a publisher is blocked")
                await asyncio.sleep(SILENT_S + 4 if ON_THE_CLOCK in self._rules else 1)
                await self._until(lambda: self._unsettled() or self._differences())
                async with self._client("newcomer") as newcomer:
                    await self._check_retained(newcomer)
                require(not self._differences(), f"safety: {self._differences()}")
                watching.cancel()


def _told(one):
    """Return what a result must have in common with its twin."""
    values = [one.attributes.get(name) for name in ("x", "time", "n", "sum", "most")]
    # A skipped reading restarts `silent` at its key's current event time, which depends on the moment of its arrival.
    times = [time // 600 if time and time < END_S else time for time in (one.at, one.since)]
    return one.what, one.rank, values, *times


def _states(results):
    """Return whether a key ends with an alarm, and whether it ends silent."""
    kinds = [one[0] for one in results]
    return [kinds.count("entered") > kinds.count("left"), kinds.count("silent") > kinds.count("back")]


def _timed(results):
    return [(one[0], one[3]) for one in results]


async def _read(subscription, found):
    async for one in subscription:
        found.append((one.per, _told(one)))


def play(seed):
    return scenario.play(seed, Run)
