"""Elects the active coordinator with a lease in the external store, so that the standby can run on another machine.

`cluster/coordinator/lease.py` decides when the lease may be taken. Nothing here calls Ray, so a takeover also works
while Ray's head is away. The holder renews from its event loop, and a hung loop therefore loses the lease.
"""

import asyncio
import contextlib
import functools
import logging
import secrets
import threading
import time
from collections.abc import Awaitable, Callable

from actors.broker.runtime.lane_sockets import LaneSockets
from actors.broker.runtime.transport import Identity, LaneProtocol
from actors.broker.storage.database import StoreUnavailable
from actors.broker.storage.lease import Candidate, LeaseTable, read_lease, run_id
from actors.broker.storage.postgres import Documents, Postgres
from actors.broker.storage.postgres_coordinator import BackgroundStore, PostgresCoordinatorStore
from actors.broker.storage.store_calls import Outage, StoreCalls
from actors.broker.storage.waiting import StoreWait
from actors.broker.supervision.remote_standby import RemoteStandby
from actors.broker.supervision.succession import STOP, StandbyActors
from cluster.config import Config
from cluster.coordinator.lease import HANDOVER_MS, READ_MS, RENEW_MS, Lease, LeaseWatch, expiry_ms
from cluster.errors import KittiwakeError
from cluster.messages import COORDINATOR_PEER, OPERATOR

FIRST_DELAY_MS = 2000
"""How much longer the expiry time is for a cluster that is starting, so that a running one's standby comes first."""
END_S = 5.0
"""How long a stopping cluster waits for each of its last writes to the store."""
PREDECESSOR_S = 30.0
"""How long a cluster that is being replaced may take to stop. It is then fenced, as after a crash."""
ENDING_READ_S = 0.02
"""The interval between two reads of the lease while its holder shuts down, and clients wait for the next one."""
REDIAL_S = 0.1

log = logging.getLogger("kittiwake")


class LeaseSuccession:
    """One coordinator process's part in the election (`Succession`), for a cluster with `store.url`.

    Args:
        leave: Ends the process. Called when it has lost or handed over the lease.
    """

    def __init__(self, config: Config, secret: bytes, own: Candidate, leave: Callable[[BaseException], None]) -> None:
        self._config = config
        self._secret = secret
        self._own = own
        self._leave = leave
        self._run = run_id(secret)
        self._holder = secrets.token_hex(8)
        self._outage = Outage(StoreWait(own.actor))
        self._calls = StoreCalls(self._outage)
        self._postgres = Postgres(config)
        self._table = LeaseTable(self._postgres, own)
        self._held = Lease()  # what the next renewal writes, once this process holds the lease
        self._renewed_s = 0.0  # when the last successful renewal was sent
        self._renewing: asyncio.Task[None] | None = None
        self._renew_now = asyncio.Event()
        self._store: BackgroundStore | None = None
        self._standby: RemoteStandby | None = None
        self.silent_node: str | None = None

    @property
    def is_confirmed(self) -> bool:
        return time.monotonic() - self._renewed_s < 2 * RENEW_MS / 1000

    # Taking the lease ----------------------------------------------------------------------------------------------

    def is_running(self) -> bool:
        with contextlib.closing(Postgres(self._config)) as postgres:
            lease = StoreWait(self._own.actor).retry(lambda: read_lease(postgres), threading.Event())
        return lease.run == self._run

    async def take_first(self, predecessor: str = "") -> None:
        def read() -> Lease:
            lease = self._table.read()
            if predecessor and is_ending(lease) and time.monotonic() > deadline:
                return lease._replace(released=True)
            return lease._replace(released=lease.released and not lease.run)  # a handover is meant for the standby

        def is_ending(lease: Lease) -> bool:
            return lease.run in ("", predecessor)  # a cluster that is shutting down still renews, with an empty run

        await self._calls.submit(self._table.create)
        if predecessor:
            await self._calls.submit(lambda: Documents(self._postgres).put(STOP, predecessor.encode()))
        deadline = time.monotonic() + PREDECESSOR_S
        first = await self._calls.submit(read)
        # A lease that changes, and whose cluster is not stopping, shows that another cluster is alive.
        watch = LeaseWatch(expiry_ms(self._config.timing.machine_lost_ms) + FIRST_DELAY_MS)
        if not await self._compete(read, watch, lambda one: one == first or is_ending(one)):
            raise KittiwakeError(f"another cluster named {self._config.name!r} is running on this store")

    async def follow(self, prepare: Callable[[], Awaitable[None]]) -> bool:
        watch = LeaseWatch(expiry_ms(self._config.timing.machine_lost_ms), HANDOVER_MS)
        probes: dict[int, asyncio.Task[None]] = {}  # by term: the task that waits for the holder's exit

        async def probe(lease: Lease) -> None:
            await self._wait_for_exit(lease)
            watch.exited(lease.term)

        def goes_on(lease: Lease) -> bool:
            if lease.actor == self._own.actor:
                if not lease.released:  # a holder that has handed over comes last
                    watch.exited(lease.term)  # Ray has restarted the holder's actor as this process
            elif lease.port and lease.term not in probes:
                for earlier in probes.values():
                    earlier.cancel()
                probes[lease.term] = asyncio.create_task(probe(lease))
            return lease.run == self._run

        await prepare()
        try:
            return await self._compete(self._table.stand_by, watch, goes_on)
        finally:
            for task in probes.values():
                task.cancel()

    async def _compete(self, read: Callable[[], Lease], watch: LeaseWatch, goes_on: Callable[[Lease], bool]) -> bool:
        """Read the lease until this process has taken it (True), or `goes_on` rejects what was read (False)."""
        while True:
            pause_s = READ_MS / 1000
            try:
                lease = await self._calls.attempt(read)
                if not lease.run:
                    pause_s = ENDING_READ_S
                if lease.holder != self._holder:
                    if not goes_on(lease):
                        return False
                    if watch.read(lease, time.monotonic_ns() // 1_000_000):
                        self.silent_node = lease.node if watch.has_expired and lease.run == self._run else None
                        take = functools.partial(self._table.take, lease, self._run, self._holder)
                        lease = await self._calls.attempt(take)
                if lease.holder == self._holder:
                    self._held = lease
                    self._renewing = asyncio.create_task(self._keep_renewing())
                    return True
            except StoreUnavailable:
                watch.failed()
            await asyncio.sleep(pause_s)

    async def _wait_for_exit(self, lease: Lease) -> None:
        """Hold a connection to the lease's holder, and return when its machine refuses the next one.

        A refusal of the first connection proves nothing, because it can come from a firewall.
        """
        sockets = LaneSockets(self._config.lanes)
        closed = asyncio.Event()
        protocol = functools.partial(
            LaneProtocol,
            Identity(OPERATOR, secrets.randbelow(1 << 31), 1),
            self._secret,
            target=Identity(*COORDINATOR_PEER, lease.term),
            down=lambda *_: closed.set(),
        )
        has_connected = False
        while True:
            closed.clear()
            try:
                transport = await sockets.connect(protocol, lease.host, lease.port)
            except OSError as error:
                if has_connected and isinstance(error, ConnectionRefusedError):
                    return
            else:
                has_connected = True
                with contextlib.closing(transport):
                    await closed.wait()
            await asyncio.sleep(REDIAL_S)

    # Holding the lease ---------------------------------------------------------------------------------------------

    async def open_store(self, *, fresh: bool) -> tuple[BackgroundStore, int]:
        self._store = BackgroundStore(PostgresCoordinatorStore(self._config, self._held.term), self._outage)
        await self._store.open(fresh=fresh)
        return self._store, self._held.term

    async def choose_port(self, host: str) -> int:
        del host
        return 0

    def begin(self, address: tuple[str, int], store_wait: StoreWait) -> None:
        self._outage.report_to(store_wait)
        self._change(self._held._replace(port=address[1]))

    def _change(self, lease: Lease) -> None:
        self._held = lease
        self._renew_now.set()

    async def _keep_renewing(self) -> None:
        try:
            await self._calls.submit(self._table.forget_standbys)
            while True:
                self._renew_now.clear()
                held, sent_s = self._held, time.monotonic()
                standbys = await self._calls.submit(functools.partial(self._table.renew, held))
                if held.released:
                    return
                self._renewed_s = sent_s
                if self._standby is not None:
                    self._standby.observe(standbys)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(sent_s + RENEW_MS / 1000 - time.monotonic()):
                        await self._renew_now.wait()
        except Exception as error:
            log.error("the coordinator ends: %s", error)
            self._leave(error)

    async def keep_standby(self, actors: StandbyActors) -> None:
        self._standby = RemoteStandby(self._own, self._held.term, actors, lambda: self.is_confirmed)
        try:
            await self._standby.run()
        finally:
            self._standby = None

    def hand_over(self) -> bool:
        if self._held.released:
            return True
        assert self._store is not None, "the store is opened first"
        assert self._renewing is not None, "only the holder hands over"
        if self._standby is None or not self._standby.ready or self._store.pending or self._outage:
            return False
        log.warning("the coordinator hands over to a standby")
        self._change(self._held._replace(released=True))
        self._renewing.add_done_callback(lambda _: self._leave(SystemExit("handed over")))
        return True

    async def end(self) -> None:
        self._change(self._held._replace(run=""))
        writes = {self._calls.submit(lambda: self._table.renew(self._held))}
        await asyncio.wait(writes | (set() if self._store is None else self._store.pending), timeout=END_S)

    async def release(self) -> None:
        if self._renewing is not None:
            self._change(self._held._replace(released=True))
            await asyncio.wait([self._renewing], timeout=END_S)
            self._renewing.cancel()
        self._calls.close(self._table.close)
