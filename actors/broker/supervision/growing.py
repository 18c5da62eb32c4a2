"""Connects the node planner (`autoscaler/nodes.py`) to the coordinator and to Ray's autoscaler."""

import asyncio
import contextlib
import logging
import math
from collections import deque
from collections.abc import Callable
from typing import Any

from actors.broker.supervision.spares import in_own_thread
from autoscaler.decision import Decision
from autoscaler.inputs.signals import Signals
from autoscaler.nodes import Demand, Fleet, FleetNode, NodePlanner, Reclaim, ReleaseNode
from autoscaler.policy import ScalingPolicy
from cluster.config import Config
from cluster.config.machines import processes_fitting
from cluster.coordinator.machine import Coordinator
from cluster.coordinator.nodes import Machine
from cluster.messages import Answer

FOREIGN_S = 30.0
"""How long a reservation must last to count as another program's. Ray lists a starting process only after a delay."""
REPEAT_S = 60.0
"""The interval at which an unchanged request is repeated. Ray's head keeps the request only in memory."""
WITHDRAW_S = 5.0
"""How long a stopping cluster waits for Ray to confirm that the request for nodes is withdrawn."""

log = logging.getLogger("kittiwake")


def request_nodes(demand: Demand, cpus_per_role: float) -> None:
    """Replace the Ray cluster's standing request for resources. Blocking."""
    from ray.autoscaler.sdk import request_resources

    selector = {"ray.io/node-id": f"!in({','.join(demand.without)})"} if demand.without else {}
    count = demand.processes
    request_resources(bundles=[{"CPU": cpus_per_role}] * count, bundle_label_selectors=[selector] * count)


class Growth:
    """Requests nodes from Ray, and has the coordinator drain the nodes that are no longer needed.

    Args:
        request: Passes a demand to Ray, with the CPUs that each process reserves. Blocking.
    """

    def __init__(
        self,
        machine: Coordinator,
        config: Config,
        policy: ScalingPolicy,
        request: Callable[[Demand, float], None] = request_nodes,
    ) -> None:
        self._machine = machine
        self._cpus = config.ray.cpus_per_role
        self._request = request
        has_store = self._has_store = config.store.url is not None
        self._coordinators = 2 if has_store or config.ray.spares else 1  # with or without a standby
        self.planner = NodePlanner(reserve=has_store, window_s=0, settle_s=0)
        self.use(policy)
        self._samples = math.ceil(FOREIGN_S / policy.metrics_interval_s)
        self._unexplained: dict[str, deque[int]] = {}
        """Each node's recent counts of reservations that belong to none of the cluster's live processes."""
        self._sent: Demand | None = None
        self._sent_s = 0.0
        self._sending: asyncio.Task[None] | None = None
        self.trouble = ""
        """Why the last request did not reach Ray, or an empty string."""

    def use(self, policy: ScalingPolicy) -> None:
        self.planner.window_s = policy.scale_down_window_s
        self.planner.settle_s = policy.guards.warmup_s + policy.look_back_period_s

    def fleet(self) -> Fleet:
        """Return the machines and the cluster's processes as the node planner counts them."""
        machines, drains = self._machine.machines, self._machine.drains
        silent = tuple(one.id for one in machines.workers() if one.is_silent or machines.unreachable(one.id))
        nodes = []
        for one in machines.workers():
            if one.id in silent:
                continue
            capacity, progress = self._capacity(one), drains.progress(one.id)
            ours = len(progress["slices"]) + one.node.is_local  # the coordinator counts as one process
            node = FleetNode(
                id=one.id,
                name=progress["name"],
                capacity=capacity,
                ours=ours,
                foreign=min(self._unexplained.get(one.id, [0])),
                pinned=one.node.is_head or (one.node.is_local and not self._has_store) or drains.is_pinned(one.id),
                why_kept=drains.why_kept(one.id),
                coordinator=one.node.is_local,
                drain="" if progress["state"] == "in service" else progress["state"],
                released=progress["by_autoscaler"],
            )
            nodes.append(node)
        return Fleet(tuple(nodes), self._machine.slices_wanted + self._coordinators, self._machine.spares_on, silent)

    def _capacity(self, machine: Machine) -> int:
        return processes_fitting(machine.node.cpus, self._cpus)

    def _measure_foreign(self) -> None:
        actors, workers = self._machine.drains.actors, self._machine.machines.workers()
        if actors is None:
            return
        self._unexplained = {one.id: self._unexplained.get(one.id) or deque([0], self._samples) for one in workers}
        for one in workers:
            self._unexplained[one.id].append(max(0, self._capacity(one) - one.node.free - actors.get(one.id, 0)))

    def tick(
        self,
        now_s: float,
        signals: Signals,
        decision: Decision | None,
        ask: Callable[[str, dict[str, Any]], Answer],
        *,
        acting: bool,
    ) -> None:
        """Let the planner decide, and perform its instructions. `ask` sends a request to the coordinator."""
        planner = self.planner
        if not self._machine.machines.known:
            return  # Ray has not listed its nodes yet
        self._measure_foreign()
        before = planner.decisions[-1] if planner.decisions else None
        for one in planner.tick(now_s, signals, self.fleet(), decision, acting=acting):
            if isinstance(one, ReleaseNode | Reclaim):
                action = "release" if isinstance(one, ReleaseNode) else "undo"
                if error := ask("drain", {"action": action, "node": one.node}).error:
                    planner.refused(error)
        last = planner.decisions[-1]
        if last is not before and last.action not in ("keep", "releasing"):
            log.warning("the autoscaler, on nodes: %s%s: %s", last.action, " (advised)" * last.advised, last.reason)
        is_due = planner.demand != self._sent or now_s - self._sent_s > REPEAT_S
        if planner.demand is not None and is_due and (self._sending is None or self._sending.done()):
            self._sent_s = now_s
            self._sending = asyncio.get_running_loop().create_task(self._send())

    async def _send(self) -> None:
        demand = self.planner.demand
        try:
            await in_own_thread(self._request, demand, self._cpus)
        except Exception as error:  # the next tick tries again
            self.trouble = "Ray did not accept the request for nodes: " + str(error).partition("\n")[0]
        else:
            self._sent, self.trouble = demand, ""

    async def withdraw(self) -> None:
        """Withdraw the request, which would otherwise keep the nodes after the cluster has stopped."""
        with contextlib.suppress(Exception):
            async with asyncio.timeout(WITHDRAW_S):
                if self._sending is not None:
                    await self._sending
                await in_own_thread(self._request, Demand(0), self._cpus)
