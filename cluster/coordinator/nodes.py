"""Tracks which machines (Ray nodes) can run slices, and which of them have gone silent.

Ray lists the nodes, but needs 15 seconds or more to declare one dead. The shell therefore probes each node several
times a second, and reports the results in a Nodes event. Any message from a slice also counts for the slice's machine.

    answering   heard from recently; only such a machine gets new processes
    quiet       not heard from recently, or its node refuses connections; its slices are still members
    silent      not heard from for `timing.machine_lost_ms`; all its slices are dead

A silent machine is *cut off* if its standby coordinator still writes to the store. Any machine can also be *excluded*,
because it cannot reach something that its slices need (`evictions.py`).

Time during which the coordinator itself is stalled or cut off does not count as silence. With a store, the shell pauses
the coordinator's clock while the store does not answer. Without one, a coordinator that hears none of two or more other
machines assumes that it is the one that is cut off.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from cluster.config import Config
from cluster.coordinator.lease import RENEW_MS
from cluster.coordinator.records import SliceRecord
from cluster.coordinator.stored_state import StoredState
from cluster.health.paths import OBJECTS, SERVICES, STORE
from cluster.messages import Node, Witnesses
from cluster.wire.lane import SILENT_MS

QUIET_SHARE, ISOLATED_SHARE = 0.4, 0.7
"""The shares of `timing.machine_lost_ms` after which a machine is quiet, and the coordinator counts as cut off."""
UNFENCED_SHARE = 0.6
"""The share for which a replaced connection point's fence can stay open: a half, and a margin for late ticks."""
LANE_MARGIN_MS = 1_500
"""How much later than SILENT_MS a connection point may act on the loss of a lane, because timers and ticks are late."""
SUSPECT_MS = 30_000
"""How long other machines are preferred after a process on a machine has hung or failed to start."""


@dataclass(slots=True)
class Machine:
    """The coordinator's record of one Ray node."""

    node: Node
    """The shell's latest report."""
    heard_ms: int
    """When the node or one of its slices last answered; initially, when the node was first listed."""
    has_answered: bool = False
    """Whether the node has accepted a probe since it was listed or last refused one."""
    is_listed: bool = True
    """False once Ray has declared the node dead."""
    is_silent: bool = False
    excused_ms: int = 0
    """Silence before this time does not count against the machine's slices."""
    suspect_until_ms: int = 0
    spares: int = 0
    """The spare processes on the machine that no start has been assigned to."""
    free: int = 0
    """The number of further slices that fit on the machine, including `spares`."""
    wrote_ms: int | None = None
    """A time after which a standby coordinator on the machine has written to the store."""
    works_since_ms: int | None = None
    """While the machine is on probation, since when the checks of its paths have passed."""
    hold_ms: int = 0
    """How long they must pass; 0 if the machine has not been lost recently."""
    troubled_ms: int = 0  # when it was last lost or excluded

    @property
    def id(self) -> str:
        return self.node.id

    @property
    def address(self) -> str:
        return self.node.address


class Machines:
    """The machines of the Ray cluster. Empty if Kittiwake has started a private Ray instance."""

    def __init__(self, config: Config, stored: StoredState, now_ms: int) -> None:
        self._stored = stored
        self._has_store = config.store.url is not None
        self.lost_ms = max(config.timing.machine_lost_ms, 0 if self._has_store else config.timing.role_lost_ms)
        self.known: dict[str, Machine] = {}
        """The machines by Ray node id. Several nodes can have the same address."""
        self._former: set[str] = set()  # silent nodes whose address another node now has
        self._occupied: set[str] = set()
        self._now_ms = now_ms
        self._renewed_ms: int | None = None
        self._isolated_until_ms = 0  # until when silence is excused, because the coordinator seemed to be cut off
        self._unfenced_until_ms = now_ms  # until when a replaced connection point may acknowledge publications
        self._lane_lag_ms = config.timing.role_heartbeat_ms + SILENT_MS + LANE_MARGIN_MS - config.slice_lost_ms
        """How long after the coordinator a connection point may notice that its heartbeats no longer arrive."""
        self.are_reported = False
        """Whether the shell reports nodes. If not, Ray places the processes."""

    def report(self, nodes: Sequence[Node], occupied: set[str]) -> None:
        """Record the live Ray nodes and their probe results.

        Args:
            occupied: The ids of the nodes that have slices. Such a node stays known after Ray has declared it dead.
        """
        self.are_reported, self._occupied = True, occupied
        listed = {node.id for node in nodes}
        for machine in list(self.known.values()):
            machine.is_listed = machine.id in listed
            if not machine.is_listed and machine.id not in occupied:
                del self.known[machine.id]
        self._former &= {node.id for node in nodes if not node.answered}
        for node in nodes:
            if node.id in self._former:
                continue
            machine = self.known.setdefault(node.id, Machine(node, self._now_ms))
            machine.node, machine.spares, machine.free = node, node.spares, node.free + node.spares
            if node.answered is not None:
                machine.has_answered = node.answered
            if node.answered:
                self.heard(node.id)
        # After a reboot a machine is a new node, and Ray may go on listing the former one.
        answering = {machine.address for machine in self.known.values() if self.answers(machine)}
        for machine in list(self.known.values()):
            if machine.is_silent and machine.address in answering and machine.id not in occupied:
                self._former.add(machine.id)
                del self.known[machine.id]

    def heard(self, node: str) -> None:
        """Record a sign of life from a machine."""
        machine = self.known.get(node)
        if machine is None:
            return
        gap_ms = self._now_ms - machine.heard_ms
        if gap_ms > QUIET_SHARE * self.lost_ms:
            # After a network outage, TCP's backoff can delay a slice's heartbeats by the length of the outage.
            machine.excused_ms = self._now_ms + min(gap_ms, self.lost_ms)
        if machine.is_silent:
            machine.suspect_until_ms = 0  # the outage explains the earlier failures
        machine.heard_ms, machine.is_silent = self._now_ms, False

    def renewed(self, writing: Iterable[str]) -> None:
        """Record a renewal of the lease, and the nodes whose standbys have written to the store since the last one."""
        for node in self.known.keys() & writing:
            self.known[node].wrote_ms = self._renewed_ms
        self._renewed_ms = self._now_ms

    def _has_standby(self, machine: Machine) -> bool:
        return machine.wrote_ms is not None and self._now_ms - machine.wrote_ms <= RENEW_MS + self.lost_ms

    def is_cut_off(self, machine: Machine) -> bool:
        """Return whether a silent machine is alive: it has used the store well after it was last heard from."""
        wrote_later_ms = (machine.wrote_ms or 0) - machine.heard_ms
        return machine.is_silent and self._has_standby(machine) and wrote_later_ms > QUIET_SHARE * self.lost_ms

    def presume_silent(self, node: str) -> None:
        """Shorten the wait for a machine that has not answered yet, and whose coordinator has let its lease expire."""
        machine = self.known.get(node)
        if machine is not None and not machine.has_answered:
            machine.heard_ms = self._now_ms - int((1 - QUIET_SHARE) * self.lost_ms)

    def suspect(self, node: str) -> None:
        """Prefer other machines for a while, because a process on this machine has hung or failed to start."""
        if node in self.known:
            self.known[node].suspect_until_ms = self._now_ms + SUSPECT_MS

    def tick(self, now_ms: int, stalled_ms: int) -> None:
        """Advance the clock, and mark the machines that have been silent for too long.

        Args:
            stalled_ms: How long the coordinator itself has not been running, or 0.
        """
        self._now_ms = now_ms
        for machine in self.known.values():
            machine.heard_ms = min(machine.heard_ms + stalled_ms, now_ms)
        if self._is_isolated():
            self._isolated_until_ms = now_ms + self.lost_ms
        for machine in self.known.values():
            if now_ms - machine.heard_ms > self.lost_ms and now_ms > self._isolated_until_ms:
                machine.is_silent = True

    def is_quiet(self, machine: Machine) -> bool:
        return self._now_ms - machine.heard_ms > QUIET_SHARE * self.lost_ms

    def _is_isolated(self) -> bool:
        """Return whether the coordinator of a cluster without a store seems to be cut off from the other machines."""
        if self._has_store:
            return False
        others = [one.heard_ms for one in self.known.values() if not one.node.is_local and not one.is_silent]
        return len(others) > 1 and self._now_ms - max(others) > ISOLATED_SHARE * self.lost_ms

    def silence_ms(self, record: SliceRecord) -> int | None:
        """Return how long a slice has been silent while its machine answered, or None if the machine is unknown."""
        machine = self.known.get(record.node)
        if machine is None or not machine.is_listed:
            return None
        return machine.heard_ms - max(record.heard_ms, machine.excused_ms)

    def is_silent(self, node: str) -> bool:
        return node in self.known and self.known[node].is_silent

    def is_down(self, node: str) -> bool:
        """Return whether no slice can work on this machine: it is silent or excluded, or its Ray node has ended."""
        machine = self.known.get(node)
        if machine is None:
            return bool(node and self.known)
        return not self.answers(machine) or bool(self.unreachable(node))

    def answers(self, machine: Machine) -> bool:
        return machine.is_listed and machine.has_answered and not machine.is_silent

    def unreachable(self, node: str) -> list[str]:
        """Return the targets because of which a machine is excluded now.

        A machine that is out of service itself is no reason, and the last machine is never excluded.
        """
        excluded = self._stored.excluded
        if node not in excluded:
            return []
        serving = {one.id: one.node.cpus for one in self.known.values() if self._serves(one)}
        return [one for one in excluded[node] if one in serving or (one in SERVICES and any(serving.values()))]

    def _serves(self, machine: Machine) -> bool:
        is_alive = machine.is_listed and (not machine.is_silent or self.is_cut_off(machine))
        is_drained = self.is_draining(machine) and machine.id not in self._occupied and not machine.node.is_local
        return is_alive and not is_drained and machine.id not in self._stored.excluded

    def in_reserve(self) -> list[Machine]:
        """Return the excluded machines on which slices could serve if need be.

        Such a machine is on probation, lacks only the object storage, or answers the coordinator that it had missed.
        """
        harmless = [[OBJECTS], *([one.id] for one in self.known.values() if one.node.is_local)]
        found = [(one, self.unreachable(one.id)) for one in self.workers() if self.answers(one)]
        return [one for one, targets in found if targets and (one.works_since_ms is not None or targets in harmless)]

    def for_standbys(self) -> list[Machine]:
        """Return the machines on which a standby should run. An excluded one will do if it is the only other."""
        local = self.local
        others = [one for one in self.workers() if one is not local and not one.node.is_head and self.answers(one)]
        others = [one for one in others if not self.is_draining(one)]
        in_service = [one for one in others if not self.unreachable(one.id)]
        if in_service or (local is not None and self.is_down(local.id)):  # two excluded ones would hand over in turns
            return in_service
        return [one for one in others if one.works_since_ms is not None or STORE not in self.unreachable(one.id)]

    @property
    def local(self) -> Machine | None:
        """The coordinator's machine."""
        return next((machine for machine in self.known.values() if machine.node.is_local), None)

    def address_of(self, node: str) -> str:
        return self.known[node].address if node in self.known else node

    def is_draining(self, machine: Machine) -> bool:
        return machine.id in self._stored.draining

    def named(self, name: str) -> list[Machine]:
        """Return the machines with this IP address or Ray node id."""
        return [machine for machine in self.known.values() if name in (machine.id, machine.address)]

    def workers(self) -> list[Machine]:
        """Return the machines that Ray lists and that have CPUs, ordered by address."""
        found = [machine for machine in self.known.values() if machine.is_listed and machine.node.cpus > 0]
        return sorted(found, key=lambda machine: (machine.address, machine.id))

    def await_fences(self) -> None:
        """Have no subscription confirmed until the connection points that have lost their slots must know it."""
        self._unfenced_until_ms = max(self._unfenced_until_ms, self._now_ms + int(UNFENCED_SHARE * self.lost_ms))

    def await_lane_loss(self, node: str) -> None:
        """Have no subscription confirmed until a silent connection point on this machine must have lost its lane.

        Until then, its probes of the other machines keep its fence open. Those of a silent machine fail anyway.
        """
        if node in self.known and not self.is_silent(node):
            self._unfenced_until_ms = max(self._unfenced_until_ms, self._now_ms + self._lane_lag_ms)

    def witnesses(self) -> Witnesses | None:
        """Return the message that enables the connection points' fence, or None without a store or known machines.

        A silent or excluded machine is left out. Otherwise its loss would make every later outage of the store stop all
        traffic. It stays while it has a coordinator or a standby, which could replace the connection point.
        """
        addresses = [
            (one.address, one.node.port)
            for one in self.workers()
            if one.node.is_local or self._has_standby(one) or not (one.is_silent or self.unreachable(one.id))
        ]
        unfenced_ms = max(self._unfenced_until_ms - self._now_ms, 0)
        return Witnesses(addresses, unfenced_ms) if self._has_store and addresses else None

    def eligible(self) -> list[Machine]:
        """Return the machines that should have slices and spares, including those that are only briefly quiet."""
        return [one for one in self.workers() if not self.is_down(one.id) and not self.is_draining(one)]

    def usable(self) -> list[Machine]:
        """Return the machines on which a process may start now."""
        return [machine for machine in self.eligible() if not self.is_quiet(machine)]
