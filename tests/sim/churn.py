"""Repeats the same churn against the real state machines, and reports the state that keeps growing.

In each round, clients with new names connect, use a feature and leave, and slices crash or are scaled. The first slice
of each layer never crashes. State that belongs to a client or slice that is gone must not outlast its retention time.

    python -m tests.sim.churn --rounds 100
"""

import argparse
import asyncio
import contextlib
import gc
import json
import logging
import random
from array import array
from collections import Counter, deque
from types import FunctionType, ModuleType
from typing import NamedTuple
from unittest.mock import patch

import msgspec

from cluster.config import config_from
from cluster.messages import DATA_LAYERS
from cluster.mqtt import packets
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import Properties
from cluster.mqtt.reader import PacketReader
from cluster.testing.users import local_users
from cluster.users import document
from cluster.users.secrets import stored_secret
from tests.sim.combined.network import DatedLoop, Network
from tests.sim.combined.roles import PASSWORD

SETTINGS = {
    "layers": {f"{layer}s": 2 for layer in DATA_LAYERS},
    "output": {"path": "output", "all": True},
    "conditions": {
        "warm": "exists temp then when temp > 8 lasting 1s per truck",
        "quiet": "exists temp then silent 2s per truck",
    },
}
USERS = {
    "roles": {"fleet": {"publish": "all", "receive": "all", "past": "all", "define": "all"}},
    "users": {"fleet": {"role": "fleet", "secrets": [str(stored_secret(PASSWORD))]}},
}
VISITS = (
    "exists temp then when temp > 8.{n} per truck",
    "exists temp then show mean(temp) within 2s every 1s per truck",
    "temp > 8.{n} since 2s partial",
    "exists temp then top 3 by temp desc within 1s",
    "exists temp then silent 1s per truck",
    "truck = 'truck-{n}' or name{n} > 1",
)
CONTAINERS = (dict, list, tuple, set, frozenset, deque, bytearray, array)
BROKER = tuple(
    f"cluster.{name}" for name in (*DATA_LAYERS, "coordinator", "mqtt.connection", "mqtt.login", "rules", "users")
)
"""The modules whose objects only the broker creates."""
BOUNDED = {
    "Busiest._counts",
    "Busiest._uncounted",
    "ClientSubscriptions.retained_in_flight",  # RETAINED_IN_FLIGHT_MAX
    "ConnectionPoint.answered",
    "ContextFilters._delivered",
    "RuleSubscription.taken",
    "RuleRunner._due",
    "RuleRunner._taken",
    "GroupDeliveries._given",
    "KnownTopics.names",
    "Operations.history",
    "Recent._sent",
    "Recent.accepted",
    "RecentValues._by_key",  # flow.publish_window
    "Recoveries.recoveries",
    "ServedInContext._had",
    "SourceDirectory._latest",
    "SourceDirectory._log",
    "Waits.acknowledged",  # TIMED_MAX; only a real shell empties it
}
"""Histories and caches that are left out, because they have a limit that a run is too short to reach."""
MARKS = ("Watermarks.", "PointWatermarks.", "WrittenMarks.", "Ranges.")
"""The deduplication state is left out too, because it must outlast a publisher's connection."""
REST_S = 3
"""The pause before each measurement, in which the sessions and retained publications of the last round expire."""


def sizes_of(root):
    """Return the number of entries in the containers that are reachable from `root`, by `Class.attribute`."""
    sizes, seen, pending = Counter(), set(), deque([("", root)])
    while pending:
        owner, one = pending.popleft()
        kind = type(one)
        if id(one) in seen or isinstance(one, type | ModuleType) or kind.__module__.startswith(("tests.", "__main__")):
            continue
        seen.add(id(one))
        if owner in BOUNDED or owner.startswith(MARKS):
            continue
        if kind is FunctionType:
            pending.extend((owner, cell) for cell in one.__closure__ or ())
        elif isinstance(one, CONTAINERS):
            sizes[owner] += len(one)
            pending.extend((owner, part) for part in gc.get_referents(one))
        elif kind.__module__.startswith("cluster.") and not isinstance(one, msgspec.Struct):
            slots = [name for base in kind.__mro__ for name in getattr(base, "__slots__", ()) if name[:2] != "__"]
            names = [*getattr(one, "__dict__", ()), *slots]
            pending.extend((f"{kind.__name__}.{name}", getattr(one, name, None)) for name in names)
        else:
            pending.extend((owner, part) for part in gc.get_referents(one))
    return sizes


@contextlib.contextmanager
def cyclic_garbage():
    """Yield a Counter. After the block, it has the classes of the objects that only a garbage collection would free."""
    found = Counter()
    gc.freeze()  # faster than collecting the garbage of earlier tests
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        yield found
        gc.collect()
        found.update(f"{type(one).__module__}.{type(one).__qualname__}" for one in gc.garbage)
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.unfreeze()


class MqttDevice(asyncio.Protocol):
    """An MQTT 5 connection that acknowledges what it receives."""

    def __init__(self, network, name, **options):
        self._reader = PacketReader(1 << 20, version=5)
        self.received = Counter()
        self.socket = network.open(self, "mqtt")
        login = {"username": "fleet", "password": PASSWORD.encode()}
        self.send(packets.ConnectPacket(version=5, client_id=name, **login | options))

    def send(self, packet):
        self.socket.write(encode(packet, 5))

    def data_received(self, data):
        for packet in self._reader.feed(data):
            self.received[type(packet)] += 1
            if isinstance(packet, packets.PublishPacket) and packet.qos:
                self.send(packets.PubackPacket(packet.packet_id))
            elif isinstance(packet, packets.PubrecPacket):
                self.send(packets.PubrelPacket(packet.packet_id))


class Churn:
    """A cluster with two lasting clients, and the rounds of clients and faults that come and go."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.network = Network(config_from(SETTINGS), self.rng)
        self.assembly = self.network.assembly
        self.received = Counter()
        self.started = set()
        """Keeps the slices alive after their end, since a real process frees everything when it exits."""

    def request(self, kind, **arguments):
        answer = self.network.request(kind, **arguments)
        assert not answer.error, answer.error

    def client(self, client_id=None, **options):
        return self.network.client(client_id, user="fleet", password=PASSWORD, **options)

    def reading(self):
        truck = self.rng.randrange(4)
        return {"truck": f"truck-{truck}", "temp": self.rng.uniform(0, 16)}

    async def settled(self):
        async with asyncio.timeout(60):
            while True:
                self.started.update(self.assembly.roles.values())
                await asyncio.sleep(0.2)
                status = self.assembly.coordinator.status()
                if status["state"] == "serving" and not status["lost"]:
                    self.started.update(self.assembly.roles.values())
                    return

    async def read(self, client, kind, text, **options):
        async for _ in await client.subscribe(text, **options):
            self.received[kind] += 1

    async def visit(self, number, text):
        async with self.client() as client:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(1.5):
                    await self.read(client, text, text.format(n=number), policy="drop_oldest")

    async def use_features(self, number, client):
        """Use features on a client that stays connected, and undo each."""
        await client.set_context(limit=number / 1000)
        await client.define(f"passing-{number}", f"temp > {number / 1000} then when temp > 9 per truck")
        streams = [await client.subscribe(text, initial="valid") for text in ("temp > $limit", f"n = {number}")]
        streams += [await client.subscribe(text.format(n=number)) for text in VISITS]
        async with await client.advertise({"truck": f"source-{number}"}):
            await client.publish(self.reading(), valid_for=0.5)
            await client.publish(self.reading(), valid_for=60, key=f"key-{number}")
            await asyncio.sleep(0.3)
        await client.unpublish(key=f"key-{number}")
        for stream in streams:
            await stream.close()
        await client.undefine(f"passing-{number}")

    async def use_session(self, number):
        client = await self.client(f"/job-{number}", durable=True)
        await client.subscribe(VISITS[0].format(n=8))
        await client.subscribe("exists temp")
        await client.publish(self.reading())
        await asyncio.sleep(0.5)
        await client.close(end_session=True)

    async def use_mqtt(self, number):
        will = packets.Will(f"wills/{number}", b"gone", 1)
        expiring = {"clean_start": False, "properties": Properties(session_expiry_interval=1)}
        devices = [
            MqttDevice(self.network, "regular"),
            MqttDevice(self.network, "returning", clean_start=False, properties=Properties(session_expiry_interval=60)),
            MqttDevice(self.network, f"clean-{number}", will=will),
            MqttDevice(self.network, f"persistent-{number}", will=will, **expiring),
            MqttDevice(self.network, f"intruder-{number}", password=b"wrong"),
        ]
        topics = ("trucks/#", f"own/{number}/+", f"$share/group-{number}/trucks/+", "$SYS/#")
        await asyncio.sleep(0.2)
        for device in (devices[0], *devices[2:]):
            device.send(packets.SubscribePacket(9, tuple(packets.TopicRequest(one, 1) for one in topics)))
        for qos in (0, 1, 2):
            await asyncio.sleep(0.2)
            for device in devices:
                payload = json.dumps(reading := self.reading()).encode()
                device.send(packets.PublishPacket(f"trucks/{reading['truck']}", payload, qos, True, packet_id=qos))
                device.send(packets.PublishPacket(f"own/{number}/state", b"ON", 0))
        await asyncio.sleep(0.3)
        devices[0].send(packets.DisconnectPacket())
        for device in devices:
            device.socket.close()
            self.received["mqtt"] += device.received[packets.PublishPacket]

    async def disturb(self, number):
        layer = DATA_LAYERS[(number - 1) % len(DATA_LAYERS)]
        self.network.crash(max(peer for peer in self.assembly.roles if peer.layer == layer))
        await self.settled()
        for size in (3, 2):
            self.request("scale", **{f"{layer}s": size})
            await self.settled()

    async def play(self, rounds):
        """Return the sizes of the state after `rounds` rounds, twice and three times as many."""
        await self.settled()
        self.request("users", document=document.encode(local_users(USERS)))
        await self.settled()
        found = []
        async with self.client("/checker", durable=True) as checker, self.client("/lasting") as lasting:
            reading = asyncio.create_task(self.read(checker, "durable", "true"))
            for number in range(1, 3 * rounds + 1):
                uses = self.use_features(number, lasting), self.use_session(number), self.use_mqtt(number)
                await asyncio.gather(*uses, *(self.visit(number, text) for text in VISITS))
                await self.disturb(number)
                if number % rounds == 0:
                    await asyncio.sleep(REST_S)
                    found.append(self.sizes(checker, lasting))
            reading.cancel()
        return found

    def sizes(self, *clients):
        roots = {layer: role for (layer, slot), role in self.assembly.roles.items() if slot == 0}
        roots |= {"coordinator": self.assembly.coordinator, "client": clients}
        return Counter({(part, name): size for part, root in roots.items() for name, size in sizes_of(root).items()})


class Outcome(NamedTuple):
    growing: dict[tuple[str, str], tuple[int, int, int]]
    """By process and attribute, the three sizes of the state that grew by at least one entry per four rounds."""
    garbage: Counter[str]
    """The objects of the broker that were left in reference cycles, by class."""
    received: Counter[str]


def run(rounds, seed=0):
    """Play three times `rounds` rounds."""

    async def play():
        churn = Churn(seed)
        return churn, await churn.play(rounds)

    with asyncio.Runner(loop_factory=DatedLoop) as runner, contextlib.ExitStack() as stack:
        now_s = runner.get_loop().time_of_day
        stack.enter_context(patch("time.time", now_s))
        stack.enter_context(patch("time.time_ns", lambda: int(now_s() * 1e9)))
        stack.enter_context(patch.object(logging.getLogger("kittiwake"), "disabled", True))
        # A run is too short for the real limits, and must still show that old logins are forgotten.
        stack.enter_context(patch("cluster.connection_point.clients.login_order.GENERATION_MS", 5000))
        garbage = stack.enter_context(cyclic_garbage())
        churn, (first, second, third) = runner.run(play())
    churn.assembly.roles.clear()  # each matcher's index reserves much address space
    churn.started.clear()
    growing = {
        key: (first[key], second[key], size)
        for key, size in third.items()
        if min(second[key] - first[key], size - second[key]) >= rounds / len(DATA_LAYERS)
    }
    return Outcome(
        growing, Counter({name: n for name, n in garbage.items() if name.startswith(BROKER)}), churn.received
    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=40, help="rounds between two of the three measurements")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    outcome = run(options.rounds, options.seed)
    for key, sizes in sorted(outcome.growing.items()):
        print(*key, *sizes)
    for name, count in outcome.garbage.most_common():
        print("in reference cycles:", name, count)
