"""The Ray actor of a slice: one process, a shell around its machine. Control calls only; data takes the lanes.

The coordinator's process makes them. `start` opens the ports and joins the cluster; `stop` closes them. A machine that
raises ends its process at once, so that nothing half done answers; the coordinator notices the lane that is gone.

A process that waits to become a slice loads what any layer needs, on another thread and in portions: it can become a
slice before that is done, and then loads no more than its layer needs. This module itself imports little, as the
processes that make these actors import it as well.
"""

from __future__ import annotations

import asyncio
import importlib
import time
from typing import TYPE_CHECKING

import msgspec

from actors.supervision.processes import leave, node_address, prepare_process
from cluster.config import config_from
from cluster.messages import EXIT_POINT, MATCHER, Peer

if TYPE_CHECKING:
    from actors.runtime.shell import Shell


def _load_shell() -> None:
    importlib.import_module("actors.runtime.start")
    importlib.import_module("numpy.ma")  # np.unique loads it with its first call: 20 to 50 ms of a first turn


def _load_matcher() -> None:
    importlib.import_module("cluster.matcher.machine")
    importlib.import_module("cluster.index").warm()


def _load_output() -> None:
    importlib.import_module("actors.storage.output_writer")  # needs pyarrow


class RoleActor:
    """The process of a slice of any layer. writes: exit points write an output."""

    def __init__(self, writes: bool = False) -> None:
        self._layer: str | None = None  # until `start`
        self._shell: Shell | None = None
        self._stopped = asyncio.Event()
        self._loading = asyncio.Lock()
        self._portions = [(MATCHER, _load_matcher)]
        if writes:
            self._portions.append((EXIT_POINT, _load_output))

    async def start(
        self,
        layer: str,
        slot: int,
        incarnation: int,
        config: bytes,
        secret: bytes,
        coordinator: tuple[str, int],
        host: str | None,
        client_address: str,
    ) -> None:
        """Open the ports and join."""
        assert self._layer is None, f"it is a slice already, of layer {self._layer}"
        self._layer = layer
        settings = config_from(msgspec.json.decode(config))
        await self._load()  # compiled code is loaded before anybody waits for it
        prepare_process()
        from actors.runtime.start import start_role

        self._shell, _, _ = await start_role(
            Peer(layer, slot),
            incarnation,
            settings,
            secret,
            host=host or node_address(),
            coordinator=coordinator,
            failed=leave,
            client_address=client_address,
        )

    async def free(self) -> bool:
        """Tell whether the process has not become a slice yet."""
        return self._layer is None

    async def begin(self) -> None:
        """Load what a slice of any layer needs and no more, as it is about to become one."""
        await asyncio.to_thread(_load_shell)

    async def warm(self) -> None:
        """Load all that any layer needs; a second call changes nothing."""
        await self._load()

    async def _load(self) -> None:
        """Load what the slice's layer needs; while it is none, what any may need."""
        await self.begin()
        for layer, portion in self._portions:
            if self._layer in (None, layer):
                async with self._loading:
                    if self._layer in (None, layer):  # still
                        await asyncio.to_thread(portion)
        if self._layer is None:
            prepare_process()

    async def used_s(self) -> float:
        """Return how much processor time the process has had so far."""
        return time.process_time()

    async def last(self) -> None:
        """Return when the slice has been stopped. The call fails when the process dies, which tells the caller."""
        await self._stopped.wait()

    async def stop(self) -> None:
        """Close every port and lane."""
        if self._shell is not None:
            await self._shell.stop()
        self._stopped.set()
