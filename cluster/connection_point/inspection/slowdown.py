"""Names what is slowing a connection point's publishers, for the health verdict (`cluster/health/verdict.py`)."""

from __future__ import annotations

from collections.abc import Iterator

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
        for name in self._present(tick.awake, commit_us):
            self._limits[name] = self._limits.get(name, (now_ms,))[0], now_ms

    def _present(self, awake: float, commit_us: int) -> Iterator[str]:
        parts = self._parts
        is_holding = bool(parts.prompt_subscribers.holding)
        # The thread that commits also waits for a busy event loop, so only idle time shows that the disk is slow.
        if awake < 0.5 and parts.journal.pending and (is_holding or commit_us >= LATE_US):
            yield "disk"
        elif is_holding or self._unread_clients:
            yield "process"
        elif parts.publication_intake.credit.late_publishers:
            yield "elsewhere"
        for session in parts.table.stalled.values():
            if session.holds and not (session.queue.is_spared and session.connection is not None):
                yield f"subscriber:{session.client_id}"
                break

    def gauges(self) -> dict[str, int]:
        lasting = {name: last - first for name, (first, last) in self._limits.items() if last - first >= LASTING_MS}
        publishers = max(self._unread_clients, self._parts.publication_intake.credit.late_publishers)
        gauges = {SLOWED_PUBLISHERS_GAUGE: publishers, SOCKET_WAIT_GAUGE: self._parts.clock.unread_us}
        return gauges | {SLOWED_GAUGE + name: lasted_ms for name, lasted_ms in lasting.items()}
