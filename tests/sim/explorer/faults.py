"""Carries out a schedule's held lane and its faults (`schedule.Fault`), and notifies the clients that they affect."""

import asyncio
from functools import partial
from itertools import permutations
from math import inf
from unittest.mock import patch

from msgspec.structs import replace

from actors.broker.runtime.start import CLOSING_S
from cluster import messages as m
from cluster.membership.member import DOWNSTREAM
from cluster.messages import ACCESS_POINT, CONNECTION_POINT, COORDINATOR_PEER, EXIT_POINT, Peer
from cluster.testing import assembly as assembly_module
from cluster.users.document import encode
from tests.sim.combined.faults import Faults
from tests.sim.explorer.accounts import GUEST, GUEST_RIGHTS
from tests.sim.explorer.network import actor_of
from tests.sim.explorer.schedule import LEAVE, POWER, RELOAD, STOP, name_of
from tests.sim.explorer.sdk import Publisher
from tests.support.cluster.crashes import restart_coordinator_of

LANES = {*DOWNSTREAM.items(), (ACCESS_POINT, CONNECTION_POINT)}
LATE_USERS_S = 0.3


class SiteFaults(Faults):
    """restarted_at: when the whole cluster last started again. It is infinite during a stop.

    lost_rows: the rows of the matched output that a power failure has lost, by publisher and sequence.
    crashed_slots: the connection points that have crashed by themselves.
    has_lost_sockets: a connection point has crashed, or the cluster has restarted.
    """

    def __init__(self, site):
        super().__init__(site, [])
        self.restarted_at, self.lost_rows, self.has_lost_sockets = -inf, set(), False
        self.crashed_slots, self.has_cut_power = set(), False
        self.pending = []  # the tasks of the faults that take time
        self._held, self._donors = None, {}
        self.network.on_instruction.append(self._note_donor)

    @property
    def has_held(self):
        return self._held is not None

    def processes(self):
        """Return one slice of each process by its name, and the coordinator."""
        peers = [one for one in sorted(self.assembly.roles) if self._host_of(one) == one]
        return {name_of(one): one for one in (*peers, COORDINATOR_PEER)}

    def _host_of(self, peer):
        return Peer(CONNECTION_POINT, peer.slot) if self.run.has_workers else peer

    def holds(self):
        """Return each lane between two processes and each disk, by its name."""
        peers = sorted(self.assembly.roles)
        lanes = [one for one in permutations(peers, 2) if (one[0].layer, one[1].layer) in LANES]
        lanes = [one for one in lanes if len(set(map(self._host_of, one))) == 2]
        layers = (CONNECTION_POINT, EXIT_POINT) if self.run.setup.has_output else (CONNECTION_POINT,)
        return {name_of(one): one for one in (*lanes, *(one for one in peers if one.layer in layers))}

    def ends_of(self, hold):
        """Return the names of the processes at the ends of a lane, or of the one with a disk."""
        return [f"cp{one[2:]}" if self.run.has_workers else one for one in hold.split(">")]

    def hold(self, name, seconds):
        """Hold a lane or disk. A crash then loses all that its process has not delivered or written."""
        self.run.note(f"{name} is held")
        self._held, self.network.crashes_lose_all = self.holds()[name], True
        self.network.stall(self._held, seconds)

    def is_possible(self, fault):
        return fault.kind in (POWER, STOP, LEAVE, *[RELOAD] * self.run.setup.has_users, *self.processes())

    def strike(self, fault):
        site = self.run
        site.note(f"FAULT {fault.action}")
        for actor in site.actors.values():
            actor.stir()
        if fault.kind == RELOAD:
            self.pending.append(site.spawn(site.install(site.history[-1].with_rights(GUEST, GUEST_RIGHTS[1]))))
        elif fault.kind != LEAVE:
            site.crashed_at = min(site.crashed_at, site.now)
            {POWER: self._cut_power, STOP: self._stop}.get(fault.kind, self._crash)(fault)
            self.network.stalled[self._held] = 0
        if fault.is_late:
            site.cut_off_publishers()
        site.beat()

    def _note_donor(self, peer, one):
        if type(one) is m.PassClient and one.connection in self.network.sockets:
            self._donors[self.network.sockets[one.connection].name] = peer

    def _crash(self, fault):
        site, network, victim = self.run, self.network, self.processes()[fault.action]
        connected = {one.name for one in network.sockets.values() if one.peer == victim}
        parts = network.parts().get(victim)
        involved = connected | {actor_of(one.client_id) for one in (parts.table.sessions.values() if parts else ())}
        forwarded = _forwarded_to(parts) if parts and site.has_machines else set()
        sessions = (one for own in network.parts().values() for one in own.table.sessions.values())
        awaited = {actor_of(one.client_id) for one in sessions if _awaits_socket(one)}
        involved |= {name for name in awaited if self._donors.get(name) == victim}
        # What a publisher has sent may still be there after its connection has ended.
        connected |= {name for name in site.cut_off | involved if self._has_published_at(name, victim)}
        involved |= connected
        self.has_lost_sockets |= parts is not None
        self.crashed_slots |= {victim.slot} if parts else set()
        if victim == COORDINATOR_PEER:
            site.crashes += 1
            self.restart_coordinator()
        else:
            self.crash(victim)
        for name in sorted(involved & site.actors.keys()):
            site.actors[name].crashed(has_socket=name in connected)
            if name in forwarded - connected:
                site.actors[name].lost_home()

    def _has_published_at(self, name, peer):
        return isinstance(self.run.actors.get(name), Publisher) and self.network.latest[name].peer == peer

    def _end_cluster(self):
        self.run.crashes, self.has_lost_sockets, self.restarted_at = self.run.crashes + 1, True, inf
        for actor in self.run.actors.values():
            actor.stopped()

    def _cut_power(self, fault):
        self._end_cluster()
        self.has_cut_power = True
        self.lost_rows |= {(row.run.publisher, row.sequence) for row in self.network.cut_power()}
        self._start(fault)

    def _stop(self, fault):
        async def finish():
            until = self.run.now + CLOSING_S
            while not coordinator.has_closed_clients and self.run.now < until:
                await asyncio.sleep(0.005)
            self._end_cluster()  # a client may have logged in once more, where the stop had not arrived yet
            self.network.stop_all()
            self._start(fault)

        coordinator = self.assembly.coordinator
        self._end_cluster()
        self.assembly._perform_all(COORDINATOR_PEER, coordinator.stop())
        self.network.wake()
        self.pending.append(self.run.spawn(finish()))

    def _start(self, fault):
        """Start the cluster from its disks, as `kittiwake up` does."""
        site, assembly = self.run, self.assembly

        def send_users():
            document = encode(site.history[-1].document()) if site.setup.has_users else b""
            self.network.request("users", document=document)

        site.note("the cluster starts")
        if fault.size:
            layers = replace(assembly._config.layers, connection_points=fault.size)
            assembly._config = replace(assembly._config, layers=layers)
        launched = partial(assembly_module.Coordinator, awaits_users=True, awaited=[])
        with patch.object(assembly_module, "Coordinator", launched):
            restart_coordinator_of(assembly, cold=True)
        self.restarted_at = site.now
        self.network.loop.call_later(LATE_USERS_S, send_users) if fault.has_late_users else send_users()
        for actor in site.actors.values():
            actor.started()
        self.network.wake()


def _forwarded_to(parts):
    """Return the clients that are logged in at a connection point, but have their socket at another."""
    relayed = (one for one in parts.table.connections.values() if one.forwarded_by is not None)
    return {actor_of(one.session.client_id) for one in relayed if one.session is not None and not one.is_outdated}


def _awaits_socket(session):
    return session.residence.awaits_socket or (session.arrival is not None and session.greeting is not None)
