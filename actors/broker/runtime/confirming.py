"""Requests the confirmations that keep a connection point's fence (`cluster/membership/fence.py`) open."""

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable

from actors.broker.runtime.probes import probe
from actors.broker.runtime.shell import Shell
from actors.broker.storage.database import StoreError, StoreUnavailable
from cluster.config import Config
from cluster.membership.fence import CONFIRM_MS, Fence
from cluster.membership.member import SliceMember


def _now_ms() -> int:
    return time.monotonic_ns() // 1_000_000


class Confirming:
    """Asks the store, and the other machines while the store is late, and reports each success to the fence.

    Args:
        check: Asks the store whether this process still owns its slot. Blocking. Raises StoreUnavailable if there is
            no answer, and Fenced, which ends the process, if another process has taken over.
        disconnect: Closes the connection that `check` uses.
    """

    def __init__(self, shell: Shell, fence: Fence, check: Callable[[], None], disconnect: Callable[[], None]) -> None:
        self._shell = shell
        self._fence = fence
        self._closed = threading.Event()
        self._loop = asyncio.get_running_loop()
        self._probing = self._loop.create_task(self._keep_probing())
        threading.Thread(target=self._keep_asking, args=(check, disconnect), name="confirming", daemon=True).start()

    def close(self) -> None:
        self._closed.set()
        self._probing.cancel()

    def _keep_asking(self, check: Callable[[], None], disconnect: Callable[[], None]) -> None:
        while not self._closed.wait(CONFIRM_MS / 1000):
            asked_ms = _now_ms()
            try:
                check()
            except StoreUnavailable:
                continue
            except StoreError as error:
                if not self._closed.is_set():
                    self._shell.store_failed(error)
                break
            self._fence.answered_ms = asked_ms
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                self._loop.call_soon_threadsafe(self._confirm, asked_ms, True)
        disconnect()

    async def _keep_probing(self) -> None:
        async with asyncio.TaskGroup() as rounds:  # rounds overlap, so that one lost packet does not delay the next
            while True:
                await asyncio.sleep(CONFIRM_MS / 1000)
                if addresses := self._fence.to_probe():
                    rounds.create_task(self._probe_all(addresses))

    async def _probe_all(self, addresses: list[tuple[str, int]]) -> None:
        asked_ms = _now_ms()
        if all(await asyncio.gather(*(probe(*address) for address in addresses))):
            self._confirm(asked_ms, by_store=False)

    def _confirm(self, asked_ms: int, by_store: bool) -> None:
        if not self._shell.is_stopped:
            self._shell.act(lambda: self._fence.confirm(asked_ms, _now_ms(), by_store=by_store))


def fence_in(shell: Shell, role: SliceMember, config: Config, incarnation: int) -> None:
    """Wrap a connection point in a `Fence`, and start requesting confirmations. The process must own its slot."""
    from actors.broker.storage.postgres_sessions import SlotOwner  # needs psycopg

    fence = shell.handler = Fence(role, config)
    owner = SlotOwner(config, role.peer.slot, incarnation)
    shell.companions.append(Confirming(shell, fence, owner.check, owner.close))
