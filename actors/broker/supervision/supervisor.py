"""Starts and stops the slices in Ray actors for the coordinator, and persists its state.

Actors are detached, so they outlive their creator. An actor is named `layer-slot-incarnation` after its first slice,
and the store has the actor's name for every other slice, and for those in a former spare. An actor is killed after its
last slice has stopped, and its clients have read what was written to them.

Ray calls block, for a long time if the Ray cluster is full, so they run in threads off the coordinator's event loop.
"""

import asyncio
import contextlib
import logging
import os
import re
import signal
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from actors.broker.process.process_table import command_of
from actors.broker.process.tasks import Tasks
from actors.broker.storage.database import StoreError
from actors.broker.storage.full_disk import is_disk_full
from actors.broker.supervision.spare_pools import SparePools
from actors.broker.supervision.spares import PREFIX, call, in_own_thread, until_answered
from cluster.messages import DATA_LAYERS, Died, Loads, Peer, Spawn, SpawnFailed

if TYPE_CHECKING:
    from actors.broker.runtime.shell import Shell
    from actors.broker.storage.store import StateStore

STOP_S = 20.0
"""How long a stopping process may take to close its ports and finalise its output files before it is killed."""
FLUSH_S = 65.0
"""How long it may then wait for its clients to read. It exceeds MOVED_LINGER_S, the longest limit of a socket."""

FAILURES_KEPT = 100

LOADING_S, LEAST_S = 5.0, 0.1
"""A starting process counts as making progress if it uses more than LEAST_S of CPU time in LOADING_S."""

log = logging.getLogger("kittiwake")
deaths = logging.getLogger("kittiwake.deaths")
"""A separate logger for process deaths, because `kittiwake up` hides these lines and reports failures itself."""


def actor_name(peer: Peer, incarnation: int) -> str:
    return f"{peer.layer}-{peer.slot}-{incarnation}"


@dataclass(eq=False)
class _Process:
    """A Ray actor and its slices, each with its incarnation."""

    name: str
    actor: asyncio.Task[Any]  # returns the actor's handle, once Ray has created or found it
    shared_name: str = ""
    """The `Spawn.process` by which more slices can join it."""
    wanted: set[tuple[Peer, int]] = field(default_factory=set)
    """The slices that have not been asked to stop."""
    running: set[tuple[Peer, int]] = field(default_factory=set)
    """The slices that have started, and have not confirmed a stop."""
    stopping: int = 0  # the number of stops in progress
    watching: asyncio.Task[None] | None = None  # waits for the actor's death
    is_ending: bool = False  # whether the actor is being killed, so that no slice may join it
    is_death_logged: bool = False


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
        start: Callable[[Any, Peer, int, str, str], Coroutine[Any, Any, None]],
        host: str,
        spares: SparePools,
    ) -> None:
        self._shell = shell
        self._host = host
        self._spares = spares
        self._store = store
        self._make = make
        self._start = start
        self._processes: dict[str, _Process] = {}  # by the actor's name
        self._flushing: set[_Process] = set()  # those that have stopped, and only wait for their clients
        self._tasks = Tasks()
        self._closed = False
        self.failures: deque[str] = deque(maxlen=FAILURES_KEPT)
        """Messages about the latest broker processes that failed to start or died, oldest first."""
        self.loaded = 0
        """A counter that increases whenever a starting process makes progress."""

    def spawn(self, peer: Peer, incarnation: int, client_address: str, node: str = "", process: str = "") -> None:
        """Start a slice in the background: in the process of that name, or else in a spare or a new one on the node."""
        if self._closed:
            return
        name = actor_name(peer, incarnation)
        named = (one for one in self._processes.values() if process and one.shared_name == process)
        if (target := next((one for one in named if not one.is_ending), None)) is None:
            target = self._new_process(name, node)
            target.shared_name = process or Spawn.own_process(incarnation)
        elif trouble := self._record(name, target.name):
            self._shell.post(SpawnFailed(peer, incarnation, trouble))
            return
        target.wanted.add((peer, incarnation))
        self._tasks.start(self._begin(peer, incarnation, client_address, target, process))

    def _new_process(self, name: str, node: str) -> _Process:
        """Take a spare for the slice `name`. If there is none, or it cannot be recorded, create an actor."""
        spare = self._spares.take(node)
        if spare is not None and (trouble := self._record(name, spare[0])):
            log.warning("%s starts without a spare, whose name cannot be recorded: %s", name, trouble)
            self._tasks.start(in_own_thread(_kill, spare[1]))
            spare = None
        if spare is None:
            process = _Process(name, self._tasks.start(in_own_thread(self._make, name, node)))
        else:
            process = _Process(spare[0], self._tasks.start(_returned(spare[1])))
        self._processes[process.name] = process
        return process

    def _record(self, name: str, actor: str) -> str:
        """Store which actor runs the slice `name`. Return "", or the error message if the disk is full."""
        try:
            self._store.record_actor(name, actor)
        except StoreError as error:
            if not is_disk_full(error, self._shell.directory):
                raise
            return str(error)
        return ""

    def _delete_records(self, is_obsolete: Callable[[str, str], bool]) -> None:
        """Delete the records of slices that have ended. If that fails, the next coordinator deletes them."""
        if not self._closed:
            try:
                self._store.delete_actors(is_obsolete)
            except StoreError as error:
                log.debug("the records of ended slices stay: %s", error)

    def _process_of(self, peer: Peer, incarnation: int) -> _Process:
        """Return a slice's process. If an earlier coordinator has started it, look for its actor."""
        name = actor_name(peer, incarnation)
        name = self._store.actor_of(name) or name
        if name not in self._processes:
            self._processes[name] = _Process(
                name, self._tasks.start(until_answered(lambda: in_own_thread(_find, name)))
            )
        return self._processes[name]

    async def actor_of(self, peer: Peer, incarnation: int) -> Any:
        return await asyncio.shield(self._process_of(peer, incarnation).actor)

    def stop(self, peer: Peer, incarnation: int) -> None:
        """Stop a slice gracefully in the background."""
        self._stop(peer, incarnation)

    def kill(self, peer: Peer, incarnation: int, host: str, pid: int) -> None:
        """Kill the process of a slice that was declared dead. It may be hung, and so unable to handle a request."""
        process, here = self._process_of(peer, incarnation), host == self._host
        if not here or _is_slice_actor(pid):  # otherwise it has already died, which `_watch` reports
            log.warning("%s is taken for dead: process %d on %s is ended", peer, pid, host)
            process.is_death_logged = True
            if here:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        process.wanted.clear()
        process.is_ending = True
        self._tasks.start(self._end(process))

    def watch(self, peer: Peer, incarnation: int, process: str = "") -> None:
        """Monitor a slice that an earlier coordinator started, and report its death. `process` is `Spawn.process`."""
        target = self._process_of(peer, incarnation)
        target.shared_name = process or Spawn.own_process(incarnation)
        target.wanted.add((peer, incarnation))
        self._started(peer, incarnation, target)

    async def spares(self, processes: Iterable[tuple[Peer, int]]) -> list[tuple[str, Any]]:
        """Return the unused spares that the previous coordinator left: those that run none of `processes`."""
        used = {self._store.actor_of(actor_name(peer, incarnation)) for peer, incarnation in processes}
        return await until_answered(lambda: in_own_thread(_unused, used))

    def stop_orphans(self, actors: Iterable[str], slices: Iterable[tuple[Peer, int]]) -> None:
        """Stop the slice actors that run none of `slices`: the previous coordinator ended before it could kill them."""
        used = {self._store.actor_of(actor_name(*one)) or actor_name(*one) for one in slices}
        alive = {*actors, *self._processes}
        self._delete_records(lambda _, actor: actor not in alive)
        for name in alive - used - self._processes.keys():
            if (parts := re.fullmatch(r"(\w+)-(\d+)-(\d+)", name)) and parts[1] in DATA_LAYERS:
                self._stop(Peer(parts[1], int(parts[2])), int(parts[3]))

    def persist(self, memory: bytes, entry: tuple[int, bytes] | None) -> asyncio.Future[None] | None:
        """Durably save the coordinator's state and one entry of the scaling history."""
        return self._store.write(memory, entry)

    async def close(self, processes: Iterable[tuple[Peer, int]]) -> None:
        """Stop these broker processes and all spare processes, and start no new ones."""
        self._closed = True
        await self._spares.close()
        await asyncio.gather(*(self._stop(peer, incarnation) for peer, incarnation in processes))
        await asyncio.gather(*map(self._end, self._flushing))
        self._store.close()

    async def _begin(self, peer: Peer, incarnation: int, client_address: str, process: _Process, label: str) -> None:
        try:
            actor = await process.actor
            loading = self._tasks.start(self._report_loading(peer, incarnation, actor))
            try:
                await self._start(actor, peer, incarnation, client_address, label)
            finally:
                loading.cancel()
            if (peer, incarnation) in process.wanted:
                self._started(peer, incarnation, process)
        except Exception as error:
            if (peer, incarnation) in process.wanted:  # otherwise it was stopped during its startup
                reason = str(getattr(error, "cause", None) or error).partition("\n")[0]  # drop Ray's traceback
                log.warning("%s did not start: %s", peer, reason)
                self.failures.append(f"{peer}: {reason}")
                self._stop(peer, incarnation)  # or the process would outlive its last slice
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
                used_s, waits_for = await call(actor.progress, peer, incarnation)
            except Exception as error:  # the failed `start` call reports the reason
                log.debug("%s did not report its loading progress: %s", peer, error)
                return
            if waits_for or used_s - before_s > LEAST_S:
                before_s = used_s
                self.loaded += 1
                self._shell.dispatch(Loads(peer, incarnation, waits_for))

    def _started(self, peer: Peer, incarnation: int, process: _Process) -> None:
        process.running.add((peer, incarnation))
        if process.watching is None or process.watching.done():
            process.watching = self._tasks.start(self._watch(process))

    async def _watch(self, process: _Process) -> None:
        try:
            last = (await process.actor).last
            await until_answered(lambda: call(last))
        except Exception as error:
            reason, slices = str(error).partition("\n")[0], sorted(process.running, key=lambda one: one[1])
            process.running.clear()
            if self._closed or not slices:
                return
            if not process.is_death_logged:
                who = ", ".join(str(peer) for peer, _ in slices)
                who = f"the process of {who}" if len(slices) > 1 else who
                deaths.warning("%s has died: %s", who, reason)
                self.failures.append(f"{who} has died: {reason}")
            for peer, incarnation in slices:
                self._shell.dispatch(Died(peer, incarnation, reason))

    def _stop(self, peer: Peer, incarnation: int) -> asyncio.Task[None]:
        process = self._process_of(peer, incarnation)
        process.wanted.discard((peer, incarnation))
        process.stopping += 1

        async def stop() -> None:
            if process.is_ending:
                return
            has_stopped = False
            if process.running or not self._closed:  # a shutdown does not wait for a process that may never start
                with contextlib.suppress(Exception):  # it may be dead or unresponsive
                    actor = await process.actor
                    async with asyncio.timeout(STOP_S):
                        await call(actor.stop, peer, incarnation)
                    process.running.discard((peer, incarnation))
                    has_stopped = True
                    self._delete_records(lambda name, _: name == actor_name(peer, incarnation))
            process.stopping -= 1
            if not (process.wanted or process.stopping or process.is_ending):
                process.is_ending = True
                if has_stopped and not self._closed:
                    await self._flush(process)
                await self._end(process)

        return self._tasks.start(stop())

    async def _flush(self, process: _Process) -> None:
        self._flushing.add(process)
        with contextlib.suppress(Exception):  # it may have died or hung since
            async with asyncio.timeout(FLUSH_S):
                await call((await process.actor).flushed)
        self._flushing.discard(process)

    async def _end(self, process: _Process) -> None:
        try:
            await in_own_thread(_kill, await process.actor)
        except Exception as error:
            log.debug("%s was not there to be ended: %s", process.name, error)
        else:
            self._delete_records(lambda _, actor: actor == process.name)
        self._processes.pop(process.name, None)


def _is_slice_actor(pid: int) -> bool:
    """Return whether this pid still belongs to a broker process, since pids are reused."""
    return "SliceActor" in command_of(pid)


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
