"""A rate-limited log of the connections that the broker closes and the requests that it refuses."""

from collections import Counter

from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.output import Output
from cluster.helpers.deadlines import NO_DEADLINE, Deadline
from cluster.messages import Log

LINES_PER_S = 10
CLIENT_LINES = 5
PERIOD_MS = 10_000
"""Each client gets CLIENT_LINES lines in this period, so that one client cannot hide the others."""
REASON_MAX = 300
"""Maximum length of a logged reason in characters, since a reason may quote untrusted input."""
NAME_MAX = 128


class RefusalLog:
    """Logs at most LINES_PER_S refusals per second, and periodically reports how many it has omitted."""

    def __init__(self, clock: Clock, out: Output) -> None:
        self._clock = clock
        self._out = out
        self._second_ms = self._period_ms = 0  # when the current second and the current period began
        self._lines = self._omitted = 0  # refusals in this second, and lines omitted in this period
        self._client_lines: Counter[tuple[str, str]] = Counter()
        """The lines written in this period, by client id and address."""

    def write(self, text: str, address: str, reason: str) -> bool:
        """Log a refusal, or return False if the rate limit is reached. `address` is "" if unknown."""
        if self._clock.now_ms - self._second_ms >= 1000:
            self._second_ms, self._lines = self._clock.now_ms, 0
        self._lines += 1
        if self._lines > LINES_PER_S:
            self._omitted += 1
            return False
        origin = f" from {address}" if address else ""
        # Replace control characters, so that a client cannot inject lines into the log.
        line = "".join(one if one.isprintable() else "?" for one in f"{text}{origin}: {reason[:REASON_MAX]}")
        self._out.append(Log(line))
        return True

    def write_about(self, outcome: str, client_id: str, address: str, reason: str) -> None:
        """Log what happened to a client, within the client's own limit. `client_id` is "" if unknown."""
        key = client_id[:NAME_MAX], address
        if self._client_lines[key] >= CLIENT_LINES:
            self._omitted += 1
        elif self.write(f"{outcome}: client {key[0]!r}" if client_id else f"{outcome}: a client", address, reason):
            self._client_lines[key] += 1

    def tick(self) -> None:
        """Start a new period if one is due, and report the lines omitted in the last one."""
        if self._clock.now_ms - self._period_ms >= PERIOD_MS:
            self._period_ms = self._clock.now_ms
            self._client_lines.clear()
            if self._omitted:
                self._out.append(Log(f"{self._omitted} more refusals were not logged, to limit the rate of lines"))
                self._omitted = 0

    def deadline_ms(self) -> Deadline:
        return self._period_ms + PERIOD_MS if self._omitted else NO_DEADLINE
