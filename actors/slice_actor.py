"""The Ray actor that runs one slice or several. Ray carries only control calls; data travel over lanes.

If a state machine raises an exception, the process exits immediately, so that it never replies from an inconsistent
state. The coordinator detects the closed lanes, and replaces all its slices.

A spare preloads the modules of all layers, step by step in a thread. It can take slices before it has finished, and
then loads only what their layers need. This module imports little, because the processes that create these actors
import it too.
"""

import asyncio
import importlib
import logging
import time
from functools import cached_property, partial
from typing import TYPE_CHECKING

import msgspec

from actors.broker.process.logs import start_logging, write_summaries
from actors.broker.process.release import RELEASE, check_release
from actors.broker.supervision.processes import leave, node_address, prepare_process
from cluster.config import Config, config_from
from cluster.errors import ConfigError, KittiwakeError
from cluster.helpers.installation import import_own
from cluster.messages import CONNECTION_POINT, EXIT_POINT, MATCHER, Peer

if TYPE_CHECKING:
    from actors.broker.runtime.host import SliceHost
    from actors.broker.supervision.path_checks import PathChecker

log = logging.getLogger("kittiwake")


def _load_shell() -> None:
    import_own("actors.broker.runtime.host")
    importlib.import_module("numpy.ma")  # np.unique would import it on first use, stalling for 20 to 50 ms


def _load_connection_point() -> None:
    import_own("cluster.connection_point.machine")
    import_own("actors.broker.runtime.authenticating")
    import_own("actors.broker.runtime.confirming")


def _load_matcher() -> None:
    import_own("cluster.matcher.machine")
    import_own("cluster.index").warm()


def _load_output() -> None:
    import_own("actors.broker.storage.output_writer")  # needs pyarrow


def _check_machine(config: Config) -> None:
    """Raise KittiwakeError if this machine lacks a certificate or token that a slice needs, or access to the store."""
    from actors.broker.runtime.file_watch import slice_files
    from actors.broker.storage.shared_store import open_store

    for files in slice_files(config):
        if error := files.error():
            raise ConfigError(error)
    with open_store(config):
        import_own("actors.broker.storage.postgres_sessions")
    if config.output.path is not None:
        from actors.broker.storage.output_storage import open_storage

        open_storage(config).close()  # loads the code for its location, and sends no request


class SliceActor:
    """The Ray actor that runs a slice, such as a matcher, or all slices that share a process.

    `writes` is true if the cluster logs matched publications to disk.
    """

    def __init__(self, writes: bool = False) -> None:
        self._layers: set[str] = set()  # of all slices that were ever started here
        self._stopped: set[tuple[Peer, int]] = set()
        self._is_prepared = False
        self._checker: PathChecker | None = None
        self._loaded: set[str] = set()
        self._loading = asyncio.Lock()
        self._loaders = [(CONNECTION_POINT, _load_connection_point), (MATCHER, _load_matcher)]
        if writes:
            self._loaders.append((EXIT_POINT, _load_output))

    @cached_property
    def _host(self) -> SliceHost:
        from actors.broker.runtime.host import SliceHost

        return SliceHost()

    async def start(
        self,
        peer: Peer,
        incarnation: int,
        config: bytes,
        secret: bytes,
        coordinator: tuple[str, int],
        host: str | None,
        client_address: str,
        process: str = "",
        release: str = RELEASE,
        is_replacement: bool = False,
    ) -> None:
        """Start a slice in this process: open its ports and join the cluster. `process` is `Spawn.process`."""
        check_release(release)  # before the slice opens its store
        settings = config_from(msgspec.json.decode(config))
        if not self._layers:
            start_logging(settings.log, process or str(peer), is_shared=bool(process))
        self._layers.add(peer.layer)
        await self._load()  # load compiled code before joining, so that no peer waits for it
        if not self._is_prepared:  # only once, because it would stall the slices that are serving
            self._is_prepared = True
            prepare_process()
        if (peer, incarnation) not in self._stopped:
            starting = self._host.start(
                peer,
                incarnation,
                settings,
                secret,
                host=host or node_address(),
                coordinator=coordinator,
                failed=partial(self._failed, peer, incarnation),
                client_address=client_address,
                is_replacement=is_replacement,
            )
            await asyncio.wait([starting])
            if not starting.cancelled():
                return starting.result()
        raise KittiwakeError("it was stopped while it started")

    def _failed(self, peer: Peer, incarnation: int, error: BaseException) -> None:
        """End the process, unless the slice has only been replaced, and others still run here."""
        from actors.broker.runtime.following import ReplacedError

        if isinstance(error, ReplacedError):
            log.warning("%s has stopped by itself: %s", peer, error)
            if len(self._host.slices) > 1:
                self._host.stop(peer, incarnation)
                return
        leave(error)

    async def free(self) -> bool:
        """Return whether this process is still an idle spare, without a slice."""
        return not self._layers

    async def begin(self) -> None:
        """Import the modules that every kind of broker process needs.

        Unlike `warm`, this is for a process that is about to be assigned to a layer.
        """
        await asyncio.to_thread(_load_shell)

    async def warm(self) -> None:
        """Preload the modules of all layers. Idempotent."""
        await self._load()

    async def prepare(self, config: bytes, release: str) -> None:
        """Like `warm`, but raise KittiwakeError if no slice of this detached cluster could start here."""
        check_release(release)
        try:
            await asyncio.to_thread(_check_machine, config_from(msgspec.json.decode(config)))
        except KittiwakeError as error:
            raise KittiwakeError(f"on {node_address()}: {error}") from error
        await self._load()

    async def _load(self) -> None:
        await self.begin()
        for layer, load in self._loaders:
            if self._needs(layer):
                async with self._loading:
                    if self._needs(layer):  # `start` may have run while waiting for the lock
                        await asyncio.to_thread(load)
                        self._loaded.add(layer)
        if not self._layers:
            prepare_process()

    def _needs(self, layer: str) -> bool:
        return layer not in self._loaded and (not self._layers or layer in self._layers)

    async def progress(self, peer: Peer, incarnation: int) -> tuple[float, str]:
        """Return the CPU seconds used, and why this slice cannot load its saved data ("" if it can)."""
        shell = self._host.shells.get((peer, incarnation)) if self._is_prepared else None
        return time.process_time(), "" if shell is None else shell.store_wait.cause

    async def check(self, config: bytes, step: str, *arguments: object) -> object:
        """Call the method of `PathChecker` with the name `step`."""
        from actors.broker.supervision.path_checks import PathChecker

        self._checker = self._checker or PathChecker(config_from(msgspec.json.decode(config)))
        return await getattr(self._checker, step)(*arguments)

    async def last(self) -> None:
        """Block for ever. Callers detect the death of this process by the call failing."""
        await asyncio.Event().wait()

    async def stop(self, peer: Peer, incarnation: int) -> None:
        """Close a slice's ports, files and links. The caller ends the process after its last slice."""
        self._stopped.add((peer, incarnation))
        if self._is_prepared:
            self._host.stop(peer, incarnation)
            await self._host.stopped()
        write_summaries()

    async def flushed(self) -> None:
        """Wait until the clients of the stopped slices have read their last bytes, or have run out of time."""
        if self._is_prepared:
            await self._host.flushed()
