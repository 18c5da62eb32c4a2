"""SDK clients and slow subscribers that record what they send and receive in the mixed fleet's ledger.

Every subscriber has a topic of its own, which is its name, and every publication a number of its own.
"""

import asyncio
import itertools
import json

from bench.devices.clients import PUBACK
from bench.fleet.client import MixedClient
from bench.fleet.traffic import Message, Profile
from cluster import connect
from tests.support.processes import eventually

_numbers = itertools.count()


def mqtt_port(member):
    return int(member["mqtt_address"].rpartition(":")[2])


def _payload(attributes):
    return json.dumps({key: attributes[key] for key in ("n", "padding")}, separators=(",", ":")).encode()


def _reading(receiver, padding):
    """Return a new reading as the SDK publishes it, and as an MQTT client does."""
    attributes = {"topic": receiver, "n": next(_numbers), "padding": "x" * padding}
    return attributes, Message("reading", None, receiver, _payload(attributes))


class SdkClient:
    """Subscribes to its topic, and reads nothing between `stall` and `read_on`."""

    def __init__(self, name, ledger, *, persistent=False):
        self.name, self.profile, self._ledger = name, Profile(name, 0, persistent, 1, (name,)), ledger
        self._may_read, self._publishing = asyncio.Event(), asyncio.Lock()
        self.stall, self.read_on = self._may_read.clear, self._may_read.set
        ledger.register(self.profile, "")

    async def open(self, member, first, tasks):
        """Connect to a worker's own port. That port ends with the worker, so the `first` worker's port is next."""
        url = f"{member['client_address']},{first['client_address']}"
        self._client = await connect(url, client_id=self.name, durable=self.profile.persistent)
        stream = await self._client.subscribe(f'topic == "{self.name}"')
        self._ledger.connecting(self.name)
        self._ledger.online(self.name)
        self.read_on()
        self._reading = tasks.create_task(self._read(stream))

    async def _read(self, stream):
        while await self._may_read.wait():
            for one in await stream.take():
                self._ledger.received(self.name, one.attributes["topic"], _payload(one.attributes))

    async def publish(self, receivers, padding=0):
        async with self._publishing:  # concurrent calls could interleave in another order than the ledger's
            readings = [_reading(name, padding) for name in receivers]
            entries = [self._ledger.sent(self.name, message.topic, message) for _, message in readings]
            await self._client.publish_many(attributes for attributes, _ in readings)
        for entry in entries:
            entry.reply = "acknowledged"

    def lose_connection(self):
        """Exempt the client's queue, and what is published until `resubscribed`. A moving SDK reports no outage."""
        self._ledger.offline(self.name)
        self._ledger.connecting(self.name)

    async def resubscribed(self):
        await (await self._client.subscribe("exists nothing")).close()  # the SDK restores the older subscription first
        self._ledger.online(self.name)

    async def close(self):
        self._reading.cancel()
        await self._client.close()


class MqttClient(MixedClient):
    """Subscribes to its topic with QoS 1, and acknowledges nothing between `stall` and `read_on`."""

    def __init__(self, name, ledger, *, persistent=False, version=5):
        super().__init__(Profile(name, version, persistent, 1, (name,)), ledger)
        self.backoff_max_s, self.in_flight_max = 1, 1000
        self._withheld = None

    async def open(self, member, first, tasks):
        self._shared_port = mqtt_port(first)
        self.start(mqtt_port(member))
        await eventually(lambda: self.is_online)

    async def connect(self, port, source=None):
        await super().connect(self._shared_port if self._account.logins else port, source)

    def stall(self):
        self._withheld = []

    def read_on(self):
        withheld, self._withheld = self._withheld or [], None
        self._write(b"".join(withheld))

    def _write(self, data):
        if self._withheld is not None and data[0] == PUBACK:
            self._withheld.append(data)
        else:
            super()._write(data)

    def connection_lost(self, exc):
        super().connection_lost(exc)
        if self._withheld:
            self._withheld.clear()

    async def publish(self, receivers, padding=0):
        for name in receivers:
            self.send([_reading(name, padding)[1]], name)
        await eventually(lambda: not self.backlog)

    async def close(self):
        self.stop(is_cut=False)
        await self.wait_closed()
