"""Keeps slices attached to the active coordinator when that coordinator moves to another machine.

A new coordinator announces itself to every slice in its stored view. That reaches even a slice whose connection to the
deposed coordinator still works. A slice that misses the announcement loses its connection sooner or later, and then
looks the address up (`storage/lease.py`).

A slice stops and exits by itself if the coordinator refuses it, or if its cluster has ended. Neither needs Ray.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable

from actors.broker.runtime.lanes import REDIAL_S
from actors.broker.runtime.shell import Shell
from actors.broker.storage.database import StoreError
from actors.broker.storage.lease import ClusterEnded, CoordinatorAddress
from cluster.errors import KittiwakeError
from cluster.messages import COORDINATOR_PEER, Member

LOOKUP_S = 0.5
"""Interval between lookups of the coordinator's address while a slice is not connected to it."""
ANNOUNCE_S = 5.0
"""How long a new coordinator tries to reach a slice."""
EXIT_S = 2.0
"""Delay between a refused slice's stop and its exit, in which a supervisor that is stopping it anyway can do so."""

log = logging.getLogger("kittiwake")


class ReplacedError(KittiwakeError):
    """The coordinator has refused a slice, whose place another incarnation has taken."""


async def announce(shell: Shell, members: Iterable[Member], address: tuple[str, int]) -> None:
    """Report a new coordinator's address to these slices, skipping those that stay unreachable for ANNOUNCE_S."""

    async def reach(member: Member) -> None:
        async with asyncio.timeout(ANNOUNCE_S):
            while not shell.is_stopped:
                try:
                    await shell.lanes.announce(member, address)
                except OSError:
                    await asyncio.sleep(REDIAL_S)
                else:
                    return

    await asyncio.gather(*map(reach, members), return_exceptions=True)


class CoordinatorFollower:
    """Looks up the coordinator while a slice is disconnected from it, and ends a slice that has been replaced.

    Args:
        find: Returns the coordinator's address, like `find_coordinator`. Blocking.
        leave: Called once the slice has stopped, to end its process.
    """

    def __init__(
        self, shell: Shell, find: Callable[[], CoordinatorAddress | None], leave: Callable[[BaseException], None]
    ) -> None:
        self._shell = shell
        self._find = find
        self._leave = leave
        self._following = asyncio.create_task(self._follow())
        self._ending: asyncio.Task[None] | None = None
        shell.lanes.on_refused = lambda: self._end(ReplacedError("the coordinator has replaced this slice"))

    def close(self) -> None:
        self._following.cancel()

    async def _follow(self) -> None:
        was_connected = True
        while not self._shell.is_stopped:
            await asyncio.sleep(LOOKUP_S)
            link = self._shell.lanes.links.get(COORDINATOR_PEER)
            is_connected = link is not None and link.protocol is not None
            if not is_connected and not was_connected:
                await self._look_up()
            was_connected = is_connected
            if is_connected:
                self._shell.lanes.lost.clear()
                await self._shell.lanes.lost.wait()

    async def _look_up(self) -> None:
        try:
            found = await asyncio.to_thread(self._find)
        except ClusterEnded as error:
            self._end(error)
        except StoreError as error:
            log.debug("the coordinator's address is unknown: %s", error)
        else:
            if found is not None:
                self._shell.lanes.follow_coordinator(found.term, found.host, found.port)

    def _end(self, reason: KittiwakeError) -> None:
        async def end() -> None:
            if not self._shell.is_stopped:
                if not isinstance(reason, ReplacedError):  # which is normal if the supervisor's Stop follows
                    log.warning("this process stops: %s", reason)
                await self._shell.stop()
                await asyncio.sleep(EXIT_S)
                self._leave(reason)

        self._ending = self._ending or asyncio.create_task(end())
