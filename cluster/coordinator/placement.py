"""Chooses the machine for each new slice, and the number of spare processes for each machine.

With `ray.placement: spread`, the copies of a matcher partition, then the slices of a layer, then all slices are spread
as evenly as possible. Connection points are placed first, and a worker counts as its connection point. The Ray
scheduler cannot do this: it knows nothing of layers, and keeps using a silent node until it has declared the node dead.
"""

import math
from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import NamedTuple

from cluster.config import Config
from cluster.coordinator.nodes import Machine
from cluster.coordinator.records import State
from cluster.coordinator.shared import SharedState
from cluster.messages import CONNECTION_POINT, DATA_LAYERS, MATCHER, Peer

Layout = dict[Peer, str]
"""The Ray node id of each slice."""


class Crowding(NamedTuple):
    """The number of slices on one machine that a further slice should avoid, most important first."""

    copies: int
    """Matchers that hold another copy of the same partition."""
    layer: int  # slices of the same layer
    slices: int  # slices of any layer


def in_flow_order(peers: Iterable[Peer]) -> list[Peer]:
    return sorted(peers, key=lambda peer: (DATA_LAYERS.index(peer.layer), peer.slot))


def _crowding(peer: Peer, node: str, layout: Layout, partitions: Mapping[Peer, int]) -> Crowding:
    neighbours = [other for other, there in layout.items() if there == node and other != peer]
    copies = sum(partitions.get(other) == partitions[peer] for other in neighbours) if peer in partitions else 0
    return Crowding(copies, sum(other.layer == peer.layer for other in neighbours), len(neighbours))


class Placement:
    """Decides where processes run, from the known machines and the slices that are already on them."""

    def __init__(self, shared: SharedState, config: Config) -> None:
        self._shared = shared
        self._machines = shared.machines
        self._spreads = config.ray.placement == "spread"
        self._spares = config.ray.spares
        self._has_store = config.store.url is not None
        self._first_partitions = config.layers.matchers

    def place(self, peers: Sequence[Peer], former: Mapping[Peer, str]) -> Layout:
        """Return a machine for each of these slices, or nothing if no machine is usable.

        Args:
            former: The machine of each slot's previous process. A connection point stays there if it can, because
                clients without a load balancer know only that address.
        """
        usable, reserve = self._machines.usable(), self.last_resort()
        if not usable and not reserve:
            return {}
        layout = {peer: node for peer, node in self._layout().items() if peer not in peers}
        partitions = self._partitions()
        nodes = {peer: one.node for peer, one in self._shared.records.items() if one.node and peer not in peers}
        for peer in in_flow_order(peers):
            if neighbours := nodes.keys() & self._shared.in_process_of(peer):
                nodes[peer] = nodes[min(neighbours)]  # it shares a process that is already placed
                continue
            former_node = former.get(peer) if peer.layer == CONNECTION_POINT else None
            fits = any(one.free > 0 or one.id == former_node for one in usable)
            choices = usable if fits else ([one for one in reserve if one.free > 0] or usable or reserve)
            machine = min(
                choices, key=lambda one: self._rank(one, _crowding(peer, one.id, layout, partitions), former_node)
            )
            nodes[peer] = layout[peer] = machine.id
            machine.spares = max(machine.spares - 1, 0)
            machine.free -= 1
            self._shared.stored.excluded.pop(machine.id, None)  # or its new slices would be evicted
        return {peer: nodes[peer] for peer in peers}

    def last_resort(self) -> list[Machine]:
        """Return the drained or excluded machines that may take a slice that fits nowhere else during an outage."""
        shared = self._shared
        if shared.state is State.SERVING and shared.recovery is None:
            return []
        machines = self._machines
        alive = [one for one in machines.workers() if not one.is_silent and not machines.unreachable(one.id)]
        if not all(map(machines.is_draining, alive)) and not machines.usable():
            return []  # the machines in service have only missed a probe
        drained = [one for one in machines.workers() if machines.is_draining(one) and not machines.is_down(one.id)]
        return drained + machines.in_reserve()

    def _rank(self, machine: Machine, crowding: Crowding, former_node: str | None) -> tuple[int, ...]:
        """Return the sort key by which the best machine for a slice comes first."""
        shared = self._shared
        has_no_spare = machine.spares == 0
        return (
            machine.suspect_until_ms > shared.now_ms,
            machine.free <= 0 and machine.id != former_node,  # the dead process has just released its CPUs
            machine.id != former_node,
            has_no_spare and shared.recovery is not None,  # clients are waiting, so speed matters more than balance
            *(crowding if self._spreads else (-crowding.slices,)),
            has_no_spare,
        )

    def _layout(self) -> Layout:
        """Return the machines of the slices that are meant to stay in the cluster."""
        shared = self._shared
        wanted, guests = shared.stored.wanted, shared.hosted_by_connection_points()
        return {
            peer: record.node
            for peer, record in shared.records.items()
            if record.node and peer not in guests and (not wanted or peer.slot in wanted[peer.layer])
        }

    def _partitions(self) -> dict[Peer, int]:
        """Return the partition that each matcher holds. A new matcher gets a partition that its copy lacks."""
        shared, view = self._shared, self._shared.view
        if view is None:
            return {peer: peer.slot % self._first_partitions for peer in shared.records if peer.layer == MATCHER}
        partitions = {}
        for copy in shared.stored.target.grid:
            held = {slot: view.partition_of(slot) for slot in copy}
            lacking = (partition for partition in range(len(copy)) if partition not in held.values())
            for slot, partition in held.items():
                partitions[Peer(MATCHER, slot)] = next(lacking) if partition is None else partition
        return partitions

    def spares_wanted(self) -> dict[str, int]:
        """Return the number of spare processes that each machine should keep, by node id.

        `ray.spares` are distributed evenly. With a store, each machine also keeps as many as it would need to take
        over its share of any one other machine's slices, and at least one.
        """
        nodes = [machine.id for machine in self._machines.eligible()]
        wanted = {node: len(range(index, self._spares, len(nodes))) for index, node in enumerate(nodes)}
        if not self._has_store or len(nodes) < 2:
            return wanted
        counts = Counter(self._layout().values())
        for node in nodes:
            most = max(counts[other] for other in nodes if other != node)
            wanted[node] = max(wanted[node], math.ceil(most / (len(nodes) - 1)), 1)
        return wanted

    def spares_expected(self, workers: int) -> dict[str, int]:
        """Return how many of this number of further workers `place` would put on each machine, if they fit there."""
        if not workers or not self._machines.are_reported:
            return {"": workers}
        layout, usable = self._layout(), self._machines.usable()
        counts: Counter[str] = Counter()
        for number in range(workers):
            if choices := [one for one in usable if one.free > counts[one.id]]:
                peer = Peer(CONNECTION_POINT, -1 - number)  # a slot that no real slice has
                machine = min(choices, key=lambda one: self._rank(one, _crowding(peer, one.id, layout, {}), None))
                layout[peer] = machine.id
                counts[machine.id] += 1
        return counts

    def spares_on(self, machines: int, slices: int) -> int:
        """Return the total of `spares_wanted` if this many slices are spread evenly over this many machines."""
        if not self._has_store or machines < 2:
            return self._spares
        return max(self._spares, machines * math.ceil(math.ceil(slices / machines) / (machines - 1)))

    def misplaced(self, pinned: Container[Peer] = ()) -> Peer | None:
        """Return a slice whose replacement would spread the cluster more evenly, or None if there is none.

        Each such move lowers the cluster's total crowding, so the moves come to an end. `pinned` slices stay.
        """
        layout, now_ms = self._layout(), self._shared.now_ms
        targets = [one.id for one in self._machines.usable() if one.free > 0 and one.suspect_until_ms <= now_ms]
        if not self._spreads or not targets:
            return None
        partitions = self._partitions()
        gains: dict[Peer, tuple[int, ...]] = {}
        # Among equal gains a connection point is moved last, because its clients have to reconnect.
        for peer in reversed(in_flow_order(layout)):
            here = _crowding(peer, layout[peer], layout, partitions)
            best = min(_crowding(peer, node, layout, partitions) for node in targets)
            if best < here and peer not in pinned:
                gains[peer] = (best.copies < here.copies, best.layer < here.layer, peer.layer != CONNECTION_POINT)
        return max(gains, key=gains.__getitem__, default=None)
