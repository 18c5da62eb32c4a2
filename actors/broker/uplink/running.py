"""Runs an uplink: its two connections on the event loop, and its turns in a thread, because they wait for the disk.

What arrives during a turn is handled together in the next one, so a slow disk makes the batches larger.
"""

import asyncio
import contextlib
import secrets
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from actors.broker.storage.damage import damaged_files
from actors.broker.storage.waiting import StoreWait
from actors.broker.uplink.connection import Dialer, EndConnection, log, uptime_us
from actors.broker.uplink.outbox_file import OutboxFile
from cluster.output.folders import boot_id
from cluster.uplink.dating import Now
from cluster.uplink.ends import Destination, Source
from cluster.uplink.forms import Route
from cluster.uplink.machine import Uplink
from cluster.uplink.reading import PrivacyRules, Reading
from cluster.uplink.settings import OutboxSettings
from cluster.uplink.status import UplinkStatus
from cluster.uplink.store import DiskError

TICK_S = 0.25
STOP_S = 8.0
"""How long a stop waits for the disk, and for the summaries to arrive. Docker kills a container after ten seconds."""
LOSS_LOG_S = 60.0
"""The minimum time between two log lines about dropped or refused readings."""


def _now() -> Now:
    return Now(uptime_us(), time.time_ns() // 1000)


class RunningUplink:
    """An uplink that `running_uplink` has started."""

    def __init__(
        self, machine: Uplink, source: Dialer, destination: Dialer, thread: ThreadPoolExecutor, directory: Path
    ) -> None:
        self._machine, self._thread, self._directory = machine, thread, directory
        self._posted: list[Callable[[], None]] = []
        self._wake = asyncio.Event()
        self._subscribed = asyncio.Event()
        self._turned = asyncio.Event()
        self._status = machine.status()
        self.opposite: RunningUplink | None = None
        """The uplink in the other direction, whose destination is this one's source."""
        self._sessions_lost = 0
        self._disk = StoreWait("the outbox")
        self._loss_logged_s: float | None = None
        self.connections = [
            EndConnection(end, dialer, self._post, machine.disconnected)
            for end, dialer in ((machine.source, source), (machine.destination, destination))
        ]

    def status(self) -> UplinkStatus:
        """Return the status after the last turn."""
        hung = ["the disk of the outbox does not respond, so publishers wait"] if self._disk.cause else []
        return replace(
            self._status,
            problems=[*self._status.problems, *hung],
            damaged=[str(one) for one in damaged_files(self._directory)],
        )

    async def subscribed(self) -> None:
        """Wait until the source has answered the subscriptions, so that it keeps readings for the uplink."""
        await self._subscribed.wait()

    def set_privacy(self, privacy: PrivacyRules | None) -> None:
        """Replace the privacy rules from the next turn on. With None, nothing leaves."""
        self._post(partial(self._machine.set_privacy, privacy))

    async def sent(self) -> list[Reading]:
        """Return the last readings that this process has sent, as they left."""
        return await self._ask(lambda: list(self._machine.recent))

    async def refused(self) -> list[tuple[Reading, str]]:
        """Return the raw readings that the destination has refused, with its reasons. Raises DiskError."""
        return await self._ask(self._machine.refused)

    async def retry_refused(self) -> int:
        """Queue the refused readings again, and return their number. Raises DiskError."""
        return await self._ask(self._machine.retry_refused)

    async def finish(self) -> None:
        """Before a stop, save the outbox's deferred changes, and deliver the open summaries unless the line is down."""
        has_summaries = bool(self._status.placed_reports or self._status.open_summaries)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STOP_S):
                await self._ask(self._machine.stop)
                await self._next_turn()
                while has_summaries and self._status.connected and self._status.open_summaries + self._status.numbered:
                    await self._next_turn()
        if has_summaries and (unsent := self._status.open_summaries + self._status.numbered):
            log.warning("summaries or readings that wait for the next start, and may miss their reports: %d", unsent)

    async def _next_turn(self) -> None:
        self._turned.clear()
        await self._turned.wait()

    def _post(self, function: Callable[[], None]) -> None:
        self._posted.append(function)
        self._wake.set()

    async def _ask[T](self, function: Callable[[], T]) -> T:
        answer: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        def call() -> None:
            if not answer.cancelled():
                try:
                    answer.set_result(function())
                except DiskError as error:
                    answer.set_exception(error)

        self._post(call)
        return await answer

    async def run(self) -> None:
        """Drive the uplink's state machine until cancelled."""
        loop, machine = asyncio.get_running_loop(), self._machine
        while True:
            self._wake.clear()
            posted, self._posted = self._posted, []
            for function in posted:
                function()
            for connection in self.connections:
                connection.tick()
            turn = loop.run_in_executor(self._thread, lambda: machine.turn(_now()))
            with self._disk.watched():
                while not (await asyncio.wait([turn], timeout=TICK_S))[0]:
                    self._disk.watch()
            has_more = turn.result()
            for connection in self.connections:
                connection.flush()
            self._report(machine.status())
            if not has_more:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(TICK_S):
                        await self._wake.wait()

    def _report(self, status: UplinkStatus) -> None:
        former, self._status = self._status, status
        self._turned.set()
        if self._machine.source.is_subscribed:
            self._subscribed.set()
        if self.opposite is not None and self._sessions_lost < self._machine.sessions_lost:
            # A broker that has lost a durable session has probably lost its retained values with it.
            self._sessions_lost = self._machine.sessions_lost
            self.opposite._post(partial(self.opposite._machine.retained.lose, self._machine.source.state_id))
        for problem in status.problems:
            if problem not in former.problems and status.source_connected:
                log.warning("%s", problem)
        former_losses = former.dropped, former.refused, former.last_loss
        is_recent = status.last_loss_s is not None and status.last_loss_s < LOSS_LOG_S  # not every drop is a loss
        is_new_loss = is_recent and (status.dropped, status.refused, status.last_loss) != former_losses
        if is_new_loss and (self._loss_logged_s is None or time.monotonic() - self._loss_logged_s > LOSS_LOG_S):
            self._loss_logged_s = time.monotonic()
            log.warning("%s", status.last_loss)


@contextlib.asynccontextmanager
async def running_uplink(
    path: Path,
    settings: OutboxSettings,
    route: Route,
    *,
    source: Source,
    source_dialer: Dialer,
    destination: Destination,
    destination_dialer: Dialer,
    privacy: PrivacyRules | None,
) -> AsyncIterator[RunningUplink]:
    """Run an uplink with the outbox at `path` while the context lasts. Ending it at any moment loses nothing.

    An internal error of the uplink cancels the body of the context, and is raised from it.

    Raises:
        StoreError: The outbox is read-only, of a newer format, or used by another process.
    """

    def load() -> tuple[OutboxFile, Uplink]:
        store, parts = OutboxFile(path), (settings, route, source, destination, privacy)
        try:
            return store, Uplink(store, *parts, instance=secrets.randbits(63), boot_id=boot_id(), now=_now())
        except BaseException:
            store.close()
            raise

    loading = asyncio.create_task(asyncio.to_thread(load))
    try:
        store, machine = await asyncio.shield(loading)
    except asyncio.CancelledError:
        with contextlib.suppress(Exception):  # the thread goes on, and would leave the outbox open and locked
            (await loading)[0].close()
        raise
    machine.damage = store.damage
    with contextlib.closing(store), ThreadPoolExecutor(1) as thread:
        uplink = RunningUplink(machine, source_dialer, destination_dialer, thread, path.parent)
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(one.run()) for one in uplink.connections]
                tasks.append(group.create_task(uplink.run()))
                try:
                    yield uplink
                finally:  # a signal stops a gateway by cancelling the body
                    if not any(task.done() for task in tasks):
                        await uplink.finish()
                for task in tasks:
                    task.cancel()
        except BaseExceptionGroup as errors:
            raise errors.exceptions[0] from errors.exceptions[0].__cause__
