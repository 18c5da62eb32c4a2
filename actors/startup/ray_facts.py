"""Queries a Ray cluster's nodes and head, and ends the cluster's actors. All calls block while Ray's head is down."""

from __future__ import annotations

import contextlib
import os
import time
from typing import Any

from cluster.errors import KittiwakeError
from cluster.messages import COORDINATOR

HEAD = "node:__internal_head__"
"""The resource that only Ray's head node has."""
GONE_S = 30.0
"""How long Ray may take to release the names of killed actors."""


class RayFacts:
    """Queries Ray for each machine's CPUs, the head's address and its use of Redis, for `kittiwake status`."""

    def __init__(self) -> None:
        self._probes: dict[str, Any] = {}

    def read(self) -> dict[str, Any]:
        """Return the CPUs by machine address, the head's address, and whether the head uses Redis (None: unknown)."""
        ray = _ray()
        facts: dict[str, Any] = {"cpus": {}, "head": None, "has_redis": None}
        for node in ray.nodes():
            if node["Alive"]:
                address = node["NodeManagerAddress"]
                facts["cpus"][address] = facts["cpus"].get(address, 0.0) + node["Resources"].get("CPU", 0.0)
                if HEAD in node["Resources"]:
                    facts |= {"head": address, "has_redis": self._has_redis(node["NodeID"])}
        return facts

    def _has_redis(self, head: str) -> bool | None:
        """Return whether the head uses Redis, or None if unknown. Ray has no API, so a task reads its environment."""
        ray = _ray()

        def probe() -> bool:  # a local function is sent by value, so the head need not import Kittiwake
            return bool(os.environ.get("RAY_REDIS_ADDRESS"))

        if head not in self._probes:
            on_head = ray.util.scheduling_strategies.NodeAffinitySchedulingStrategy(head, soft=False)
            self._probes = {head: ray.remote(num_cpus=0, max_calls=1, scheduling_strategy=on_head)(probe).remote()}
        try:
            return bool(self._probes[head].future().result(timeout=2))
        except TimeoutError:
            return None
        except ray.exceptions.RayError:
            del self._probes[head]
            return None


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
