"""One run: subscribers log in, publishers send during faults, and then all required messages must arrive."""

from __future__ import annotations

import asyncio
import logging
import random
import traceback
from contextlib import ExitStack
from dataclasses import dataclass, replace
from math import inf
from unittest.mock import patch

import msgspec

from cluster.config import Config, Layers, MqttSettings, ProcessSettings
from cluster.config.listeners import MqttPayload
from cluster.config.sections import ClientLimits
from cluster.messages import EXIT_POINT, MATCHER, OperatorRequest
from cluster.users.document import encode
from tests.sim.client import require
from tests.sim.combined.devices import Device, Subscriber
from tests.sim.combined.ledger import Ledger
from tests.sim.combined.messages import ROOT
from tests.sim.combined.network import DatedLoop, Network
from tests.sim.combined.programs import Publisher, Reader
from tests.sim.combined.roles import PASSWORD, PUBLISHING, RATES, RECEIVING, Edition, History, Login, Rights
from tests.sim.combined.splitting import RULES, SplitDevice, SplitLedger, SplitSubscriber
from tests.sim.processes import SharingAssembly
from tests.support.users.tokens import token

PATIENCE_S = 90
"""Simulated time within which all required messages must arrive."""
FLOOD = 170
"""A burst so long that the broker stops reading the socket."""
BOSS = Login("boss")
SPLITTING = range(3, 1 << 62, 4)
"""The seeds whose devices send several readings in a message."""
SHARING = range(200, 1 << 62, 5)
"""The seeds whose slices start in one process, which is split and merged. Lower seeds are known to catch mutants."""


class Run:
    """The cluster, its clients and its faults, all drawn from one seed."""

    def __init__(self, seed, trace):
        self.rng = rng = random.Random(seed)
        self._loop, self._trace = asyncio.get_running_loop(), trace
        config = Config(
            layers=Layers(connection_points=rng.choice((1, 2, 2)), access_points=1, matchers=1, exit_points=1),
            mqtt=MqttSettings(payloads=[MqttPayload(f"dev/+/+/{ROOT}", ROOT), *RULES]),
            client_limits=ClientLimits(partial_frame_ms=1000),
        )
        self._shares = seed in SHARING
        if self._shares:
            processes = ProcessSettings(split_after_s=0.01, merge_after_s=0.01)
            config = msgspec.structs.replace(config, layers=Layers(), processes=processes)
        self.network = Network(config, rng, SharingAssembly) if self._shares else Network(config, rng)
        self._splits = splits = seed in SPLITTING
        device, self._subscriber = (SplitDevice, SplitSubscriber) if splits else (Device, Subscriber)
        self.ledger = (SplitLedger if splits else Ledger)(History(), self.note)
        self.has_faults, self.has_crashes, self._upheavals = True, False, []
        self._token_s = rng.choice((4, 3600))
        self._first = Edition({"boss": Rights()}, {"boss": "boss"})

        floods = rng.random() < 0.06
        self.devices = [
            device(self, name, self._publishing(name), self._bursts()) for name in ("p0", "p1")[: rng.randint(1, 2)]
        ]
        if floods:
            self.devices.append(Device(self, "flood", self._login("flood", Rights(sets_owner=True, per_s=20)), [FLOOD]))
        self._program = Publisher(self, "p2", self._publishing("p2"), self._bursts())
        self._publishers = [*self.devices, self._program]
        # Subscribers with tokens share one subject, and each has its own role.
        subscriber = self._subscriber
        self._subscribers = [
            subscriber(self, "s0", self._login("s0", RECEIVING[0]), is_persistent=True),
            subscriber(self, "s1", self._login("s1", rng.choice(RECEIVING), "ana"), is_persistent=rng.random() < 0.5),
            Reader(self, "s2", self._login("s2", rng.choice(RECEIVING), "ana")),
        ]
        if splits:
            login = self._login("s3", rng.choice(RECEIVING))
            self._subscribers.append(SplitSubscriber(self, "s3", login, is_persistent=True, only_part=1))

    @property
    def deliveries(self):
        return sum(got.total() for got in self.ledger.got.values())

    def close(self):
        self.network.assembly.roles.clear()  # each matcher's index reserves much address space

    def _bursts(self):
        return [self.rng.choice((1, 2, 3, 6)) for _ in range(self.rng.randint(1, 3))]

    def _publishing(self, name):
        return self._login(name, replace(self.rng.choice(PUBLISHING), per_s=self.rng.choice(RATES)))

    def _login(self, name, rights, subject=None):
        """Add a role; return a user of the file that has it, or one whose tokens name it."""
        self._first.roles[name] = rights
        if self.rng.random() < (0.6 if subject else 0.3):
            return Login(subject or name, name)
        self._first.users[name] = name
        return Login(name)

    # For the clients ----------------------------------------------------------------------------------------------

    @property
    def now(self):
        return self._loop.time()

    def note(self, text):
        self._trace.append(f"{self.now:8.3f} {text}")

    def password(self, login):
        if login.token_role is None:
            return PASSWORD
        return token(sub=login.user, role=login.token_role, exp=int(self._loop.time_of_day()) + self._token_s)

    def knows(self, socket):
        """Return whether the connection point still has this MQTT connection."""
        role = self.network.assembly.roles.get(socket.peer)
        return role is not None and socket.number in role.machine._mqtt.clients

    def is_publishing_will(self):
        assembly = self.network.assembly
        return any(
            assembly.roles[peer].machine.parts.detached_publishers.instances() for peer in assembly.connection_points()
        )

    def was_calm(self, login, since):
        """Return whether no fault or token expiry after time `since` could have discarded the client's will."""
        may_have_expired = login.token_role is not None and self.now - since > self._token_s - 1
        return not may_have_expired and all(moment < since - 1 for moment in self._upheavals)

    def owed_since(self, login):
        """A token's session that is restored or moved follows a wider role only when its user has logged in again."""
        return inf if login.token_role is None else min(self._upheavals, default=inf) - 1

    async def until(self, condition, what=lambda: "a closed connection stays"):
        began = self.now
        while not condition():
            if self.now - began > PATIENCE_S:
                require(False, f"liveness: {what()}")
            await asyncio.sleep(max(0.1, (self.now - began) / 10))

    # Faults -------------------------------------------------------------------------------------------------------

    def _request(self, kind, **arguments):
        answer = self.network.assembly.request(OperatorRequest(kind, msgspec.json.encode(arguments)))
        self.network.wake()
        return answer

    async def _install(self, edition):
        history = self.ledger.history
        self.note(f"the users become {edition}")
        history.append(replace(edition, asked=self.now))
        self._request("users", document=encode(edition.document()))
        await self.until(lambda: not self._waiting_for_users(), lambda: "the users do not come into force")
        self.note("the users are in force")
        if len(history) > 1:
            history[-2].replaced = self.now

    def _waiting_for_users(self):
        return msgspec.json.decode(self._request("users").document)["waiting"]

    async def _change_publisher(self):
        login, edition = self.rng.choice(self._publishers).login, self.ledger.history[-1]
        rights = edition.roles[edition.role_of(login)]
        if login.user != "flood":
            rights = replace(self.rng.choice((rights, self.rng.choice(PUBLISHING))), per_s=self.rng.choice(RATES))
        await self._install(edition.with_rights(login, rights))

    async def _change_subscriber(self):
        login, edition = self.rng.choice(self._subscribers).login, self.ledger.history[-1]
        if login.token_role is None and self.rng.random() < 0.5:
            role = self.rng.choice(("s0", "s1", "s2"))
            await self._install(replace(edition, users=edition.users | {login.user: role}))
        else:
            await self._install(edition.with_rights(login, self.rng.choice(RECEIVING)))

    async def _disable(self):
        edition = self.ledger.history[-1]
        await self._install(replace(edition, disabled=frozenset({self.rng.choice(sorted(edition.users))})))
        await asyncio.sleep(self.rng.random())
        await self._install(edition)

    async def _cut(self):
        if self.network.sockets:
            socket = self.rng.choice(list(self.network.sockets.values()))
            self.note(f"connection {socket.number} breaks")
            socket.cut()

    async def _crash(self):
        assembly = self.network.assembly
        peer = self.rng.choice([*sorted(assembly.roles), *assembly.connection_points()])
        self.note(f"{peer} crashes")
        self.has_crashes = True
        lost = assembly.lose(peer) if self._shares else [(peer, assembly.incarnations[peer])]
        if any(one.layer not in (MATCHER, EXIT_POINT) for one, _ in lost):
            self._upheavals.append(self.now)
        for one, incarnation in lost:
            if assembly.incarnations.get(one) == incarnation:  # the coordinator may have reacted to the first
                self.network.crash(one)

    async def _split_or_merge(self):
        assembly = self.network.assembly
        is_busy = assembly.is_shared
        self.note(f"the processes are {'busy' if is_busy else 'quiet'}")
        for _ in range(4):
            assembly.report(int(self.now * 1000), 200_000 if is_busy else 2_000)
            self.network.wake()
            await asyncio.sleep(0.2)

    async def _scale(self):
        count = self.rng.choice((1, 2, 3))
        self.note(f"the cluster is scaled to {count} connection points")
        self._upheavals.append(self.now)
        self._request("scale", connection_points=count)

    async def _faults(self):
        kinds = [self._change_publisher, self._change_subscriber, self._disable, self._cut, self._crash, self._scale]
        faults = self.rng.choices(kinds, (3, 4, 1, 3, 2, 1), k=self.rng.choice((0, 1, 2, 4)))
        if self._splits:  # these seeds are few, so each has a fault that matters to split messages
            faults.insert(0, self.rng.choice((self._change_subscriber, self._crash)))
        if self._shares:
            faults = [one for fault in (*faults[:2], self._cut) for one in (self._split_or_merge, fault)]
        for fault in faults:
            await asyncio.sleep(self.rng.random())
            await fault()
        self.has_faults = False

    # The run ------------------------------------------------------------------------------------------------------

    async def play(self):
        await self.until(lambda: self.network.assembly.serving, lambda: "the cluster does not start")
        await self._install(self._first)
        async with asyncio.TaskGroup() as group:
            reading = [group.create_task(one.act()) for one in self._subscribers]
            await self.until(lambda: all(one.is_ready for one in self._subscribers), lambda: "nobody can subscribe")
            publishing = {one.name: group.create_task(one.act()) for one in self._publishers}
            await self._faults()

            def stalled():
                return [name for name, task in publishing.items() if not task.done()]

            def missing():
                return {one.name: owed for one in self._subscribers if (owed := one.missing())}

            await self.until(lambda: not stalled(), lambda: f"{stalled()} cannot publish")
            await self.until(lambda: not missing(), lambda: f"accepted and not delivered: {missing()}")
            newcomer = self._subscriber(self, "newcomer", BOSS, is_persistent=False)
            reading.append(group.create_task(newcomer.act()))
            await self._check_retained(newcomer)
            await asyncio.sleep(0.4)
            require(not missing(), "what was delivered is owed again")
            self.ledger.check_unwanted()
            self.network.assembly.check_sent()
            for task in reading:
                task.cancel()

    async def _check_retained(self, newcomer):
        """Check that no client blocks a device's retained topics, and that new subscribers get its last message."""
        history = self.ledger.history
        if len({replace(one, per_s=None) for one in history.rights(self._program.login, 0) if one}) > 1:
            return  # under a role that is not about topics, the program may take a device's key first
        for device in self.devices:
            blocked = [one.number for one in device.retained if one.outcome == "not retained"]
            require(not blocked, f"liveness: {device.name} cannot retain {blocked} at its own topic")
            rights, by_topic = history[-1].rights(device.login), {}
            if any(one and replace(one, per_s=rights.per_s) != rights for one in history.rights(device.login, 0)):
                continue  # its topics have changed
            for one in device.retained:
                if attributes := rights.applied(device.login.user, one.attributes):
                    by_topic.setdefault(attributes["topic"], []).append(one)
            for topic, messages in by_topic.items():
                await self._check_given(newcomer, device, topic, messages)

    async def _check_given(self, newcomer, device, topic, messages):
        """Check a new subscriber's retained message for `topic` against the `messages` the device sent there."""
        accepted = [one.number for one in messages if one.outcome == "accepted"]
        if not accepted:
            return

        def given():
            return [one.number for one in newcomer.retained.get(topic, ()) if one.payload is not None]

        await self.until(given, lambda: f"nothing is retained at {topic}")
        require(len(given()) == 1, f"safety: {topic} has several retained messages: {given()}")
        if len(device.connections) == 1 and device.connections[0].will not in messages:
            require(given()[0] >= accepted[-1], f"liveness: {topic} has #{given()[0]}, and not #{accepted[-1]}")


@dataclass(frozen=True)
class Outcome:
    """The result of one run. `failure` is None if it passed."""

    failure: str | None
    trace: list[str]
    deliveries: int


def play(seed, kind=Run):
    """Run one seed, and report any exception, even from a callback, as its failure."""
    loop, trace, errors, runs = DatedLoop(), [], [], []

    async def main():
        runs.append(kind(seed, trace))
        await runs[0].play()

    def failed(_, context):
        errors.append(context.get("exception") or RuntimeError(context["message"]))
        task.cancel()

    loop.set_exception_handler(failed)
    task = loop.create_task(main())
    with ExitStack() as stack:
        stack.enter_context(patch("time.time", loop.time_of_day))
        stack.enter_context(patch("time.time_ns", lambda: int(loop.time_of_day() * 1e9)))
        stack.enter_context(patch.object(logging.getLogger("kittiwake"), "disabled", True))
        try:
            loop.run_until_complete(task)
        except (Exception, asyncio.CancelledError) as error:
            errors.append(error)
        loop.set_exception_handler(lambda *_: None)
        for left in asyncio.all_tasks(loop):
            left.cancel()
        loop.run_until_complete(asyncio.sleep(0))
        loop.close()
    runs[0].close()
    error = errors[0] if errors else None
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    failure = None if error is None else f"{type(error).__name__}: {error}"
    if error is not None:
        trace.append("".join(traceback.format_exception(error)))
    return Outcome(failure, trace, runs[0].deliveries)
