"""Clients that have a filter for high values, and add one for a whole topic while a device retains 9, 10 and 5 there.

Each must get the 5 last. Only a value that a crash or a stall has delayed beyond the wait of the search may follow it.
"""

import asyncio

from cluster.mqtt import packets
from tests.sim.client import require
from tests.sim.combined.messages import number_in
from tests.sim.explorer import mqtt, sdk
from tests.sim.explorer.operations import DONOR

VALUES, HIGH = (9, 10, 5), "degrees > 8"
ROUNDS = 4
LEAD_S = 0.15
"""The longest time by which the values precede the subscription. Most of them are matched by then."""


class Fridge(sdk.Publisher):
    """Publishes only when a client asks for it, with the topic as the key."""

    def beat(self):
        pass

    async def _send(self, message):
        self.site.note(f"{self.name} publishes #{message.number}")
        await self._client.publish(message.attributes, ack=self._ack, valid_for=3600, key=message.topic)
        self.site.ledger.answered(message, "accepted")


class Rounds:
    """One client's rounds. The first begins with the hold, and the others at the beats of the operation."""

    def __init__(self, site, name):
        self._site, self._name = site, name
        self.prefix, self._got, self._owed = f"fridge/{name}/", set(), []

    async def run(self, subscribe):
        """Call `subscribe` with each round's topic. It returns whether the subscription was confirmed."""
        site = self._site
        await site.until(lambda: site.played_at <= site.now, str)
        for number in range(ROUNDS):
            topic = f"{self.prefix}{number}"
            *_, newest = [site.actors["fridge"].publish(topic, retain=True, degrees=value) for value in VALUES]
            await asyncio.sleep(site.rng.uniform(0, LEAD_S))
            if await subscribe(topic):
                self._owed.append(newest)
            await site.is_operating.wait()
            if not await site.pause():
                return

    def receive(self, number):
        site, message = self._site, self._site.ledger.messages[number]
        site.note(f"{self._name} gets #{number}")
        newer = [one.number for one in self._got if one.topic == message.topic and one.number > number]
        is_first = message not in self._got
        self._got.add(message)
        if is_first and newer and (site.ledger.was_late(message) or site.was_interrupted(message)):
            site.excuse(self._name, "late value")
        elif is_first:
            with site.blaming(self._name):
                require(not newer, f"older: {self._name} gets #{number} after the newer values {sorted(newer)}")

    def cancel(self):
        """Owe nothing more to the earlier rounds, whose subscriptions have ended."""
        self._owed.clear()

    def unrest(self):
        missing = [one.number for one in self._owed if one not in self._got and not self._is_excused(one)]
        return missing and f"lost: {self._name} misses {missing}"

    def _is_excused(self, message):
        """Return whether a crash has undone the message, because a held disk or lane had kept it from being stored."""
        site = self._site
        if message.outcome is not None and message in site.orphans:
            site.excuse(self._name, "opened before")
            return True
        return False


class Program(sdk.Actor):
    """Reads all its subscriptions as one stream. With `context`, it changes the topic of one subscription instead."""

    needs = ("fridge",)

    def __init__(self, site, name, *, durable=False, context=False):
        self.site, self.name, self._is_durable, self._has_context = site, name, durable, context
        self._rounds = Rounds(site, name)

    async def start(self):
        self._client = await self.site.program(self.name, DONOR, durable=self._is_durable)
        self.site.spawn(self._read(self._client.notifications()))
        await self._client.subscribe(f'topic starts_with "{self._rounds.prefix}" and {HIGH}')
        if self._has_context:
            await self._client.set_context(topic="none")
            await self._client.subscribe("topic == $topic", initial="valid")
        self._acting = self.site.spawn(self._rounds.run(self._subscribe))

    async def _subscribe(self, topic):
        if self._has_context:
            self._rounds.cancel()  # the former topic no longer matches
            await self._client.set_context(topic=topic)
        else:
            await self._client.subscribe(f'topic == "{topic}"', initial="valid")
        return self._is_durable or not self.site.faults.has_lost_sockets

    async def _read(self, stream):
        async for one in stream:
            self._rounds.receive(one.attributes["number"])

    def crashed(self, has_socket):
        if has_socket and not self._is_durable:
            self._rounds.cancel()

    def unrest(self):
        return self._rounds.unrest() if self._acting.done() else f"liveness: {self.name} gets no answer"


class Device(mqtt.Connected):
    def __init__(self, site, name, **options):
        super().__init__(site, name, needs=["fridge"], **options)
        self._rounds, self._unanswered, self._has_subscribed = Rounds(site, name), set(), False

    async def start(self):
        await super().start()
        self._widening = self.site.spawn(self._rounds.run(self._widen))

    async def _work(self, connection):
        if not (connection.is_resumed and self._has_subscribed):
            self._rounds.cancel()
            self._has_subscribed = await self._subscribe(connection, 1, f"{self._rounds.prefix}#?{HIGH}")
        self.is_ready = self._has_subscribed

    async def _widen(self, topic):
        return self.is_ready and await self._subscribe(self.connections[-1], 2, topic)

    async def _subscribe(self, connection, packet_id, topics):
        self._unanswered.add(packet_id)
        connection.send(packets.SubscribePacket(packet_id, (packets.TopicRequest(topics, 1),)))
        return await connection.until(lambda: packet_id not in self._unanswered)

    def receive(self, connection, packet):
        if isinstance(packet, packets.SubackPacket):
            require(max(packet.reasons) < 0x80, f"liveness: {self.name} gets {packet}")
            self._unanswered.discard(packet.packet_id)
        else:
            self._rounds.receive(number_in(packet.payload))
            connection.send(packets.PubackPacket(packet.packet_id))

    def unrest(self):
        if not self._widening.done():
            return f"liveness: {self.name} gets no answer"
        return super().unrest() or self._rounds.unrest()
