"""Keeps a standby coordinator on the active one's machine, preloaded and waiting for the lock (`lock_succession.py`).

Both coordinators are detached actors that differ only in name, and Ray restarts either if it dies. The lock alone
decides which is active, so they swap roles each time the active one dies.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import Any

from actors.supervision.spares import call
from cluster.messages import COORDINATOR

NAMES = (COORDINATOR, f"{COORDINATOR}-2")
"""The names of the two coordinator actors. The launcher creates the first."""
PAUSE_S = 1.0
"""Delay before finding or creating a standby coordinator, to leave the CPU to the processes that just started."""

log = logging.getLogger("kittiwake")


def other_name(name: str) -> str:
    return NAMES[1 - NAMES.index(name)]


class Standby:
    """Maintains the standby coordinator while `run` is running. The `find`, `make` and `kill` callbacks block.

    Args:
        find: Returns the actor with the given name, or raises ValueError.
        on_change: Called with the standby's pid when it is ready, and with None when it is gone.
    """

    def __init__(
        self,
        name: str,
        find: Callable[[str], Any],
        make: Callable[[str], Any],
        kill: Callable[[Any], None],
        on_change: Callable[[int | None], None],
    ) -> None:
        self._name = name
        self._find = find
        self._make = make
        self._kill = kill
        self._on_change = on_change

    async def run(self) -> None:
        """Create the standby if it is missing, and replace one that cannot take over. Runs until cancelled."""
        while True:
            await asyncio.sleep(PAUSE_S)
            try:
                await self._one()
            except Exception as error:
                # Either Ray restarts the process, or the next iteration creates a new one.
                log.debug("no coordinator stands by: %s", error)

    async def _one(self) -> None:
        """Find or create a standby coordinator, and wait until it ends. One that cannot take over is killed."""
        try:
            actor = await asyncio.to_thread(self._find, self._name)
        except ValueError:  # the actor does not exist, or Ray no longer restarts it
            actor = await asyncio.to_thread(self._make, self._name)
        pid = await call(actor.stands_by)
        if not pid:
            with contextlib.suppress(Exception):
                await asyncio.to_thread(self._kill, actor)
            return
        self._on_change(pid)
        try:
            await call(actor.last)
        finally:
            self._on_change(None)
