"""The requests that change the cluster's size: scale begins an operation, plan says what it would do, abort ends it."""

from __future__ import annotations

from collections import Counter
from typing import Any

from cluster.config import OFFERED_STRATEGIES, STRATEGIES, Config
from cluster.coordinator.operations import Operations
from cluster.coordinator.records import State
from cluster.coordinator.shared import SharedState
from cluster.coordinator.steps import Steps
from cluster.coordinator.target import COPIES, PLURALS, Target, TargetError, slots_of, wanted_target
from cluster.coordinator.waves import Waves
from cluster.messages import ACCESS_POINT, DATA_LAYERS, MATCHER, Peer
from cluster.view import KEY_GROUPS, View
from cluster.view.assignment import arrange, group_moves, moved_groups


def sizes_of(config: Config) -> dict[str, int]:
    """Return how many slices of each layer the configuration asks for, named as in `scale`."""
    return {name: getattr(config.layers, name) for name in (*PLURALS, COPIES)}


def _names_matchers(request: dict[str, Any]) -> bool:
    return "matchers" in request or COPIES in request


def _serving_only(target: Target, view: View) -> Target:
    """Return the target with those matchers alone that are in serving copies of the view."""
    grid = view.serving_matchers
    return Target(target.slots | {MATCHER: sorted(slot for slots in grid for slot in slots)}, grid)


class ScaleRequests:
    """Judges targets and follows them. Arguments come from outside as documents.

    Every method raises TargetError, which says why, if it cannot do what is asked.
    """

    def __init__(self, shared: SharedState, operations: Operations, waves: Waves, steps: Steps) -> None:
        self._shared = shared
        self._operations = operations
        self._waves = waves
        self._steps = steps

    def scale(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Begin an operation; return its number and the slots that it is to lead to."""
        wanted, strategy = self._target(arguments)
        shared = self._shared
        lost = [str(peer) for peer in sorted(shared.records) if shared.lost(shared.records[peer])]
        if lost:
            raise TargetError(f"lost: {', '.join(lost)}; the cluster can change its size when they are back")
        owners = shared.in_force.owners
        minimum = len(moved_groups(owners, arrange(owners, wanted.grid)))
        if shared.memory.repair is not None and _names_matchers(arguments):
            shared.memory.repair = wanted.shape
        operation = self._operations.begin(wanted, strategy, minimum)
        self._waves.begin()
        self._steps.go_on()
        return {"operation": operation.number, "wanted": wanted.slots}

    def scale_as_configured(self, sizes: dict[str, int]) -> None:
        """Begin an operation to the sizes of the configuration, which have changed since the cluster was last started.

        If that cannot be done, the cluster keeps its sizes, and the history has an aborted operation that says why.
        """
        memory = self._shared.memory
        memory.configured = sizes
        try:
            self.scale(dict(sizes))
        except TargetError as error:
            asked = ", ".join(f"{name}={count}" for name, count in sizes.items())
            self._operations.begin(memory.target, memory.strategy, 0)
            self._operations.end("aborted", f"the configuration asks for {asked}: {error}")

    def plan(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Return what `scale` would do with these arguments, without doing it."""
        target, strategy = self._target(arguments)
        view = self._shared.in_force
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
            "view_changes_about": max(-(-moved // self._waves.groups(strategy, owners)), 1),
        }

    def abort(self) -> dict[str, Any]:
        """Abort the running operation, or the repair that waits for its next try."""
        memory = self._shared.memory
        if memory.repair is not None and not self._operations.running:
            self._operations.begin(memory.target, memory.strategy, 0)  # so that the history shows the end of the repair
        operation = self._operations.present
        if operation is None or not self._operations.running:
            raise TargetError("there is nothing to abort: no operation is running")
        memory.repair = None
        transition = self._shared.transition
        if transition is not None and transition.decided:
            # This step is decided and goes on to its end; it is the last one.
            self._steps.want_what_is("by the operator")
        else:
            self._steps.give_up("by the operator")
        return {"operation": operation.number, "state": "aborted"}

    def _target(self, arguments: dict[str, Any]) -> tuple[Target, str]:
        shared = self._shared
        if shared.state is not State.SERVING or shared.view is None:
            raise TargetError(
                f"the cluster cannot change its size while it is {shared.state.value}; try again when it is serving"
            )
        if shared.recovery is not None:
            dead = ", ".join(map(str, sorted(shared.recovery.replaced)))
            raise TargetError(f"lost: {dead}; the cluster can change its size when they are back")
        counts = {name: value for name, value in arguments.items() if name not in ("strategy", "replace")}
        strategy = arguments.get("strategy") or shared.settings.strategy
        if strategy not in STRATEGIES:
            raise TargetError(f"unknown strategy {strategy!r}; expected one of {', '.join(OFFERED_STRATEGIES)}")
        replaced = arguments.get("replace") or []
        if not counts and not replaced:
            raise TargetError("the request names no layer; expected for example matchers=3")
        present = shared.memory.target
        if shared.memory.repair is not None:
            if _names_matchers(counts):
                counts = dict(zip(("matchers", COPIES), shared.memory.repair, strict=True)) | counts
            elif not self._operations.running:
                # The repair waits for its next try. If it keeps failing, other layers must still be able to change.
                present = _serving_only(present, shared.in_force)
        wanted = wanted_target(present, counts, replaced, self._taken_slots())
        if strategy == "stop_swap" and wanted.slots[ACCESS_POINT] != list(shared.view.access_points):
            # Parked changes of one client could be let go by two access points, in any order.
            raise TargetError("stop_swap cannot change the number of access points; use waves")
        return wanted, strategy

    def _taken_slots(self) -> set[Peer]:
        """Return the slots whose processes are about to end: newcomers are given others."""
        shared = self._shared
        view = shared.in_force if shared.transition is None else shared.transition.after
        return shared.records.keys() - {member.peer for member in view.members}
