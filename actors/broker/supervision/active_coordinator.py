"""The active coordinator, which runs in the process that has won the election (`succession.py`).

The standby also imports this module in advance, so that a takeover has nothing left to load.
"""

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import msgspec
import ray

from actors.broker.process.release import RELEASE
from actors.broker.process.tasks import Tasks
from actors.broker.runtime.file_watch import NeededFiles
from actors.broker.runtime.following import announce
from actors.broker.runtime.shell import Shell
from actors.broker.runtime.start import close_clients, start_coordinator
from actors.broker.storage.lease import Candidate
from actors.broker.storage.pending_erasures import read_pending_erasures
from actors.broker.storage.session_stores import delete_sessions
from actors.broker.storage.start_check import replace_damaged_state
from actors.broker.storage.waiting import StoreWait
from actors.broker.supervision.draining import count_actors, follow_drains
from actors.broker.supervision.node_watch import NodeWatch
from actors.broker.supervision.path_checks import PathChecker, follow_evictions
from actors.broker.supervision.processes import leave, list_nodes
from actors.broker.supervision.spare_pools import SparePools
from actors.broker.supervision.spares import call, in_own_thread, until_answered
from actors.broker.supervision.succession import StandbyActors, Succession, wait_for_port
from actors.broker.supervision.supervisor import RaySupervisor
from cluster.config import Config
from cluster.coordinator.machine import Coordinator
from cluster.coordinator.records import State
from cluster.coordinator.stored_state import StoredState
from cluster.helpers.resources import usable_cores, usable_memory
from cluster.messages import Peer

if TYPE_CHECKING:
    from actors.broker.supervision.autoscaling import Autoscaling
    from actors.broker.supervision.growing import Growth
    from actors.tools.lifecycle.cluster_services import ClusterServices

CALM_S = 10.0
"""The longest that a new coordinator delays its standby to leave the CPU to a recovery."""
RECONNECT_S = 30.0
"""How long a cluster that replaces another one delays its spares, to leave the CPU to the returning clients."""
SPARE_BYTES = 75 << 20
"""The memory of a loaded spare, without the libraries that it shares with the other processes."""
METRICS_PORT_S = 0.2
"""How long to wait for the metrics port before falling back to another one."""


def _service_files(config: Config) -> Iterator[NeededFiles]:
    from actors.tools.lifecycle.cluster_services import (
        service_files,  # on the watch's thread, so that no takeover waits
    )

    return service_files.needed(config)


class ActiveCoordinator:
    """Runs the coordinator's state machine and autoscaler, and supervises the broker, spare and standby processes.

    Args:
        config: `settings` as JSON, to pass to slices.
        host: The address to listen on, or None for the node's address.
        own: Whether Ray was started only for this cluster.
        policy: The scaling policy as JSON, or None for no autoscaler.
        process: This process.
        make_process: Creates the actor for slices, given its name and node. Blocking.
        make_standby: See `StandbyActors.make`.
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
        process: Candidate,
        make_process: Callable[[str, str], Any],
        make_standby: Callable[[str, str, bool], Any],
    ) -> None:
        self._settings = settings
        self._config = config
        self._secret = secret
        self._host = host
        self._own = own
        self._policy = policy
        self._succession = succession
        self._make_process = make_process
        self._make_standby = make_standby
        self.process = process
        self._services: ClusterServices | None = None
        self._tasks = Tasks()
        self._growth: Growth | None = None
        self._checker = PathChecker(settings)

    async def begin(
        self,
        *,
        fresh: bool,
        running_on: bool,
        first: Sequence[tuple[str, Any]] = (),
        awaited: Sequence[str] | None = None,
    ) -> tuple[str, int]:
        """Listen for broker processes, start them or adopt the running ones, and return the listening address.

        Args:
            fresh: Discard the state of an earlier cluster.
            running_on: This is a takeover: the slices are still running.
            first: Names and actors of the processes that the launcher started for the first slices.
            awaited: The receivers for which publishers wait, or None at a takeover.
        """
        settings = self._settings
        if settings.store.url is None and not (fresh or running_on):
            await asyncio.to_thread(replace_damaged_state, settings.directory)
        self._store, incarnation = await self._succession.open_store(fresh=fresh)
        if fresh:
            await StoreWait("the coordinator").retry_in_thread(lambda: delete_sessions(settings))
        erasures = None
        if not running_on:
            erasures = await StoreWait("the coordinator").retry_in_thread(lambda: read_pending_erasures(settings))
        stored, history = self._store.read()
        stored = stored or StoredState()
        members = [] if stored.view is None else [*stored.view.members, *stored.leaving]
        host, port = self.process.host, 0
        if running_on:
            port = await self._succession.choose_port(host)
            if settings.metrics.enabled:
                await wait_for_port(settings.metrics.host, settings.metrics.port, METRICS_PORT_S)
        anywhere = settings.ray.spares if self._own else 0  # on an existing Ray cluster, each node has its own
        is_replacement = bool(first) and not self._own  # `kittiwake up --replace`
        spares_at_s = time.monotonic() + (RECONNECT_S if is_replacement else 0)

        def is_calm() -> bool:
            return self._machine.calm and time.monotonic() >= spares_at_s

        self._spares = SparePools(anywhere, incarnation, self._make_process, self._kill, is_calm, first)
        self._nodes = NodeWatch(lambda: list_nodes(settings.ray.cpus_per_role), self._spares)
        nodes = None if self._own else await self._nodes.first_report()
        self._machine = Coordinator(
            settings,
            stored,
            history,
            cold=not running_on,
            awaits_users=not running_on,
            awaited=awaited,
            erasures=erasures,
            can_share=True,
            now_ms=time.monotonic_ns() // 1_000_000,
        )
        self._machine.process = {
            "pid": self.process.pid,
            "host": self.process.host,
            "incarnation": incarnation,
            "release": RELEASE,
        }
        self._machine.resources = self._resources
        if nodes is not None:
            self._machine.handle(nodes)
            if self._succession.silent_node is not None:
                self._machine.machines.presume_silent(self._succession.silent_node)
        autoscaling = self._make_autoscaling()
        self._shell, address = await start_coordinator(
            self._machine,
            self._secret,
            host=host,
            port=port,
            incarnation=incarnation,
            supervisor=self._make_supervisor,
            failed=leave,
            config=settings,
            more=lambda: iter(()) if autoscaling is None else autoscaling.series(),
            service_files=_service_files,
            ticked=lambda: self._spares.expect(self._machine.spares_expected()),
        )
        if not self._own:
            self._nodes.begin(self._shell.dispatch, self._machine.spares_wanted)
            drains, hand_over = self._machine.drains, self._succession.hand_over
            self._tasks.start(follow_drains(drains, count_actors, hand_over, always=settings.ray.grow))
            evictions, dispatch = self._machine.evictions, self._shell.dispatch
            self._tasks.start(follow_evictions(evictions, self._check_on, dispatch, hand_over))
        if autoscaling is not None:
            autoscaling.begin(self._shell)
        if running_on:
            self._tasks.start(announce(self._shell, members, address))
            for peer, number in self._machine.processes():
                self._supervisor.watch(peer, number, self._machine.process_of(peer))
            self._tasks.start(self._take_over_actors())
        else:
            self._spares.begin()
        self._tasks.start(self._succession.keep_standby(self._standby_actors()))
        if settings.store.url is not None:
            from actors.tools.lifecycle.cluster_services import ClusterServices

            environment = self._machine.environment
            self._services = ClusterServices(
                settings,
                self._secret,
                self._policy,
                address,
                environment,
                self.end,
                lambda: self._machine.reloads.config,
            )
        return address

    def _resources(self) -> tuple[float, float, float]:
        """Return `Coordinator.resources`, in which the memory of the expected workers' spares counts as free."""
        memory, fill = usable_memory()
        return usable_cores()[0], memory, max(fill - self._spares.extra * SPARE_BYTES / memory, 0.0)

    async def _check_on(self, node: str, step: str, *arguments: Any) -> Any:
        """Run a step of a check on this node: in a spare, or else in a process whose work it might delay."""
        actor = self._spares.any_on(node)
        if actor is None and (slices := self._machine.processes_on(node)):
            actor = await self._supervisor.actor_of(*slices[0])
        if actor is not None:
            return await call(actor.check, self._config, step, *arguments)
        if node != self.process.node:
            raise LookupError(f"{self._machine.machines.address_of(node)} has no spare process yet")
        return await getattr(self._checker, step)(*arguments)

    async def _take_over_actors(self) -> None:
        self._spares.begin(await self._supervisor.spares(self._machine.processes()))
        actors = await until_answered(lambda: in_own_thread(ray.util.list_named_actors))
        # Unknown slices may still rejoin. Without a confirmed lease, the list may have a successor's slices.
        while self._machine.state is State.RESUMING or not self._succession.is_confirmed:
            await asyncio.sleep(0.1)
        self._supervisor.stop_orphans(actors, self._machine.processes())

    def _kill(self, actor: Any) -> None:
        """Kill a spare or a standby, but not while a successor may have taken over and be using it. Blocking."""
        while not self._succession.is_confirmed:
            time.sleep(0.1)
        ray.kill(actor)

    def _make_supervisor(self, shell: Shell, address: tuple[str, int]) -> RaySupervisor:
        """Record this process as the active coordinator, and return the supervisor for the broker processes."""

        async def start(actor: Any, peer: Peer, number: int, client_address: str, process: str) -> None:
            reloads = self._machine.reloads
            config = msgspec.json.encode(reloads.config) if reloads.changes else self._config
            is_replacing = self._machine.is_replacing
            await actor.start.remote(
                peer, number, config, self._secret, address, self._host, client_address, process, RELEASE, is_replacing
            )

        self._succession.begin(address, shell.store_wait)
        self._supervisor = RaySupervisor(shell, self._store, self._make_process, start, address[0], self._spares)
        return self._supervisor

    def _make_autoscaling(self) -> Autoscaling | None:
        if self._policy is None:
            return None
        from actors.broker.supervision.autoscaling import Autoscaling
        from actors.broker.supervision.growing import Growth
        from autoscaler.policy import ScalingPolicy

        policy = msgspec.json.decode(self._policy, type=ScalingPolicy)
        self._growth = Growth(self._machine, self._settings, policy) if self._settings.ray.grow else None
        return Autoscaling(
            self._machine,
            policy,
            self._settings.directory,
            placeable=self._free_slices,
            cores=self._cores,
            store=self._store,
            growth=self._growth,
        )

    def _standby_actors(self) -> StandbyActors:
        calm_by_s = time.monotonic() + CALM_S
        return StandbyActors(
            find=ray.get_actor,
            make=self._make_standby,
            kill=self._kill,
            names=ray.util.list_named_actors,
            nodes=self._standby_nodes,
            may_create=lambda: (
                self._machine.calm or (self._machine.state is State.SERVING and time.monotonic() > calm_by_s)
            ),
            on_change=self._stands_by,
            is_silent=self._machine.machines.is_silent,
            on_renewal=self._machine.machines.renewed,
        )

    def _standby_nodes(self) -> list[str]:
        if self._own:  # there is only this machine
            return [self.process.node] if self._settings.ray.spares else []
        others = self._machine.machines.for_standbys()
        return [one.id for one in sorted(others, key=lambda one: one.address == self.process.host)]

    def _stands_by(self, standbys: Sequence[Candidate]) -> None:
        known = {key: value for key, value in (self._machine.process or {}).items() if not key.startswith("standby_")}
        if standbys:
            first = min(standbys, key=lambda one: one.host == self.process.host)  # prefer one on another machine
            hosts = [one.host for one in standbys]
            known |= {"standby_pid": first.pid, "standby_host": first.host, "standby_hosts": hosts}
        self._machine.process = known

    def _free_slices(self) -> int | None:
        """Return how many more slices fit on the machines in service, or None if Kittiwake started Ray itself."""
        return None if self._own else sum(max(one.free, 0) for one in self._machine.machines.eligible())

    def _cores(self) -> dict[str, float]:
        """Return the core count of each machine in service by address, or of this machine if we started Ray."""
        if self._own:
            return {self.process.host: usable_cores()[0]}
        cores: dict[str, float] = {}
        for one in self._machine.machines.eligible():
            cores[one.address] = cores.get(one.address, 0.0) + one.node.cpus
        return cores

    def status(self) -> dict[str, Any]:
        """Return the status document. Its `loaded` counter increases whenever a starting process makes progress."""
        return {**self._machine.status(), "loaded": self._supervisor.loaded}

    @property
    def failures(self) -> list[str]:
        return list(self._supervisor.failures)

    async def end(self) -> None:
        """Let the connection points notify their clients of the shutdown, then stop all broker and spare processes."""
        self._tasks.cancel()
        self._nodes.close()
        if self._services is not None:
            await self._services.close()
        await close_clients(self._machine, self._shell)
        await self._succession.end()
        await self._supervisor.close(self._machine.processes())
        await self._shell.stop()
        await self._succession.release()
        if self._growth is not None:
            await self._growth.withdraw()
