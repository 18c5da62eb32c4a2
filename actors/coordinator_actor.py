"""The Ray actor of the coordinator. One instance is active, and others may be on standby.

The launcher creates and starts the first instance, which creates the standby. The standby preloads its modules and
waits to be elected (`actors/broker/supervision/succession.py`). Without a standby, recovery waits several seconds for
Ray to restart the actor.

    without `store.url`   a standby runs on the same machine if `ray.spares` is above 0, and takes over the same port
    with `store.url`      a standby runs on each of up to two other machines

This module imports little, so that a restarted process leaves the CPU to the one that has just taken over.
"""

import asyncio
import logging
import os
import threading
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import msgspec
import ray

from actors.broker.process.logs import start_logging
from actors.broker.process.release import RELEASE, check_release
from actors.broker.storage.lease import Candidate
from actors.broker.supervision.lock_succession import LockSuccession
from actors.broker.supervision.processes import (
    actor_class,
    actor_options,
    leave,
    node_address,
    node_id,
    nodes_alive,
    prepare_process,
)
from actors.broker.supervision.standby import NAMES
from actors.broker.supervision.succession import Succession
from actors.slice_actor import SliceActor
from cluster.config import Config, config_from
from cluster.errors import KittiwakeError
from cluster.helpers.installation import import_own

if TYPE_CHECKING:
    from actors.broker.supervision.active_coordinator import ActiveCoordinator

RESUME_S = 1.0
"""How long a coordinator waits before exiting when it has failed to take over.

Ray then restarts the process, and the delay gives the coordinator's port time to become free.
"""
_ARGUMENT_BYTES, _ARGUMENTS_BYTES = 96_000, 10_000_000
"""Just below the sizes up to which Ray keeps one argument, and all arguments together, with the actor's record."""

log = logging.getLogger("kittiwake")


def coordinator_arguments(config: bytes, *others: object) -> tuple[object, ...]:
    """Return the arguments of a CoordinatorActor, with a large configuration in parts.

    Ray moves a large argument to its object store, and deletes it there before a restart needs it. A configuration is
    that large if it has zones or a device table.
    """
    if len(config) > _ARGUMENTS_BYTES:
        log.warning(
            "the settings have %s bytes, so Ray may fail to restart a crashed coordinator; define the largest sets of"
            " zones with `kittiwake condition define` instead",
            f"{len(config):,}",
        )
    first, *rest = (config[at : at + _ARGUMENT_BYTES] for at in range(0, len(config), _ARGUMENT_BYTES))
    return first, *others, RELEASE, *rest


def _succession_for(config: Config, secret: bytes, own: Candidate) -> Succession:
    if config.store.url is None:
        return LockSuccession(config, secret, own, nodes_alive)
    from actors.broker.supervision.lease_succession import LeaseSuccession

    return LeaseSuccession(config, secret, own, leave)


def _have_resumed(actor: Any, succession: Succession) -> None:
    """If this process is a standby or a restart, call its `resume` until that succeeds. Runs in a thread.

    Calls can be lost while the actor starts, and Ray's own restart flag is unreliable after rapid restarts.
    """
    if not succession.is_running():
        return
    while True:
        try:
            actor.resume.remote().future().result(timeout=RESUME_S)
        except Exception as error:
            log.debug("not resumed yet: %s", error)
            time.sleep(0.1)
        else:
            return


class CoordinatorActor:
    """A coordinator process. After a crash, Ray restarts it with the same arguments and it resumes from its store.

    Args:
        host: The address to listen on, or None for the node's address.
        own: Whether Ray was started only for this cluster.
        policy: The scaling policy as JSON, or None for no autoscaler.
        release: The release of the launcher. A process of another release never becomes active.
        rest: The rest of `config`; see `coordinator_arguments`.
    """

    def __init__(
        self,
        config: bytes,
        secret: bytes,
        host: str | None,
        own: bool,
        policy: bytes | None = None,
        release: str = RELEASE,
        *rest: bytes,
    ) -> None:
        self._release, config = release, b"".join((config, *rest))
        self._arguments = config, secret, host, own, policy
        self._settings = config_from(msgspec.json.decode(config))
        start_logging(self._settings.log, "coordinator")
        name = ray.get_runtime_context().get_actor_name() or NAMES[0]
        self._process = Candidate(name, node_id(), host or node_address(), os.getpid())
        self._succession = _succession_for(self._settings, secret, self._process)
        self._active: ActiveCoordinator | None = None
        self._is_first = False  # whether the launcher has called `start` on this process
        self._resuming: asyncio.Task[None] | None = None
        self._waits = asyncio.Event()  # set when this standby is ready, or has found that it cannot take over
        self._useless = False  # whether it cannot take over
        self._ended = asyncio.Event()
        actor = ray.get_runtime_context().current_actor
        threading.Thread(target=_have_resumed, args=(actor, self._succession), daemon=True).start()

    async def prepare(self) -> None:
        """Load everything that `start` needs in a detached cluster."""
        check_release(self._release)
        services = await asyncio.to_thread(import_own, "actors.tools.lifecycle.cluster_services")
        await asyncio.to_thread(services.preload, self._settings)
        await self._prepare()

    async def start(
        self, fresh: bool, first: Sequence[tuple[str, Any]] = (), awaited: Sequence[str] = (), predecessor: str = ""
    ) -> tuple[str, int]:
        """Start the cluster as its first coordinator, and return the address that broker processes dial.

        Args:
            fresh: Discard an earlier cluster's state instead of restoring its view and sizes.
            first: Names and actors of the processes that the launcher started for the first slices.
            awaited: The receivers that the launcher runs, for which publishers wait.
            predecessor: See `Succession.take_first`.
        """
        check_release(self._release)
        self._is_first = True
        await self._succession.take_first(predecessor)
        return await self._begin(fresh=fresh, running_on=False, first=first, awaited=awaited)

    async def resume(self) -> None:
        """Start waiting in the background to take over from the active coordinator. Idempotent."""
        if self._resuming is None and not self._is_first:
            self._resuming = asyncio.get_running_loop().create_task(self._resume())

    async def _resume(self) -> None:
        try:
            check_release(self._release)
        except KittiwakeError as error:
            log.error("this coordinator cannot take over: %s", error)
            return  # if the process exited, Ray would restart it without end
        try:
            if await self._succession.follow(self._prepare):
                await self._begin(fresh=False, running_on=True)
            else:
                self._useless = True
                self._waits.set()
        except Exception as error:
            log.error("the coordinator failed to take over", exc_info=error)
            await asyncio.sleep(RESUME_S)  # Ray retries by restarting the process
            leave(error)

    async def _prepare(self) -> None:
        """Load everything that a takeover needs."""
        *_, policy = self._arguments
        for module in ("active_coordinator", *(["autoscaling"] if policy else [])):
            await asyncio.to_thread(import_own, f"actors.broker.supervision.{module}")
        prepare_process(carries_data=False)
        self._waits.set()

    async def _begin(
        self,
        *,
        fresh: bool,
        running_on: bool,
        first: Sequence[tuple[str, Any]] = (),
        awaited: Sequence[str] | None = None,
    ) -> tuple[str, int]:
        from actors.broker.supervision.active_coordinator import ActiveCoordinator

        prepare_process(carries_data=False)
        config, secret, host, own, policy = self._arguments
        self._active = ActiveCoordinator(
            self._settings,
            config,
            secret,
            host=host,
            own=own,
            policy=policy,
            succession=self._succession,
            process=self._process,
            make_process=self._make_process,
            make_standby=self._make_standby,
        )
        try:
            return await self._active.begin(fresh=fresh, running_on=running_on, first=first, awaited=awaited)
        except BaseException:
            self._active = None
            raise

    def _make_process(self, name: str, node: str) -> Any:
        _, _, _, is_private_ray, _ = self._arguments
        options = actor_options(name, self._settings, is_private_ray, on=node)
        return actor_class(SliceActor).options(**options).remote(self._settings.output.path is not None)

    def _make_standby(self, name: str, node: str, reserves_cpu: bool) -> Any:
        # Ray ignores the preferred node of an actor that reserves nothing, so such a standby is bound to its node.
        only = "" if reserves_cpu else node
        _, _, _, is_private_ray, _ = self._arguments
        options = actor_options(name, self._settings, is_private_ray, max_restarts=-1, near=node, on=only)
        if not reserves_cpu:
            options["num_cpus"] = 0
        return actor_class(CoordinatorActor).options(**options).remote(*coordinator_arguments(*self._arguments))

    async def stands_by(self) -> int:
        """Wait until this standby is ready, and return its pid, or 0 if it cannot take over from its node."""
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
        """Stop the cluster and return True. A standby only stops waiting to take over, and returns False."""
        if self._resuming is not None and self._active is None:
            self._resuming.cancel()
        elif self._resuming is not None:
            await self._resuming  # a takeover is in progress
        if self._active is not None:
            await self._active.end()
        self._ended.set()
        return self._active is not None
