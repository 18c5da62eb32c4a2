"""The traffic's subscribers, on MQTT and on the SDK, with every way to end or change a session.

A client does not always learn whether its session or subscription has ended. It is then *in doubt*: the subscription
may be gone, but if it still delivers, it must have no hole.
"""

import asyncio
import json
from collections import Counter
from contextlib import asynccontextmanager, suppress
from math import inf
from typing import Any

from cluster.errors import ConnectionLostError
from cluster.mqtt import packets
from cluster.wire.content import take_content
from tests.sim.client import require
from tests.sim.combined.devices import MqttClient
from tests.sim.combined.ledger import Account, Delivery
from tests.sim.combined.messages import number_in

MAX_DELIVER = 3
REPEAT_ID = 2
FILTER = "topic starts_with 'dev/'"
COPY = "where/exists topic/"
"""A subscription with this prefix gets its own copy of each message."""


@asynccontextmanager
async def program(run, name, login, **options):
    """Yield an SDK client that is not connected yet. Only a change of the users, or a takeover, may end it."""
    client, began = run.client(name, login, **options), run.now
    try:
        yield client
    except ConnectionLostError as error:
        run.note(f"{name} ends: {error}")
        was_disabled = None in run.history.rights(login, began)
        require(was_disabled or error.code == "taken_over", f"liveness: {name} ends: {error}")
        await asyncio.sleep(0.2)
    finally:
        with suppress(ConnectionLostError):
            await client.close()


class Session:
    """The changes that are planned for a subscriber's session, and whether it is in doubt."""

    run: Any
    name: str
    login: Any
    account: Any
    plan, is_ready, _is_doubted = (), False, False

    def order(self, change):
        self.plan += (change,)

    def _next_change(self):
        change, self.plan, self.is_ready = self.plan[0], self.plan[1:], False
        self.run.note(f"{self.name} changes its session: {change}")
        return change

    def _was_removed(self):
        return any(one.removed == self.login.user for one in self.run.history if one.replaced >= self.account.asked)

    def _may_be_gone(self):
        return self._is_doubted or self.account.since == inf or self._was_removed()

    async def _stay_away(self, change):
        """Stay offline for a while, but return soon after a crash, before a restored session expires again."""
        run, crashes = self.run, self.run.crashes
        end = run.now + run.rng.random() + run.rng.choice((1, 3, 3)) * (change == "expiry")
        await run.until(lambda: run.now > end or run.crashes > crashes, str)


class Subscriber(MqttClient, Session):
    """An MQTT subscriber. The members of a shared group pass the same `account`."""

    def __init__(self, ledger, name, login, *, is_persistent=True, account=None):
        super().__init__(run := ledger.run, name, login, is_persistent=is_persistent)
        self._ledger, self.is_plain = ledger, run.sometimes("plain", 0.7)
        self.version = 5 if "expiry" in run.features else self.version
        self.account = account = account or Account(ledger, name, login)
        topics = "$share/work/" * account.is_group + "dev/#" + "?part == 1" * bool(account.only_part)
        self.accounts, self._qos = {topics: account}, 2 if "qos2" in run.features else 1
        if topics == "dev/#" and is_persistent and run.rng.random() < 0.15:
            self.accounts[COPY + topics] = Account(ledger, f"{name}'s copy", login)
        self._unreleased, self._is_asking, self._begun = {}, False, 0

    def order(self, change):
        super().order(change)
        self.connections[-1].changed.set()

    async def act(self):
        while True:
            self.is_ready, connection = False, await self.connect()
            if await self._subscribe(connection) and await connection.until(lambda: self.plan):
                await self._change(connection, self._next_change())
            self._lose()

    async def repeat(self):
        """Keep repeating the SUBSCRIBE, each time just after a retained message has been published."""
        run, messages, seen = self.run, self._ledger.messages, 0
        while run.is_active:
            await asyncio.sleep(0.004)
            is_due, seen = any(one.key for one in messages[seen:]), len(messages)
            if is_due and self.is_ready and not self.connections[-1].is_over and run.rng.random() < 0.5:
                run.note(f"{self.name} repeats its SUBSCRIBE")
                for account in self.accounts.values():
                    account.has_repeated = True
                self.connections[-1].send(packets.SubscribePacket(REPEAT_ID, self._requests()))

    def _requests(self):
        return tuple(packets.TopicRequest(topics, self._qos) for topics in self.accounts)

    def _lose(self):
        for account in self.accounts.values():
            account.is_lossless = False

    async def _request(self, connection, packet):
        self._is_asking = True
        connection.send(packet)
        return await connection.until(lambda: not self._is_asking)

    async def _subscribe(self, connection):
        """Make sure of the subscription, and return whether the connection is still open."""
        is_new = not self.is_persistent or self._may_be_gone()
        require(is_new or connection.is_resumed, f"liveness: {self.name} has lost its session")
        if is_new and connection.is_resumed:
            await asyncio.sleep(0.8)  # a surviving subscription shows its holes
            if not await self._request(connection, packets.UnsubscribePacket(1, tuple(self.accounts))):
                return False
        if is_new:
            # An open QoS 2 handshake outlasts its subscription, but not its session.
            begun = [at for at, one in enumerate(self.connections) if at >= self._begun and not one.is_resumed]
            self._unreleased = {one: at for one, at in self._unreleased.items() if at > max(begun, default=-1)}
            self._begun = len(self.connections)
            for account in self.accounts.values():
                account.reset()
        # Like most real clients, it may also repeat a subscription that it has.
        if is_new or ("retained" not in self.run.features and self.run.rng.random() < 0.3):
            await self._request(connection, packets.SubscribePacket(1, self._requests()))
            if connection.is_over:
                return False
        for account in () if self.account.is_group else self.accounts.values():
            account.confirm()
        self.is_ready, self._is_doubted = True, False
        return True

    async def _change(self, connection, change):
        self._is_doubted = change in ("unsubscribe", "expiry", "clean-start")
        if change == "unsubscribe":
            await self._request(connection, packets.UnsubscribePacket(1, tuple(self.accounts)))
        connection.socket.close()
        self._lose()
        if change == "expiry":
            (await self.connect(expiry_s=1)).socket.close()
        elif change == "clean-start":
            (await self.connect(clean_start=True, expiry_s=self.run.rng.choice((0, 0, 600)))).socket.close()
        await self._stay_away(change)

    def receive(self, connection, packet):
        if isinstance(packet, packets.SubackPacket | packets.UnsubackPacket):
            require(max(packet.reasons, default=0) < 0x80, f"liveness: {self.name} gets {packet}")
            self._is_asking &= packet.packet_id == REPEAT_ID
        elif isinstance(packet, packets.PubrelPacket):
            self._unreleased.pop(packet.packet_id, None)
            connection.send(packets.PubcompPacket(packet.packet_id))
        elif packet.qos < 2:
            self._take(connection, packet)
            if packet.qos:
                connection.send(packets.PubackPacket(packet.packet_id))
        else:
            if packet.packet_id not in self._unreleased:
                self._unreleased[packet.packet_id] = self.connections.index(connection)
                self._take(connection, packet)
            if self.run.has_faults and self.run.sometimes("handshakes", 0.2):
                # The handshake stays open while other faults occur, and resumes on the next connection.
                self.run.network.loop.call_later(self.run.rng.random(), connection.socket.cut)
            else:
                connection.send(packets.PubrecPacket(packet.packet_id))

    def _take(self, connection, packet):
        account = self.accounts[f"{COPY}dev/#"] if packet.topic.startswith(COPY) else self.account
        properties = packet.properties.user_property if self.version == 5 else None
        delivery = Delivery(packet.topic.removeprefix(COPY), packet.payload, properties, None, packet.retain)
        is_resent = packet.qos == 1 and packet.duplicate and len(self.connections) > 1
        is_interrupted = self.run.faults.has_interrupted(self._ledger.messages[number_in(packet.payload)])
        is_once = not is_resent and not (account.is_group and is_interrupted)
        message, parts = account.take(delivery, connection.began, f"with QoS {packet.qos}" * is_once)
        if message.readings and len(parts) == 1 and not account.is_group:
            text = f"split: {self.name} gets a reading of #{message.number}"
            is_due = all(account.may_get(message, part) for part in range(len(message.readings)))
            # A subscription is not owed what was first sent before it began, but may match a retransmission.
            may_be_partial = self.run.crashes and message.sent < account.since and not packet.retain
            require(may_be_partial or not is_due, f"{text} in place of the original")
            require(account.only_part in (None, parts[0]), f"{text} that it has not asked for")


class Reader(Session):
    """An SDK job with a durable session that reads a few notifications and ends. It may refuse some each time."""

    is_persistent = True

    def __init__(self, ledger, name, login):
        self.run, self.name, self.login, rng = ledger.run, name, login, ledger.run.rng
        self.account = Account(ledger, name, login, wants_retained=self.run.sometimes("retained", 0.7))
        self.accounts = {FILTER: self.account}
        self._is_manual, self._per_start = rng.random() < 0.5, rng.choice((2, 4, 7, 1000, 1000))
        self._refuses, self._window = self._is_manual and rng.random() < 0.5, rng.choice((4, 4096))
        self._seen, self._acknowledged, self._repeats, self._starts = Counter(), set(), 0, 0

    def _program(self, expires=3600):
        self._starts += 1
        options = {"max_deliver": MAX_DELIVER, "manual_ack": self._is_manual, "receive_window": self._window}
        return program(self.run, self.name, self.login, durable=True, expires=expires, **options)

    async def act(self):
        while True:
            change = None
            async with self._program() as client:
                change = await self._work(self.run.now, await client)
            if change == "expiry":
                async with self._program(expires=1) as client:
                    await client
            if self.run.has_faults:
                await self._stay_away(change)

    async def _work(self, began, client):
        """Read until the job is done or its session is to change, and return that change."""
        run, account, left = self.run, self.account, self._per_start
        if not client.held:
            require(self._may_be_gone(), f"liveness: {self.name} has lost its subscription")
            account.reset()
        elif run.has_faults and run.sometimes("set-aside", 0.3):
            await self._set_aside(client, client._protocol.delivery.left_behind)
        initial = "valid" if account.wants_retained and account.since == inf else "none"
        subscription = await client.subscribe(FILTER, initial=initial)
        account.confirm()
        self.is_ready, self._is_doubted = True, False
        lost_before = client.sessions_lost
        while left:
            with suppress(TimeoutError):
                async with asyncio.timeout(0.2):
                    one = await anext(subscription)
                if client.sessions_lost == lost_before:
                    await self._take(one, began)
                left -= 1
            if client.sessions_lost > lost_before:  # the SDK has subscribed again by itself, at an unknown time
                require(self._was_removed(), f"liveness: {self.name} has lost its session")
                self.is_ready = False
                account.reset()
                await subscription.close()
                return None
            change = self._next_change() if self.plan else None
            if change == "set-aside":
                await self._set_aside(client, subscription._inbox)
                self.is_ready = True
            elif change:
                self._is_doubted = change != "away"
                if change == "unsubscribe":
                    account.reset()
                    await subscription.close()
                elif change == "away" and (socket := run.socket(client.client_id)):
                    socket.cut()  # the program dies
                await client.close(end_session=change == "clean-start")
                return change
        return None

    async def _set_aside(self, client, inbox):
        """Give unread notifications back to the broker, as the SDK does when they block other streams."""
        await asyncio.sleep(self.run.rng.random() / 2)
        if client._protocol.sets_aside and inbox.numbers and not inbox.aside:
            self.run.note(f"{self.name} sets {len(inbox.queue)} notifications aside")
            client._protocol._send_set_aside([inbox])
            client._channel.flush_soon()
        await asyncio.sleep(self.run.rng.choice((0.001, 0.6)))

    async def _take(self, one, began):
        delivery = Delivery(one.attributes["topic"], one.content, one.properties, one.attributes, one.initial)
        message, _ = self.account.take(delivery, began, "" if one.redelivered else "without the flag `redelivered`")
        self._seen[message.number] += 1
        if self._refuses and message.number % 11 == 0:
            return await one.refuse(free_slot=message.number % 2 == 0)
        self._repeats += (place := (message, one.position)) in self._acknowledged
        self._acknowledged.add(place)
        limit = self._window * (self.run.crashes + self._starts - 1)
        require(self._repeats <= limit, f"duplicate: {self.name} gets {self._repeats} acknowledged notifications again")
        return await one.ack() if self._is_manual else None

    def check_dead_letters(self):
        for disk in self.run.network.assembly.session_disks.values():
            for letter in map(json.loads, disk.dead_letters):
                if letter["client_id"] == f"{self.login.user}/{self.name}":
                    content = take_content(letter["attributes"])
                    number = number_in(letter["attributes"]["id"].encode() if content is None else content.payload)
                    require(self._seen[number] >= MAX_DELIVER, f"liveness: #{number} is a dead letter too early")
