"""What the processes of the coordinator and of slices have in common: how Ray runs them, how they begin and end."""

from __future__ import annotations

import contextlib
import ctypes
import gc
import logging
import os
import platform
import sys
from pathlib import Path
from typing import Any

import ray

from cluster.config import Config

log = logging.getLogger("kittiwake")

FAILED_EXIT = 70
"""The exit status of a process whose machine raised (EX_SOFTWARE)."""
HEAP_BLOCK_BYTES, HEAP_KEPT_BYTES = 4 << 20, 12 << 20
"""The largest block that comes from the heap, and how much of the heap may stay free: some copies of a frame."""
HEAP_READY_MEGABYTES = 6
"""Heap memory that a process allocates at its start, so that the first large frame does not wait for new pages."""
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3


def actor_options(
    name: str, config: Config, own: bool, *, max_restarts: int = 0, near: str | None = None
) -> dict[str, Any]:
    """Return how Ray is to run an actor of the cluster.

    own:  Ray is there for this cluster alone.
    near: the node where it is to be, as long as that is up; None leaves it to the configuration.
    """
    strategy: Any = "SPREAD" if config.ray.placement == "spread" else "DEFAULT"
    if near is not None:
        from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

        strategy = NodeAffinitySchedulingStrategy(near, soft=True)
    return {
        "name": name,
        "lifetime": "detached",
        # With a Ray of its own the cluster reserves no cores: their number would only limit its growth.
        "num_cpus": 0 if own else config.ray.cpus_per_role,
        "max_restarts": max_restarts,
        "max_task_retries": 0,
        "scheduling_strategy": strategy,
        "enable_task_events": False,
    }


def prepare_process() -> None:
    """Set up the log, give the process normal priority, and have memory collected and returned seldom."""
    logging.basicConfig(level=logging.WARNING, stream=sys.stderr, format="%(levelname)s %(name)s: %(message)s")
    _take_normal_priority()
    _keep_heap()
    # Nothing on the data path makes reference cycles; a collection only costs delay.
    gc.collect()
    gc.freeze()
    # The youngest objects are few enough to be looked through in some milliseconds, while thousands of clients log in.
    gc.set_threshold(20_000, 100, 20)


def _keep_heap() -> None:
    """Have glibc keep the memory of large frames. To get 1 MB from the system anew takes up to 3 ms for each copy."""
    if platform.libc_ver()[0] == "glibc":
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_MMAP_THRESHOLD, HEAP_BLOCK_BYTES)
        mallopt(_M_TRIM_THRESHOLD, HEAP_KEPT_BYTES)
        blocks = [b"x" * (1 << 20) for _ in range(HEAP_READY_MEGABYTES)]
        del blocks


def _take_normal_priority() -> None:
    """Undo nice 15, at which Ray starts workers: a slice that gets no processor is taken for dead."""
    nice = os.getpriority(os.PRIO_PROCESS, 0)
    if nice <= 0:
        return
    tasks = Path("/proc/self/task")  # Linux keeps it for each thread, others for the process
    try:
        for thread in [int(one.name) for one in tasks.iterdir()] if tasks.exists() else [0]:
            with contextlib.suppress(ProcessLookupError):  # it has ended
                os.setpriority(os.PRIO_PROCESS, thread, 0)
    except PermissionError:
        log.warning(
            "this node's Ray runs Kittiwake at nice %d, behind every other process, and this user may not change that: "
            "start Ray with RAY_worker_niceness=0",
            nice,
        )


def leave(error: BaseException) -> None:
    """End the process at once; the shell has logged the error."""
    del error
    sys.stderr.flush()
    os._exit(FAILED_EXIT)


def node_address() -> str:
    """Return this node's address."""
    util: Any = ray.util  # its functions are untyped
    address: str = util.get_node_ip_address()
    return address


def node_id() -> str:
    """Return Ray's name of this node."""
    identity: str = ray.get_runtime_context().get_node_id()
    return identity


def cores_of_nodes() -> dict[str, float]:
    """Return by address how many cores the nodes that are up have, as Ray counts them; it blocks."""
    cores: dict[str, float] = {}
    for node in _nodes_up():
        address = node["NodeManagerAddress"]
        cores[address] = cores.get(address, 0.0) + node["Resources"].get("CPU", 0.0)
    return cores


def nodes_alive() -> set[str]:
    """Return Ray's names of the nodes that are up; it blocks."""
    return {node["NodeID"] for node in _nodes_up()}


def _nodes_up() -> list[dict[str, Any]]:
    nodes: Any = ray.nodes  # untyped
    return [node for node in nodes() if node["Alive"]]
