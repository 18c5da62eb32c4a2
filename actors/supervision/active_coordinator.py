"""The active coordinator, which runs in the process that holds the leader election lock (`succession.py`).

The standby also imports this module in advance, so that a takeover has nothing left to load.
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
from actors.storage.session_store import delete_sessions
from actors.storage.store import CoordinatorStore, store_path
from actors.supervision.node_watch import NodeWatch
from actors.supervision.processes import actor_options, cores_of_nodes, leave, list_nodes, node_address, node_id
from actors.supervision.roles import RoleActor
from actors.supervision.spare_pools import SparePools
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
"""How long to wait for connection points to acknowledge the shutdown notice."""
PORT_S = 1.0
"""How long a coordinator that takes over waits for its predecessor's listening port to become free."""
SERVING_S = 0.2
"""Interval between checks whether the cluster is serving."""
METRICS_PORT_S = 0.2
"""How long to wait for the metrics port before falling back to another one."""


class ActiveCoordinator:
    """Runs the coordinator's state machine and autoscaler, and supervises the broker, spare and standby processes.

    Args:
        config: `settings` as JSON, to pass to slices.
        host: The address to listen on, or None for the node's address.
        own: Whether Ray was started only for this cluster.
        policy: The scaling policy as JSON, or None for no autoscaler.
        standby: Creates the Standby, given a callback for the standby's pid. None disables the standby.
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
        """Listen for broker processes, start them or adopt the running ones, and return the listening address.

        Args:
            fresh: Discard the state of an earlier cluster.
            running_on: This is a takeover: the slices are still running and redial the previous coordinator's port.
            first: Names and actors of the processes that the launcher started for the first slices.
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
        anywhere = settings.ray.spares if self._own else 0  # on an existing Ray cluster, each node has its own
        self._spares = SparePools(
            anywhere, incarnation, self._make_process, ray.kill, lambda: self._machine.calm, first
        )
        self._nodes = NodeWatch(lambda: list_nodes(settings.ray.cpus_per_role), self._spares)
        if not self._own:
            self._machine.handle(await self._nodes.first_report())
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
        if not self._own:
            self._nodes.begin(self._shell.dispatch, self._machine.spares_wanted)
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
        """Open the coordinator's store. With `fresh`, clear it and delete the session and autoscaler state."""
        directory = self._settings.directory
        store = CoordinatorStore(store_path(directory), fresh=fresh)
        if fresh:
            from actors.supervision.autoscaling import delete_autoscaler_state

            delete_sessions(directory)
            delete_autoscaler_state(directory)
        return store

    def _make_process(self, name: str, node: str) -> Any:
        """Create a Ray actor that can become a broker process of any layer. Blocking."""
        writes_output = self._settings.output.path is not None
        options = actor_options(name, self._settings, self._own, on=node)
        return ray.remote(RoleActor).options(**options).remote(writes_output)

    def _make_supervisor(
        self, store: CoordinatorStore, incarnation: int, shell: Shell, address: tuple[str, int]
    ) -> RaySupervisor:
        """Record this process as the active coordinator, and return the supervisor for the broker processes."""

        async def start(actor: Any, peer: Peer, number: int, client_address: str) -> None:
            identity = (peer.layer, peer.slot, number)
            await actor.start.remote(*identity, self._config, self._secret, address, self._host, client_address)

        store.begin_incarnation(incarnation, address[1])
        self._succession.begin(node_id())
        self._supervisor = RaySupervisor(shell, store, self._make_process, start, address[0], self._spares)
        return self._supervisor

    def _make_autoscaling(self) -> Autoscaling | None:
        if self._policy is None:
            return None
        from actors.supervision.autoscaling import Autoscaling
        from autoscaler.policy import ScalingPolicy

        policy = msgspec.json.decode(self._policy, type=ScalingPolicy)
        return Autoscaling(
            self._machine, policy, self._settings.directory, placeable=self._free_slices, cores=self._cores
        )

    async def _keep(self, standby: Standby) -> None:
        """Keep a standby coordinator running. It starts only once the cluster is serving, so as not to slow startup."""
        while self._machine.state is not State.SERVING:
            await asyncio.sleep(SERVING_S)
        await standby.run()

    def _stands_by(self, pid: int | None) -> None:
        known = dict(self._machine.process or {})
        known.pop("standby_pid", None)
        self._machine.process = known if pid is None else {**known, "standby_pid": pid}

    def _free_slices(self) -> int | None:
        """Return how many more broker processes fit on the Ray cluster. Blocking.

        Returns None if Kittiwake started Ray itself. Spares count as available. Free CPUs are summed over all nodes, so
        fragmentation can make this an overestimate.
        """
        if self._own:
            return None
        resources: Any = ray.available_resources  # untyped
        free: float = resources().get("CPU", 0.0)
        return len(self._spares) + int(free / self._settings.ray.cpus_per_role + 1e-6)

    def _cores(self) -> dict[str, float]:
        """Return the core count of each Ray node by address, or of this machine if we started Ray. Blocking."""
        if self._own:
            return {self._host or node_address(): float(available_cores())}
        return cores_of_nodes()

    def status(self) -> dict[str, Any]:
        """Return the cluster's status document.

        Its `loaded` counter increases whenever a starting process makes progress.
        """
        return self._machine.status() | {"loaded": self._supervisor.loaded}

    @property
    def failures(self) -> list[str]:
        return self._supervisor.failures

    async def end(self) -> None:
        """Let the connection points notify their clients of the shutdown, then stop all broker and spare processes."""
        if self._keeping is not None:
            self._keeping.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._keeping
        self._nodes.close()
        self._shell.perform(self._machine.stop())
        deadline = asyncio.get_running_loop().time() + GOODBYE_S
        while self._shell.held_bytes() and asyncio.get_running_loop().time() < deadline:
            await asyncio.sleep(0.01)
        self._succession.end()
        await self._supervisor.close(self._machine.processes())
        await self._shell.stop()
        self._succession.release()
