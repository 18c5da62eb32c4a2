"""Keeps a standby coordinator on the active one's machine, preloaded and waiting for the lock (`lock_succession.py`).

Both coordinators are detached actors that differ only in name, and Ray restarts either if it dies. The lock alone
decides which is active, so they swap roles each time the active one dies.
"""

import asyncio
import contextlib
import logging

from actors.broker.storage.lease import Candidate
from actors.broker.supervision.spares import call
from actors.broker.supervision.succession import StandbyActors
from cluster.messages import COORDINATOR

NAMES = (COORDINATOR, f"{COORDINATOR}-2")
"""The names of the two coordinator actors. The launcher creates the first."""
PAUSE_S = 1.0
"""Delay before finding or creating a standby coordinator, to leave the CPU to the processes that just started."""

log = logging.getLogger("kittiwake")


async def keep_local_standby(own: Candidate, actors: StandbyActors) -> None:
    """Create the standby if it is missing, and replace one that cannot take over. Runs until cancelled."""
    standby = own._replace(actor=NAMES[1 - NAMES.index(own.actor)])
    while True:
        await asyncio.sleep(PAUSE_S)
        try:
            await _keep_one(standby, actors)
        except Exception as error:
            # Either Ray restarts the process, or the next iteration creates a new one.
            log.debug("no coordinator stands by: %s", error)


async def _keep_one(standby: Candidate, actors: StandbyActors) -> None:
    """Find or create a standby coordinator, and wait until it ends. One that cannot take over is killed."""
    try:
        actor = await asyncio.to_thread(actors.find, standby.actor)
    except ValueError:  # the actor does not exist, or Ray no longer restarts it
        actor = await asyncio.to_thread(actors.make, standby.actor, standby.node, True)
    pid = await call(actor.stands_by)
    if not pid:
        with contextlib.suppress(Exception):
            await asyncio.to_thread(actors.kill, actor)
        return
    actors.on_change([standby._replace(pid=pid)])
    try:
        await call(actor.last)
    finally:
        actors.on_change([])
