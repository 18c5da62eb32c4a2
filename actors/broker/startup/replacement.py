"""Prepares the processes with which `kittiwake up --replace` takes over from a cluster on another Ray.

The two clusters may be of different releases, so they share only the store:

1. The command plans where each process will run, and waits until the new Ray has the capacity.
2. The new processes load their code and check their machines. They open no port and write nothing.
3. The new coordinator writes the stop request, and the old cluster stops as it does for `kittiwake stop`.
4. The new coordinator takes the lease (`supervision/lease_succession.py`), and starts from the store.

A failure before step 3 leaves the old cluster serving. From step 3 on, the switch does not need the command.
"""

import asyncio
import contextlib
import secrets
import time
from dataclasses import dataclass
from typing import Any

import msgspec

from actors.broker.process.release import RELEASE
from actors.broker.runtime.probes import probe
from actors.broker.storage.postgres_coordinator import PostgresCoordinatorStore
from actors.broker.supervision.node_watch import LIST_S
from actors.broker.supervision.processes import actor_class, actor_options, list_nodes
from actors.broker.supervision.spares import PREFIX
from actors.slice_actor import SliceActor
from cluster.config import Config
from cluster.coordinator.machine import Coordinator
from cluster.coordinator.stored_state import StoredState
from cluster.errors import KittiwakeError
from cluster.messages import Node, Nodes, Spawn


class NoCapacity(KittiwakeError):
    """The Ray cluster cannot run all processes."""


def place_processes(config: Config, stored: StoredState | None, nodes: list[Node]) -> list[str]:
    """Return the Ray node id of the coordinator, and then of each process that it will start. Raises NoCapacity.

    This rehearses the start on a coordinator whose instructions are not carried out, and which modifies `stored`.
    """
    usable = sorted((one for one in nodes if one.answered and one.free), key=lambda one: (one.is_head, -one.free))
    if not usable:
        raise NoCapacity("Ray has no reachable node with free CPUs")
    machine = Coordinator(config, stored, cold=True, can_share=True, now_ms=0)
    machine.handle(Nodes([usable[0]._replace(free=usable[0].free - 1), *usable[1:]]))  # less the coordinator's place
    processes = {one.process or one.peer: one.node for one in machine.start() if isinstance(one, Spawn)}
    placed, free = [usable[0].id, *processes.values()], sum(one.free for one in usable)
    if len(placed) > free:
        raise NoCapacity(f"Ray has CPUs for {free} of {len(placed)} processes: add nodes, or lower ray.cpus_per_role")
    return placed


async def plan_processes(config: Config, *, fresh: bool = False) -> list[str]:
    """Return the result of `place_processes`, waiting up to `ray.start_timeout_s` for nodes that still start."""
    deadline = time.monotonic() + config.ray.start_timeout_s
    while True:
        with contextlib.closing(PostgresCoordinatorStore(config, 0)) as store:  # without `open`, which fences
            stored = None if fresh else await asyncio.to_thread(store.read_state)
        nodes = await asyncio.to_thread(list_nodes, config.ray.cpus_per_role)
        answers = await asyncio.gather(*(probe(one.address, one.port) for one in nodes))
        probed = [one._replace(answered=answer) for one, answer in zip(nodes, answers, strict=True)]
        try:
            return place_processes(config, stored, probed)
        except NoCapacity:
            if time.monotonic() > deadline:
                raise
        await asyncio.sleep(LIST_S)


@dataclass
class Replacement:
    """The state of one `kittiwake up --replace`."""

    config: Config
    predecessor: str
    """The id of the run to replace."""
    is_switching: bool = False
    """Whether the old cluster may have been asked to stop."""

    async def warm_up(self, coordinator: Any, nodes: list[str]) -> list[tuple[str, Any]]:
        """Start a process on each of these nodes, and return their names and actors once all are ready."""
        config, tag, actors = self.config, secrets.token_hex(4), {}
        for number, node in enumerate(nodes):
            name = f"{PREFIX}{tag}-{number}@{node}"
            options = actor_options(name, config, False, on=node)
            actors[name] = actor_class(SliceActor).options(**options).remote(config.output.path is not None)
        async with asyncio.timeout(config.ray.start_timeout_s):
            prepared = [one.prepare.remote(msgspec.json.encode(config), RELEASE) for one in actors.values()]
            await asyncio.gather(coordinator.prepare.remote(), *prepared)
            await asyncio.gather(*(one.free.remote() for one in actors.values()))  # a quick one may have died since
        return list(actors.items())
