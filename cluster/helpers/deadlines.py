"""When a state machine needs its next Tick.

A process sleeps until input arrives, or until the *deadline* that its state machine reports from `deadline_ms`. Each
part with a `tick` has such a method beside it, and the state machine returns the earliest. The driver guarantees:

* A Tick comes at the deadline, but about TICK_MS after the previous one at the earliest. It may come earlier.
* Input that ends a sleep of a connection point or the coordinator is preceded by a Tick, so their clock is never stale.

Three rules keep the parts' share small:

* Input is always followed by a Tick. Work that the next Tick completes therefore needs no deadline.
* Work that advances with each Tick, or that polls for a rare state, reports SOON.
* Every Tick runs all timers, and a heartbeat is due every BEAT_MS. A forgotten deadline thus delays its timer by at
  most that long. The simulators find it, because they check that a Tick before the deadline has no effect.
"""

import math
from typing import Final, Protocol

type Deadline = float
"""A time in milliseconds on the clock of `Tick.now_ms`, or SOON, or NO_DEADLINE."""

SOON: Final = -math.inf
NO_DEADLINE: Final = math.inf
TICK_MS: Final = 50
BEAT_MS: Final = 500
"""Periodic work is due at multiples of this on the monotonic clock, so that a machine's processes wake up together."""


class HasDeadline(Protocol):
    def deadline_ms(self) -> Deadline: ...


def soon_if(has_work: object) -> Deadline:
    return SOON if has_work else NO_DEADLINE


def next_multiple(now_ms: int, period_ms: int) -> int:
    return (now_ms // period_ms + 1) * period_ms


def on_beat(due_ms: int) -> int:
    """Return the last multiple of BEAT_MS that is at most a tick after `due_ms`."""
    return (due_ms + TICK_MS) // BEAT_MS * BEAT_MS
