"""The console's Devices screen."""

from __future__ import annotations

from actors.web.console.access import Caller
from actors.web.console.requests import Route
from actors.web.console.watch import ClusterWatch
from actors.web.site import Site
from cluster.admin import Document


class DevicesScreen:
    def __init__(self, site: Site, watch: ClusterWatch) -> None:
        self.routes: dict[str, Route] = {}

    async def run(self) -> None:
        """Do the screen's background work until cancelled."""

    async def summary(self, caller: Caller) -> Document:
        """Return what the Health screen shows of the caller's devices."""
        return {}
