"""Runs a whole cluster in this process: the state machines and shells of `kittiwake up`, on one event loop.

The data directory, its lock and `run.json` are those of any cluster. Commands such as `kittiwake status` therefore find
this broker, and `kittiwake up` resumes from its data.
"""

import asyncio
import contextlib
import logging
import os
import secrets
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from actors.broker.clients.admin_client import admin_of
from actors.broker.edge.supervisor import LoopSupervisor
from actors.broker.process.release import RELEASE
from actors.broker.runtime.file_watch import NeededFiles
from actors.broker.runtime.shell import Shell
from actors.broker.runtime.start import close_clients, start_coordinator
from actors.broker.startup.addresses import client_addresses, member_addresses
from actors.broker.startup.obstacles import check_start
from actors.broker.startup.run_files import RunFile, mark_ending, remove_run_file, write_run_file
from actors.broker.storage.pending_erasures import read_pending_erasures
from actors.broker.storage.session_stores import delete_sessions
from actors.broker.storage.start_check import replace_damaged_state
from actors.broker.storage.store import CoordinatorStore, store_path
from actors.broker.storage.users_file import UsersFile
from actors.broker.supervision.lock_succession import TAKE_S, CoordinatorLock
from cluster.client.address import join_url, parse_address
from cluster.config import Config
from cluster.config.changes import with_changes
from cluster.coordinator.machine import Coordinator
from cluster.errors import ConfigError, KittiwakeError
from cluster.index import warm
from cluster.metrics.series import Series
from cluster.readings.devices import with_devices

LOOPBACK = "127.0.0.1"
POLL_S = 0.005
USERS_S = 10.0
"""How long the coordinator may take to accept the users at startup."""
NEVER_MS = 1 << 40
"""The heartbeat timeout. Slices that share the coordinator's event loop cannot fall silent on their own."""

log = logging.getLogger("kittiwake")


class SingleProcessBroker:
    """A running single-process broker. `single_process_broker` creates it.

    Attributes:
        config: The configuration with which the broker started.
        admin: The client for status, scaling and other operator requests.
        endpoints: The URL of each connection point at startup.
        mqtt_addresses: The `host:port` of each connection point that accepts MQTT clients.
        service_files: Returns the files of the services that the caller runs, so that the status can warn of them.
    """

    def __init__(self, config: Config, store: CoordinatorStore, awaited: Sequence[str] = ()) -> None:
        self.config = config
        self.endpoints: list[str] = []
        self.mqtt_addresses: list[str] = []
        self.service_files: Callable[[Config], Iterable[NeededFiles]] = lambda _: ()
        self._store = store
        self._secret = secrets.token_bytes(32)
        self._failure: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()
        patient = replace(config, timing=replace(config.timing, role_lost_ms=NEVER_MS))
        stored, history = store.read()
        self.coordinator = Coordinator(
            patient,
            stored,
            history,
            cold=True,
            awaits_users=True,
            awaited=awaited,
            erasures=read_pending_erasures(config),
            now_ms=time.monotonic_ns() // 1_000_000,
        )

    @property
    def url(self) -> str:
        """The URL of the first connection point."""
        return self.endpoints[0]

    @property
    def mqtt_port(self) -> int:
        """The main MQTT port of the first connection point."""
        return parse_address(self.mqtt_addresses[0])[1]

    async def serve_forever(self) -> None:
        """Wait until cancelled. Raises KittiwakeError if the coordinator fails, because nothing replaces it."""
        error = await asyncio.shield(self._failure)
        raise KittiwakeError(f"the coordinator has failed: {error}; the next start resumes from the data") from error

    async def _start(
        self, users: UsersFile, more_series: Callable[[], Iterator[Series]], stack: contextlib.AsyncExitStack
    ) -> None:
        """Start the coordinator and the slices, and wait until clients can connect. `stack` stops them."""
        config, incarnation = self.config, self._store.last_incarnation()[0] + 1

        def reloaded() -> Config:
            return with_changes(config, self.coordinator.reloads.changes)

        def supervisor(shell: Shell, address: tuple[str, int]) -> LoopSupervisor:
            self._store.begin_incarnation(incarnation, address[1])
            self.supervisor = LoopSupervisor(
                reloaded, self._secret, self._store, shell, address, lambda: self.coordinator.is_replacing
            )
            return self.supervisor

        self.coordinator.process = {
            "pid": os.getpid(),
            "host": LOOPBACK,
            "incarnation": incarnation,
            "release": RELEASE,
        }
        self._shell, address = await start_coordinator(
            self.coordinator,
            self._secret,
            host=LOOPBACK,
            incarnation=incarnation,
            supervisor=supervisor,
            failed=lambda error: None if self._failure.done() else self._failure.set_result(error),
            config=config,
            more=more_series,
            service_files=lambda config: self.service_files(config),
        )
        stack.push_async_callback(self._stop)
        run = RunFile(config.name, os.getpid(), *address, self._secret.hex(), [], settings=msgspec.to_builtins(config))
        self.admin = admin_of(run)
        await users.begin(self.admin, USERS_S)
        while not self._is_serving():
            if self._failure.done():
                await self.serve_forever()  # raises the coordinator's failure
            if self.supervisor.failure:
                raise KittiwakeError(f"a role did not start: {self.supervisor.failure}")
            await asyncio.sleep(POLL_S)
        status, has_tls = self.coordinator.status(), config.client_port.tls is not None
        addresses = client_addresses(config, status, per_slice=True)
        self.endpoints = [join_url([parse_address(one)], tls=has_tls) for one in addresses]
        self.mqtt_addresses = member_addresses(status, "mqtt_address", per_slice=True)
        write_run_file(config, replace(run, endpoints=self.endpoints))
        stack.callback(mark_ending, config)
        stack.callback(asyncio.create_task(users.keep(self.admin)).cancel)

    def _is_serving(self) -> bool:
        acceptors = [shell.clients.acceptor for shell in self.supervisor.connection_points]
        return self.coordinator.calm and all(one is not None and one.is_open for one in acceptors)

    async def _stop(self) -> None:
        """Let the connection points notify their clients of the shutdown, then stop the slices and the coordinator."""
        await close_clients(self.coordinator, self._shell)
        await self.supervisor.close()
        await self._shell.stop()


@contextlib.asynccontextmanager
async def single_process_broker(
    config: Config,
    *,
    fresh: bool = False,
    report: Callable[[str], None] = log.warning,
    more_series: Callable[[], Iterator[Series]] = lambda: iter(()),
    awaited: Sequence[str] = (),
    prepare: Callable[[], None] = lambda: None,
) -> AsyncIterator[SingleProcessBroker]:
    """Start a broker on the running event loop. It resumes from the data directory. Leaving the context stops it.

    Args:
        fresh: Discard the state of an earlier cluster.
        report: Receives messages about the users file.
        more_series: Returns metrics to serve together with the coordinator's.
        awaited: The receivers that the caller will run, for which publishers wait (`coordinator/start_gate.py`).
        prepare: Called once nothing is in the way of the start, and before any data are changed.

    Raises:
        ConfigError: The configuration needs Ray, or the users file or the ports are invalid.
        KittiwakeError: A port or the data directory is in use, or a slice failed to start.
    """
    _check_settings(config)
    users = UsersFile(config, report)
    users.check()
    config = with_devices(config)
    await check_start(config)
    await asyncio.to_thread(warm)  # the first start compiles the index, which would outlast the start's timeouts
    async with contextlib.AsyncExitStack() as stack:
        lock = CoordinatorLock(config.directory)
        if not await lock.take(TAKE_S):
            raise KittiwakeError(f"{config.directory}: the coordinator of another cluster runs there")
        stack.callback(lock.release)
        stack.callback(remove_run_file, config)
        await asyncio.to_thread(prepare)
        if not fresh:
            await asyncio.to_thread(replace_damaged_state, config.directory)
        store = stack.enter_context(contextlib.closing(CoordinatorStore(store_path(config.directory), fresh=fresh)))
        if fresh:
            delete_sessions(config)
        if config.output.path is not None:
            from actors.broker.storage.output_lock import join_output
            from actors.broker.storage.output_writer import seal_output  # needs pyarrow

            stack.push_async_callback(asyncio.to_thread, seal_output, config, 0.0)
            stack.enter_context(join_output(config))
        broker = SingleProcessBroker(config, store, awaited)
        await broker._start(users, more_series, stack)
        yield broker


def _check_settings(config: Config) -> None:
    given = {"ray.address": config.ray.address, "store.url": config.store.url, "autoscaler": config.autoscaler}
    if keys := [key for key, value in given.items() if value is not None]:
        raise ConfigError(f"{', '.join(keys)}: not supported in a single process; remove it, or use `kittiwake up`")
