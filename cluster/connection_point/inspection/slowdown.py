"""Names what is slowing a connection point's publishers, for the health verdict (`cluster/health/verdict.py`)."""

from collections.abc import Iterator

from cluster.connection_point.delivery.prompt_subscribers import AMPLE_WINDOW
from cluster.connection_point.parts import Parts
from cluster.connection_point.publishing.publisher_credit import LATE_US
from cluster.health.verdict import SLOWED_GAUGE, SLOWED_PUBLISHERS_GAUGE, SOCKET_WAIT_GAUGE
from cluster.messages import Tick

LASTING_MS = 1000
"""A limit is reported once it has lasted this long. A shorter gap does not end it."""


class Slowdown:
    """The limits that are in effect, each with the times of the first and the latest tick that found it."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._limits: dict[str, tuple[int, int]] = {}
        self._unread_clients = 0

    def tick(self, tick: Tick, commit_us: int) -> None:
        """Record the present limits. `commit_us` is how long the session store's writes currently take."""
        now_ms, self._unread_clients = tick.now_ms, tick.unread_clients
        if self._limits:
            self._limits = {name: times for name, times in self._limits.items() if now_ms - times[1] < LASTING_MS}
        for name in self._present(commit_us):
            self._limits[name] = self._limits.get(name, (now_ms,))[0], now_ms

    def _present(self, commit_us: int) -> Iterator[str]:
        parts = self._parts
        holding = parts.prompt_subscribers.holding.values()
        # The thread that commits also waits for a busy event loop, so only idle time shows that the disk is slow.
        if not parts.clock.is_busy and parts.journal.pending and (holding or commit_us >= LATE_US):
            yield "disk"
        elif holding or self._unread_clients:
            yield "process"
        elif parts.publication_intake.credit.late_publishers:
            yield "elsewhere"
        stalled = (one for one in parts.table.stalled.values() if not one.is_condition)  # those wait for others
        blocking = (one for one in stalled if one.holds and not (one.queue.is_prompt and one.connection is not None))
        narrow = (one for one in holding if one.lag and 0 < one.lag.window < AMPLE_WINDOW)
        if (session := next(blocking, None) or next(narrow, None)) is not None:
            yield f"subscriber:{session.client_id}"

    def gauges(self) -> dict[str, int]:
        lasting = {name: last - first for name, (first, last) in self._limits.items() if last - first >= LASTING_MS}
        credit = self._parts.publication_intake.credit
        # A publisher with one message in flight is never late. Each withheld run is taken for one of them.
        withheld = min(self._parts.run_tokens.withheld, credit.publishers) if lasting else 0
        publishers = max(self._unread_clients, credit.late_publishers, withheld)
        gauges = {SLOWED_PUBLISHERS_GAUGE: publishers, SOCKET_WAIT_GAUGE: self._parts.clock.unread_us}
        return gauges | {SLOWED_GAUGE + name: lasted_ms for name, lasted_ms in lasting.items()}
