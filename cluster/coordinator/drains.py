"""Drains machines: moves everything off a machine while traffic flows, so that the machine can be switched off.

1. The machine's node id is stored in `StoredState.draining`. Placement then avoids the machine, and its spares and a
   standby coordinator on it are replaced elsewhere.
2. One scaling operation replaces all slices of the machine. Its connection points stop being ready once their
   replacements serve, and move their clients in batches.
3. If the coordinator runs on the machine, it hands over to the standby.

Each tick derives the next step from the stored state, so a drain continues under a new coordinator. An operation that
is aborted halfway leaves both the old and the new slices in the view. The layer sizes from before the operation are
therefore stored too, and restored by the next attempt, even if the machine has died in the meantime.

A drain belongs to a Ray node and ends with it. Addresses are not stored, because a later machine may get the same one.
"""

from collections.abc import Mapping
from typing import Any

from cluster.config import Config
from cluster.coordinator.nodes import Machine
from cluster.coordinator.operations import Operations
from cluster.coordinator.records import State
from cluster.coordinator.scaling import ScaleRequests
from cluster.coordinator.shared import SharedState
from cluster.coordinator.subscribers import subscriber_obstacle
from cluster.coordinator.target import TargetError, layer_counts, sizes_in, slices_in
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.messages import Peer

RETRY_MS, RETRY_MS_MAX = 1_000, 30_000
"""The shortest and longest time between the starts of two attempts to move a machine's slices."""


class Drains:
    """Starts, advances and undoes the drains of machines. A request that cannot be executed raises TargetError."""

    def __init__(self, shared: SharedState, config: Config, operations: Operations, scaling: ScaleRequests) -> None:
        self._shared = shared
        self._machines = shared.machines
        self._has_store = config.store.url is not None
        self._operations = operations
        self._scaling = scaling
        self._pause_ms, self._next_attempt_ms = RETRY_MS, 0
        self._obstacle = ""
        """Why the last attempt to move slices could not start."""
        self.actors: Mapping[str, int] | None = None
        """The number of this cluster's live Ray actors by node id, or None if unknown. Set by the shell."""

    # Requests

    def answer(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Handle an admin request, and return the progress on each Ray node concerned. See `Admin.drain`."""
        match arguments:
            case {"action": "start" | "release" as action, "node": str(name)}:  # "release" comes from the autoscaler
                nodes = self._start(self._named(name), is_release=action == "release")
            case {"action": "undo", "node": str(name)}:
                nodes = self._undo(name)
            case {"action": "progress", "nodes": list(nodes)} if all(isinstance(node, str) for node in nodes):
                pass
            case _:
                raise TargetError(f"drain: {arguments!r}; expected an action (start or undo) and a node")
        return {"machines": [self.progress(node) for node in nodes]}

    def _named(self, name: str) -> list[Machine]:
        machines = self._machines
        if not machines.are_reported:
            raise TargetError("this cluster runs on one machine, which cannot be drained; see ray.address")
        if not (found := machines.named(name)):
            known = ", ".join(sorted(map(self.name_of, machines.known.values()))) or "not known yet"
            raise TargetError(f"no machine has the address or Ray node id {name!r}; the machines are {known}")
        return found

    def _start(self, chosen: list[Machine], *, is_release: bool) -> list[str]:
        stored = self._shared.stored
        nodes = [machine.id for machine in chosen]
        if new := [machine for machine in chosen if machine.id not in stored.draining]:
            self._check_drainable(new)
            stored.draining = [*stored.draining, *(machine.id for machine in new)]
            stored.released = [*stored.released, *(machine.id for machine in new if is_release)]
            self._pause_ms, self._next_attempt_ms = RETRY_MS, 0
        if not is_release:  # an operator's request takes the drain over from the autoscaler
            stored.released = [node for node in stored.released if node not in nodes]
        self._shared.persist()
        self._move_slices()
        return nodes

    def _check_drainable(self, chosen: list[Machine]) -> None:
        shared = self._shared
        name = self.name_of(chosen[0]) if len(chosen) == 1 else chosen[0].address
        if shared.state is not State.SERVING:
            raise TargetError(f"no machine can be drained while the cluster is {shared.state.value}; try again later")
        nodes = {machine.id for machine in chosen}
        others = [machine for machine in self._machines.eligible() if machine.id not in nodes]
        if not others:
            raise TargetError(f"{name} is the last machine in service; add a machine first, or use `kittiwake stop`")
        if any(machine.node.is_local for machine in chosen):
            runs = f"the coordinator runs on {name}"
            if not self._has_store:
                raise TargetError(f"{runs}, and can move to another machine only with store.url")
            if all(machine.node.is_head for machine in others):
                raise TargetError(f"{runs}, and does not move to Ray's head; add a machine first")
        try:
            self._scaling.plan_evacuation(self._to_replace(nodes), sizes_in(shared.stored.target))
        except TargetError as error:
            raise TargetError(f"{name} cannot be drained: {error}") from None
        if lack := self._why_no_capacity(self._to_replace({*nodes, *shared.stored.draining}), others):
            raise TargetError(f"{name} cannot be drained: {lack}; add a machine or scale in first")

    def is_pinned(self, node: str) -> bool:
        """Return whether a Ray node runs a slice that must not leave."""
        return not self._scaling.pinned().keys().isdisjoint(self._to_replace({node}))

    def why_kept(self, node: str) -> str:
        """Describe the subscribers that keep the autoscaler from releasing a Ray node, or return ""."""
        return subscriber_obstacle(self._shared, self._to_replace({node})) if self._shared.spares_subscribers else ""

    def _why_no_capacity(self, peers: list[Peer], others: list[Machine]) -> str:
        """Return why these slices do not fit on the other machines, or an empty string if they do."""
        sizes = self._shared.stored.drain_sizes
        # Slices beyond the stored sizes are replacements that an aborted attempt has left, and need no new capacity.
        already_replaced = len(self._target_slices()) - slices_in(sizes) if sizes else 0
        count = len(peers) - already_replaced
        # The slices of a worker share one process, so they count once.
        count -= sum(len(worker) - 1 for worker in self._shared.kept_workers() if worker[0] in peers)
        free = sum(max(machine.free, 0) for machine in others)
        return f"{count} slices must move, and the other machines have capacity for {free}" if count > free else ""

    def _undo(self, name: str) -> list[str]:
        nodes = [machine.id for machine in self._named(name) if machine.id in self._shared.stored.draining]
        if not nodes:
            raise TargetError(f"{name} is in service; there is no drain to undo")
        self._end_drains(nodes)
        return nodes

    def _end_drains(self, nodes: list[str]) -> None:
        stored = self._shared.stored
        stored.draining = [node for node in stored.draining if node not in nodes]
        stored.released = [node for node in stored.released if node not in nodes]
        self._shared.persist()

    def resized(self, arguments: Mapping[str, Any]) -> None:
        """Record the layer sizes of an accepted `scale` request, so that a drain does not restore earlier sizes."""
        stored = self._shared.stored
        if stored.drain_sizes:
            requested = layer_counts(arguments)
            stored.drain_sizes = {name: requested.get(name, size) for name, size in stored.drain_sizes.items()}
            self._shared.persist()

    def aborted(self) -> None:
        """Undo the drains whose slices were being moved, because the operator has aborted that operation."""
        stored = self._shared.stored
        if stored.drain_sizes:
            stored.drain_sizes = {}
            self._end_drains([node for node in stored.draining if self._slices_on(node)])

    def release_aborted(self) -> None:
        """Cancel the autoscaler's drains, which would disconnect subscribers. An operator's drain continues."""
        if self._is_release():
            self.aborted()

    def _is_release(self) -> bool:
        """Return whether all unfinished drains were requested by the autoscaler, and none by an operator."""
        stored = self._shared.stored
        return {node in stored.released for node in stored.draining if self._slices_on(node)} == {True}

    # Steps

    def tick(self) -> None:
        stored, known = self._shared.stored, self._machines.known
        if known and (gone := [node for node in stored.draining if node not in known]):
            self._end_drains(gone)
        if stored.draining or stored.drain_sizes:
            self._move_slices()

    def deadline_ms(self) -> Deadline:
        return soon_if(self._shared.stored.draining or self._shared.stored.drain_sizes)

    def _move_slices(self) -> None:
        shared, stored = self._shared, self._shared.stored
        if not self._is_cluster_settled():
            return
        peers, sizes = self._to_replace(set(stored.draining)), sizes_in(stored.target)
        are_sizes_restored = not stored.drain_sizes or slices_in(stored.drain_sizes) == len(self._target_slices())
        if not peers and are_sizes_restored:
            if stored.drain_sizes:
                stored.drain_sizes = {}
                shared.persist()
            self._pause_ms, self._obstacle = RETRY_MS, ""
            return
        self._obstacle = self._why_no_capacity(peers, self._machines.usable())
        if self._obstacle or shared.now_ms < self._next_attempt_ms:
            return
        self._next_attempt_ms, self._pause_ms = shared.now_ms + self._pause_ms, min(2 * self._pause_ms, RETRY_MS_MAX)
        stored.drain_sizes = stored.drain_sizes or sizes  # persisted together with the operation
        try:
            cause = "the autoscaler releases a machine" if self._is_release() else None
            self._scaling.evacuate(peers, stored.drain_sizes, cause)
        except TargetError as error:
            self._obstacle = str(error)

    def _is_cluster_settled(self) -> bool:
        shared = self._shared
        return shared.state is State.SERVING and not self._operations.changes_slices and shared.stored.repair is None

    def _target_slices(self) -> list[Peer]:
        return [Peer(layer, slot) for layer, slots in self._shared.stored.wanted.items() for slot in slots]

    def _to_replace(self, nodes: set[str]) -> list[Peer]:
        records = self._shared.records
        return [peer for peer in self._target_slices() if peer in records and records[peer].node in nodes]

    def _slices_on(self, node: str) -> list[Peer]:
        return sorted(peer for peer, record in self._shared.records.items() if record.node == node)

    @property
    def are_active(self) -> bool:
        """Whether any machine is being drained or has been drained."""
        return bool(self._shared.stored.draining)

    @property
    def must_hand_over(self) -> bool:
        """Whether the coordinator is all that is left to move off its machine."""
        known, stored = self._machines.known, self._shared.stored
        here = [node for node in stored.draining if node in known and known[node].node.is_local]
        return bool(here) and not self._slices_on(here[0]) and self._is_cluster_settled() and not stored.leaving

    # Progress

    def name_of(self, machine: Machine) -> str:
        """Return the machine's address, or its Ray node id if another node has the same address."""
        return machine.address if len(self._machines.named(machine.address)) == 1 else machine.id

    def progress(self, node: str) -> dict[str, Any]:
        """Return the cluster's processes that still run on a draining Ray node, and what the drain is waiting for."""
        shared, machine = self._shared, self._machines.known.get(node)
        slices = self._slices_on(node)
        waiting = ""
        if machine is None and self._machines.known:
            state = "gone"
        elif node not in shared.stored.draining:
            state = "in service"
        else:
            waiting = "Ray's list of machines" if machine is None else self._waiting_for(machine, slices)
            state = "draining" if waiting else "drained"
        return {
            "node": node,
            "name": node if machine is None else self.name_of(machine),
            "state": state,
            "waiting_for": waiting,
            "slices": [str(peer) for peer in slices],
            "clients": sum(shared.records[peer].counters.get("connections", 0) for peer in slices),
            "by_autoscaler": node in shared.stored.released,
        }

    def _waiting_for(self, machine: Machine, slices: list[Peer]) -> str:
        shared, operation = self._shared, self._operations.present
        if slices:
            if shared.state is not State.SERVING or shared.recovery is not None:
                return "the cluster to recover"
            if operation is not None and operation.state == "running":
                return f"operation {operation.number}"
            if self._obstacle or shared.stored.repair is not None:
                return f"another attempt ({self._obstacle or 'lost matchers are restored first'})"
            if operation is not None and operation.state == "aborted" and shared.stored.drain_sizes:
                return f"another attempt (operation {operation.number} was aborted: {operation.reason})"
            return "the slices to stop"
        if machine.node.is_local:
            return "a standby coordinator on another machine to take over"
        if machine.is_silent:
            return ""  # Ray may list the processes of a lost machine for a day
        if self.actors is None:
            return "Ray's list of processes"
        return "the spare and standby processes to stop" if self.actors.get(machine.id) else ""

    def all_progress(self) -> list[dict[str, Any]]:
        return [self.progress(node) for node in self._shared.stored.draining]
