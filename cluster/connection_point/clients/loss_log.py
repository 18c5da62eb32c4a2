"""Logs what clients lose: one line at a client's first loss, and then one summary of all clients per period.

Every loss is counted in exactly one line. The summary is a single line, because the log omits many similar ones.
"""

from collections import Counter, defaultdict

from cluster.connection_point.clients.refusal_log import NAME_MAX, PERIOD_MS
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.output import Output
from cluster.helpers.deadlines import NO_DEADLINE, Deadline
from cluster.messages import Log

DROPPED = "messages dropped"
FIRST_LINES = 4
"""Maximum first lines of each kind in a period. Further clients appear only in the summary."""
NAMED = 20  # how many clients a summary names


class LossLog:
    def __init__(self, clock: Clock, out: Output) -> None:
        self._clock = clock
        self._out = out
        self._period_ms = 0  # when the period began
        self._totals = defaultdict[str, Counter[str]](Counter)  # the unlogged losses, by kind and client id
        self._first_lines: Counter[str] = Counter()  # by kind, in this period
        self._known: set[tuple[str, str]] = set()  # (kind, client id) with a first line, or in the latest summary

    def add(self, kind: str, client_id: str, count: int, address: str, reason: str, *, heading: str = "") -> None:
        """Record a loss, such as `messages dropped`. A first line has the heading, or else the kind, and the reason."""
        if not self._known:
            self._period_ms = self._clock.now_ms
        client_id = client_id[:NAME_MAX]
        if (kind, client_id) in self._known or self._first_lines[kind] >= FIRST_LINES:
            self._totals[kind][client_id] += count
            return
        self._known.add((kind, client_id))
        self._first_lines[kind] += 1
        origin = f" from {address}" if address else ""
        self._out.append(Log(f"{heading or kind}: client {client_id!r}{origin}: {reason}"))

    def add_overflow(self, client_id: str, count: int, address: str) -> None:
        """Record the drops from an MQTT client's queue, which MQTT has no packet to report."""
        self.add(DROPPED, client_id, count, address, f"{count} did not fit in the client's queue")

    def tick(self) -> None:
        if self._known and self._clock.now_ms - self._period_ms >= PERIOD_MS:
            self.flush()

    def deadline_ms(self) -> Deadline:
        return self._period_ms + PERIOD_MS if self._known else NO_DEADLINE

    def flush(self) -> None:
        """Log the summaries, and start a new period."""
        for kind, counts in self._totals.items():
            named = counts.most_common(NAMED)
            parts = [f"{count:,} for {client_id!r}" for client_id, count in named]
            if others := len(counts) - len(named):
                parts.append(f"{counts.total() - sum(count for _, count in named):,} for {others:,} more")
            self._out.append(Log(f"{kind}: {counts.total():,} more, by client: {', '.join(parts)}"))
        self._known = {(kind, client_id) for kind, counts in self._totals.items() for client_id in counts}
        self._period_ms = self._clock.now_ms
        self._totals.clear()
        self._first_lines.clear()
