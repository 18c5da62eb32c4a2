"""Decides how many Ray nodes the cluster needs, if `ray.grow` is set. Ray's own autoscaler starts and stops them.

Capacity is counted in processes, each of which reserves `ray.cpus_per_role`. The cluster needs capacity for

    its processes       slices, spares, the standby, and the coordinator, which also runs the services
    other programs      whatever else has reserved CPUs on the same nodes
    waiting processes   those that the scaling policy would add if they fitted
    a reserve           with a store, as much as the largest node holds, so that any one node can be lost. The spares
                        are part of the reserve, because they become the lost node's slices

If the nodes hold less, or their cores are too busy for the waiting processes, the planner raises the request to Ray.
The layers grow later, when the decider sees the new node. Otherwise the request is just high enough for Ray to keep
every node, so that a node goes only after it has been drained.

One node is drained at a time, once the other nodes have been sufficient for a whole scale-down window. Three rules
prevent flapping: the window restarts whenever a node comes or goes, the other nodes must have capacity left for one
more process, and their cores must stay well below the load at which a node is requested.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from autoscaler.decision import Decision
from autoscaler.inputs.signals import Signals

RAY_TIMEOUT_S: Final = 600.0
"""How long Ray may take to add or remove a node before the planner reports a problem."""
CORES_AFTER_RELEASE: Final = 0.6
"""The largest fraction of the remaining cores that may be busy after a node is released. Growth begins at 0.9."""
KEPT: Final = 100
"""Maximum number of decisions kept for `kittiwake autoscaler explain`."""


class FleetNode(msgspec.Struct, frozen=True, kw_only=True):
    """A live Ray node. Sizes are numbers of processes."""

    id: str
    name: str
    capacity: int
    ours: int = 0
    """How many of this cluster's processes run on the node."""
    foreign: int = 0
    """The capacity that other programs have reserved."""
    pinned: bool = False
    """Whether the node cannot be released: it is Ray's head, or runs a coordinator that cannot move."""
    why_kept: str = ""
    """Why subscribers would miss messages if the node were drained, or empty."""
    coordinator: bool = False
    drain: str = ""
    """`draining`, `drained`, or empty for a node in service."""
    released: bool = False
    """Whether the autoscaler requested the drain. A drain that an operator requested is never undone."""


class Fleet(msgspec.Struct, frozen=True):
    """The live Ray nodes, and how many processes the cluster runs on them at its requested sizes."""

    nodes: tuple[FleetNode, ...]
    processes: int
    """The slices and coordinators."""
    spares: Callable[[int], int]
    """Returns how many spare processes the cluster keeps on a given number of nodes."""
    silent: tuple[str, ...] = ()
    """The ids of the lost nodes that Ray still lists. Ray would count their CPUs, and so not replace them."""

    @property
    def serving(self) -> list[FleetNode]:
        """The nodes on which processes may start."""
        return [node for node in self.nodes if node.capacity and not node.drain]


class Demand(msgspec.Struct, frozen=True):
    """Ask Ray for nodes that hold this many processes in total. Replaces the previous demand."""

    processes: int
    without: tuple[str, ...] = ()
    """The ids of the nodes that must not count towards the demand."""


class ReleaseNode(msgspec.Struct, frozen=True):
    """Drain a node, so that Ray finds it idle and removes it."""

    node: str


class Reclaim(msgspec.Struct, frozen=True):
    """Undo the drain of a node."""

    node: str


class NodeDecision(msgspec.Struct, kw_only=True):
    """A decision about nodes, as shown by `kittiwake autoscaler explain`."""

    at_s: float
    """Unix time at which the decision was first made."""
    action: str
    """`keep`, `request`, `overdue`, `release`, `releasing`, `reclaim` or `refused`."""
    reason: str
    nodes: int
    """The number of nodes in service."""
    advised: bool = False
    """Whether the decision was only reported, because the autoscaler is paused or not in `auto` mode."""


class NodePlanner:
    """Call `tick` once per metrics interval, and perform the returned instructions.

    Args:
        reserve: Whether the cluster must survive the loss of any one node.
        window_s: How long a node must have been unnecessary before it is drained.
        settle_s: How long the load metrics take to reflect a new node.
    """

    def __init__(self, *, reserve: bool, window_s: float, settle_s: float) -> None:
        self._reserve = reserve
        self.window_s = window_s
        self.settle_s = settle_s
        self._now_s = 0.0  # the sum of the intervals so far; all times below are on this clock, except `_clock_s`
        self._clock_s = 0.0  # Unix time, only for display
        self._acting = True
        self._serving: Sequence[FleetNode] = ()
        self._changed_s = 0.0
        """When a node last entered or left service."""
        self._short_since_s: float | None = None
        """When the current request for more capacity began."""
        self._needed_s = 0.0
        """When every node was last needed."""
        self._drained_s: float | None = None
        """Since when a released node has been waiting for Ray to remove it."""
        self._min_nodes = 0
        """A number of nodes below which Ray did not shrink, as with `min_workers`."""
        self._unplaced = self._short_of_cores = 0  # the waiting processes; see these fields of `Decision`
        self.demand: Demand | None = None
        self.decisions: deque[NodeDecision] = deque(maxlen=KEPT)

    def tick(
        self, clock_s: float, signals: Signals, fleet: Fleet, decision: Decision | None, *, acting: bool
    ) -> list[Demand | ReleaseNode | Reclaim]:
        """Process one metrics interval at Unix time `clock_s`.

        Args:
            decision: The scaling policy's latest decision.
            acting: False only records advice, and leaves the request to Ray as it is.
        """
        self._now_s += signals.interval_s
        self._clock_s, self._acting = clock_s, acting
        serving = fleet.serving
        if {node.id for node in serving} != {node.id for node in self._serving}:
            self._changed_s = self._needed_s = self._now_s
            self._short_since_s, self._unplaced, self._short_of_cores = None, 0, 0
        self._serving = serving
        if decision is not None and decision.layers and self._now_s - self._changed_s >= self.settle_s:
            self._unplaced, self._short_of_cores = decision.unplaced, decision.short_of_cores
        missing, reason = self._shortage(fleet)
        change: ReleaseNode | Reclaim | None
        if missing:
            self._needed_s = self._now_s
            demand, change = self._grow(fleet, missing, reason)
        else:
            self._short_since_s = None
            demand, change = self._steady_demand(fleet), self._shrink(signals, fleet, decision)
        if not acting:
            return []
        changed, self.demand = demand != self.demand, demand
        return [*([demand] if changed else []), *([] if change is None else [change])]

    def refused(self, reason: str) -> None:
        """Record that the coordinator refused a `ReleaseNode`. The next attempt waits for another window."""
        self._needed_s = self._now_s
        self._record("refused", reason)

    def placeable(self, fleet: Fleet) -> int:
        """Return how many more slices fit on the nodes without using up the spares or the reserve."""
        return max(0, _capacity(fleet.serving) - self._need(fleet, fleet.serving, 0)[0])

    def _need(self, fleet: Fleet, nodes: Sequence[FleetNode], waiting: int) -> tuple[int, str]:
        """Return the capacity that the cluster needs if it runs on `nodes`, and the terms of that sum as text."""
        spares = fleet.spares(len(nodes))
        largest = max((node.capacity for node in nodes), default=0)
        terms = {
            "running": fleet.processes,
            "spare": spares,
            "waiting": waiting,
            "of other programs": sum(node.foreign for node in nodes),
            "to survive the loss of a node": max(0, largest - spares) if self._reserve else 0,
        }
        return sum(terms.values()), " + ".join(f"{count} {name}" for name, count in terms.items() if count)

    def _shortage(self, fleet: Fleet) -> tuple[int, str]:
        """Return how many more processes the nodes must hold, and why."""
        need, terms = self._need(fleet, self._serving, self._unplaced)
        capacity = _capacity(self._serving)
        if need > capacity:
            return need - capacity, f"the nodes hold {capacity} processes, and {need} are needed ({terms})"
        if self._unplaced:
            return self._unplaced, "the next step of the matchers needs more processes at once than the nodes hold"
        return self._short_of_cores, f"the cores are too busy for {self._short_of_cores} more of the slices"

    def _grow(self, fleet: Fleet, missing: int, reason: str) -> tuple[Demand, Reclaim | None]:
        released = next((node for node in fleet.nodes if node.released), None)
        if released is not None:
            self._record("reclaim", f"{released.name} is needed again: {reason}")
            return Demand(_demand_to_keep([*self._serving, released]), fleet.silent), Reclaim(released.id)
        if self._short_since_s is None or not self._acting:
            self._short_since_s = self._now_s
        waited_s = self._now_s - self._short_since_s
        if waited_s > RAY_TIMEOUT_S:
            advice = "check `ray status`, and that Ray's autoscaler runs and is below its max_workers"
            self._record("overdue", f"Ray has added no node for {waited_s:.0f} s; {advice}; {reason}")
        else:
            self._record("request", reason)
        # Drained nodes are counted, because only version 2 of Ray's autoscaler honours `Demand.without`.
        return Demand(_capacity(fleet.nodes) + missing, fleet.silent), None

    def _steady_demand(self, fleet: Fleet) -> Demand:
        drained = sorted(node.id for node in fleet.nodes if node.drain)
        return Demand(_demand_to_keep(self._serving), (*drained, *fleet.silent))

    def _shrink(self, signals: Signals, fleet: Fleet, decision: Decision | None) -> ReleaseNode | Reclaim | None:
        leaving = next((node for node in fleet.nodes if node.released or node.drain == "draining"), None)
        if leaving is not None:
            self._needed_s = self._now_s
            return self._await_removal(leaving)
        self._drained_s = None
        candidates = sorted(
            (node for node in self._serving if not node.pinned and not node.foreign),
            key=lambda node: (node.coordinator, node.ours, node.id),
        )
        obstacles = [self._obstacle(signals, fleet, node) for node in candidates]
        if all(obstacles):
            self._needed_s = self._now_s
            reason = obstacles[0] if obstacles else "each node runs Ray's head, the coordinator or other programs"
            self._record("keep", reason)
            return None
        node = candidates[obstacles.index("")]
        left_s = self._needed_s + self.window_s - self._now_s
        postponed = _why_postponed(signals, decision)
        if left_s > 0 or postponed:
            wait = f"for another {left_s:.0f} s" if left_s > 0 else f"for now ({postponed})"
            self._record("keep", f"{node.name} is not needed, and stays {wait}")
            return None
        self._record("release", f"{node.name} has not been needed for {self.window_s:g} s")
        return ReleaseNode(node.id)

    def _obstacle(self, signals: Signals, fleet: Fleet, node: FleetNode) -> str:
        """Return why the cluster cannot do without `node`, or an empty string."""
        others = [one for one in self._serving if one is not node]
        need, terms = self._need(fleet, others, 0)
        if need >= _capacity(others):
            return (
                f"without {node.name} the nodes hold {_capacity(others)} processes, "
                f"and {need + 1} are needed ({terms} + 1 to grow)"
            )
        if node.why_kept:
            return f"on {node.name}, {node.why_kept}"
        if len(self._serving) <= self._min_nodes:
            return f"Ray did not shrink below {self._min_nodes} nodes"
        if not signals.nodes:
            return "the load of the nodes is unknown"
        busy = sum(one.busy or 0.0 for one in signals.nodes)
        # In a container, the load is measured on all cores of the host, which has more than Ray knows of.
        total = max(signals.cores or 0.0, sum(one.cores for one in signals.nodes))
        cores = total * _capacity(others) / _capacity(self._serving)
        if busy > CORES_AFTER_RELEASE * cores:
            return f"without {node.name}, {busy:.3g} of {cores:.3g} cores would be busy"
        return ""

    def _await_removal(self, node: FleetNode) -> Reclaim | None:
        if node.drain == "draining":
            self._drained_s = None
            self._record("releasing", f"{node.name} is being drained")
            return None
        if self._drained_s is None:
            self._drained_s = self._now_s
        if self._now_s - self._drained_s <= RAY_TIMEOUT_S:
            self._record("releasing", f"{node.name} is drained; Ray removes it after its idle timeout")
            return None
        self._min_nodes = len(self._serving) + 1
        advice = "check Ray's min_workers and idle timeout"
        self._record("reclaim", f"Ray has not removed {node.name} within {RAY_TIMEOUT_S:g} s; {advice}")
        return Reclaim(node.id)

    def _record(self, action: str, reason: str) -> None:
        """Add a decision to the history, or update the reason of the last decision if it has the same action."""
        advised, nodes = not self._acting and action != "keep", len(self._serving)
        last = self.decisions[-1] if self.decisions else None
        if last is not None and (last.action, last.nodes, last.advised) == (action, nodes, advised):
            last.reason = reason
        else:
            self.decisions.append(
                NodeDecision(at_s=self._clock_s, action=action, reason=reason, nodes=nodes, advised=advised)
            )


def _capacity(nodes: Sequence[FleetNode]) -> int:
    return sum(node.capacity for node in nodes)


def _demand_to_keep(nodes: Sequence[FleetNode]) -> int:
    """Return the smallest demand for which Ray needs every one of these nodes."""
    return _capacity(nodes) - min((node.capacity for node in nodes), default=1) + 1


def _why_postponed(signals: Signals, decision: Decision | None) -> str:
    """Return why no drain may start now, or an empty string."""
    if signals.transition or decision is None or decision.targets:
        return "a resize comes first"
    return decision.held or decision.excluded
