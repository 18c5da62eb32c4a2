"""Runs the checks of paths that the coordinator asks for (`cluster/coordinator/evictions.py`) on the machines.

A check runs in a spare process or a slice's process, and opens a new connection with the cluster's own settings. So it
also finds a closed range of lane ports, an unusable certificate or a wrong password. Checks overlap, because one that
began during an outage may hang for seconds after the repair.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, cast

from actors.broker.process.tasks import Tasks
from actors.broker.runtime.lane_sockets import LaneSockets
from actors.broker.supervision.processes import node_address
from actors.broker.supervision.spares import in_own_thread
from cluster.config import Config
from cluster.errors import KittiwakeError
from cluster.health.paths import SERVICES, STORE
from cluster.messages import PathChecked
from cluster.wire.lane import SILENT_MS

if TYPE_CHECKING:
    from cluster.coordinator.evictions import Evictions

CHECK_S = 0.5
TIMEOUT_S = 15.0
THREADS = 8
"""The most checks of servers that wait in one process. A commit at a former primary never returns."""
GREETING = bytes(16_384)
"""Longer than a packet, so that a path which drops only large packets fails the check."""
CHECK_OBJECT = "_path-check"
"""The object in the matched output that each check overwrites. Readers ignore names that begin with `_`."""

log = logging.getLogger("kittiwake")


async def follow_evictions(
    evictions: Evictions,
    run_on: Callable[..., Awaitable[Any]],
    dispatch: Callable[[PathChecked], None],
    hand_over: Callable[[], object],
) -> None:
    """Check the wanted paths, and move the coordinator when it is due. Never returns.

    Args:
        run_on: Calls a method of `PathChecker` on a machine, given the Ray node id, its name and its arguments.
    """

    async def attempt(node: str, target: str) -> str:
        if target in SERVICES:
            return str(await run_on(node, "check_service", target))
        for listener, dialler in ((target, node), (node, target)):  # a firewall may admit only one direction
            if error := await run_on(dialler, "check_lane", *await run_on(listener, "await_checks")):
                return str(error)
        return ""

    async def check(node: str, target: str) -> None:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                result = PathChecked(node, target, await attempt(node, target))
        except Exception as failure:  # the process has died, or Ray cannot reach it
            log.debug("the path from %s to %s was not checked: %r", node, target, failure)
            result = PathChecked(node, target, "no process has answered the check", has_run=False)
        dispatch(result)

    tasks = Tasks()
    try:
        while True:
            await asyncio.sleep(CHECK_S)
            if evictions.must_hand_over:
                hand_over()
            for path in evictions.checks:
                tasks.start(check(*path))
    finally:
        tasks.cancel()


def _first_line(error: BaseException) -> str:
    return str(error).partition("\n")[0] or "no answer"


def _use_service(config: Config, service: str) -> None:
    if service == STORE:
        from actors.broker.storage.postgres import Postgres

        with contextlib.closing(Postgres(config)) as postgres:
            # A write, because a former primary would still answer a read.
            postgres.run(("UPDATE format SET version = version RETURNING %s::bytea", (GREETING,)))
    elif config.output.is_remote:
        from actors.broker.storage.output_storage import output_places

        # A write, because a machine's keys, or a proxy on its path, may allow only reads.
        with contextlib.closing(output_places(config)[0].create(CHECK_OBJECT)) as file:
            file.write(GREETING)
    else:
        raise KittiwakeError("the output is a local folder")


class _Greeter(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.Transport, transport).write(GREETING)
        transport.close()


class PathChecker:
    """One process's part in the checks. The methods that check return the error, or "" if the path works."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._sockets = LaneSockets(config.lanes)
        self._opening = asyncio.Lock()
        self._listener: tuple[int, asyncio.TimerHandle] | None = None  # the port, and the timer that closes it
        self._threads = 0

    async def check_service(self, service: str) -> str:
        if self._threads >= THREADS:
            return "no answer"
        self._threads += 1
        try:
            await in_own_thread(_use_service, self._config, service)
        except (KittiwakeError, OSError) as error:
            return _first_line(error)
        finally:
            self._threads -= 1
        return ""

    async def await_checks(self) -> tuple[str, int]:
        """Listen on a lane port for TIMEOUT_S from now, and return the address."""
        host = self._config.ray.lane_host or node_address()
        async with self._opening:
            if self._listener is None:
                port = await self._sockets.listen(_Greeter, host, 0)
            else:
                port, timer = self._listener
                timer.cancel()
            self._listener = port, asyncio.get_running_loop().call_later(TIMEOUT_S, self._close)
        return host, port

    def _close(self) -> None:
        self._listener = None
        self._sockets.close()

    async def check_lane(self, host: str, port: int) -> str:
        reader = asyncio.StreamReader()
        try:
            async with asyncio.timeout(SILENT_MS / 1000):
                transport = await self._sockets.connect(lambda: asyncio.StreamReaderProtocol(reader), host, port)
                with contextlib.closing(transport):
                    await reader.readexactly(len(GREETING))
        except asyncio.IncompleteReadError:
            return f"{host} has closed the connection"
        except OSError as error:
            return _first_line(error)
        return ""
