"""Changes the demo's cluster while the readings arrive: it splits by itself, and then gets another matcher."""

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from cluster.config import ProcessSettings
from cluster.errors import KittiwakeError
from cluster.helpers.quantities import plural

if TYPE_CHECKING:
    from cluster.admin import Admin

EAGER = ProcessSettings(busy_cores=1e-6, split_after_s=0.5)
"""The demo's full load can end before the first metric report, so even its slow last readings must count as busy."""
JOINS, LEAVES = 0.3, 0.65
"""The shares of the readings after which a matcher is added, and removed again."""
POLL_S = 0.1


class Growth:
    """The changes of one demo. A change that fails is only shown.

    Args:
        share: Returns the fraction of the readings that have been published.

    Attributes:
        matchers: The current number of matchers.
    """

    def __init__(self, admin: Admin, matchers: int, share: Callable[[], float], show: Callable[[str], None]) -> None:
        self.matchers = matchers
        self._admin = admin
        self._share = share
        self._show = show

    async def run(self, *, splits: bool, grows: bool, shrinks: bool) -> None:
        """Wait for the cluster's own split, add a matcher, and remove it again, as far as each is asked for."""
        try:
            if splits:
                await self._follow_split()
            if grows:
                await self._scale(JOINS, self.matchers + 1)
            if shrinks:
                await self._scale(LEAVES, self.matchers - 1)
        except KittiwakeError as error:
            self._show(f"the cluster did not change its size: {error}")

    async def _follow_split(self) -> None:
        while (operation := (await self._admin.status())["operation"]) is None:
            await asyncio.sleep(POLL_S)
        self._show("the process is busy, so the cluster splits it")
        operation = await self._admin.wait(operation["number"])
        if operation["state"] != "done":
            raise KittiwakeError(operation["reason"])
        self._show("now with one process per slice, while the readings come")

    async def _scale(self, due: float, matchers: int) -> None:
        while self._share() < due:
            await asyncio.sleep(POLL_S)
        operation = await self._admin.scale(matchers=matchers)
        if operation["state"] != "done":
            raise KittiwakeError(operation["reason"])
        self.matchers = matchers
        self._show(f"now with {plural(matchers, 'matcher')}, while the readings come")
