"""Performs the parts of a drain that need Ray or the lease. `cluster/coordinator/drains.py` makes the decisions."""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from actors.broker.supervision.spares import in_own_thread
from cluster.coordinator.drains import Drains

POLL_S = 0.5

log = logging.getLogger("kittiwake")


def count_actors() -> Counter[str]:
    """Return the number of this cluster's live actors by Ray node id. Blocking.

    The cluster's actors all belong to the Ray job of the command that started the cluster.
    """
    import ray
    from ray._private import state

    list_actors: Any = state.actors  # untyped
    job = ray.JobID.from_hex(ray.get_runtime_context().get_job_id())
    return Counter(actor["Address"]["NodeID"] for actor in list_actors(None, job, "ALIVE").values())


async def follow_drains(
    drains: Drains, count: Callable[[], Mapping[str, int]], hand_over: Callable[[], object], *, always: bool
) -> None:
    """Report the processes on each machine during a drain, and move the coordinator when it is due. Never returns.

    Args:
        count: Returns the number of this cluster's processes by node id. Blocking.
        hand_over: Lets the standby coordinator take over if it is ready.
        always: Count the processes even while no machine is being drained.
    """
    while True:
        await asyncio.sleep(POLL_S)
        if drains.must_hand_over:
            hand_over()
        try:
            drains.actors = await in_own_thread(count) if always or drains.are_active else None
        except Exception as error:  # Ray's head is away
            log.debug("Ray did not list its actors: %s", error)
            drains.actors = None
