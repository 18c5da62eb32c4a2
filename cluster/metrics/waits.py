"""Measures what a connection point's clients wait for besides matching: PUBACKs, their own queues, and the disk."""

from collections import deque
from collections.abc import Callable, Iterable

from cluster.metrics.catalogue import BY_NAME
from cluster.metrics.histogram import Histogram


class Waits:
    """Times the waits that the state machine reports. All times are Unix microseconds.

    Args:
        acknowledged: The arrival times of the MQTT messages that the state machine has acknowledged in this turn.
        queues: Returns the age and length of each waiting queue at the given time.
    """

    def __init__(self, acknowledged: deque[int], queues: Callable[[int], Iterable[tuple[int, int]]]) -> None:
        self.acknowledged = acknowledged
        self._queues = queues
        self.writes: deque[tuple[int, int]] = deque()  # (number, start time) of each unfinished write
        self._longest_write_us = 0
        self.unread_us = 0
        """How long messages currently wait before they are read, and so before their arrival time."""
        self.gauges = {"session_write_us": 0}
        keys = ("publish_ack", "queue_age")
        self.histograms = {key: Histogram(BY_NAME[f"kittiwake_{key}_seconds"].buckets) for key in keys}

    def flushed(self, now_us: int) -> None:
        """Record the latency of the acknowledgements that have just been written to the sockets."""
        self.histograms["publish_ack"].add_ages(self.acknowledged, now_us + self.unread_us)
        self.acknowledged.clear()

    def storing(self, number: int, now_us: int) -> None:
        self.writes.append((number, now_us))

    def stored(self, upto: int, now_us: int) -> None:
        while self.writes and self.writes[0][0] <= upto:
            self._longest_write_us = max(self._longest_write_us, now_us - self.writes.popleft()[1])

    def sample(self, now_us: int, interval_us: int) -> None:
        """End a metrics interval."""
        pending_us = now_us - self.writes[0][1] if self.writes else 0
        self.gauges["session_write_us"], self._longest_write_us = max(self._longest_write_us, pending_us), 0
        for age_us, length in self._queues(now_us):
            # A queue weighs as much as it receives in one interval, so that each notification counts about once.
            self.histograms["queue_age"].add(age_us, max(length * interval_us // max(age_us, interval_us), 1))
