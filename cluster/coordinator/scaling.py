"""The scaling requests: `scale` starts an operation, `plan` previews one, and `abort` cancels it.

A request becomes a *target*, the slots that each layer should have, towards which `steps.py` then works. A *worker* is
a process with one slice of each layer. A pending *repair* is the (partitions, copies) of matchers to restore after a
failover.
"""

import contextlib
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Any

from cluster.config import STRATEGIES, Config
from cluster.config.ports import ports_of_slot_zero
from cluster.coordinator.budgets import QUEUES, QUOTAS, RETAINED, Budgets
from cluster.coordinator.operations import MERGE, Operations
from cluster.coordinator.records import State
from cluster.coordinator.shared import SharedState
from cluster.coordinator.steps import Steps
from cluster.coordinator.stored_state import ABORTED_BY_OPERATOR, BY_LOAD, BY_REQUEST
from cluster.coordinator.subscribers import FIXED_GAUGE, subscriber_obstacle, would_miss
from cluster.coordinator.target import (
    COPIES,
    PLURALS,
    WORKERS,
    Target,
    TargetError,
    by_position,
    check_count,
    slots_of,
    wanted_target,
    without,
    worker_target,
)
from cluster.coordinator.waves import Waves
from cluster.messages import CONNECTION_POINT, DATA_LAYERS, MATCHER, Log, Peer
from cluster.view import KEY_GROUPS, View
from cluster.view.assignment import arrange, group_moves, moved_groups


def sizes_of(config: Config) -> dict[str, int]:
    """Return the configured size of each layer, keyed like the arguments of `scale`."""
    return {name: getattr(config.layers, name) for name in (*PLURALS, COPIES)}


def _names_matchers(request: dict[str, Any]) -> bool:
    return "matchers" in request or COPIES in request or WORKERS in request


def _serving_only(target: Target, view: View) -> Target:
    """Return the scaling target without the matchers that are still loading subscriptions."""
    grid = view.serving_matchers
    return Target(target.slots | {MATCHER: sorted(slot for slots in grid for slot in slots)}, grid)


class ScaleRequests:
    """Validates and executes scaling requests. A request that cannot be executed raises TargetError."""

    def __init__(self, shared: SharedState, operations: Operations, waves: Waves, steps: Steps, config: Config) -> None:
        self._config = config
        self._shared = shared
        self._operations = operations
        self._waves = waves
        self._steps = steps
        self.budgets = Budgets(shared, config)

    def scale(self, arguments: dict[str, Any], cause: str | None = None) -> dict[str, Any]:
        """Start a scaling operation, and return its number and the slots that each layer will have.

        Only an automatic operation has a `cause`.
        """
        # The sizes that an operator has chosen are no longer changed according to the load.
        is_chosen = WORKERS in arguments or (self._shared.stored.workers_by and arguments.keys() & {*PLURALS, COPIES})
        workers_by = BY_REQUEST if is_chosen and self._config.processes.placement != "shared" else ""
        wanted, strategy = self._target(arguments, spares=cause is not None and self._shared.spares_subscribers)
        names_matchers = _names_matchers(arguments)
        return self._begin(wanted, strategy, None, cause, names_matchers=names_matchers, workers_by=workers_by)

    def floor(self, *, spares: bool) -> tuple[int, str]:
        """Return the fewest connection points that an automatic scale-in may leave, and the reason."""
        slots, fewest, obstacle = self._removal_order(spares=spares)
        return max(self.budgets.floor(slots), (fewest, obstacle if fewest > 1 else ""))

    def _removal_order(self, *, spares: bool) -> tuple[list[int], int, str]:
        """Return the connection points' slots with the first to leave at the end, how many must stay, and why."""
        shared = self._shared
        slots = shared.stored.wanted.get(CONNECTION_POINT, [])
        if not spares or len(slots) < 2:
            return slots, 1, ""
        leaving: list[Peer] = []
        pinned, reason = self.pinned(), ""
        for peer in (Peer(CONNECTION_POINT, slot) for slot in reversed(slots)):
            obstacle = pinned.get(peer) or subscriber_obstacle(shared, [peer, *leaving])
            if not obstacle and len(leaving) < len(slots) - 1:
                leaving.insert(0, peer)
            reason = reason or obstacle
            if reason and not self._shares_ports():
                break  # clients count on the ports of the lower slots
        last = [peer.slot for peer in leaving]
        return [*(slot for slot in slots if slot not in last), *last], len(slots) - len(last), reason

    def keep(self, peer: Peer, number: int) -> bool:
        """Handle ClientsStay, and return whether that has aborted the operation."""
        shared, record, wanted = self._shared, self._shared.records[peer], self._shared.stored.target
        if record.move_request != number or peer in wanted.peers:
            return False
        if not self._operations.spares_subscribers:  # an operator has taken over, so the request is repeated
            record.move_request = 0
            self._steps.advance()
            return False
        record.counters = record.counters | {FIXED_GAUGE: 1}
        shared.out.append(Log(f"operation {shared.stored.operation} is aborted: {would_miss(peer)}"))
        self._abort(would_miss(peer))
        self._restore_size(peer, wanted)
        return True

    def _restore_size(self, kept: Peer, aborted: Target) -> None:
        """Complete the worker of a connection point that stays, and remove as many as were added to replace it."""
        operation = self._operations.present
        assert operation is not None, "an abort without an operation"
        wanted, present = len(aborted.slots[CONNECTION_POINT]), len(self._shared.stored.wanted[CONNECTION_POINT])
        original = max(wanted, len(operation.former.get(CONNECTION_POINT, ())))
        has_workers = aborted.peers == set().union(*aborted.workers)
        if has_workers:  # the worker's other slices have left already, so even the present size needs an operation
            name, placement, cause = WORKERS, MERGE, f"{kept} stays a worker"
            counts = range(min(wanted + 1, original), present + 1)
        else:
            name, placement, cause = "connection_points", None, f"{kept} stays, and needs no replacement"
            counts = range(original, present)
        for count in counts:
            with contextlib.suppress(TargetError):  # subscribers or budgets may need more connection points
                target, _ = self._target({name: count}, spares=True)
                self._begin(target, None, placement, cause, names_matchers=has_workers)
                return

    def follow_load(self, workers: int, placement: str, cause: str) -> None:
        """Start an operation that changes the number of workers on the coordinator's own initiative."""
        wanted, _ = self._target({WORKERS: workers}, spares=True)
        self._begin(wanted, None, placement, cause, names_matchers=True, workers_by=BY_LOAD)

    def evacuate(self, peers: Collection[Peer], sizes: Mapping[str, int], cause: str | None) -> None:
        """Start an operation that removes these slices, and adds as many as the layers need to have these sizes."""
        wanted = self.plan_evacuation(peers, sizes)
        self._begin(wanted, None, None, cause, names_matchers=True)

    def plan_evacuation(self, peers: Collection[Peer], sizes: Mapping[str, int]) -> Target:
        """Return the target of `evacuate`, or raise TargetError if it would refuse."""
        shared = self._shared
        wanted = wanted_target(without(shared.stored.target, peers), sizes, [], {*peers, *self._taken_slots()})
        self._check_leavers(wanted.slots[CONNECTION_POINT], shrinks=False)
        return self._with_workers(wanted, peers)

    def relocate(self, peer: Peer, cause: str) -> int:
        """Start an operation that replaces a slice to move it to another machine, and return the operation's number."""
        number: int = self.scale({"replace": [list(peer)]}, cause)["operation"]
        return number

    def move(self, peers: Collection[Peer], sizes: Mapping[str, int], placement: str, cause: str) -> None:
        """Start a split or a merge, which replaces slices as `evacuate` does."""
        shared = self._shared
        wanted = wanted_target(without(shared.stored.target, peers), sizes, [], {*peers, *self._taken_slots()})
        self._begin(wanted, None, placement, cause, names_matchers=True)

    def _begin(
        self,
        wanted: Target,
        strategy: str | None,  # None for the configured one
        placement: str | None = None,
        cause: str | None = None,
        *,
        names_matchers: bool,  # the request sets the number of matchers, which then overrides a pending repair
        workers_by: str = "",  # the new `StoredState.workers_by`, or "" to keep it
    ) -> dict[str, Any]:
        shared = self._shared
        lost = [str(peer) for peer in sorted(shared.records) if shared.lost(shared.records[peer])]
        if lost:
            raise TargetError(f"lost: {', '.join(lost)}; retry scaling after the recovery")
        owners = shared.current_view.owners
        minimum = len(moved_groups(owners, arrange(owners, wanted.grid)))
        if shared.stored.repair is not None and names_matchers:
            shared.stored.repair = wanted.shape
        shared.stored.workers_by = workers_by or shared.stored.workers_by
        operation = self._operations.begin(wanted, strategy or shared.settings.strategy, minimum, placement, cause)
        self._steps.advance()
        return {"operation": operation.number, "wanted": wanted.slots}

    def scale_as_configured(self, sizes: dict[str, int]) -> None:
        """Scale to the configured sizes, which have changed since the last cluster start.

        On failure the cluster keeps its size, and the history records an aborted operation with the reason.
        """
        stored = self._shared.stored
        stored.configured = sizes
        try:
            self.scale(dict(sizes))
        except TargetError as error:
            asked = ", ".join(f"{name}={count}" for name, count in sizes.items())
            self._operations.begin(stored.target, stored.strategy, 0)
            self._operations.end("aborted", f"the configuration asks for {asked}: {error}")
            self._shared.out.append(Log(f"cannot scale to the configured {asked}: {error}"))

    def plan(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Return what `scale` would do with these arguments, without doing it."""
        target, strategy = self._target(arguments)
        view = self._shared.current_view
        owners = arrange(view.owners, target.grid)
        present, wanted = slots_of(view), target.slots
        moves = Counter(f"{move.source} -> {move.target}" for move in group_moves(view.owners, owners))
        moved = len(moved_groups(view.owners, owners))
        return {
            "wanted": wanted,
            "copies": len(target.grid),
            "former_copies": len(view.serving),
            "start": {layer: sorted(set(wanted[layer]) - set(present[layer])) for layer in DATA_LAYERS},
            "stop": {layer: sorted(set(present[layer]) - set(wanted[layer])) for layer in DATA_LAYERS},
            "groups_moved": moved,
            "groups_minimum": moved,
            "moves": dict(moves),
            "bytes_moved_about": self._waves.subscription_bytes() * moves.total() // KEY_GROUPS,
            "strategy": strategy,
            "view_changes_about": max(-(-moved // self._waves.group_limit(strategy)), 1),
        }

    def abort(self) -> dict[str, Any]:
        """Abort the running scaling operation.

        Also cancels the automatic replacement of matchers lost in a failover, even between two attempts.
        """
        stored = self._shared.stored
        if stored.repair is not None and not self._operations.running:
            self._operations.begin(stored.target, stored.strategy, 0)  # records the cancellation in the history
        operation = self._operations.present
        if operation is None or not self._operations.running:
            raise TargetError("there is nothing to abort: no operation is running")
        stored.repair = None
        self._abort(ABORTED_BY_OPERATOR)
        return {"operation": operation.number, "state": "aborted"}

    def _abort(self, reason: str) -> None:
        transition = self._shared.transition
        if transition is not None and transition.decided:
            # A committed view change must complete, but no further one starts.
            self._steps.keep_current_slots(reason)
        else:
            self._steps.abort(reason)

    def _target(self, arguments: dict[str, Any], *, spares: bool = False) -> tuple[Target, str]:
        shared = self._shared
        if shared.state is not State.SERVING or shared.view is None:
            raise TargetError(
                f"the cluster cannot change its size while it is {shared.state.value}; try again when it is serving"
            )
        if shared.recovery is not None:
            dead = ", ".join(map(str, sorted(shared.recovery.replaced)))
            raise TargetError(f"lost: {dead}; retry scaling after the recovery")
        counts = {name: value for name, value in arguments.items() if name not in ("strategy", "replace")}
        strategy = arguments.get("strategy") or shared.settings.strategy
        if strategy not in STRATEGIES:
            raise TargetError(f"unknown strategy {strategy!r}; expected one of {', '.join(STRATEGIES)}")
        replaced = arguments.get("replace") or []
        if not counts and not replaced:
            raise TargetError("the request names no layer; expected for example matchers=3")
        present = shared.stored.target
        if shared.stored.repair is not None and WORKERS not in counts:
            if _names_matchers(counts):
                counts = dict(zip(("matchers", COPIES), shared.stored.repair, strict=True)) | counts
            elif not self._operations.running:
                # A repair that keeps failing must not block the scaling of other layers.
                present = _serving_only(present, shared.current_view)
        order, fewest, obstacle = self._removal_order(spares=spares)
        wanted = self._resized(present._replace(slots=present.slots | {CONNECTION_POINT: order}), counts, replaced)
        if len(wanted.slots[CONNECTION_POINT]) < fewest:
            raise TargetError(obstacle)
        slots = wanted.slots[CONNECTION_POINT]
        self._check_leavers(slots, shrinks=len(slots) < len(present.slots[CONNECTION_POINT]))
        return wanted, strategy

    def _resized(self, present: Target, counts: dict[str, Any], replaced: list[Any]) -> Target:
        taken = self._taken_slots()
        if WORKERS in counts:
            if len(counts) > 1 or replaced:
                raise TargetError("workers sets the size of every layer; change single layers in a second request")
            if check_count(WORKERS, counts[WORKERS]) > 1 and self._config.processes.placement == "shared":
                raise TargetError("each worker needs its own process, but processes.placement is shared; use auto")
            return self._only_workers(wanted_target(present, {"connection_points": counts[WORKERS]}, [], taken))
        wanted = wanted_target(present, counts, replaced, taken)  # also validates `replaced`
        # Replacing one slice of a worker replaces the whole worker.
        named = {Peer(*entry) for entry in replaced}
        workers = [worker for worker in self._shared.kept_workers() if named.intersection(worker)]
        if others := sorted(wanted.peers & set().union(*workers)):
            wanted = wanted_target(present, counts, [*replaced, *others], taken)
        return self._with_workers(wanted, {*named, *others})

    def _with_workers(self, wanted: Target, replaced: Collection[Peer]) -> Target:
        """Return the target with a new worker for each one that is replaced, and with those that are starting."""
        shared, peers = self._shared, wanted.peers
        workers, known = shared.kept_workers(), shared.records.keys() | shared.stored.target.peers
        replaced_count = sum(connection_point in replaced for connection_point, *_ in workers)
        new_workers = by_position(without(wanted, known).slots)[:replaced_count]
        partitions, _ = wanted.shape
        staying = sorted(filter(peers.issuperset, {*workers, *shared.stored.workers}))
        # If only workers remain, their slots must ascend together in all layers (see `worker_target`).
        if new_workers and partitions == 1 and peers == set().union(*staying, *new_workers):
            return self._only_workers(wanted)
        return wanted._replace(workers=(*staying, *new_workers))

    def _only_workers(self, wanted: Target) -> Target:
        """Return the target with a worker for each connection point of `wanted`."""
        shared = self._shared
        stopping = shared.leaving | (self._taken_slots() - shared.stored.target.peers)
        points: dict[int, set[Peer]] = {}
        for slot in wanted.slots[CONNECTION_POINT]:
            peer = Peer(CONNECTION_POINT, slot)
            points[slot] = set(shared.in_process_of(peer)) - stopping if peer in shared.records else set()
        return worker_target(points, set(shared.records))

    def _shares_ports(self) -> bool:
        return any(one.join and one.join.shared_client_address for one in self._shared.records.values())

    def pinned(self) -> dict[Peer, str]:
        """Return the slices that must not leave the cluster, each with the reason."""
        shared = self._shared
        is_shared = self._shares_ports()
        if is_shared and len(shared.machines.known) <= 1:
            return {}
        # Only `shared: true` tells us that the clients can reach another machine.
        where = "may run on another machine" if is_shared else "listens on other ports"
        ports = ports_of_slot_zero(self._config, shared.stored.client_addresses.get(0, ""))
        reason = (
            f"removing connection_point 0 would close port {' and '.join(map(str, ports))} for good, because its "
            f"replacement {where}; set client_port.shared to true and restart the cluster first"
        )
        return {Peer(CONNECTION_POINT, 0): reason} if ports else {}

    def _check_leavers(self, slots: list[int], *, shrinks: bool) -> None:
        """Refuse to keep only these connection points if a port would close, or if their data would not fit."""
        stored, records = self._shared.stored, self._shared.records
        peers = records.keys() & {Peer(CONNECTION_POINT, slot) for slot in stored.wanted[CONNECTION_POINT]}
        for peer, reason in self.pinned().items():
            if peer in peers and peer.slot not in slots:
                raise TargetError(reason)
        leavers = {slot: 1 for slot in self._shared.stored.wanted[CONNECTION_POINT] if slot not in slots}
        # A replacement or a drain keeps the total space, and what arrives beyond these limits is kept.
        skip = () if shrinks else (QUEUES, RETAINED, QUOTAS)
        if reason := self.budgets.refusal(leavers, slots, skip=skip, spreads=not shrinks):
            raise TargetError(f"{reason}, or retry when less is in use")

    def _taken_slots(self) -> set[Peer]:
        """Return the slots that are still occupied by processes about to stop."""
        shared = self._shared
        view = shared.current_view if shared.transition is None else shared.transition.after
        return shared.records.keys() - {member.peer for member in view.members}
