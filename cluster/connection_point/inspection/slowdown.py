"""Names what is slowing a connection point's publishers, for the health verdict (`cluster/health/verdict.py`)."""

from collections.abc import Iterator

from cluster.connection_point.delivery.prompt_subscribers import is_narrow
from cluster.connection_point.endpoints.uploads import Uploads
from cluster.connection_point.parts import Parts
from cluster.connection_point.publishing.publisher_credit import LATE_US
from cluster.health.verdict import (
    ROUND_TRIP_GAUGE,
    SLOWED_GAUGE,
    SLOWED_PUBLISHERS_GAUGE,
    SOCKET_WAIT_GAUGE,
    WINDOW_GAUGE,
)
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.messages import Tick

LASTING_MS = 1000
"""A limit is reported once it has lasted this long. A shorter gap does not end it."""


class Slowdown:
    """The limits that are in effect, each with the times of the first and the latest tick that found it."""

    def __init__(self, parts: Parts, uploads: Uploads) -> None:
        self._parts = parts
        self._uploads = uploads
        self._limits: dict[str, tuple[int, int]] = {}
        self._unread_clients = 0
        self._windows: dict[str, tuple[int, int]] = {}
        """The window and the round trip in µs of each subscriber whose window is one of the limits, by client id."""

    def tick(self, tick: Tick, commit_us: int) -> None:
        """Record the present limits. `commit_us` is how long the session store's writes currently take."""
        now_ms, self._unread_clients = tick.now_ms, tick.unread_clients
        if self._limits:
            self._limits = {name: times for name, times in self._limits.items() if now_ms - times[1] < LASTING_MS}
            self._windows = {name: one for name, one in self._windows.items() if f"window:{name}" in self._limits}
        for name in self._present(commit_us):
            self._limits[name] = self._limits.get(name, (now_ms,))[0], now_ms

    def deadline_ms(self) -> Deadline:
        return soon_if(self._limits)

    def _present(self, commit_us: int) -> Iterator[str]:
        parts = self._parts
        holding = parts.prompt_subscribers.holding.values()
        # Neither another core nor a faster disk helps a narrow subscriber as much as a larger window does.
        narrow, awaits_broker = next(filter(is_narrow, holding), None), not all(map(is_narrow, holding))
        # The thread that commits also waits for a busy event loop, so only idle time shows that the disk is slow.
        if not parts.clock.is_busy and parts.journal.pending and (awaits_broker or commit_us >= LATE_US):
            yield "disk"
        elif awaits_broker or self._unread_clients:
            yield "process"
        elif parts.publication_intake.credit.late_publishers and narrow is None:
            yield "elsewhere"
        elif self._uploads.queued:  # otherwise the pool is full because of that other limit
            yield "pool"
        stalled = (one for one in parts.table.stalled.values() if not one.is_condition)  # those wait for others
        blocking = (one for one in stalled if one.holds and not (one.queue.is_prompt and one.connection is not None))
        if (session := next(blocking, None)) is not None:
            yield f"subscriber:{session.client_id}"
        if narrow is not None and narrow.lag is not None:
            self._windows[narrow.client_id] = narrow.lag.window, narrow.lag.round_trip_us
            yield f"window:{narrow.client_id}"

    def gauges(self) -> dict[str, int]:
        lasting = {name: last - first for name, (first, last) in self._limits.items() if last - first >= LASTING_MS}
        credit = self._parts.publication_intake.credit
        # A publisher with one message in flight is never late. Each withheld run is taken for one of them.
        withheld = min(self._parts.run_tokens.withheld, credit.publishers) if lasting else 0
        publishers = max(self._unread_clients, credit.late_publishers, withheld, self._uploads.queued)
        gauges = {SLOWED_PUBLISHERS_GAUGE: publishers, SOCKET_WAIT_GAUGE: self._parts.clock.unread_us}
        for name, (window, round_trip_us) in self._windows.items():
            gauges |= {WINDOW_GAUGE + name: window, ROUND_TRIP_GAUGE + name: round_trip_us}
        return gauges | {SLOWED_GAUGE + name: lasted_ms for name, lasted_ms in lasting.items()}
