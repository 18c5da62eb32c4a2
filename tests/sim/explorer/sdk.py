"""The explorer's programs, which use the real SDK."""

import asyncio
from math import inf

from tests.sim.client import require
from tests.sim.combined.ledger import RETAINED_WAIT_S, Delivery
from tests.sim.combined.messages import Message
from tests.sim.combined.roles import BOSS
from tests.sim.explorer.accounts import BULK_BYTES, COUNT, QUEUE_BYTES, Subscribed
from tests.sim.explorer.operations import DONOR, KEYS, TAKER
from tests.support.cluster.contents import matched_rows

SLOW_S = 2


class Actor:
    """A client of the site. `start` returns when it is in its state, and `finish` when it has left that state."""

    is_publisher = False
    phase = "first"
    """When it starts: `first`, `late` (after the first messages), or `joining` (after the hold has begun)."""
    needs = ()
    """The other clients without which this one checks nothing."""

    async def start(self):
        pass

    async def finish(self):
        pass

    def stir(self):
        """Act at the moment of a fault."""

    def unrest(self):
        """Return what is still missing, or a false value."""

    def crashed(self, has_socket):
        """Handle the crash of a connection point that had this client's socket, or else a copy of its session."""

    def lost_home(self):
        """Handle the crash of the connection point to which this client was forwarded, after `crashed`."""

    def stopped(self):
        """Handle a power failure, or the beginning or the end of a clean stop."""
        self.crashed(has_socket=True)

    def started(self):
        """Handle the start of the cluster that follows."""


async def read_in_bursts(site, name, pause_s):
    """Let a client's socket fill once faults can begin. Without a pause, it reads nothing while the site is busy."""
    await site.until(lambda: site.played_at <= site.now, str)
    site.network.throttled.add(name)
    while not site.is_free.is_set():
        await (asyncio.sleep(pause_s) if pause_s else site.is_free.wait())
        site.network.read(name)
    site.network.throttled.remove(name)


def reading(_, number, topic, **values):
    return Message(number, BOSS, {"id": f"m{number}m", "number": number, "topic": topic} | values)


class Publisher(Actor):
    """Publishes at every beat, without waiting for the earlier acknowledgements.

    moves: it starts at the donor, and has the default acknowledgement even if there is a matched output.
    """

    is_publisher = True

    def __init__(self, site, name, *, moves=False, durable=False, needs=()):
        self.site, self.name, self.needs, self.count, self._sending = site, name, needs, 0, []
        self._slot, self._is_durable = DONOR if moves else 0, durable
        self._ack = "stored" if site.setup.has_output and not moves else "matched"

    async def start(self):
        self._client = await self.site.program(self.name, self._slot, durable=self._is_durable)
        self.site.spawn(self._act())

    async def _act(self):
        while await self.site.pause():
            self.beat()

    def beat(self):
        meter = {"meter": self.name} if self.name == "p" else {}  # the sink reads only this one
        key = KEYS[self.count % self.site.keys]
        self.publish(f"t/{self.name}", key=key, count=self.count, half=self.count % 2, **meter)
        self.count += 1

    def publish(self, topic, *, retain=False, **values):
        message = self.site.ledger.add(lambda *given: reading(*given, topic, **values))
        message.sent, message.stream, message.retain = self.site.now, (self.name, 0), retain
        self._sending.append(self.site.spawn(self._send(message)))
        return message

    async def _send(self, message):
        self.site.note(f"{self.name} publishes #{message.number}")
        await self._client.publish(message.attributes, ack=self._ack, valid_for=3600 * message.retain)
        self.site.ledger.answered(message, "accepted")

    def crashed(self, has_socket):
        if has_socket:
            own = (one for one in self.site.ledger.messages if one.stream == (self.name, 0))
            waited = (one for one in own if one.outcome is None and one.sent <= self.site.now - RETAINED_WAIT_S)
            self.site.orphans.update(waited if self.site.faults.has_held else ())

    def unrest(self):
        if not all(one.done() for one in self._sending):
            return f"liveness: {self.name} is not acknowledged"
        if not self.site.setup.has_output:
            return None
        own, rows = self._client.client_id, matched_rows(self.site.network.assembly.matched_disk)
        stored = sorted(row.sequence for *_, row in rows if row.run.publisher == own)
        # Only `ack="stored"` promises that a row survives a power failure.
        unsynced = {at for name, at in self.site.faults.lost_rows if name == own and self._ack != "stored"}
        owed = [at for at in range(1, len(self._sending) + 1) if at in stored or at not in unsynced]
        return stored != owed and f"lost: the output has {stored} of {self.name}"


class Keeper(Publisher):
    """Publishes retained messages without a key."""

    def beat(self):
        self.publish(f"kept/{self.name}/{self.count}", retain=True)
        self.count += 1


class Registers(Actor):
    """Leaves retained messages at the donor, and replaces or withdraws one at each beat of the operation.

    The last one has no key. The first one is withdrawn only after the operation.
    """

    COUNT = 12

    def __init__(self, site, name):
        self.site, self.name, self._wanted = site, name, {}

    async def _set(self, client, at, value):
        self._wanted[at] = value
        await client.publish({"register": at, "value": value}, valid_for=3600, key=f"r{at}" * (at < self.COUNT - 1))

    async def start(self):
        async with self.site.program(self.name, DONOR) as first:
            await asyncio.gather(*(self._set(first, at, 0) for at in range(self.COUNT)))
        self._client = await self.site.program(f"{self.name}-2", TAKER)
        self._acting = self.site.spawn(self._act())

    async def _act(self):
        await self.site.is_operating.wait()
        for at in range(1, self.COUNT - 2):
            if at % 2:
                del self._wanted[at]
                await self._client.unpublish(key=f"r{at}")
            else:
                await self._set(self._client, at, 1)
            if not await self.site.pause():
                return

    async def finish(self):
        await self.site.until(self._acting.done, lambda: f"{self.name} is not acknowledged")
        async with self.site.program(f"{self.name}-3", None) as client:
            del self._wanted[0]
            await client.unpublish(key="r0")
            stream = await client.subscribe("exists register", initial="valid")
            found = sorted((one.attributes["register"], one.attributes["value"]) for one in await stream.caught_up())
        require(found == sorted(self._wanted.items()), f"retained: {self.name} finds {found}, not {self._wanted}")


class BulkPublisher(Publisher):
    """Overfills the queues of its subscribers, and then adds to them at every third beat."""

    def __init__(self, site, name, topic):
        super().__init__(site, name)
        self._topic = topic

    def beat(self):
        for _ in range(self.count % 3 == 0 if self.count else QUEUE_BYTES // BULK_BYTES + 4):
            self.publish(self._topic, key=KEYS[self.count % 2], text="x" * BULK_BYTES)
        self.count += 1


class Broadcaster(Publisher):
    """Publishes a message for the whole fleet together with one for a single reader, so that they share a block."""

    def beat(self):
        self.publish("fleet/all")
        self.publish("fleet/other")


class Reader(Actor):
    """Reads one subscription.

    window: if given, it has this receive window, and reads nothing while the site is busy.
    pause_s: if given, its socket fills. See `read_in_bursts`.
    options: those of `subscribe`. With `initial` or `since`, it starts late, or `joins`.
    """

    _handling_s, _returning = 0, None

    def __init__(self, site, name, *, slot=DONOR, durable=False, window=None, prefix="t/p", needs=(), **options):
        self.site, self.name, self.needs, self._slot = site, name, needs, slot
        login, self._pause_s = options.pop("login", BOSS), options.pop("pause_s", None)
        self._text, self._options, self._is_slow = f'topic starts_with "{prefix}"', options, window is not None
        self._session = {"login": login, "durable": durable, "receive_window": window or 4096}
        is_late, self._is_durable = bool(options.keys() & {"initial", "since"}), durable or "group" in options
        self.phase = "joining" if options.pop("joins", False) else "late" if is_late else "first"
        drops, is_group = prefix == "bulk/drop", "group" in options
        self.account = Subscribed(site, name, prefix, login, is_complete=is_late, is_group=is_group, drops=drops)
        self._options |= {"durable": True, "per": "key", "partitions": 3} if "group" in options else {}

    async def start(self):
        await self._open()
        self._reading = self.site.spawn(self._read())
        if self._pause_s is not None:
            self.site.spawn(read_in_bursts(self.site, self.name, self._pause_s))

    async def _open(self):
        self._client = self.site.program(self.name, self._slot, **self._session)
        await self._client
        self._stream = await self._client.subscribe(self._text, **self._options)
        self.account.confirm()

    async def _read(self):
        if self._is_slow:
            await self.site.is_free.wait()
        async for one in self._stream:
            await self._handle(one)

    async def _handle(self, one):
        is_initial = one.initial and "since" not in self._options
        delivery = Delivery(one.attributes["topic"], one.content, one.properties, one.attributes, is_initial)
        self.account.receive(delivery, self._once(one))

    def _once(self, one):
        identity = one.attributes.get("id") or one.attributes["number"]
        is_recent = self.account.may_repeat(identity, "redelivered", self._handling_s)
        if not one.redelivered:
            return "without the flag `redelivered`"
        return "" if is_recent else "long after its acknowledgement"

    def crashed(self, has_socket):
        if has_socket and not self._is_durable:
            self.account.excuse("crashed")
            if self._returning is not None:  # it would take the connection that is about to end for the return
                self._returning.cancel()
            self._returning = self.site.spawn(self._return())

    async def _return(self):
        def is_back():
            protocol = self._client._protocol
            return self._client.connected and protocol.former is None and not protocol.requests.restoring

        await asyncio.sleep(0.04)  # the end of the socket takes up to 0.03 s to arrive
        await self.site.until(is_back, lambda: f"{self.name} does not return")
        self.account.confirm()

    def unrest(self):
        if unrest := self.account.unrest():
            return unrest
        bulk = [one for one in self.site.ledger.messages if one.topic == "bulk/drop"]
        gone, counted = sum((one, 0) not in self.account.got for one in bulk), sum(self._client.dropped.values())
        if not self._text.endswith('drop"'):
            return counted and f"lost: {self.name} reports drops: {dict(self._client.dropped)}"
        is_excused = (self.name, "crashed") in self.site.excuses
        return counted < gone and not is_excused and f"lost: {self.name} misses {gone} messages, and counts {counted}"


class Absent(Reader):
    """Has subscribed, and returns when the site is free."""

    async def _read(self):
        await self._client.close()
        await self.site.is_free.wait()
        self._slot = None
        await self._open()
        await super()._read()


class Behind(Reader):
    """Keeps reading while the site is busy, but more slowly than the messages come."""

    _handling_s = SLOW_S

    async def _read(self):
        async for one in self._stream:
            await self._handle(one)
            await asyncio.sleep(0 if self.site.is_free.is_set() else SLOW_S)


class Replaced(Behind):
    """A member of a group. Another joins as the operation begins, and this one leaves during it."""

    async def _read(self):
        first, reading = self._client, self.site.spawn(super()._read())
        await self.site.is_operating.wait()
        self._client = await self.site.program(f"{self.name}-2", None, **self._session)
        self._stream = await self._client.subscribe(self._text, **self._options)
        self.site.spawn(super()._read())
        await asyncio.sleep(0.5)
        first.stop()
        await reading


class Holder(Reader):
    """Reads without acknowledging. It then restarts, and only what it gets from then on counts."""

    def __init__(self, site, name, **options):
        super().__init__(site, name, durable="group" not in options, **options)
        (self._options if "group" in options else self._session)["manual_ack"] = True

    async def _read(self):
        held = self.site.spawn(self._hold())
        await self.site.is_free.wait()
        held.cancel()
        await asyncio.wait([held])
        await self._client.close()
        self._slot = None
        await self._open()
        await super()._read()

    async def _hold(self):
        self._held = set()
        async for one in self._stream:
            self._held.add((one.instance, one.sequence))

    async def _handle(self, one):
        with self.site.blaming(self.name):
            is_flagged = one.redelivered or (one.instance, one.sequence) not in self._held
            require(is_flagged, f"duplicate: {self.name} gets {one.attributes['id']} again without the flag")
        await super()._handle(one)
        await one.ack()


class Counting(Reader):
    """Has a rule whose window stays open."""

    def __init__(self, site, name, **options):
        super().__init__(site, name, **options)
        self._text += f" {COUNT}"

    async def _handle(self, one):
        if one.what == "report":
            self.account.receive_count(one.attributes, self._once(one))
            return
        with self.site.blaming(self.name):
            require((self.name, "crashed") in self.site.excuses, f"rule: {self.name} gets {one.what}")
        self.account.restart()


class Changer(Reader):
    """At every beat, changes its filter from all messages to those of one publisher, or back."""

    async def start(self):
        await super().start()
        self._periods = [[self.site.now, inf, True]]  # when a filter was certainly in force, and whether it is wide
        may_get = self.account.may_get
        self.account.may_get = lambda message, part: may_get(message, part) and self._matches(message) is True
        self._changing = self.site.spawn(self._change())

    def _matches(self, message):
        """Return whether the filter matched a message, or None if it changed while the message was in flight."""
        periods = (is_wide for begin, end, is_wide in self._periods if begin < message.sent and message.answered < end)
        return message.topic == "t/p" or next(periods, None)

    async def _change(self):
        while await self.site.pause():
            self._periods[-1][1], is_wide = self.site.now, not self._periods[-1][2]
            await self._stream.update(self._text if is_wide else 'topic == "t/p"')
            self._periods.append([self.site.now, inf, is_wide])

    def unrest(self):
        if not self._changing.done():
            return f"liveness: {self.name} gets no answer"
        unwanted = [message.number for message, _ in self.account.got if self._matches(message) is False]
        return f"leak: {self.name} gets {unwanted}" if unwanted else super().unrest()
