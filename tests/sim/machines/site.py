"""Three machines, the network between them, and models of Ray and of a load balancer.

Ray's head and the store are elsewhere. Ray never declares a node dead, and a dead machine comes back as a new node.
Clients reach every running machine, also one that is cut off from the cluster. `Network` has the partial faults.
"""

import asyncio
from dataclasses import dataclass, field

from cluster import messages as m
from cluster.coordinator.lease import HANDOVER_MS, LeaseWatch
from cluster.health.paths import OBJECTS, STORE
from cluster.messages import CONNECTION_POINT, EXIT_POINT
from tests.sim.combined.network import Socket
from tests.sim.machines.processes import Leader, Link, Slice
from tests.sim.machines.store import Store
from tests.support.cluster.clocks import origins

TICK_S = 0.2
BALANCER_S = 1.5
"""How long the load balancer takes to close the connections to a dead machine."""
SILENT_MS = 3_000
"""How long a lane's connection may be silent before an end closes it."""
RESTART_MS, LOADING_MS = 2_000, 5_000
"""How long Ray needs to restart a coordinator, and the interval at which it reports a start that waits."""


@dataclass(eq=False)
class Machine:
    name: str
    standby_offset_ms: int  # of the standby's clock from the site's
    boots: int = 1
    is_running: bool = True
    is_cut_off: bool = False
    standby: LeaseWatch = field(default_factory=lambda: LeaseWatch(handover_ms=HANDOVER_MS))
    standby_from_ms: int = 0

    @property
    def id(self):
        return f"{self.name}{self.boots}"

    @property
    def is_reachable(self):
        return self.is_running and not self.is_cut_off


@dataclass
class Network:
    """The partial faults. Each is a set of (source, destination), which are machines' names, STORE or OBJECTS."""

    drops: set = field(default_factory=set)
    """Packets are dropped. What is under way in the other direction still arrives, but no connection opens."""
    walls: set = field(default_factory=set)
    """A firewall drops the lanes between slices that the source dials. Probes and the coordinator's lanes pass."""
    closed_ports: set = field(default_factory=set)
    """The same for the lanes to the coordinator too."""
    half_open: set = field(default_factory=set)
    """(dialler, acceptor) of the lanes that only the acceptor has closed. Here the members are processes."""
    is_slow_to_end: bool = False
    """Whether a replaced process learns of that only by its lane's timeout, and Ray's kill comes later still."""


class Site:
    """Runs the processes in a seeded order. It offers what `combined.network.Socket` needs of a network."""

    suspended, gathers = (), False

    def __init__(self, config, rng, note, first=None):
        self.net, self.free = Network(), 40
        self.kills, self.killed_ms = 0, 0  # the occasions on which a coordinator has declared slices dead, and the last
        self.config, self.rng, self.note = config, rng, note
        self.origin_ms = origins(rng)
        self.loop, self.store = asyncio.get_running_loop(), Store()
        self.machines = {name: Machine(name, self.origin_ms()) for name in "abc"}
        self.running, self.slices, self.spawned, self.doomed = [], {}, set(), set()
        self.sockets, self._connections = {}, 0
        self._dials, self._starts, self._loading_ms, self._is_due = {}, [], {}, False
        self.leader, self._former_nodes, self._standbys = None, [], []
        self._lead(self.machines[first or rng.choice("abc")])
        self._tick()

    @property
    def now_ms(self):
        return round(self.loop.time() * 1000)

    def time_us(self, peer=None):
        return int(self.loop.time_of_day() * 1e6)

    # The network --------------------------------------------------------------------------------------------------

    def _carries(self, one, other):
        is_open = one.is_reachable and other.is_reachable and (one.name, other.name) not in self.net.drops
        return one.is_running and (one is other or is_open)

    def reaches(self, one, other):
        return self._carries(one, other) and self._carries(other, one)

    def _admits(self, dialler, acceptor):
        """Return whether a lane between these processes can be open."""
        path = dialler.machine.name, acceptor.machine.name
        is_walled = path in self.net.closed_ports or (path in self.net.walls and isinstance(acceptor, Slice))
        return self.reaches(dialler.machine, acceptor.machine) and not is_walled

    def _sends_to_store(self, machine):
        return self.store.is_up and machine.is_reachable and (machine.name, STORE) not in self.net.drops

    def reaches_store(self, machine):
        return self._sends_to_store(machine) and (STORE, machine.name) not in self.net.drops

    def reaches_objects(self, machine):
        return machine.is_reachable and (machine.name, OBJECTS) not in self.net.drops

    def check(self, leader, node, target):
        """Run a check of a path, which the coordinator requests through Ray."""
        here = self.machines[node[0]]
        if target in (STORE, OBJECTS):
            works = (self.reaches_store if target == STORE else self.reaches_objects)(here)
        else:
            there = self.machines[target[0]]
            is_walled = not (self.net.walls | self.net.closed_ports).isdisjoint(
                {(here.name, there.name), (there.name, here.name)}
            )
            works = self.reaches(here, there) and self.reaches(leader.machine, there) and not is_walled
        works = works and self.reaches(leader.machine, here)
        event = m.PathChecked(node, target, "" if works else "no answer")
        self.loop.call_later(self.rng.uniform(0.01, 0.4) if works else self.rng.uniform(2, 5), leader.feed, event)

    def probe(self, origin, name):
        return self.reaches(origin, self.machines[name]) or None

    def dial(self, one, other):
        self._dials[one, other] = None

    def _connect(self, one, other):
        """Attempt a handshake; return False if it must be attempted again."""
        if not one.is_alive or not other.is_alive or one.links.get(other.peer, Link(other)).other is not other:
            return True
        if not self._admits(one, other):
            return False
        if other.peer.layer != m.COORDINATOR and other.peer not in one.links:
            return True  # it has disconnected in the meantime
        if not other.accepts(one):
            if other.peer.layer == m.COORDINATOR:
                self.end(one, "the coordinator refuses it")
            return True
        for here, there in ((one, other), (other, one)):
            if there.peer not in here.links or here.links[there.peer].other is not there:
                here.links[there.peer] = Link(there)
        for here, there in ((other, one), (one, other)):
            if not here.links[there.peer].is_up:
                here.links[there.peer].is_up, here.links[there.peer].closes_ms = True, None
                here.feed(m.LaneUp(there.peer))
        return True

    def _is_open(self, sender, link):
        back = link.other.links.get(sender.peer)
        is_mutual = link.other.is_alive and back is not None and back.other is sender and back.is_up
        if not (link.is_up and is_mutual and self._carries(sender.machine, link.other.machine)):
            return False
        ends = (sender, link.other) if link.dials else (link.other, sender)
        return self._admits(*ends) or not self.reaches(sender.machine, link.other.machine)

    def _notice_closed_lanes(self, process):
        """Close the lanes that the other end has closed or that have been silent, and dial them again."""
        for peer, link in list(process.links.items()):
            ends = (process, link.other) if link.dials else (link.other, process)
            if not link.is_up or (link.dials and ends in self.net.half_open):
                continue
            is_late = self.net.is_slow_to_end and isinstance(process, Slice) and process.incarnation in self.doomed
            if ends in self.net.half_open:
                link.closes_ms = 0
            elif not self._admits(*ends) or (is_late and not self._is_open(process, link)):
                link.closes_ms = link.closes_ms or self.now_ms + SILENT_MS + self.rng.randrange(1000)
            else:
                link.closes_ms = None if self._is_open(process, link) else 0
            if link.closes_ms is not None and self.now_ms >= link.closes_ms:
                link.is_up = False
                process.feed(m.LaneDown(peer))
                if link.dials:
                    self.dial(process, link.other)

    def _find_coordinator(self, process):
        link = process.links.get(m.COORDINATOR_PEER)
        if link is not None and link.other is self.leader:
            if not link.is_up:
                self.dial(process, self.leader)
        elif self.leader.is_alive and self.reaches(process.machine, self.leader.machine):
            process.links[m.COORDINATOR_PEER] = Link(self.leader, dials=True)
            self.dial(process, self.leader)

    # Ray ----------------------------------------------------------------------------------------------------------

    def nodes_seen_from(self, origin):
        nodes = [m.Node(node, node[0], 1, 4, 40) for node in self._former_nodes]
        for name, one in self.machines.items():
            nodes.append(m.Node(one.id, name, 0, 4, self.free, one is origin, self.free // 4, self.probe(origin, name)))
        return m.Nodes(nodes)

    def spawn(self, leader, peer, incarnation, node):
        self.spawned.add(incarnation)
        self._starts.append((self.now_ms + self.rng.choice((0, 0, 300)), leader, peer, incarnation, node))

    def _start(self, due_ms, leader, peer, incarnation, node):
        """Start a process if its machine and the store can be reached; return False if the start is still pending."""
        machine = self.machines[node[0]]
        if incarnation in self.doomed or machine.id != node:
            return True
        if self.now_ms < due_ms or not self.reaches(leader.machine, machine):
            return False
        reads_store = peer.layer == CONNECTION_POINT or (peer.layer == EXIT_POINT and self.config.output.path)
        if reads_store and not self.reaches_store(machine):
            if self.now_ms - self._loading_ms.setdefault(incarnation, self.now_ms) >= LOADING_MS:
                self._loading_ms[incarnation] = self.now_ms
                self.loop.call_soon(leader.feed, m.Loads(peer, incarnation, m.STORE_UNAVAILABLE))
            return False
        if self.store.acquire(peer, incarnation):
            process = self.slices[incarnation] = Slice(self, peer, incarnation, machine)
            self.running.append(process)
            self.note(f"{process} starts")
            process.links[m.COORDINATOR_PEER] = Link(leader, dials=True)
            self.dial(process, leader)
        return True

    def end(self, process, why):
        if not process.is_alive:
            return
        self.note(f"{process} ends: {why}")
        process.is_alive = False
        process.handler = process.fence = None  # each matcher's index reserves much address space
        self.running.remove(process)
        for socket in [one for one in self.sockets.values() if one.peer is process]:
            del self.sockets[socket.number]
            self.loop.call_later(0 if process.machine.is_running else BALANCER_S, socket.cut)
        for machine in self.machines.values() if isinstance(process, Leader) else ():
            if self.reaches(process.machine, machine):
                machine.standby.exited(process.incarnation)
        if isinstance(process, Slice) and self.reaches(process.machine, self.leader.machine):
            self.loop.call_soon(self.leader.feed, m.Died(process.peer, process.incarnation, why))

    def kill(self, machine):
        machine.is_running = False
        for process in [one for one in self.running if one.machine is machine]:
            self.end(process, "its machine dies")

    def restore(self, machine):
        if not machine.is_running:
            self._former_nodes.append(machine.id)
            machine.boots += 1
            machine.standby = LeaseWatch(handover_ms=HANDOVER_MS)
        machine.is_running, machine.is_cut_off = True, False

    def standbys(self):
        """Return the machines on which the coordinator keeps a standby, or on which Ray has restarted it."""
        leader, found = self.leader, [one for one in self.machines.values() if one.standby_from_ms <= self.now_ms]
        if not leader.is_alive:
            return [one for one in found if one in self._standbys or one is leader.machine]
        known = leader.handler.machines
        others = [one for one in found if one is not leader.machine]
        kept = {one.id for one in known.for_standbys()}
        self._standbys = [one for one in others if one.id in kept or known.is_silent(one.id)]
        return self._standbys

    def hand_over(self):
        if any(map(self.reaches_store, self.standbys())):
            self.store.lease = self.store.lease._replace(released=True)
            self.leader.machine.standby_from_ms = self.now_ms + RESTART_MS
            self.end(self.leader, "it hands over")

    def _lead(self, machine):
        self.leader = Leader(self, machine, self.leader)
        self.running.append(self.leader)
        self.note(f"{self.leader} has the lease")

    # Clients ------------------------------------------------------------------------------------------------------

    def ready(self):
        return [one for one in self.running if isinstance(one, Slice) and one.is_ready]

    def open(self, protocol, speaks="", prefers=lambda process: True, name=""):
        """Connect a client through the load balancer. Raises ConnectionRefusedError."""
        ready = self.ready()
        if not ready:
            raise ConnectionRefusedError
        self._connections += 1
        process = self.rng.choice(list(filter(prefers, ready)) or ready)
        socket = self.sockets[self._connections] = Socket(self, process, self._connections, protocol)
        process.feed(m.ClientConnected(socket.number, "127.0.0.1", "", speaks))
        protocol.connection_made(socket)
        return socket

    def feed(self, process, event):
        process.feed(event)

    def to_client(self, connection, data):
        if connection in self.sockets:
            self.sockets[connection].arrive(data)

    # Scheduling ---------------------------------------------------------------------------------------------------

    def wake(self, delay_s=0.001):
        if not self._is_due:
            self._is_due = True
            self.loop.call_later(delay_s, self._pump)

    def _pump(self):
        """Let each process take its input and its answers from the store. Some are left for a later turn."""
        rng, is_busy = self.rng, False
        self._starts = [start for start in self._starts if not self._start(*start)]
        dials, self._dials = self._dials, {}
        self._dials |= {dial: None for dial in dials if not self._connect(*dial)}
        for process in rng.sample(self.running, len(self.running)):
            for link in list(process.links.values()):
                while link.queue and process.is_alive and self._is_open(process, link):
                    is_busy = True
                    if rng.random() < 0.1:
                        break
                    message = link.queue.popleft()
                    if process.incarnation not in link.other.muted:
                        link.other.feed(m.Received(process.peer, message))
            process.see_flushed()
            if process.is_touched and process.is_alive:
                is_busy = True
                process.feed(m.RoundEnded())
            if process.writes and process.is_alive and self._sends_to_store(process.machine):
                if isinstance(process, Slice) and self.store.is_full:
                    continue
                is_busy = is_busy or self.reaches_store(process.machine)
                if rng.random() < 0.3:
                    process.commit()
        self._is_due = False
        if is_busy or any(process.is_touched for process in self.running):
            self.wake(0.003)

    def _tick(self):
        for machine in self.machines.values():
            if not self.reaches_store(machine) or machine not in self.standbys():
                machine.standby.failed()
            elif machine.standby.read(self.store.lease, self.now_ms + machine.standby_offset_ms):
                self._lead(machine)
        for process in self.rng.sample(self.running, len(self.running)):
            is_slice = isinstance(process, Slice)
            # A kill that was sent to a silent machine may be lost, or arrive long after the machine's return.
            is_doomed = is_slice and process.incarnation in self.doomed
            if is_doomed and process.machine.is_reachable and self.rng.random() < 0.3 * (not self.net.is_slow_to_end):
                self.end(process, "Ray kills it")
            if process.is_alive:
                self._notice_closed_lanes(process)
                if is_slice:
                    self._find_coordinator(process)
                process.tick(self.now_ms)
        self.loop.call_later(TICK_S, self._tick)
