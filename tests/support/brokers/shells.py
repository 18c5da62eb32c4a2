"""Runs a cluster's shells on one event loop, with real sockets and without Ray."""

import asyncio
import os
import secrets
import tempfile
import time
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec

from actors.broker.clients.admin_client import admin_of
from actors.broker.runtime.lanes import PeerLink
from actors.broker.runtime.shell import Shell
from actors.broker.runtime.start import start_coordinator, start_role
from actors.broker.runtime.transport import Identity
from actors.broker.startup.run_files import RunFile
from actors.broker.storage.store import CoordinatorStore
from cluster.config import ClientPort, Config, Layers, Timing
from cluster.coordinator.machine import Coordinator
from cluster.membership.member import SliceMember
from cluster.messages import (
    CONNECTION_POINT,
    COORDINATOR_PEER,
    Connect,
    Died,
    Event,
    Instruction,
    LaneUp,
    Member,
    Peer,
    RoundEnded,
    SpawnFailed,
    Tick,
)

LOOPBACK = "127.0.0.1"
SECRET = secrets.token_bytes(32)


class Sockets:
    """A cluster whose roles run as shells on the current event loop.

    failures: exceptions from state machines. broken: slots that fail to start. ended: names of stopped roles.
    """

    def __init__(self, config: Config, directory: Path) -> None:
        self.config = config
        self.coordinator = Coordinator(config, now_ms=time.monotonic_ns() // 1_000_000)
        self.store = CoordinatorStore(directory / "coordinator.db")
        self.shells: dict[Peer, Shell] = {}
        self.roles: dict[Peer, SliceMember] = {}
        self.doors: list[str] = []
        self.failures: list[BaseException] = []
        self.broken: set[Peer] = set()
        self.ended: list[str] = []
        self.incarnations: dict[Peer, int] = {}
        self._host = config.ray.lane_host or LOOPBACK
        self._address = (self._host, 0)
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        def supervisor(shell: Shell, address: tuple[str, int]) -> Sockets:
            self.shells[COORDINATOR_PEER] = shell
            self._address = address
            return self

        await start_coordinator(
            self.coordinator,
            SECRET,
            host=self._host,
            supervisor=supervisor,
            failed=self.failures.append,
            config=self.config if self.config.lanes.tls else None,
        )
        while self.coordinator.state.value != "serving":
            await asyncio.sleep(0.01)
        members: Any = self.coordinator.status()["members"]
        self.doors = [f"kittiwake://{row['client_address']}" for row in members if row["client_address"]]
        self.admin = admin_of(
            RunFile("test", 0, *self._address, SECRET.hex(), self.doors, settings=msgspec.to_builtins(self.config))
        )

    # As `actors.broker.runtime.performers.Supervisor`:

    def spawn(self, peer: Peer, incarnation: int, client_address: str = "", node: str = "", process: str = "") -> None:
        self._do(self._start_role(peer, incarnation, client_address))

    def stop(self, peer: Peer, incarnation: int) -> None:
        if self.incarnations.get(peer) == incarnation:
            self.ended.append(f"{peer.layer}-{peer.slot}-{incarnation}")
            del self.incarnations[peer], self.roles[peer]
            self._do(self.shells.pop(peer).stop())

    def kill(self, peer: Peer, incarnation: int, host: str, pid: int) -> None:
        assert (host, pid) == (self._host, os.getpid())
        self.stop(peer, incarnation)

    async def die(self, peer: Peer) -> None:
        """Kill a role, losing its state, and notify the coordinator."""
        incarnation = self.incarnations.pop(peer)
        del self.roles[peer]
        await self.shells.pop(peer).stop()
        self.shells[COORDINATOR_PEER].dispatch(Died(peer, incarnation, "killed by the test"))

    def persist(self, memory: bytes, entry: tuple[int, bytes] | None) -> None:
        self.store.write(memory, entry)

    async def _start_role(self, peer: Peer, incarnation: int, client_address: str) -> None:
        if peer in self.broken:
            self.shells[COORDINATOR_PEER].dispatch(SpawnFailed(peer, incarnation, "broken by the test"))
            return
        self.shells[peer], self.roles[peer], _ = await start_role(
            peer,
            incarnation,
            self.config,
            SECRET,
            host=self._host,
            coordinator=self._address,
            failed=self.failures.append,
            client_address=client_address,
            is_replacement=self.coordinator.is_replacing,
        )
        self.incarnations[peer] = incarnation

    def _do(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        for shell in self.shells.values():
            await shell.stop()
        await asyncio.sleep(0)
        self.store.close()

    def links(self) -> list[tuple[Shell, PeerLink]]:
        """Return both ends of every lane that is connected."""
        return [
            (shell, link)
            for shell in self.shells.values()
            for link in shell.lanes.links.values()
            if link.protocol is not None
        ]

    def gauge(self, layer: str, name: str) -> int:
        return sum(role.machine.gauges()[name] for peer, role in self.roles.items() if peer.layer == layer)


PATIENT = Timing(role_lost_ms=60_000)
"""A long failure timeout, because a busy test host can stall the one process that runs the whole cluster."""


@asynccontextmanager
async def sockets(**sections: Any) -> AsyncIterator[Sockets]:
    # Unshared ports let `doors[k]` reach slot k, and keep two clusters apart although they have the same secret.
    sections = {"timing": PATIENT, "client_port": ClientPort(port=0, shared=False), **sections}
    with tempfile.TemporaryDirectory() as directory:
        config = Config(data_directory=directory, **sections)
        cluster = Sockets(config, Path(directory))
        try:
            await cluster.start()
            # The coordinator reports that it serves just before the connection points receive that and listen.
            points = [shell for peer, shell in cluster.shells.items() if peer.layer == CONNECTION_POINT]
            while not all(shell.clients.acceptor.is_open for shell in points):
                await asyncio.sleep(0.002)
            yield cluster
        finally:
            await cluster.close()
    assert cluster.failures == []


MANY = Layers(connection_points=2, access_points=2, matchers=3, exit_points=2)


async def read(subscription: Any, count: int, into: dict[str, list[int]]) -> None:
    for _ in range(count):
        one = await anext(subscription)
        into.setdefault(one.publisher, []).append(one.attributes["n"])


class Script:
    """A scripted event handler. `events` records its input, except ticks and drains."""

    def __init__(self) -> None:
        self.events: list[Event] = []

    def handle(self, event: Event) -> list[Instruction]:
        if not isinstance(event, Tick | RoundEnded):
            self.events.append(event)
        return []

    def count(self, event: Event) -> int:
        """Count this event, also comparing types, because events are tuples and can compare equal across types."""
        return sum(type(one) is type(event) and one == event for one in self.events)

    async def until(self, event: Event) -> None:
        while not self.count(event):
            await asyncio.sleep(0.001)


class Actor:
    """A scripted shell and its address."""

    def __init__(self, layer: str, incarnation: int = 1, handover=None) -> None:
        self.script = Script()
        self.failures: list[BaseException] = []
        self.identity = Identity(layer, 0, incarnation)
        self.peer = self.identity.peer
        self.shell = Shell(self.identity, SECRET, self.script, failed=self.failures.append, handover=handover)

    async def listen(self) -> Actor:
        port = await self.shell.listen(LOOPBACK)
        self.member = Member(*self.identity, LOOPBACK, port)
        return self

    async def connect(self, other: Actor) -> None:
        self.shell.perform([Connect(other.member)])
        await asyncio.gather(self.script.until(LaneUp(other.peer)), other.script.until(LaneUp(self.peer)))


@asynccontextmanager
async def actors(*wanted: tuple[str, int], handover=None) -> AsyncIterator[list[Actor]]:
    made = [await Actor(layer, incarnation, handover).listen() for layer, incarnation in wanted]
    try:
        yield made
    finally:
        for one in made:
            await one.shell.stop()
        await asyncio.sleep(0)
