"""The main workload: SDK and MQTT publishers and subscribers, whose sessions and roles change. See `ledger.py`."""

import asyncio
from dataclasses import replace
from functools import partial
from math import inf

from cluster.connection_point.delivery import initial_delivery
from cluster.connection_point.retained import handover, searches
from cluster.errors import RejectedError
from tests.sim.client import require
from tests.sim.combined.devices import Device
from tests.sim.combined.ledger import Account, Ledger
from tests.sim.combined.messages import sdk_message
from tests.sim.combined.roles import BOSS, PUBLISHING, RATES, RECEIVING, Login, Rights
from tests.sim.combined.subscribers import Reader, Subscriber, program

FLOOD = 170
"""A burst so long that the broker stops reading the socket."""


class Publisher:
    """An SDK program that publishes in bursts. Where its role restricts topics, it tries to take a device's key."""

    def __init__(self, ledger, name, login):
        self._ledger, self.run, self.name, self.login = ledger, ledger.run, name, login

    async def act(self):
        while self.run.is_active:
            async with program(self.run, self.name, self.login) as client:
                await client
                sending, stream = [], (self.name, self.run.now)
                while await self.run.pause() and not client.closed:
                    if sum(not task.done() for task in sending) < 6:
                        burst = range(self.run.rng.choice((1, 1, 2, 4)))
                        sending += [asyncio.create_task(self._publish(client, stream)) for _ in burst]
                for error in filter(None, await asyncio.gather(*sending, return_exceptions=True)):
                    raise error

    async def _publish(self, client, stream):
        run, message = self.run, self._ledger.add(sdk_message, self.login, f"dev/{self.login.user}/sdk")
        message.sent, message.stream, message.retain = run.now, stream, run.sometimes("retained", 0.8)
        if message.retain and run.rng.random() < 0.7:
            rights = run.history[-1].rights(self.login)
            message.key = "dev/p0/state" if rights and (rights.own_topics or rights.sets_topic) else message.topic
        run.note(f"{self.name} publishes #{message.number} {message}")
        try:
            await client.publish(message.attributes, valid_for=inf if message.retain else 0, key=message.key or "")
        except RejectedError as error:
            self._ledger.answered(message, "not retained" if "not kept as valid" in str(error) else "refused")
        else:
            self._ledger.answered(message, "accepted")


class Traffic:
    def __init__(self, run):
        self.run, self.rng, self._lock, self._visits = run, run.rng, asyncio.Lock(), 0
        rng, features, ledger = run.rng, run.features, Ledger(run)
        self._ledger, self._rates = ledger, RATES if "rates" in features else (None,)

        def clients(feature, kind, names, login):
            names = names[: rng.choice((1, 1, 1, 2))] if feature in features else ()
            return [kind(ledger, name, login(name)) for name in names]

        def publishing(name):
            return self._login(name, replace(rng.choice(PUBLISHING), per_s=rng.choice(self._rates)))

        def receiving(name):  # those with tokens share one subject, and each has its own role
            return self._login(name, rng.choice((Rights(), *RECEIVING)), "ana")

        self._devices = clients("devices", Device, ["p0", "p1"], publishing)
        self._programs = clients("sdk-publisher", Publisher, ["p2"], publishing)
        self._publishers = [*self._devices, *self._programs]
        if {"flood", "users"} <= features:
            self._devices += [Device(ledger, "flood", self._login("flood", Rights(sets_owner=True, per_s=20)), [FLOOD])]
        self._readers = clients("sdk-session", Reader, ["r0", "r1"], receiving)
        self._sessions = self._readers + clients("mqtt-session", Subscriber, ["s0", "s1"], receiving)
        self._sessions += clients("clean-session", partial(Subscriber, is_persistent=False), ["c0"], receiving)
        if {"split", "devices"} <= features:
            account = Account(ledger, "part", login := receiving("part"), only_part=1)
            self._sessions.append(Subscriber(ledger, "part", login, account=account))
        self._group = Account(ledger, "the group", BOSS, is_group=True)
        workers = [Subscriber(ledger, f"w{at}", BOSS, account=self._group) for at in range(3) if "group" in features]
        self._subscribers = self._sessions + workers

        changes = dict.fromkeys(("expiry", "unsubscribe", "clean-start"), self._sessions)
        changes |= {"away": self._subscribers, "set-aside": self._readers}
        self.faults = {name: partial(self._change, name, among) for name, among in changes.items() if among}
        self.faults["retained"] = self._visit
        if late := [one for one in self._readers if one.account.wants_retained]:
            self.faults["late-reader"] = partial(self._crash_while_giving, late)
        if self._devices:
            self.faults["wills"] = lambda: rng.choice(self._devices).drop()
        if "users" in features and self._sessions:
            kinds = ("publisher-role", "subscriber-role", "disable", "remove-user")
            self.faults |= {kind: partial(self._change_users, kind) for kind in kinds}
        if rng.random() < 0.5:  # so that faults meet a search or handover of retained messages between two pages
            for module in (searches, handover, initial_delivery):
                run.patch(module, "PAGE_MESSAGES", 3)
            run.patch(searches, "PAGE_LOOKS", 10)
            run.patch(searches, "LOOKS", 4)

    def _login(self, name, rights, subject=None):
        """Add a role; return a user of the file that has it, or one whose tokens name it."""
        edition, has_users = self.run.history[0], "users" in self.run.features
        edition.roles[name] = rights if has_users else Rights()
        if has_users and self.run.sometimes("tokens", 0.7 if subject else 0.4):
            return Login(subject or name, name)
        edition.users[name] = name
        return Login(name)

    async def _ready(self, *subscribers):
        for one in subscribers:
            await self.run.settled(lambda one=one: (one.plan or not one.is_ready) and f"{one.name} cannot subscribe")

    async def start(self):
        for one in self._subscribers:
            self.run.spawn(one.act())
        await self._ready(*self._subscribers)
        self._group.confirm()
        for one in self._sessions if {"resubscribe", "retained"} <= self.run.features else ():
            if isinstance(one, Subscriber):
                self.run.spawn(one.repeat())
        self._publishing = {one.name: self.run.spawn(one.act()) for one in (*self._devices, *self._programs)}

    # Faults -------------------------------------------------------------------------------------------------------

    async def _change(self, change, among):
        (subscriber := self.rng.choice(among)).order(change)
        await self._ready(subscriber)

    async def _crash_while_giving(self, readers):
        """Let a reader subscribe again, and crash its home while that queues the retained messages."""
        await asyncio.sleep(1)
        change = self.run.spawn(self._change("unsubscribe", readers))
        while not change.done():
            await asyncio.sleep(0.004)
            for peer, parts in self.run.network.parts().items():
                if any(
                    one.upto is not None
                    for session in parts.resident_sessions
                    for one in session.reservations.serving.values()
                ):
                    self.run.faults.crash(peer)
                    return

    def _newcomer(self):
        self._visits += 1
        newcomer = Subscriber(self._ledger, f"newcomer{self._visits}", BOSS, is_persistent=False)
        return newcomer, self.run.spawn(newcomer.act())

    async def _visit(self):
        """Subscribe for a while, and so get the retained messages, again after each lost connection."""
        newcomer, task = self._newcomer()
        await asyncio.sleep(1.5)
        task.cancel()
        for connection in newcomer.connections:
            connection.socket.close()

    async def _change_users(self, kind):
        async with self._lock:
            run, rng, edition = self.run, self.rng, self.run.history[-1]
            among = {"publisher-role": self._publishers, "disable": self._publishers + self._sessions}
            login = rng.choice(among.get(kind, self._sessions)).login
            if kind == "publisher-role":
                rights = rng.choice((edition.rights(login), rng.choice(PUBLISHING)))
                await run.install(edition.with_rights(login, replace(rights, per_s=rng.choice(self._rates))))
            elif kind == "subscriber-role" and (login.token_role or rng.random() < 0.6):
                await run.install(edition.with_rights(login, rng.choice((Rights(), *RECEIVING))))
            elif kind == "subscriber-role":
                await run.install(replace(edition, users=edition.users | {login.user: rng.choice(self._sessions).name}))
            elif login.token_role is None:
                await run.install(replace(edition, **{"disabled" if kind == "disable" else "removed": login.user}))
                await asyncio.sleep(rng.random())
                await run.install(edition)

    # Final checks -------------------------------------------------------------------------------------------------

    def _missing(self):
        for reader in self._readers:
            reader.check_dead_letters()
        wills = {will.number for device in self._devices for will in device.wills}
        for account in (account for one in self._subscribers for account in one.accounts.values()):
            if owed := account.missing(self._ledger.messages):
                return f"{account.name} never gets the {'wills' if wills.issuperset(owed) else 'messages'} {owed}"
        return None

    async def finish(self):
        run = self.run
        await run.settled(lambda: [f"{name} is blocked" for name, one in self._publishing.items() if not one.done()])
        unwanted = [will for device in self._devices for will in device.settle()]
        await self._ready(*self._subscribers)
        await run.settled(self._missing)
        # Under a role that is not about topics, the program may take a device's key first.
        if "retained" in run.features and all(run.history.is_constant(one.login) for one in self._programs):
            await run.settled(lambda: any(map(run.moves.holds_wills, run.network.parts().values())) and "a will stays")
            await self._check_retained(self._newcomer()[0].account)
        await asyncio.sleep(0.3)
        unwanted = [will.number for will in unwanted if will in self._ledger.seen]
        require(not unwanted, f"will: {unwanted} were published for clients that disconnected properly")

    async def _check_retained(self, account):
        """Check that nobody blocks a device's topics, and that a new subscriber gets one message for each key."""
        history, places = self.run.history, {}
        for one in self._ledger.messages:
            require(one.payload is None or one.outcome != "not retained", f"liveness: #{one.number} is not retained")
            if (
                one.retain
                and history.is_constant(one.login)
                and (got := one.readings_under(history[-1].rights(one.login)))
            ):
                places[one] = got[0]["topic"] if one.payload else (one.login, one.key or one.number)
        due = {place for one, place in places.items() if one.outcome == "accepted"}
        await self.run.settled(
            lambda: sorted(f"{one} is not retained" for one in due - {*map(places.get, account.initial)})
        )
        given = [places[one] for one in account.initial if one in places]
        require(len(given) == len(set(given)), f"retained: a key has several messages in {given}")
