"""The timer that gives a state machine its Ticks: at its next deadline, and at most every TICK_MS.

    state     the next Tick is due           is left when
    ticking   after TICK_MS                  a Tick leaves no near deadline
    asleep    at a later deadline            that Tick comes, or input brings a near deadline

`cluster/helpers/deadlines.py` has the state machine's side of this.
"""

import asyncio
import math
import time
from collections.abc import Callable

from actors.broker.runtime.main_thread import main_thread
from cluster.config import Config
from cluster.helpers.deadlines import BEAT_MS, TICK_MS, Deadline


def may_sleep(config: Config) -> bool:
    """Return whether the processes of this cluster sleep until their deadlines, or else tick all the time.

    The fences and leases of a cluster on an existing Ray or with a store rely on a precise clock. Short intervals and
    timeouts leave no time for a sleep.
    """
    timing = config.timing
    return (
        config.ray.address is None
        and config.store.url is None
        and BEAT_MS // 2 <= timing.role_heartbeat_ms <= timing.role_lost_ms - 1250
        and config.metrics.interval_ms >= 1000
        and config.client_ping_ms >= 2000
    )


def monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000


class Timer:
    """Calls `tick` once for each call of `set`."""

    def __init__(self, tick: Callable[[], None]) -> None:
        self._tick = tick
        self._loop = asyncio.get_running_loop()
        self._handle: asyncio.TimerHandle | None = None
        self.ticked_ms = monotonic_ms()
        self.is_asleep = False
        self._sleeps_until_ms = self.ticked_ms
        """When the latest sleep ends, or when input ended it. Any delay of a Tick beyond this time is a stall."""

    @property
    def has_started(self) -> bool:
        return self._handle is not None

    @property
    def is_clock_stale(self) -> bool:
        return monotonic_ms() - self.ticked_ms > TICK_MS

    def slept_ms(self, now_ms: int) -> int:
        """Return by how much a sleep has lengthened the time since the latest Tick. Any other delay is a stall."""
        return max(min(now_ms, self._sleeps_until_ms) - self.ticked_ms - TICK_MS, 0)

    def take_slept_ms(self, now_ms: int) -> int:
        """Record a Tick, and return its `slept_ms`."""
        slept_ms, self.ticked_ms = self.slept_ms(now_ms), now_ms
        return slept_ms

    def wake(self) -> None:
        """End the sleep. The caller must call `set` when it has handled the input."""
        self.is_asleep, self._sleeps_until_ms = False, min(self._sleeps_until_ms, monotonic_ms())

    def set(self, deadline_ms: Deadline, *, is_shared: bool = False) -> int:
        """Replace the planned Tick, and return for how many milliseconds the process may sleep beyond TICK_MS.

        The slices of one event loop (`is_shared`) tick together, and so wake it up once.
        """
        self.cancel()
        now_ms = monotonic_ms()
        if deadline_ms > now_ms + TICK_MS:
            self.is_asleep, self._sleeps_until_ms = True, math.ceil(deadline_ms)
            delay_ms = self._sleeps_until_ms - now_ms + 1  # the event loop rounds its clock down
        else:
            self.wake()
            delay_ms = TICK_MS - round(math.remainder(now_ms - 1, TICK_MS)) if is_shared else TICK_MS
        self._handle = self._loop.call_later(delay_ms / 1000, self._tick)
        return delay_ms - TICK_MS if self.is_asleep else 0

    def rest_main_thread(self, *, is_coordinator: bool) -> None:
        """Let Ray's main thread sleep too. A busy coordinator must answer its actor calls at once."""
        if self.is_asleep:
            main_thread.sleep_until_multiple(BEAT_MS / 1000)
        elif not is_coordinator:
            main_thread.sleep_until_multiple(BEAT_MS / 2000)

    def cancel(self) -> None:
        if self._handle is not None:
            self._handle.cancel()
