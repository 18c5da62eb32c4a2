"""Programs that use the SDK's `Client` as any application does, and start again when it ends."""

from __future__ import annotations

import asyncio
import json
import random
from contextlib import asynccontextmanager, suppress
from math import inf

from cluster.client import Client
from cluster.errors import ConnectionLostError, RejectedError
from cluster.wire.content import take_content
from tests.sim.client import require
from tests.sim.combined.ledger import Delivery
from tests.sim.combined.messages import number_in, sdk_message

MAX_DELIVER = 3


class Program:
    def __init__(self, run, name, login):
        self.run, self.name, self.login = run, name, login
        self.client_id = f"{login.user}/{name}"

    def _connector(self, address=None):
        async def connect(factory):
            return self.run.network.open(factory(), address=address)

        return connect

    async def _password(self):
        return self.run.password(self.login)

    @asynccontextmanager
    async def client(self, **options):
        """Yield a client that is not connected yet. Only a change of the users, or a takeover, may end it."""
        rng, began = self.run.rng, self.run.now
        client = Client(
            [self._connector()],
            resolve=self._connector,
            user=self.login.user,
            password=self._password,
            client_id=self.client_id,
            instance=rng.getrandbits(63),
            rng=random.Random(rng.random()),
            backoff_s=(0.05, 0.5),
            connect_timeout_s=600,
            **options,
        )
        try:
            yield client
        except ConnectionLostError as error:
            self.run.note(f"{self.name} ends: {error}")
            was_disabled = None in self.run.ledger.history.rights(self.login, began)
            require(was_disabled or error.reason_code == "taken_over", f"liveness: {self.name} ends: {error}")
            await asyncio.sleep(0.2)
        finally:
            with suppress(ConnectionLostError):
                await client.close()


class Publisher(Program):
    """Publishes in bursts. Where its role restricts topics, it tries to take the keys of others' topics."""

    def __init__(self, run, name, login, bursts):
        super().__init__(run, name, login)
        self._bursts = list(bursts)

    async def act(self):
        while self._bursts:
            async with self.client() as client:
                await client
                while self._bursts:
                    await asyncio.sleep(self.run.rng.random())
                    sending = [self._publish(client) for _ in range(self._bursts.pop())]
                    for error in filter(None, await asyncio.gather(*sending, return_exceptions=True)):
                        raise error

    async def _publish(self, client):
        run, rng = self.run, self.run.rng
        message = run.ledger.add(lambda number: sdk_message(rng, number, self.login, f"dev/{self.login.user}/sdk"))
        rights = run.ledger.history[-1].rights(self.login)
        options = {}
        if rng.random() < 0.4:
            takes_others = rights is not None and (rights.own_topics or rights.sets_topic)
            key = f"dev/{rng.choice(run.devices).login.user}/state" if takes_others else message.topic
            options = {"valid_for": inf, "key": key}
        message.sent = run.now
        run.note(f"{self.name} publishes #{message.number} {message} {options}")
        try:
            await client.publish(message.attributes, **options)
        except RejectedError as error:
            run.ledger.answered(message, "not retained" if "not kept as valid" in str(error) else "refused")
        else:
            run.ledger.answered(message, "accepted")


class Reader(Program):
    """A job with a durable session that reads a few notifications and ends. It may refuse some each time."""

    def __init__(self, run, name, login):
        super().__init__(run, name, login)
        self.is_ready, self._is_manual = False, run.rng.random() < 0.5
        self._per_start = run.rng.choice((2, 4, 7, 1000))
        self._refuses = self._is_manual and run.rng.random() < 0.5

    async def act(self):
        while True:
            async with self.client(durable=True, max_deliver=MAX_DELIVER, manual_ack=self._is_manual) as client:
                began = self.run.now
                self.run.note(f"{self.name} starts")
                await client
                subscription = await client.subscribe("exists topic")
                self.is_ready = True
                for _ in range(self._per_start):
                    await self._take(await anext(subscription), began)
            await asyncio.sleep(self.run.rng.random() * (2 if self.run.has_faults else 0.1))

    async def _take(self, one, began):
        delivery = Delivery(one.attributes["topic"], one.content, one.properties, one.attributes)
        message = self.run.ledger.delivered(self.name, self.login, began, delivery)
        if self._is_manual:
            await (one.refuse() if self._refuses and message.number % 11 == 0 else one.ack())

    def missing(self):
        self._check_dead_letters()
        return self.run.ledger.missing(self.name, self.login, self.run.owed_since(self.login))

    def _check_dead_letters(self):
        for disk in self.run.network.assembly.session_disks.values():
            for letter in map(json.loads, disk.dead_letters):
                if letter["client_id"] == self.client_id:
                    content = take_content(letter["attributes"])
                    number = number_in(letter["attributes"]["id"].encode() if content is None else content.payload)
                    seen = self.run.ledger.got.get(self.name, {}).get(number, 0)
                    text = f"liveness: #{number} is a dead letter of {self.name}, which saw it {seen} times"
                    require(seen >= MAX_DELIVER, text)
