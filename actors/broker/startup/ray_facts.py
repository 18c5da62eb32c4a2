"""Queries a Ray cluster's nodes and head, and ends the cluster's actors. All calls block while Ray's head is down."""

import contextlib
import os
import time
from collections.abc import Collection
from concurrent import futures
from pathlib import Path
from typing import Any

from cluster.errors import KittiwakeError
from cluster.messages import COORDINATOR

HEAD = "node:__internal_head__"
"""The resource that only Ray's head node has."""
GONE_S = 30.0
"""How long Ray may take to release the names of killed actors."""
PROBE_S = 2.0


class RayFacts:
    """Queries Ray about its nodes and its head, for `kittiwake status`."""

    def __init__(self) -> None:
        self._probes: dict[str, futures.Future[tuple[str, str | None]]] = {}
        """The task that examines each node, by node ID, oldest first."""

    def read(self) -> dict[str, Any]:
        """Return the CPUs by node address, the head's address, and where the head keeps its tables (None: unknown).

        Under Kubernetes, where a node is a pod, `machines` has the boot ID of each address's machine, if it is known.
        """
        facts: dict[str, Any] = {"cpus": {}, "head": None, "has_redis": None, "has_embedded_store": None}
        nodes = {node["NodeID"]: node for node in _ray().nodes() if node["Alive"]}
        self._probes = {node: task for node, task in self._probes.items() if node in nodes}
        for id, node in nodes.items():
            address = node["NodeManagerAddress"]
            facts["cpus"][address] = facts["cpus"].get(address, 0.0) + node["Resources"].get("CPU", 0.0)
            if HEAD in node["Resources"]:
                facts["head"] = address
                tables, boot_id = self._examine([id]).get(id, (None, None))
                if tables is not None:
                    facts |= {"has_redis": tables == "redis", "has_embedded_store": tables == "rocksdb"}
                if boot_id is not None:
                    # A lost pod is listed for a day. If a new pod has its address, the new answer comes later.
                    answers = self._examine(nodes).items()
                    facts["machines"] = {nodes[one]["NodeManagerAddress"]: boot for one, (_, boot) in answers if boot}
        return facts

    def _examine(self, nodes: Collection[str]) -> dict[str, tuple[str, str | None]]:
        """Return for each node that has answered its storage for Ray's tables and, for a pod, the kernel's boot ID.

        Ray has no API for either, so one task runs on each node. All pods of a machine share its kernel.
        """
        ray = _ray()

        def probe() -> tuple[str, str | None]:  # a local function is sent by value, so no node must import Kittiwake
            is_pod = "KUBERNETES_SERVICE_HOST" in os.environ
            boot_id = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip() if is_pod else None
            return "redis" if os.environ.get("RAY_REDIS_ADDRESS") else os.environ.get("RAY_gcs_storage", ""), boot_id  # noqa: SIM112

        for node in nodes:
            if node not in self._probes:
                there = ray.util.scheduling_strategies.NodeAffinitySchedulingStrategy(node, soft=False)
                remote = ray.remote(num_cpus=0, max_calls=1, scheduling_strategy=there)(probe)
                self._probes[node] = remote.remote().future()  # Ray warns of `get` and `wait` in an async actor
        tasks = {node: task for node, task in self._probes.items() if node in nodes}
        ready, _ = futures.wait(tasks.values(), timeout=PROBE_S)
        answers = {}
        for node, task in tasks.items():
            try:
                if task in ready:
                    answers[node] = task.result()
            except ray.exceptions.RayError:
                del self._probes[node]
        return answers


def coordinator_actors() -> list[Any]:
    """Return the actors of the active and the standby coordinator, including any that Ray is restarting."""
    return [actor for name, actor in _actors().items() if name.startswith(COORDINATOR)]


def kill_actors() -> None:
    """Kill the cluster's actors except the calling one, and wait until their names are free."""
    ray = _ray()
    context = ray.get_runtime_context()
    own = context.get_actor_name() if context.worker.mode == ray.WORKER_MODE else None
    deadline = time.monotonic() + GONE_S
    while others := {name: actor for name, actor in _actors().items() if name != own}:
        if time.monotonic() > deadline:
            raise KittiwakeError(f"Ray does not end the actors {', '.join(others)}")
        for name in sorted(others):  # "coordinator" sorts before most of the processes that it would replace
            ray.kill(others[name])
        time.sleep(0.05)


def kill_self() -> None:
    """End the calling actor, so that Ray does not restart it."""
    ray = _ray()
    ray.kill(ray.get_runtime_context().current_actor)


def _actors() -> dict[str, Any]:
    ray, found = _ray(), {}
    for name in ray.util.list_named_actors():
        with contextlib.suppress(ValueError):  # the actor has just died
            found[name] = ray.get_actor(name)
    return found


def _ray() -> Any:
    import ray
    import ray.util.scheduling_strategies

    return ray
