"""Ray options, process setup and node queries shared by the coordinator and the broker processes."""

import contextlib
import ctypes
import logging
import os
import platform
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import ray

from actors.broker.process.garbage import tune_collector
from actors.broker.process.logs import write_summaries
from cluster.config import Config
from cluster.config.machines import processes_fitting
from cluster.helpers.files import exists
from cluster.messages import Node

log = logging.getLogger("kittiwake")

FAILED_EXIT = 70
"""Exit status of a process whose state machine raised an exception (EX_SOFTWARE)."""
HEAP_BLOCK_BYTES, HEAP_KEPT_BYTES = 4 << 20, 12 << 20
"""Values for the malloc options M_MMAP_THRESHOLD and M_TRIM_THRESHOLD of glibc.

They are high enough that the memory for a few copies of a large frame stays on the heap.
"""
HEAP_READY_MEGABYTES = 6
"""Heap memory that a process allocates at its start, so that the first large frame does not wait for new pages."""
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3


def actor_options(
    name: str, config: Config, own: bool, *, max_restarts: int = 0, near: str | None = None, on: str = ""
) -> dict[str, Any]:
    """Return the Ray options for one of the cluster's actors.

    Args:
        own: Whether Ray was started only for this cluster.
        near: The preferred node, used while it is alive. None uses the configured placement.
        on: The only node on which the actor may run. Takes precedence over `near`.
    """
    strategy: Any = "SPREAD" if config.ray.placement == "spread" else "DEFAULT"
    if node := on or near:
        from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

        strategy = NodeAffinitySchedulingStrategy(node, soft=not on)
    return {
        "name": name,
        "lifetime": "detached",
        # On a private Ray, reserve no CPUs: the core count would only limit scaling.
        "num_cpus": 0 if own else config.ray.cpus_per_role,
        "max_restarts": max_restarts,
        "max_task_retries": 0,
        "scheduling_strategy": strategy,
        "enable_task_events": False,
    }


@cache
def actor_class(plain: type) -> Any:
    """Return the Ray actor class for a class.

    `ray.remote` makes a new class for each call, which this process and Ray's head then keep for ever.
    """
    return ray.remote(plain)


def prepare_process(*, carries_data: bool = True) -> None:
    """Restore normal priority, and tune the allocator and garbage collector for low latency."""
    _take_normal_priority()
    # The event loop needs the GIL back after each system call, and would wait 5 ms for a busy thread every time.
    sys.setswitchinterval(0.0005)
    tune_collector()
    _keep_heap(HEAP_READY_MEGABYTES if carries_data else 0)


def _keep_heap(ready_megabytes: int) -> None:
    """Make glibc reuse the memory of large frames. Getting 1 MB of new pages from the kernel takes up to 3 ms."""
    if platform.libc_ver()[0] == "glibc":
        libc = ctypes.CDLL(None)
        libc.malloc_trim(0)  # return what the imports have freed
        mallopt = libc.mallopt
        mallopt(_M_MMAP_THRESHOLD, HEAP_BLOCK_BYTES)
        mallopt(_M_TRIM_THRESHOLD, HEAP_KEPT_BYTES)
        blocks = [b"x" * (1 << 20) for _ in range(ready_megabytes)]
        del blocks


def _take_normal_priority() -> None:
    """Undo Ray's default of nice 15 for workers, because a broker process starved of CPU would be declared dead."""
    nice = os.getpriority(os.PRIO_PROCESS, 0)
    if nice <= 0:
        return
    tasks = Path("/proc/self/task")  # niceness is per thread on Linux, and per process elsewhere
    try:
        for thread in [int(one.name) for one in tasks.iterdir()] if exists(tasks) else [0]:
            with contextlib.suppress(ProcessLookupError):  # the thread has exited
                os.setpriority(os.PRIO_PROCESS, thread, 0)
    except PermissionError:
        log.warning(
            "this node's Ray runs Kittiwake at nice %d, behind every other process, and this user may not change that: "
            "start Ray with RAY_worker_niceness=0",
            nice,
        )


def leave(error: BaseException) -> None:
    """Exit the process immediately after a fatal error, which the caller has already logged."""
    del error
    write_summaries()
    sys.stderr.flush()
    os._exit(FAILED_EXIT)


def node_address() -> str:
    util: Any = ray.util  # its functions are untyped
    address: str = util.get_node_ip_address()
    return address


def node_id() -> str:
    identity: str = ray.get_runtime_context().get_node_id()
    return identity


def list_nodes(cpus_per_role: float) -> list[Node]:
    """Return the live Ray nodes, without probe results. Blocking."""
    from ray._private.state import available_resources_per_node

    per_node: Any = available_resources_per_node  # untyped
    available, own = per_node(), node_id()
    return [
        Node(
            id=node["NodeID"],
            address=node["NodeManagerAddress"],
            port=node["NodeManagerPort"],
            cpus=node["Resources"].get("CPU", 0.0),
            free=processes_fitting(available.get(node["NodeID"], node["Resources"]).get("CPU", 0.0), cpus_per_role),
            is_local=node["NodeID"] == own,
            is_head="node:__internal_head__" in node["Resources"],
        )
        for node in _nodes_up()
    ]


def nodes_alive() -> set[str]:
    """Return the ids of the live Ray nodes. Blocking."""
    return {node["NodeID"] for node in _nodes_up()}


def _nodes_up() -> list[dict[str, Any]]:
    nodes: Any = ray.nodes  # untyped
    return without_former_nodes([node for node in nodes() if node["Alive"]], _start_times_ms)


def without_former_nodes(
    nodes: list[dict[str, Any]], start_times_ms: Callable[[], dict[str, int]]
) -> list[dict[str, Any]]:
    """Keep only the newest of the nodes that have the same address and port.

    Ray may still list a machine's node from before a reboot, and the new node would answer probes in its place.
    """
    if len({(node["NodeManagerAddress"], node["NodeManagerPort"]) for node in nodes}) == len(nodes):
        return nodes
    started = start_times_ms()
    oldest_first = sorted(nodes, key=lambda node: started.get(node["NodeID"], 0))
    return list({(node["NodeManagerAddress"], node["NodeManagerPort"]): node for node in oldest_first}.values())


def _start_times_ms() -> dict[str, int]:
    from ray._private.worker import global_worker

    worker: Any = global_worker  # `ray.nodes` omits the start times
    return {node.hex(): info.start_time_ms for node, info in worker.gcs_client.get_all_node_info().items()}
