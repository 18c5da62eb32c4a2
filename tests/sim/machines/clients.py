"""The clients of a run, which know only the load balancer. Each publication has a topic and a number `n`."""

import asyncio
import json
import random
from math import inf

from cluster.client import Client
from cluster.mqtt import packets
from tests.sim.client import require
from tests.sim.combined.devices import MqttClient
from tests.sim.combined.roles import Login

KEYS = 3


def client(run, name, prefers=lambda process: True, **options):
    async def connect(factory):
        return run.network.open(factory(), prefers=prefers)

    return Client(
        [connect],
        resolve=lambda address: connect,
        client_id=name,
        instance=run.rng.getrandbits(63),
        rng=random.Random(run.rng.random()),
        backoff_s=(0.05, 0.4),
        connect_timeout_s=600,
        **options,
    )


class Publisher:
    """Publishes n = 1, 2, ... on one topic. `acknowledged` has the time of each acknowledgement, in order."""

    def __init__(self, run, topic, prefers=lambda process: True, *, retains=False):
        self.run, self.topic, self._prefers, self._retains = run, topic, prefers, retains
        self.sent, self.acknowledged = 0, []

    async def act(self):
        run = self.run
        async with client(run, f"publisher-{self.topic}", self._prefers) as connected:
            while run.is_publishing:
                self.sent += 1
                options = {"valid_for": inf, "key": str(self.sent % KEYS)} if self._retains else {}
                await connected.publish({"topic": self.topic, "n": self.sent}, **options)
                run.note(f"{self.topic} {self.sent} is acknowledged")
                self.acknowledged.append(run.now)
                await asyncio.sleep(run.rng.choice((0, 0.1, 0.6)))


class Receiver:
    """Checks that one subscriber gets a publisher's publications in order, and flagged when they come again.

    first: the number of the first publication that was sent after the subscription was confirmed, or None before that.
    """

    def __init__(self, run, name, publisher):
        self.run, self.name, self.publisher = run, name, publisher
        self.first, self.got, self._last = None, set(), 0

    def confirmed(self):
        self.first = self.publisher.sent + 1
        self.run.note(f"{self.name} is owed {self.publisher.topic} from {self.first}")

    def take(self, n, is_flagged):
        self.run.note(f"{self.name} gets {n}")
        if n in self.got:
            require(is_flagged, f"safety: {self.name} gets {n} again, without the flag")
        else:
            require(n > self._last, f"safety: {self.name} gets {n} after {self._last}")
            self._last = n
        self.got.add(n)

    def owed(self):
        return range(self.first, len(self.publisher.acknowledged) + 1)

    def missing(self):
        return ["its subscription"] if self.first is None else [n for n in self.owed() if n not in self.got]


class Reader(Receiver):
    """An SDK client with a durable session."""

    async def act(self, prefers=lambda process: True):
        async with client(self.run, self.name, prefers, durable=True) as connected:
            subscription = await connected.subscribe(f"topic == '{self.publisher.topic}'")
            self.confirmed()
            async for one in subscription:
                self.take(one.attributes["n"], one.redelivered)


class Device(Receiver):
    """An MQTT client with a persistent session and a QoS 1 subscription."""

    async def act(self):
        mqtt = MqttClient(self.run, self.name, Login(self.name), is_persistent=True)
        mqtt.receive = self._receive  # type: ignore[attr-defined]
        while True:
            connection = await mqtt.connect()
            if self.first is None:
                connection.send(packets.SubscribePacket(1, (packets.TopicRequest(self.publisher.topic, 1),)))
            else:
                require(connection.is_resumed, f"safety: {self.name} has lost its session")
            await connection.until(lambda: False)

    def _receive(self, connection, packet):
        if isinstance(packet, packets.SubackPacket):
            self.confirmed()
        else:
            self.take(json.loads(packet.payload)["n"], packet.duplicate)
            connection.send(packets.PubackPacket(packet.packet_id))


async def check_retained(run, publisher):
    """Check that a new subscriber gets exactly the last acknowledged publication of each key."""
    count, got = len(publisher.acknowledged), []
    wanted = list(range(max(count - KEYS, 0) + 1, count + 1))

    async def read():
        async with client(run, "newcomer") as connected:
            async for one in await connected.subscribe(f"topic == '{publisher.topic}'", initial="valid"):
                got.append(one.attributes["n"])

    reading = run.group.create_task(read())
    await run.until(lambda: len(got) >= len(wanted), lambda: f"retained are {got}, and not {wanted}")
    await asyncio.sleep(0.5)
    reading.cancel()
    require(sorted(got) == wanted, f"safety: retained are {got}, and not {wanted}")
