"""One cluster with its clients, from the start to the final checks.

prepare   The clients start, and reach their states while the first messages are published.
0.0 s     A lane or a disk is held, if the schedule has one.
0.5 s     Some clients subscribe.
0.7 s     The step `before`.
1.5 s     The operation begins. Each new type of message or write is a step from now on (`steps.py`).
2.7 s     The step `stuck`. The lane or disk is released, as it is by any crash.
then      The operation ends. Slow and absent clients resume, and everything owed must arrive.
"""

import asyncio
import random
from collections import Counter
from contextlib import ExitStack, contextmanager
from math import inf

from cluster import messages as m
from cluster.config import config_from
from cluster.connection_point.migration.release import ConnectionRelease
from cluster.testing.assembly import Assembly
from tests.sim.client import Violation, require
from tests.sim.combined.ledger import Ledger
from tests.sim.combined.moves import Moves
from tests.sim.combined.roles import BOSS, Edition, History, Rights
from tests.sim.combined.scenario import Run
from tests.sim.explorer import sdk
from tests.sim.explorer.accounts import EXCEPTIONS, GUEST_RIGHTS, QUEUE_BYTES
from tests.sim.explorer.faults import SiteFaults
from tests.sim.explorer.machines import Machines
from tests.sim.explorer.network import SiteNetwork, actor_of
from tests.sim.explorer.operations import FEW_KEYS, MANY_KEYS, OPERATIONS
from tests.sim.explorer.schedule import BEFORE, END, SETUPS, STUCK
from tests.sim.explorer.states import actors_of
from tests.sim.explorer.steps import Steps
from tests.sim.explorer.wills import WILL_HOLD_S
from tests.sim.processes import SharingAssembly
from tests.sim.stored_messages import StoredMessages

JOIN_S, BEFORE_S, START_S, STUCK_S = 0.5, 0.7, 1.5, 2.7
BEAT_S = 0.45
PATIENCE_S = 5
"""How long slow clients and late publishers wait for the end of the operation, which may be waiting for them."""


class Site(Run):
    """on_step: called with the names of a step. It returns a `Fault` that happens there, or None.

    findings: the first violation for each client, and for the cluster.
    suspended: when the broker last suspended each MQTT client, to move it.
    orphans: the messages that a held lane or disk had kept from being stored when their connection point crashed.
    is_operating: set once the operation has begun.
    is_free: set once the slow and absent clients resume.
    """

    network: SiteNetwork
    faults: SiteFaults
    has_outages = False

    def __init__(self, schedule, on_step, trace=None):
        self._loop, self._trace, self._patches, self._on_step = asyncio.get_running_loop(), trace, ExitStack(), on_step
        self.rng, self._operation = random.Random(schedule.seed), OPERATIONS[schedule.operation]
        self.setup, self.is_traced = SETUPS[schedule.setup], trace is not None
        self.features = frozenset({"users"} if self.setup.has_users else ())
        roles = {"boss": Rights(), "guest": GUEST_RIGHTS[0]}
        self.history = History([Edition(roles, {name: name for name in roles})])
        self.is_active, self.has_faults, self.deliveries, self.crashes, self.upheavals = True, True, 0, 0, []
        self.findings, self.excuses, self.accounts, self.cut_off = {}, set(), {}, set()
        self.orphans, self.suspended, self.played_at = set(), {}, inf
        self.crashed_at, self._resumed_at = inf, -inf
        self.keys, self.has_machines = self._operation.keys, self._operation.has_machines
        self.is_free, self._is_back, self._beat = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self.is_operating = asyncio.Event()
        self._struck, self._tasks = 0, set()
        self.machines = Machines(self) if self.has_machines else None
        self.network = SiteNetwork(self._config(), self.rng, SharingAssembly if self.has_workers else Assembly)
        self.network.assembly.checks_messages = False
        self.ledger, self.faults, self.moves = Ledger(self), SiteFaults(self), Moves(self)
        self._stored_messages = StoredMessages(self, lambda: self.blaming("the cluster"))
        self._steps = Steps(self, self._operation_step)
        self.actors = actors_of(self, (*self._operation.needs, *schedule.clients))
        self.network.on_instruction.append(self._instructed)
        suspend = ConnectionRelease.suspend
        self.patch(ConnectionRelease, "suspend", lambda *given: (self._suspending(*given), suspend(*given)))

    @property
    def has_workers(self):
        return self._operation.layers is None

    def _config(self):
        layers = {} if self.has_workers else {"layers": {"connection_points": 3} | self._operation.layers}
        return config_from(
            layers
            | ({"output": {"path": "output", "all": True}} if self.setup.has_output else {})
            | ({"client_port": {"shared": True}} if self.setup.shares_ports else {})
            | {"rebalancing": {"automatic": False}, "mqtt": {"will_hold_s": WILL_HOLD_S}}
            | {"flow": {"queue_bytes": QUEUE_BYTES}, "durable": {"queue_bytes": QUEUE_BYTES}}
            | {"folding": {"divide_keys": FEW_KEYS + 1}, "ray": {"cpus_per_role": 1}}
        )

    # For the clients --------------------------------------------------------------------------------------------------

    def note(self, text):
        if self.is_traced:
            super().note(text)

    def spawn(self, coroutine):
        def ended(task):
            self._tasks.remove(task)
            with self.blaming("a task"):
                if not task.cancelled():
                    task.result()

        self._tasks.add(task := self._loop.create_task(coroutine))
        task.add_done_callback(ended)
        return task

    def program(self, name, slot, login=BOSS, **options):
        self.network.first[name] = slot
        return self.client(name, login, **options)

    async def pause(self):
        """Wait for the next beat, and return whether the publishers go on."""
        if self.is_active:
            await self._beat.wait()
        return self.is_active

    def beat(self):
        self._beat.set()
        self._beat = asyncio.Event()

    @contextmanager
    def blaming(self, name):
        """Record a violation, and go on, so that one run shows every client that is harmed."""
        try:
            yield
        except Violation as violation:
            self.note(f"VIOLATION {violation}")
            self.findings.setdefault(name, str(violation))

    def excuse(self, name, exception):
        assert exception in EXCEPTIONS, f"the manual does not list {exception!r}"
        if (name, exception) not in self.excuses:
            self.note(f"{name} is excused: {exception}")
            self.excuses.add((name, exception))

    def was_interrupted(self, message):
        """Return whether the message was waiting for its acknowledgement between a crash and the recovery's end."""
        return bool(self.crashes) and message.answered >= self.crashed_at and message.sent <= self._resumed_at

    # Steps and faults -------------------------------------------------------------------------------------------------

    def _suspending(self, _, connection):
        if connection.suspended_ms is None:
            self.suspended[actor_of(connection.session.client_id)] = self.now

    def _instructed(self, _, one):
        if type(one) in (m.Send, m.Broadcast) and type(one.message) in (m.Recover, m.Resume):
            self._resumed_at = self.now if type(one.message) is m.Resume else inf

    def _operation_step(self, *names):
        if not self._struck and self._steps.count % 5 == 0:  # so that messages and changes are in flight at many steps
            self.beat()
        self._step(*names)

    def _step(self, *names):
        is_stopping = self.faults.restarted_at == inf
        if not is_stopping and (fault := self._on_step(self, names)):
            self._struck += 1
            self._steps.watch_anew()
            self.faults.strike(fault)

    def cut_off_publishers(self):
        """Keep the publishers away until the operation has ended, or has waited for them."""
        self.cut_off = {name for name, actor in self.actors.items() if actor.is_publisher}
        self.network.away |= dict.fromkeys(self.cut_off, self._is_back)
        for socket in [one for one in self.network.sockets.values() if one.name in self.cut_off]:
            socket.cut()

    # The run ----------------------------------------------------------------------------------------------------------

    async def _beats(self, count):
        for _ in range(count):
            self.beat()
            await asyncio.sleep(BEAT_S)

    async def _start(self, phase):
        await asyncio.sleep(JOIN_S * (phase == "joining"))
        await asyncio.gather(*(one.start() for one in self.actors.values() if one.phase == phase))

    async def prepare(self):
        assembly = self.network.assembly
        await self.until(lambda: assembly.serving and assembly.coordinator.calm, lambda: "the cluster does not start")
        if self.has_workers:
            self.network.request("scale", workers=3)
            await self.until(lambda: assembly.coordinator.calm, lambda: "the workers do not start")
        if self.setup.has_users:
            await self.install(self.history[0])
        await self._start("first")
        await self._beats(MANY_KEYS)
        await self._start("late")
        if "condition" in self.actors and self.keys > FEW_KEYS:
            await self.until(self.actors["condition"].is_divided, lambda: "the condition is not divided")
        await asyncio.sleep(2)
        await self._steps.learn(self._beats(1))

    async def play(self, hold):
        self.played_at = self.now
        with self.blaming("the cluster"):
            await self._operate(hold)
            await self._finish()

    async def _operate(self, hold):
        if hold:
            self.faults.hold(hold, STUCK_S + 0.01)
            self._loop.call_later(STUCK_S, self._step, STUCK)
        self._loop.call_later(BEFORE_S, self._step, BEFORE)
        self.spawn(self._keep_beating())
        joining = self._loop.create_task(self._start("joining"))
        await asyncio.sleep(START_S)
        self.note("the operation begins")
        self._steps.watch()
        self.is_operating.set()
        self.beat()
        operation = self._loop.create_task(self._operation.run(self))
        await asyncio.sleep(STUCK_S - START_S + 0.1 if hold else 0)
        await asyncio.wait([operation], timeout=PATIENCE_S)
        self.note("slow clients and late publishers resume")
        self.is_free.set()
        self._is_back.set()
        await asyncio.gather(operation, joining)
        self._steps.stop()
        await asyncio.gather(*self.faults.pending)
        self.note("the operation has ended")
        self._step(END)

    async def _keep_beating(self):
        while self.is_active:
            await self._beats(1)
            with self.blaming("the cluster"):
                self._check_homes()

    def _check_homes(self):
        sessions = (one for own in self.network.parts().values() for one in own.resident_sessions)
        homes = Counter(one.client_id for one in sessions if not one.residence.is_cut)
        require(homes.total() == len(homes), f"two homes: {[name for name, count in homes.items() if count > 1]}")

    async def _finish(self):
        assembly = self.network.assembly
        await self.until(lambda: assembly.serving and assembly.coordinator.calm, lambda: "the recovery does not end")
        await asyncio.sleep(BEAT_S)
        self.is_active = False
        self.beat()
        retained = {"latecomer": "t/q/", "collector": "kept/"}
        readers = {name: sdk.Reader(self, name, slot=None, prefix=at, initial="valid") for name, at in retained.items()}
        self.actors |= readers
        await asyncio.gather(*(one.start() for one in readers.values()), *map(self._let_finish, self.actors.values()))
        try:
            # The cluster comes first, because checking all clients on each poll would take a fifth of the time.
            await self.until(lambda: not (self._unrest() or self.moves.unrest() or self._unfinished()), str)
        except Violation:
            self.findings = self._unfinished() | self.findings
        await asyncio.sleep(0.3)  # a duplicate may follow the last message
        self._check_disks()

    async def _let_finish(self, actor):
        with self.blaming(actor.name):
            await actor.finish()

    def _check_disks(self):
        """A new connection point would restore what a removed one has left, and a crash loses what is not stored."""
        assembly, stored = self.network.assembly, set()
        for peer, disk in assembly.session_disks.items():
            rows = {row[:3] for row in disk.read().retained}
            require(peer in assembly.roles or not rows, f"left behind: the removed {peer} keeps {sorted(rows)}")
            stored |= rows
        for peer, parts in self.network.parts().items():
            unstored = {one for one, entry in parts.retained.store._entries.items() if entry.settled} - stored
            require(not unstored, f"unstored: {peer} has the retained messages {sorted(unstored)} only in memory")

    def _unfinished(self):
        unrest = {name: actor.unrest() for name, actor in self.actors.items() if name not in self.findings}
        unrest = {name: text for name, text in unrest.items() if text}
        if not unrest and (left := self._unrest() or self.moves.unrest()):
            return {"the cluster": f"liveness: {left}"}
        return unrest
