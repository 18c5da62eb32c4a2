"""The Ray actor of a broker process (slice). Ray carries only control calls; data travels over direct TCP links.

If the state machine raises an exception, the process exits immediately, so that it never replies from an inconsistent
state. The coordinator detects the closed lane.

A spare preloads the modules of all layers, step by step in a thread. It can become a slice before it has finished, and
then loads only what its layer needs. This module imports little, because the processes that create these actors import
it too.
"""

from __future__ import annotations

import asyncio
import importlib
import time
from typing import TYPE_CHECKING

import msgspec

from actors.logs import start_logging, write_summaries
from actors.supervision.processes import leave, node_address, prepare_process
from cluster.config import config_from
from cluster.messages import CONNECTION_POINT, EXIT_POINT, MATCHER, Peer

if TYPE_CHECKING:
    from actors.runtime.shell import Shell


def _load_shell() -> None:
    importlib.import_module("actors.runtime.start")
    importlib.import_module("numpy.ma")  # np.unique would import it on first use, stalling for 20 to 50 ms


def _load_connection_point() -> None:
    for module in ("cluster.connection_point.machine", "actors.runtime.authenticating", "actors.runtime.confirming"):
        importlib.import_module(module)


def _load_matcher() -> None:
    importlib.import_module("cluster.matcher.machine")
    importlib.import_module("cluster.index").warm()


def _load_output() -> None:
    importlib.import_module("actors.storage.output_writer")  # needs pyarrow


class RoleActor:
    """The Ray actor that runs one broker process, such as a matcher or a connection point.

    `writes` is true if the cluster logs matched publications to disk.
    """

    def __init__(self, writes: bool = False) -> None:
        self._layer: str | None = None  # set by `start`
        self._shell: Shell | None = None
        self._stopped = asyncio.Event()
        self._loading = asyncio.Lock()
        self._loaders = [(CONNECTION_POINT, _load_connection_point), (MATCHER, _load_matcher)]
        if writes:
            self._loaders.append((EXIT_POINT, _load_output))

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
        """Turn this idle process into a broker process of the given layer: open the ports and join the cluster."""
        assert self._layer is None, f"it is a slice already, of layer {self._layer}"
        self._layer = layer
        settings = config_from(msgspec.json.decode(config))
        start_logging(settings.log, str(Peer(layer, slot)))
        await self._load()  # load compiled code before joining, so that no peer waits for it
        prepare_process()
        from actors.runtime.start import start_role

        await start_role(
            Peer(layer, slot),
            incarnation,
            settings,
            secret,
            host=host or node_address(),
            coordinator=coordinator,
            failed=leave,
            client_address=client_address,
            created=self._created,
        )

    def _created(self, shell: Shell) -> None:
        self._shell = shell

    async def free(self) -> bool:
        """Return whether this process is still an idle spare, not yet assigned to a layer."""
        return self._layer is None

    async def begin(self) -> None:
        """Import the modules that every kind of broker process needs.

        Unlike `warm`, this is for a process that is about to be assigned to a layer.
        """
        await asyncio.to_thread(_load_shell)

    async def warm(self) -> None:
        """Preload the modules of all layers. Idempotent."""
        await self._load()

    async def _load(self) -> None:
        await self.begin()
        for layer, load in self._loaders:
            if self._layer in (None, layer):
                async with self._loading:
                    if self._layer in (None, layer):  # `start` may have run while waiting for the lock
                        await asyncio.to_thread(load)
        if self._layer is None:
            prepare_process()

    async def progress(self) -> tuple[float, str]:
        """Return the CPU seconds used, and why this process cannot load its saved data ("" if it can)."""
        return time.process_time(), "" if self._shell is None else self._shell.store_wait.cause

    async def last(self) -> None:
        """Block until this broker process is stopped. Callers detect its death by the call failing."""
        await self._stopped.wait()

    async def stop(self) -> None:
        """Close every port, and every link to a peer process."""
        write_summaries()
        if self._shell is not None and not self._shell.is_stopped:
            await self._shell.stop()
        self._stopped.set()
