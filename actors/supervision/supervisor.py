"""Starts and stops broker processes (slices) as Ray actors for the coordinator, and persists its state.

Actors are detached and named `layer-slot-incarnation`, so they outlive their creator. Ray calls block, for a long time
if the Ray cluster is full, so they run in threads off the coordinator's event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any

from actors.process_table import command_of
from actors.runtime.shell import Shell
from actors.storage.database import StoreError
from actors.storage.full_disk import is_disk_full
from actors.storage.store import StateStore
from actors.supervision.spare_pools import SparePools
from actors.supervision.spares import PREFIX, call, in_own_thread, until_answered
from cluster.messages import Died, Loads, Peer, SpawnFailed

STOP_S = 20.0
"""How long a stopping process may take to close its ports and finalise its output files before it is killed."""

FAILURES_KEPT = 100

LOADING_S, LEAST_S = 5.0, 0.1
"""A starting process counts as making progress if it uses more than LEAST_S of CPU time in LOADING_S."""

log = logging.getLogger("kittiwake")
deaths = logging.getLogger("kittiwake.deaths")
"""A separate logger for process deaths, because `kittiwake up` hides these lines and reports failures itself."""


def actor_name(peer: Peer, incarnation: int) -> str:
    return f"{peer.layer}-{peer.slot}-{incarnation}"


class RaySupervisor:
    """Starts, monitors and stops the broker processes as Ray actors, and persists the coordinator's state.

    Args:
        make: Creates an actor with the given name on the given Ray node, or on any node for "". Blocking.
        start: Calls an actor's `start` method.
        host: This process's host. Only processes on the same host can be killed by pid.
    """

    def __init__(
        self,
        shell: Shell,
        store: StateStore,
        make: Callable[[str, str], Any],
        start: Callable[[Any, Peer, int, str], Coroutine[Any, Any, None]],
        host: str,
        spares: SparePools,
    ) -> None:
        self._shell = shell
        self._host = host
        self._spares = spares
        self._store = store
        self._make = make
        self._start = start
        self._made: dict[tuple[Peer, int], asyncio.Task[Any]] = {}
        self._tasks: set[asyncio.Task[Any]] = set()
        self._ended: set[tuple[Peer, int]] = set()  # killed on purpose, so their deaths are not logged
        self._closed = False
        self.failures: deque[str] = deque(maxlen=FAILURES_KEPT)
        """Messages about the latest broker processes that failed to start or died, oldest first."""
        self.loaded = 0
        """A counter that increases whenever a starting process makes progress."""

    def spawn(self, peer: Peer, incarnation: int, client_address: str, node: str = "") -> None:
        """Start a broker process on a Ray node in the background, using a spare process there if one is available."""
        if not self._closed:
            name = actor_name(peer, incarnation)
            spare = self._take_spare(name, node)
            making = self._run(in_own_thread(self._make, name, node) if spare is None else _returned(spare))
            self._made[peer, incarnation] = making
            self._run(self._begin(peer, incarnation, client_address, making))

    def _take_spare(self, name: str, node: str) -> Any | None:
        """Assign a spare process to run the broker process `name`, and return its actor.

        Returns None if there is no spare, or if the disk is too full to record the assignment.
        """
        spare = self._spares.take(node)
        if spare is None:
            return None
        try:
            self._store.call(name, spare[0])
        except StoreError as error:
            if not is_disk_full(error, self._shell.directory):
                raise
            log.warning("%s starts without a spare, whose name cannot be recorded: %s", name, error)
            self._run(in_own_thread(_kill, spare[1]))
            return None
        return spare[1]

    def stop(self, peer: Peer, incarnation: int) -> None:
        """Stop a broker process gracefully in the background."""
        self._run(self._end(peer, incarnation))

    def kill(self, peer: Peer, incarnation: int, host: str, pid: int) -> None:
        """Kill a broker process that was declared dead. It may be hung, and so unable to handle a stop request."""
        here = host == self._host
        if not here or _is_role(pid):  # otherwise it has already died, which `_watch` reports
            log.warning("%s is taken for dead: process %d on %s is ended", peer, pid, host)
            self._ended.add((peer, incarnation))
            if here:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        self._run(self._end(peer, incarnation, patient=False))

    def watch(self, peer: Peer, incarnation: int) -> None:
        """Monitor a broker process that an earlier coordinator started, and report its death."""
        self._run(self._watch(peer, incarnation, self._found(peer, incarnation)))

    async def spares(self, processes: Iterable[tuple[Peer, int]]) -> list[tuple[str, Any]]:
        """Return the unused spare processes that the previous coordinator left behind.

        Former spares that now run one of `processes` are excluded.
        """
        used = {self._store.called(actor_name(peer, incarnation)) for peer, incarnation in processes}
        return await until_answered(lambda: in_own_thread(_unused, used))

    def persist(self, memory: bytes, entry: tuple[int, bytes] | None) -> asyncio.Future[None] | None:
        """Durably save the coordinator's state and one entry of the scaling history."""
        return self._store.write(memory, entry)

    async def close(self, processes: Iterable[tuple[Peer, int]]) -> None:
        """Stop these broker processes and all spare processes, and start no new ones."""
        self._closed = True
        await self._spares.close()
        await asyncio.gather(*(self._end(peer, incarnation) for peer, incarnation in processes))
        self._store.close()

    def _run(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)  # the event loop holds only weak references to tasks
        task.add_done_callback(self._tasks.discard)
        return task

    async def _begin(self, peer: Peer, incarnation: int, client_address: str, making: asyncio.Task[Any]) -> None:
        try:
            actor = await making
            loading = self._run(self._report_loading(peer, incarnation, actor))
            try:
                await self._start(actor, peer, incarnation, client_address)
            finally:
                loading.cancel()
            self._run(self._watch(peer, incarnation, making))
        except Exception as error:
            if (peer, incarnation) in self._made:  # otherwise it was stopped during its startup
                reason = str(getattr(error, "cause", None) or error).partition("\n")[0]  # drop Ray's traceback
                log.warning("%s did not start: %s", peer, reason)
                self.failures.append(f"{peer}: {reason}")
                self._shell.dispatch(SpawnFailed(peer, incarnation, reason))

    async def _report_loading(self, peer: Peer, incarnation: int, actor: Any) -> None:
        """Periodically tell the coordinator that a starting process is still making progress.

        Progress is measured by CPU use. On a busy host, starting can take minutes. A process that waits for the store
        is not timed out either.
        """
        before_s = 0.0
        while True:
            await asyncio.sleep(LOADING_S)
            try:
                used_s, waits_for = await call(actor.progress)
            except Exception as error:  # the failed `start` call reports the reason
                log.debug("%s did not report its loading progress: %s", peer, error)
                return
            if waits_for or used_s - before_s > LEAST_S:
                before_s = used_s
                self.loaded += 1
                self._shell.dispatch(Loads(peer, incarnation, waits_for))

    async def _watch(self, peer: Peer, incarnation: int, actor: Awaitable[Any]) -> None:
        try:
            last = (await actor).last
            await until_answered(lambda: call(last))
        except Exception as error:
            if not self._closed:
                reason = str(error).partition("\n")[0]
                if (peer, incarnation) not in self._ended:
                    deaths.warning("%s has died: %s", peer, reason)
                    self.failures.append(f"{peer} has died: {reason}")
                self._ended.discard((peer, incarnation))
                self._shell.dispatch(Died(peer, incarnation, reason))

    def _found(self, peer: Peer, incarnation: int) -> Awaitable[Any]:
        name = actor_name(peer, incarnation)
        recorded = self._store.called(name) or name
        return until_answered(lambda: in_own_thread(_find, recorded))

    async def _end(self, peer: Peer, incarnation: int, *, patient: bool = True) -> None:
        making = self._made.pop((peer, incarnation), None)
        try:
            actor = await (making or self._found(peer, incarnation))
        except Exception as error:
            log.debug("%s was not there to be stopped: %s", peer, error)
            return
        if patient:
            with contextlib.suppress(Exception):  # it may be dead or unresponsive
                async with asyncio.timeout(STOP_S):
                    await call(actor.stop)
        with contextlib.suppress(Exception):
            await in_own_thread(_kill, actor)


def _is_role(pid: int) -> bool:
    """Return whether this pid still belongs to a broker process, since pids are reused."""
    return "RoleActor" in command_of(pid)


async def _returned(actor: Any) -> Any:
    return actor


def _unused(used: set[str | None]) -> list[tuple[str, Any]]:
    import ray

    found = []
    for name in ray.util.list_named_actors():
        if name.startswith(PREFIX) and name not in used:
            with contextlib.suppress(Exception):  # it has died in the meantime
                found.append((name, ray.get_actor(name)))
    return found


def _find(name: str) -> Any:
    import ray

    return ray.get_actor(name)


def _kill(actor: Any) -> None:
    import ray

    ray.kill(actor)
