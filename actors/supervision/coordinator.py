"""The Ray actor of the coordinator. One instance is active, and a second is on standby if `ray.spares` is above 0.

The launcher creates and starts the first instance, which creates the standby (`standby.py`). The standby preloads its
modules and waits for the lock (`succession.py`). When the active coordinator dies, the standby acquires the lock within
POLL_S and resumes from disk on the same port. Ray restarts the dead process, which becomes the new standby. Without a
standby, recovery waits several seconds for that restart.

This module imports little, so that a restarted process leaves the CPU to the one that has just taken over.
"""

from __future__ import annotations

import asyncio
import hashlib
import importlib
import logging
import os
import threading
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import msgspec
import ray

from actors.storage.waiting import wait_for_space
from actors.supervision.processes import actor_options, leave, node_id, nodes_alive, prepare_process
from actors.supervision.standby import NAMES, Standby, other_name
from actors.supervision.succession import Succession, Where, where
from cluster.config import config_from
from cluster.errors import KittiwakeError

if TYPE_CHECKING:
    from actors.supervision.active_coordinator import ActiveCoordinator

RESUME_S = 1.0
"""How long a coordinator waits before exiting when it has failed to take over.

Ray then restarts the process, and the delay gives the coordinator's port time to become free.
"""
LOAD_AFTER_S = 1.0
"""How long a standby coordinator waits before importing its modules.

This leaves the CPU to the coordinator that has just taken over.
"""
TAKE_S = 2.0
"""How long a starting cluster waits for the previous cluster to release the coordinator's lock file."""

log = logging.getLogger("kittiwake")


def _have_resumed(actor: Any) -> None:
    """Call the actor's `resume` until it succeeds, because calls can be lost while it starts. Runs in a thread."""
    while True:
        try:
            actor.resume.remote().future().result(timeout=RESUME_S)
        except Exception as error:
            log.debug("not resumed yet: %s", error)
            time.sleep(0.1)
        else:
            return


def _name() -> str:
    return ray.get_runtime_context().get_actor_name() or NAMES[0]


class CoordinatorActor:
    """A coordinator process. After a crash, Ray restarts it with the same arguments and it resumes from disk.

    Args:
        host: The address to listen on, or None for the node's address.
        own: Whether Ray was started only for this cluster.
        policy: The scaling policy as JSON, or None for no autoscaler.
    """

    def __init__(self, config: bytes, secret: bytes, host: str | None, own: bool, policy: bytes | None = None) -> None:
        self._arguments = config, secret, host, own, policy
        self._settings = config_from(msgspec.json.decode(config))
        self._succession = Succession(self._settings.directory, hashlib.sha256(secret).hexdigest())
        self._active: ActiveCoordinator | None = None
        self._resuming: asyncio.Task[None] | None = None
        self._waits = asyncio.Event()
        self._useless = False
        self._ended = asyncio.Event()
        if self._succession.node() is not None:
            # This process is a standby or a restart. Ray's own restart flag is unreliable after rapid restarts.
            actor = ray.get_runtime_context().current_actor
            threading.Thread(target=_have_resumed, args=(actor,), daemon=True).start()

    async def start(self, fresh: bool, first: Sequence[tuple[str, Any]] = ()) -> tuple[str, int]:
        """Start the cluster as its first coordinator, and return the address that broker processes dial.

        Args:
            fresh: Discard an earlier cluster's state instead of restoring its view and sizes.
            first: Names and actors of the processes that the launcher started for the first slices.
        """
        if not await self._succession.take(TAKE_S):
            raise KittiwakeError(f"{self._settings.directory}: the coordinator of another cluster runs there")
        return await self._begin(fresh=fresh, running_on=False, first=first)

    async def resume(self) -> None:
        """Start waiting in the background to take over from the active coordinator. Idempotent."""
        if self._resuming is None and self._active is None:
            self._resuming = asyncio.get_running_loop().create_task(self._resume())

    async def _resume(self) -> None:
        try:
            if not await self._may_follow():
                self._useless = True
                self._waits.set()
                return
            if not self._succession.try_take():
                await asyncio.sleep(LOAD_AFTER_S)
                for module in (
                    "actors.supervision.active_coordinator",
                    *(["actors.supervision.autoscaling"] if self._arguments[4] else []),
                ):
                    await asyncio.to_thread(importlib.import_module, module)
                prepare_process()
                self._waits.set()
                await self._succession.take()
            await wait_for_space("the next coordinator", self._settings.directory)
            if self._succession.node() is None:
                self._succession.release()  # the cluster was stopped
                return
            await self._begin(fresh=False, running_on=True)
        except Exception as error:
            log.error("the coordinator failed to take over", exc_info=error)
            await asyncio.sleep(RESUME_S)  # Ray retries by restarting the process
            leave(error)

    async def _may_follow(self) -> bool:
        """Return whether this process is allowed to become the active coordinator.

        That depends on the node on which the previous coordinator ran.
        """
        if self._settings.ray.spares == 0:
            return True  # there is no standby to compete with
        last = self._succession.node()
        place = where(last or node_id(), node_id(), await asyncio.to_thread(nodes_alive))
        return place is Where.HERE or (place is Where.LOST and _name() == NAMES[0])

    async def _begin(self, *, fresh: bool, running_on: bool, first: Sequence[tuple[str, Any]] = ()) -> tuple[str, int]:
        from actors.supervision.active_coordinator import ActiveCoordinator

        prepare_process()
        config, secret, host, own, policy = self._arguments
        self._active = ActiveCoordinator(
            self._settings,
            config,
            secret,
            host=host,
            own=own,
            policy=policy,
            succession=self._succession,
            standby=self._standby if self._settings.ray.spares else None,
        )
        try:
            return await self._active.begin(fresh=fresh, running_on=running_on, first=first)
        except BaseException:
            self._active = None
            raise

    def _standby(self, on_change: Callable[[int | None], None]) -> Standby:
        own = self._arguments[3]

        def make(name: str) -> Any:
            options = actor_options(name, self._settings, own, max_restarts=-1, near=node_id())
            return ray.remote(CoordinatorActor).options(**options).remote(*self._arguments)

        return Standby(other_name(_name()), ray.get_actor, make, ray.kill, on_change)

    async def stands_by(self) -> int:
        """Wait until this standby coordinator is ready to take over, and return its pid.

        Returns 0 if it runs on a node from which it cannot take over.
        """
        await self._waits.wait()
        return 0 if self._useless else os.getpid()

    async def last(self) -> None:
        """Block until the cluster stops. Callers detect this process's death by the call failing."""
        await self._ended.wait()

    async def status(self) -> dict[str, Any]:
        """Return the status document. Only valid on the active coordinator."""
        assert self._active is not None, "it is not the coordinator"
        return self._active.status()

    async def failures(self) -> list[str]:
        assert self._active is not None, "it is not the coordinator"
        return self._active.failures

    async def end(self) -> bool:
        """Stop the cluster and return True if this is the active coordinator.

        A standby coordinator only stops waiting to take over, and returns False.
        """
        if self._resuming is not None and self._active is None:
            self._resuming.cancel()
        elif self._resuming is not None:
            await self._resuming  # a takeover is in progress
        if self._active is not None:
            await self._active.end()
        self._ended.set()
        return self._active is not None
