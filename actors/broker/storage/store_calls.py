"""Runs the coordinator's blocking calls to the external store off its event loop, and reports outages.

Each caller has its own thread. The loop's default pool would not do, because Ray calls can occupy it for as long as
Ray's head is away.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from actors.broker.process.tasks import Tasks
from actors.broker.storage.database import StoreUnavailable
from actors.broker.storage.waiting import StoreWait

RETRY_S = 0.25
SLOW_S = 0.5
"""A call that takes longer than this counts as an outage. A commit can hang without an error during a failover.

Together with the interval between lease renewals, the limit must stay below `timing.machine_lost_ms`. A coordinator
that is cut off then stops its clock before it declares any machine dead.
"""


class Outage:
    """Reports to `wait` that the store is unavailable for as long as any caller waits for it."""

    def __init__(self, wait: StoreWait) -> None:
        self._wait = wait
        self._errors: dict[object, StoreUnavailable] = {}

    def __bool__(self) -> bool:
        return bool(self._errors)

    def report_to(self, wait: StoreWait) -> None:
        self._wait = wait
        for error in self._errors.values():
            wait.begin(error)

    def begin(self, caller: object, error: StoreUnavailable) -> None:
        self._errors[caller] = error
        self._wait.begin(error)

    def end(self, caller: object) -> None:
        if self._errors.pop(caller, None) is not None and not self._errors:
            self._wait.end()


class StoreCalls:
    """Runs blocking calls one at a time, in the order in which they were submitted."""

    def __init__(self, outage: Outage) -> None:
        self._outage = outage
        self._thread = ThreadPoolExecutor(1, "kittiwake-store")
        self._turn = asyncio.Lock()
        self.pending = Tasks()

    def submit[T](self, work: Callable[[], T]) -> asyncio.Task[T]:
        """Run `work` after all earlier calls, and repeat it for as long as it raises StoreUnavailable."""
        return self.pending.start(self._repeat(work))

    async def _repeat[T](self, work: Callable[[], T]) -> T:
        async with self._turn:
            while True:
                try:
                    return await self.attempt(work)
                except StoreUnavailable:
                    await asyncio.sleep(RETRY_S)

    async def attempt[T](self, work: Callable[[], T]) -> T:
        """Run `work` once. Raises StoreUnavailable."""
        loop = asyncio.get_running_loop()
        slow = loop.call_later(SLOW_S, self._outage.begin, self, StoreUnavailable(f"no answer for {SLOW_S:g} s"))
        try:
            result = await loop.run_in_executor(self._thread, work)
        except StoreUnavailable as error:
            self._outage.begin(self, error)
            raise
        finally:
            slow.cancel()
        self._outage.end(self)
        return result

    def close(self, disconnect: Callable[[], None]) -> None:
        """Cancel the pending calls, and run `disconnect` once the call in progress has returned."""
        self.pending.cancel()
        self._thread.submit(disconnect)
        self._thread.shutdown(wait=False)
