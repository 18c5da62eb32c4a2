"""One run: the seed's workloads start in one cluster, its faults occur, and then everything owed must arrive."""

import asyncio
import logging
import random
import traceback
from contextlib import ExitStack
from dataclasses import dataclass, replace
from unittest.mock import patch

import msgspec

from cluster import config
from cluster.config.sections import ClientLimits
from cluster.connection_point import machine
from cluster.connection_point.migration.durable_cargo import DurableCargo
from cluster.exit_point import machine as exit_point
from cluster.helpers import fast_paths
from cluster.messages import CONNECTION_POINT, EXIT_POINT
from cluster.testing.assembly import Assembly
from cluster.users.document import encode
from tests.sim.client import require
from tests.sim.combined.conditions import Conditions
from tests.sim.combined.faults import Faults
from tests.sim.combined.features import draw
from tests.sim.combined.fleet import WILL_HOLD_S, Fleet
from tests.sim.combined.groups import WorkerGroup
from tests.sim.combined.messages import PAYLOAD_RULES
from tests.sim.combined.moves import Moves
from tests.sim.combined.network import DatedLoop, Network
from tests.sim.combined.placement import Placement
from tests.sim.combined.presence import ROLE_LOST_MS, Presence
from tests.sim.combined.roaming import Roaming
from tests.sim.combined.roles import BOSS, PASSWORD, Edition, History, Rights
from tests.sim.combined.sinks import ResizedSink
from tests.sim.combined.sources import Sources
from tests.sim.combined.traffic import Traffic
from tests.sim.processes import SharingAssembly
from tests.sim.references import CheckedAssembly
from tests.sim.stored_messages import StoredMessages
from tests.support.cluster.invariants import check_durable_session
from tests.support.users.tokens import token

WAIT_LIMIT_S = 90
"""Simulated time within which all required messages must arrive."""
WORKLOADS = {"traffic": Traffic, "conditions": Conditions, "sources": Sources, "fleet": Fleet, "roaming": Roaming}
WORKLOADS |= {"presence": Presence}
WORKLOADS |= {"worker-group": WorkerGroup, "sink": ResizedSink}
"""Each has `start`, `finish` for its final checks, and `faults`, which maps features to its own faults."""


class Run:
    """The cluster, its workloads and its faults, all drawn from one seed. `features.draw` describes `forced`.

    upheavals: when clients may have been cut off or moved by a crash or by scaling.
    has_outages: a fault may have delayed readings, or made a publisher retransmit.
    has_cuts: a fault may have broken a connection.
    """

    has_cuts = False

    def __init__(self, seed, trace, forced=""):
        self.rng = rng = random.Random(seed)
        self.features = features = draw(seed, rng, forced)
        self._loop, self._trace, self._patches, self._tasks = asyncio.get_running_loop(), trace, ExitStack(), []
        self.note(f"features: {','.join(sorted(features))}")
        self.patch(fast_paths, "ENABLED", "no-fast-paths" not in features)
        kind = CheckedAssembly if "references" in features else Assembly
        self.network = Network(self._config(), rng, SharingAssembly if features & {"one-process", "workers"} else kind)
        self.network.assembly.checks_messages = bool(features & {"references", "one-process"})  # it is slow
        self.network.assembly.is_saturated = self.network.gathers = "saturated" in features
        if {"saturated", "bursts"} <= features:
            assembly, own = self.network.assembly, random.Random(f"bursts {seed}")
            self.network.on_instruction.append(lambda *_: setattr(assembly, "is_saturated", own.random() < 0.5))
        if "paced" in features:  # the few devices of a run hardly ever form a round
            self.patch(exit_point, "PACED_FROM", 1)
        if "skew" in features:
            # Tokens, retained messages and the other workloads' checks need the connection points' clocks to agree.
            is_alone = features & {*WORKLOADS, "users"} == {"roaming"}
            self.network.skew(random.Random(f"skew {seed}"), [EXIT_POINT, *[CONNECTION_POINT] * is_alone])
        self.is_active, self.has_faults, self.has_outages, self.pace_s = True, True, False, 1
        self.deliveries, self.crashes, self.upheavals = 0, 0, []
        self.history, self.token_s = History([Edition({"boss": Rights()}, {"boss": "boss"})]), rng.choice((4, 3600))
        workloads = WORKLOADS | ({"fleet": Placement} if "placement" in features else {})
        self._workloads = [workload(self) for name, workload in workloads.items() if name in features]
        self.patch(machine, "HOUSEKEEPING_MS", rng.choice((200, machine.HOUSEKEEPING_MS)))
        self.faults, self.moves = Faults(self, self._workloads), Moves(self)
        self._stored_messages = StoredMessages(self)

    def _config(self):
        rng, features = self.rng, self.features
        sizes = {one: 1 + self.sometimes("wide", 0.6) for one in ("access_points", "matchers", "exit_points")}
        sizes = {} if "one-process" in features else sizes | {"connection_points": rng.choice((1, 2, 2, 2, 3))}
        if "roaming" in features and sizes:
            sizes |= {"connection_points": rng.choice((2, 2, 3)), "exit_points": rng.choice((2, 2, 3))}
        self.note(f"layers: {sizes}")
        has_output = features & {"output", "roaming"} or ("replay" in features and features & {"fleet", "sink"})
        patience = {"role_lost_ms": ROLE_LOST_MS} if "presence" in features else {}
        return config.Config(
            layers=config.Layers(**sizes),
            mqtt=config.MqttSettings(payloads=PAYLOAD_RULES, will_hold_s=WILL_HOLD_S),
            client_limits=ClientLimits(partial_frame_ms=1000),
            client_port=config.ClientPort(shared="shared-port" in features),
            timing=config.Timing(client_ping_ms=1000 if "shared-port" in features else None, **patience),
            transitions=config.Transitions(move_clients_ms=30_000 if "fleet" in features else rng.choice((500, 5000))),
            processes=config.ProcessSettings(split_after_s=0.01, merge_after_s=0.01),
            durable=config.Durable(publisher_away_s=10 if "ageing" in features else 3600),
            folding=config.FoldingSettings(divide_keys=1 if "placement" in features else rng.choice((1, 8))),
            output=config.OutputSettings(path="output", all=True) if has_output else config.OutputSettings(),
        )

    def close(self):
        self._patches.close()
        self.network.assembly.roles.clear()  # each matcher's index reserves much address space

    @property
    def now(self):
        return self._loop.time()

    def note(self, text):
        self._trace.append(f"{self.now:8.3f} {text}")

    def sometimes(self, feature, chance):
        return feature in self.features and self.rng.random() < chance

    def patch(self, owner, name, value):
        self._patches.enter_context(patch.object(owner, name, value))

    def spawn(self, coroutine):
        self._tasks.append(self._group.create_task(coroutine))
        return self._tasks[-1]

    def password(self, login):
        if login.token_role is None:
            return PASSWORD
        return token(sub=login.user, role=login.token_role, exp=int(self._loop.time_of_day()) + self.token_s)

    def client(self, name, login=BOSS, **options):
        async def password():
            return self.password(login)

        options |= {"user": login.user, "password": password} if "users" in self.features else {}
        return self.network.client(f"{login.user}/{name}", is_plain=self.sometimes("plain", 0.7), **options)

    def socket(self, name=""):
        """Return a random connection, of an SDK client whose id contains `name`, or None."""
        return self.rng.choice([one for one in self.network.sockets.values() if name in one.name] or [None])

    def was_calm(self, since):
        return all(moment < since - 1 for moment in self.upheavals)

    async def pause(self):
        """Wait between two bursts of a publisher, and return whether it goes on. Faults change the pace."""
        began, share = self.now, self.rng.random()
        while self.is_active and self.now - began <= share * self.pace_s:
            await asyncio.sleep(min(0.1, share + 0.001))
        return self.is_active

    async def until(self, condition, what):
        began = self.now
        while not condition():
            if self.now - began > WAIT_LIMIT_S:
                require(False, f"liveness: {what()}")
            await asyncio.sleep(max(0.1, (self.now - began) / 10))

    async def settled(self, mistake):
        await self.until(lambda: not mistake(), mistake)

    async def install(self, edition):
        """Replace the users, and wait until the new ones are in force."""
        self.note(f"the users become {edition}")
        self.history.append(replace(edition, asked=self.now))
        self.network.request("users", document=encode(edition.document()))
        await self.settled(lambda: msgspec.json.decode(self.network.request("users").document)["waiting"])
        self.note("the users are in force")
        self.history[-2].replaced = self.now

    def _unrest(self):
        """Return why the sessions are not at rest, each at one connection point and on that one's disk alone."""
        assembly, homes = self.network.assembly, []
        for peer, parts in self.network.parts().items():
            gauges = assembly.roles[peer].machine.gauges()
            if left := [
                one for one in ("durable_queued", "durable_bytes", "held_runs", "durable_arriving") if gauges[one]
            ]:
                return f"{peer} still has {left}"
            if parts.client_departure.is_closed or parts.handovers.counts[DurableCargo]:
                return f"{peer} is still leaving"
            for session in parts.resident_sessions:
                check_durable_session(session)
                homes.append(session.client_id)
        stored = sum(len(disk.read().sessions) for disk in assembly.session_disks.values())
        if not stored == len(homes) == len(set(homes)):
            return f"{stored} sessions are stored for {homes}"
        return self._stored_messages.unrest()

    async def play(self):
        await self.until(lambda: self.network.assembly.serving, lambda: "the cluster does not start")
        if self.sometimes("workers", 0.7):
            self.network.request("scale", workers=self.rng.choice((2, 2, 3)))
            await self.until(lambda: self.network.assembly.coordinator.calm, lambda: "the workers do not start")
        if "users" in self.features:
            await self.install(self.history[0])
        async with asyncio.timeout(10 * WAIT_LIMIT_S), asyncio.TaskGroup() as self._group:
            await asyncio.gather(*(one.start() for one in self._workloads))
            await self.faults.play()
            self.is_active = False
            await asyncio.gather(*(one.finish() for one in self._workloads))
            await self.settled(lambda: self._unrest() or self.moves.unrest())
            if isinstance(self.network.assembly, CheckedAssembly):
                self.network.assembly.check_sent()
            if "workers" in self.features:
                self.network.assembly.check_placement()
            for task in self._tasks:
                task.cancel()


@dataclass(frozen=True)
class Outcome:
    """The result of one run. `failure` is None if it passed."""

    failure: str | None
    trace: list[str]
    deliveries: int


def play(seed, kind=Run, **options):
    """Run one seed, and report any exception, even from a callback, as its failure."""
    loop, trace, errors, runs = DatedLoop(), [], [], []

    async def main():
        runs.append(kind(seed, trace, **options))
        await runs[0].play()

    def failed(_, context):
        errors.append(context.get("exception") or RuntimeError(context["message"]))
        task.cancel()

    loop.set_exception_handler(failed)
    task = loop.create_task(main())
    with ExitStack() as stack:
        stack.enter_context(patch("time.time", loop.time_of_day))
        stack.enter_context(patch("time.time_ns", lambda: int(loop.time_of_day() * 1e9)))
        stack.enter_context(patch("time.monotonic_ns", lambda: int(loop.time() * 1e9)))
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
