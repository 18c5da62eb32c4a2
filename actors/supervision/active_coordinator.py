"""The coordinator in the process that holds the lock (`succession.py`): it is started, serves and ends the cluster.

A process that stands by imports this module too, so that it has nothing left to load when it takes over.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import msgspec
import ray

from actors.runtime.node import available_cores
from actors.runtime.shell import Shell
from actors.runtime.start import start_coordinator
from actors.storage.session_store import forget_sessions
from actors.storage.store import CoordinatorStore, store_path
from actors.supervision.processes import actor_options, cores_of_nodes, leave, node_address, node_id
from actors.supervision.roles import RoleActor
from actors.supervision.spares import Spares
from actors.supervision.standby import Standby
from actors.supervision.succession import Succession, wait_for_port
from actors.supervision.supervisor import RaySupervisor
from cluster.config import Config
from cluster.coordinator.machine import Coordinator
from cluster.coordinator.records import State
from cluster.messages import Peer

if TYPE_CHECKING:
    from actors.supervision.autoscaling import Autoscaling

GOODBYE_S = 1.0
"""How long connection points may take to hear that the cluster stops."""
PORT_S = 1.0
"""How long the lane port of the former incarnation may still be taken."""
SERVING_S = 0.2
"""Between two looks whether the cluster serves."""
METRICS_PORT_S = 0.2
"""The same for the metrics port, for which another one will do."""


class ActiveCoordinator:
    """Runs the coordinator's machine, its supervisor, the spares, the standby and the autoscaler, until `end`.

    settings, config: the cluster's settings; the same as JSON, for slices.
    host:    where to listen; None takes the node's own address.
    own:     whether Ray was started for this cluster alone.
    policy:  a scaling policy as JSON, None for no autoscaler.
    standby: makes what keeps a second process waiting, from a function that is to hear of it; None for no such process.
    """

    def __init__(
        self,
        settings: Config,
        config: bytes,
        secret: bytes,
        *,
        host: str | None,
        own: bool,
        policy: bytes | None,
        succession: Succession,
        standby: Callable[[Callable[[int | None], None]], Standby] | None,
    ) -> None:
        self._settings = settings
        self._config = config
        self._secret = secret
        self._host = host
        self._own = own
        self._policy = policy
        self._succession = succession
        self._standby = standby
        self._keeping: asyncio.Task[None] | None = None

    async def begin(self, *, fresh: bool, running_on: bool, first: Sequence[tuple[str, Any]] = ()) -> tuple[str, int]:
        """Open the lane port, have the roles started or find those that run on; return the port's address.

        fresh:      what an earlier cluster has left in the data directory is thrown away.
        running_on: the slices run on, and look for the coordinator at the port of the former incarnation.
        first:      names and actors of processes that were made to become slices.
        """
        settings = self._settings
        store = self._open_store(fresh)
        former, port = store.last_incarnation()
        incarnation = former + 1
        self._machine = Coordinator(settings, *store.read(), cold=not running_on, awaits_users=not running_on)
        self._machine.process = {"pid": os.getpid(), "incarnation": incarnation}
        host = self._host or node_address()
        if running_on:
            await wait_for_port(host, port, PORT_S)
            if settings.metrics.enabled:
                await wait_for_port(settings.metrics.host, settings.metrics.port, METRICS_PORT_S)
        self._spares = Spares(
            settings.ray.spares, incarnation, self._make_process, ray.kill, lambda: self._machine.calm, first
        )
        autoscaling = self._make_autoscaling()
        self._shell, address = await start_coordinator(
            self._machine,
            self._secret,
            host=host,
            port=port if running_on else 0,
            incarnation=incarnation,
            supervisor=functools.partial(self._make_supervisor, store, incarnation),
            failed=leave,
            config=settings,
            more=lambda: iter(()) if autoscaling is None else autoscaling.series(),
        )
        if autoscaling is not None:
            autoscaling.begin(self._shell)
        if running_on:
            for peer, number in self._machine.processes():
                self._supervisor.watch(peer, number)
            self._spares.begin(await self._supervisor.spares(self._machine.processes()))
        else:
            self._spares.begin()
        if self._standby is not None and self._succession.lockable:
            self._keeping = asyncio.get_running_loop().create_task(self._keep(self._standby(self._stands_by)))
        return address

    def _open_store(self, fresh: bool) -> CoordinatorStore:
        """Open the coordinator's memory. fresh: throw away what it and the other files of the data directory hold."""
        directory = self._settings.directory
        store = CoordinatorStore(store_path(directory), fresh=fresh)
        if fresh:
            from actors.supervision.autoscaling import forget_autoscaler

            forget_sessions(directory)
            forget_autoscaler(directory)
        return store

    def _make_process(self, name: str) -> Any:
        """Return a new actor that can become a slice; it blocks."""
        writes_output = self._settings.output.path is not None
        return ray.remote(RoleActor).options(**actor_options(name, self._settings, self._own)).remote(writes_output)

    def _make_supervisor(
        self, store: CoordinatorStore, incarnation: int, shell: Shell, address: tuple[str, int]
    ) -> RaySupervisor:
        """Record that this process is the coordinator, at this address; return the supervisor of its slices."""

        async def start(actor: Any, peer: Peer, number: int, client_address: str) -> None:
            identity = (peer.layer, peer.slot, number)
            await actor.start.remote(*identity, self._config, self._secret, address, self._host, client_address)

        store.begin_incarnation(incarnation, address[1])
        self._succession.begin(node_id())
        self._supervisor = RaySupervisor(shell, store, self._make_process, start, address[0], self._spares)
        return self._supervisor

    def _make_autoscaling(self) -> Autoscaling | None:
        """Return the autoscaler, None without a policy: then the process need not load it."""
        if self._policy is None:
            return None
        from actors.supervision.autoscaling import Autoscaling
        from autoscaler.policy import ScalingPolicy

        policy = msgspec.json.decode(self._policy, type=ScalingPolicy)
        return Autoscaling(self._machine, policy, self._settings.directory, placeable=self._room, cores=self._cores)

    async def _keep(self, standby: Standby) -> None:
        """Keep a standby, once the cluster serves: until then others need the processor."""
        while self._machine.state is not State.SERVING:
            await asyncio.sleep(SERVING_S)
        await standby.run()

    def _stands_by(self, pid: int | None) -> None:
        """Say in the status which process waits to take over, if one does."""
        known = dict(self._machine.process or {})
        known.pop("standby_pid", None)
        self._machine.process = known if pid is None else {**known, "standby_pid": pid}

    def _room(self) -> int | None:
        """Return how many more roles there is room for on the Ray cluster; None with a Ray of our own. It blocks.

        Spares have their room already. Free CPUs are those of all nodes together: where they are scattered there may be
        room for fewer.
        """
        if self._own:
            return None
        resources: Any = ray.available_resources  # untyped
        free: float = resources().get("CPU", 0.0)
        return len(self._spares) + int(free / self._settings.ray.cpus_per_role + 1e-6)

    def _cores(self) -> dict[str, float]:
        """Return by address how many cores the nodes have, as Ray counts them; with a Ray of our own, this machine's.

        It blocks.
        """
        if self._own:
            return {self._host or node_address(): float(available_cores())}
        return cores_of_nodes()

    def status(self) -> dict[str, Any]:
        """Return the machine's status document, and whether processes get on with loading: a number that rises."""
        return self._machine.status() | {"loaded": self._supervisor.loaded}

    @property
    def failures(self) -> list[str]:
        """What could not be started, or has died, and why."""
        return self._supervisor.failures

    async def end(self) -> None:
        """Let the connection points say goodbye to their clients; then end every process but the coordinator's own."""
        if self._keeping is not None:
            self._keeping.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._keeping
        self._shell.perform(self._machine.stop())
        deadline = asyncio.get_running_loop().time() + GOODBYE_S
        while self._shell.held_bytes() and asyncio.get_running_loop().time() < deadline:
            await asyncio.sleep(0.01)
        self._succession.end()
        await self._supervisor.close(self._machine.processes())
        await self._shell.stop()
        self._succession.release()
