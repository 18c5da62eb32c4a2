"""One cluster with its clients, from the start to the final checks.

prepare   The clients start, and reach their states while the first messages are published.
0.0 s     A lane or a disk is held, if the schedule has one.
0.5 s     Some clients subscribe.
0.7 s     The step `before`.
1.5 s     The operation begins. Each new type of message or write is a step from now on.
2.7 s     The step `stuck`. The lane or disk is released, as it is by any crash.
then      The operation ends. Slow and absent clients resume, and everything owed must arrive.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from contextlib import ExitStack, contextmanager
from itertools import permutations
from math import inf

from cluster import messages as m
from cluster.config import config_from
from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.migration.release import ConnectionRelease
from cluster.membership.member import DOWNSTREAM
from cluster.messages import ACCESS_POINT, CONNECTION_POINT, COORDINATOR_PEER, EXIT_POINT, Peer
from cluster.testing.assembly import Assembly
from tests.sim.client import Violation, require
from tests.sim.combined.faults import Faults
from tests.sim.combined.ledger import Ledger
from tests.sim.combined.moves import Moves, detail_of
from tests.sim.combined.network import Network
from tests.sim.combined.roles import Edition, History, Rights
from tests.sim.combined.scenario import Run
from tests.sim.explorer import sdk
from tests.sim.explorer.accounts import EXCEPTIONS, QUEUE_BYTES
from tests.sim.explorer.machines import Machines
from tests.sim.explorer.operations import FEW_KEYS, MANY_KEYS, OPERATIONS
from tests.sim.explorer.schedule import BEFORE, LAYERS, STUCK, name_of
from tests.sim.explorer.states import actors_of
from tests.sim.processes import SharingAssembly

JOIN_S, BEFORE_S, START_S, STUCK_S = 0.5, 0.7, 1.5, 2.7
BEAT_S = 0.45
PATIENCE_S = 5
"""How long slow clients and late publishers wait for the end of the operation, which may be waiting for them."""
LANES = {*DOWNSTREAM.items(), (ACCESS_POINT, CONNECTION_POINT)}


class SiteNetwork(Network):
    """first: the slot that a client reaches next. away: the event before which a client reaches none."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.first, self.away = {}, {}

    def open(self, protocol, speaks="", address=None, name=""):
        if name in self.away and not self.away[name].is_set():
            raise ConnectionRefusedError
        slot = self.first.pop(name, None)
        return super().open(protocol, speaks, address if slot is None else f"in-process:{slot}", name)


class Site(Run):
    """on_step: called with the names of a step. It returns a `Crash` that happens there, or None.

    findings: the first violation for each client, and for the cluster.
    suspended: when the broker last suspended each MQTT client, to move it.
    orphans: the messages that were not acknowledged when their publisher's connection point crashed.
    is_operating: set once the operation has begun.
    is_free: set once the slow and absent clients resume.
    """

    network: SiteNetwork
    features, has_outages, _first_epoch = frozenset(), False, 0

    def __init__(self, schedule, on_step, trace=None):
        self._loop, self._trace, self._patches, self._on_step = asyncio.get_running_loop(), trace, ExitStack(), on_step
        self.rng, self._operation = random.Random(schedule.seed), OPERATIONS[schedule.operation]
        self.history = History([Edition({"boss": Rights()}, {"boss": "boss"})])
        self.is_active, self.has_faults, self.deliveries, self.crashes, self.upheavals = True, True, 0, 0, []
        self.findings, self.excuses, self.accounts, self.cut_off = {}, set(), {}, set()
        self.orphans, self.suspended, self._donors, self.is_playing = set(), {}, {}, False
        self.crashed_at, self._resumed_at = inf, -inf
        self.keys, self.has_machines = self._operation.keys, self._operation.has_machines
        self.is_free, self._is_back, self._beat = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self.is_operating = asyncio.Event()
        self._types, self._new_types, self._is_operating, self._hold, self._tasks = set(), [], False, None, set()
        self.machines = Machines(self) if self.has_machines else None
        self.network = SiteNetwork(self._config(), self.rng, SharingAssembly if self.has_workers else Assembly)
        self.network.assembly.checks_messages = False
        self.ledger, self.faults, self.moves = Ledger(self), Faults(self, []), Moves(self)
        self.actors = actors_of(self, (*self._operation.needs, *schedule.clients))
        self.network.on_instruction.append(self._instructed)
        send, suspend = PeerChannel.send, ConnectionRelease.suspend
        self.patch(ConnectionRelease, "suspend", lambda *given: (self._suspending(*given), suspend(*given)))
        self.patch(PeerChannel, "send", lambda *given: (self._relayed(*given), send(*given)))

    @property
    def has_workers(self):
        return self._operation.layers is None

    def _config(self):
        layers = {} if self.has_workers else {"layers": {"connection_points": 3} | self._operation.layers}
        return config_from(
            layers
            | {"rebalancing": {"automatic": False}, "output": {"path": "output", "all": True}}
            | {"flow": {"queue_bytes": QUEUE_BYTES}, "durable": {"queue_bytes": QUEUE_BYTES}}
            | {"folding": {"divide_keys": FEW_KEYS + 1}, "ray": {"cpus_per_role": 1}}
        )

    # For the clients --------------------------------------------------------------------------------------------------

    def note(self, text):
        if self._trace is not None:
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

    def program(self, name, slot, **options):
        self.network.first[name] = slot
        return self.network.client(name, **options)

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

    def _relayed(self, channel, _, message):
        self._saw(Peer(CONNECTION_POINT, channel._membership.slot), message)

    def _suspending(self, _, connection):
        if connection.suspended_ms is None:
            self.suspended[connection.session.client_id.rpartition("/")[2]] = self.now

    def _instructed(self, peer, one):
        if type(one) is m.PassClient and one.connection in self.network.sockets:
            self._donors[self.network.sockets[one.connection].name] = peer
        if type(one) is m.Store:
            for write in one.writes:
                self._saw(peer, write)
        elif type(one) in (m.Send, m.Broadcast):
            if type(one.message) in (m.Recover, m.Resume):
                self._resumed_at = self.now if type(one.message) is m.Resume else inf
            self._saw(peer, one.message)
        elif type(one) in (m.PassClient, m.CloseClient, m.Spawn, m.Stop, m.Kill):
            self._saw(peer, one)

    def _saw(self, peer, what):
        """Start a step at the first message or write of its type from a layer."""
        name = f"{LAYERS.get(peer.layer, 'coordinator')}:{type(what).__name__}"
        name += f":{detail}" if (detail := detail_of(what)) else ""
        if type(what) in (m.Prepare, m.Begin, m.Commit, m.Retire) and (change := self._view_change()):
            name += f":{change}"
        if self._trace is not None and type(what) not in (m.Relay, m.Heartbeat, m.Answer):
            self.note(f"{name_of(peer)} {what}"[:300])
        if name not in self._types:
            self._types.add(name)
            if self._is_operating and not self.crashes:
                self._new_types.append(name)
                self.network.interruptions[:] = [self._new_step]

    def _view_change(self):
        """Name the running view change. Barriers and waves repeat, so only the first has a name of its own."""
        transition = self.network.assembly.coordinator._shared.transition
        if transition is None or not self._is_operating:
            return ""
        self._first_epoch = self._first_epoch or transition.after.epoch
        if (difference := len(transition.after.members) - len(transition.before.members)) != 0:
            return "adding" if difference > 0 else "removing"
        return "first" if transition.after.epoch == self._first_epoch else "later"

    def _new_step(self):
        names, self._new_types = self._new_types, []
        if len(self._types) % 5 == 0:  # so that messages and changes of filters are in flight at many steps
            self.beat()
        self._step(*names)

    def _step(self, *names):
        if not self.crashes and (crash := self._on_step(self, names)):
            self._crash(crash)

    def processes(self):
        """Return one slice of each process by its name, and the coordinator."""
        peers = [one for one in sorted(self.network.assembly.roles) if self._host_of(one) == one]
        return {name_of(one): one for one in (*peers, COORDINATOR_PEER)}

    def _host_of(self, peer):
        return Peer(CONNECTION_POINT, peer.slot) if self.has_workers else peer

    def holds(self):
        """Return each lane between two processes and each disk, by its name."""
        peers = sorted(self.network.assembly.roles)
        lanes = [one for one in permutations(peers, 2) if (one[0].layer, one[1].layer) in LANES]
        lanes = [one for one in lanes if len(set(map(self._host_of, one))) == 2]
        disks = [one for one in peers if one.layer in (CONNECTION_POINT, EXIT_POINT)]
        return {name_of(one): one for one in (*lanes, *disks)}

    def ends_of_hold(self):
        return [name_of(self._host_of(one)) for one in ([self._hold] if type(self._hold) is Peer else self._hold)]

    def _crash(self, crash):
        network, victim = self.network, self.processes()[crash.victim]
        self.crashed_at = self.now
        connected = {one.name for one in network.sockets.values() if one.peer == victim}
        parts = network.parts().get(victim)
        involved = connected | {one.client_id for one in (parts.table.sessions.values() if parts else ())}
        sessions = (one for own in network.parts().values() for one in own.table.sessions.values())
        involved |= {
            one.client_id for one in sessions if _awaits_socket(one) and self._donors.get(one.client_id) == victim
        }
        if victim == COORDINATOR_PEER:
            self.note("the coordinator crashes")
            self.crashes += 1
            self.faults.restart_coordinator()
        else:
            self.faults.crash(victim)
        for name in sorted(involved & self.actors.keys()):
            self.actors[name].crashed(has_socket=name in connected)
        network.stalled[self._hold] = 0
        if crash.is_late:
            self.cut_off = {name for name, actor in self.actors.items() if actor.is_publisher}
            network.away |= dict.fromkeys(self.cut_off, self._is_back)
            for socket in [one for one in network.sockets.values() if one.name in self.cut_off]:
                socket.cut()
        self.beat()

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
        await self._start("first")
        await self._beats(MANY_KEYS)
        await self._start("late")
        if "condition" in self.actors and self.keys > FEW_KEYS:
            await self.until(self.actors["condition"].is_divided, lambda: "the condition is not divided")
        await asyncio.sleep(2)
        self._types.clear()  # what the steady traffic sends from now on is no step
        await self._beats(1)

    async def play(self, hold):
        self.is_playing = True
        with self.blaming("the cluster"):
            await self._operate(hold)
            await self._finish()

    async def _operate(self, hold):
        if hold:
            self.note(f"{hold} is held")
            self._hold = self.holds()[hold]
            self.network.stall(self._hold, STUCK_S + 0.01)
            self.network.crashes_lose_all = True
            self._loop.call_later(STUCK_S, self._step, STUCK)
        self._loop.call_later(BEFORE_S, self._step, BEFORE)
        self.spawn(self._keep_beating())
        joining = self._loop.create_task(self._start("joining"))
        await asyncio.sleep(START_S)
        self.note("the operation begins")
        self._is_operating = True
        self.is_operating.set()
        self.beat()
        operation = self._loop.create_task(self._operation.run(self))
        await asyncio.sleep(STUCK_S - START_S + 0.1 if hold else 0)
        await asyncio.wait([operation], timeout=PATIENCE_S)
        self.note("slow clients and late publishers resume")
        self.is_free.set()
        self._is_back.set()
        await asyncio.gather(operation, joining)
        self._is_operating = False
        self.note("the operation has ended")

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
        await self.until(lambda: self.network.assembly.coordinator.calm, lambda: "the recovery does not end")
        await asyncio.sleep(BEAT_S)
        self.is_active = False
        self.beat()
        latecomer = self.actors["latecomer"] = sdk.Reader(self, "latecomer", slot=None, prefix="t/q/", initial="valid")
        await asyncio.gather(latecomer.start(), *(one.finish() for one in self.actors.values()))
        try:
            # The cluster comes first, because checking all clients on each poll would take a fifth of the time.
            await self.until(lambda: not (self._unrest() or self.moves.unrest() or self._unfinished()), str)
        except Violation:
            self.findings = self._unfinished() | self.findings
        await asyncio.sleep(0.3)  # a duplicate may follow the last message

    def _unfinished(self):
        unrest = {name: actor.unrest() for name, actor in self.actors.items() if name not in self.findings}
        unrest = {name: text for name, text in unrest.items() if text}
        if not unrest and (left := self._unrest() or self.moves.unrest()):
            return {"the cluster": f"liveness: {left}"}
        return unrest


def _awaits_socket(session):
    return session.residence.awaits_socket or (session.arrival is not None and session.greeting is not None)
