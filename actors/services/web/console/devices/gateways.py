"""Asks the cluster which gateways are connected. Only the index remembers those that are cut off."""

import asyncio
import contextlib
import secrets
import time

from actors.broker.clients.service_login import internal_client
from actors.services.web.console.devices.directory import WAIT_LIMIT_S, Directories, kept_since_s
from actors.services.web.console.devices.index import DeviceIndex
from cluster.config import Config
from cluster.errors import KittiwakeError
from cluster.users.permission import EVERYTHING_ALLOWED

POLL_S = 2.0
IDLE_S = 60.0
"""While no console is open, the web process connects only once in this time."""
TIMEOUT_S = 10.0


class Gateways:
    """Records the connected gateways in the directory that only operators see."""

    def __init__(self, config: Config, directories: Directories) -> None:
        self._config, self._directories = config, directories
        self._connected: set[str] | None = None
        """The client ids, or None while the web process is not connected itself."""
        self._wanted = asyncio.Event()
        self._answered = asyncio.Event()
        self._wanted_s = -IDLE_S

    async def connected(self) -> set[str] | None:
        """Return the client ids of the connected gateways, or None if the cluster does not answer."""
        self._wanted_s = time.monotonic()
        self._wanted.set()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(WAIT_LIMIT_S):
                await self._answered.wait()
        return self._connected

    async def run(self) -> None:
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(IDLE_S):
                    await self._wanted.wait()
            self._wanted.clear()
            try:
                await self._follow()
                self._answered.clear()
            except KittiwakeError, OSError:  # the pages show the states as unknown
                self._answered.set()
                await asyncio.sleep(POLL_S)

    async def _follow(self) -> None:
        async with internal_client(self._config, f"console-{secrets.token_hex(4)}") as client:
            sources = client.sources("exists edge")
            try:
                while True:
                    async with asyncio.timeout(TIMEOUT_S):
                        cards = await sources.list()
                    self._connected = {card.publisher for card in cards if "edge" in card.details}
                    self._answered.set()
                    if self._connected:
                        await (await self._directories.of(EVERYTHING_ALLOWED)).write(self._record)
                    if time.monotonic() - self._wanted_s > IDLE_S:
                        return self._wanted.clear()
                    await asyncio.sleep(POLL_S)
            finally:
                self._connected = None

    def _record(self, index: DeviceIndex) -> None:
        index.add_gateways((name, time.time()) for name in self._connected or ())
        index.trim(kept_since_s(self._config))
