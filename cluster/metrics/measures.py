"""Measure a broker process's busy time and latencies, and build the metric report that it sends to the coordinator.

State machines have no clock, so the shell times each event and passes the duration and the current time to `Measures`.
Events carry the time at which publications were accepted (`Run.time_us`). Measuring costs a few hundred nanoseconds per
message, regardless of how many publications the message holds.

A Report contains totals since the slice started, plus a few minima and maxima over the last interval.
"""

from collections.abc import Mapping, MutableSequence
from operator import itemgetter

import numpy as np

from cluster.helpers.deadlines import BEAT_MS, SOON, Deadline, on_beat
from cluster.messages import (
    Batch,
    ClientBytes,
    ClientReads,
    Deliver,
    Event,
    Publications,
    Received,
    Report,
    Result,
    Stored,
)
from cluster.metrics.busiest import Busiest
from cluster.metrics.catalogue import BY_NAME, METRICS, Kind
from cluster.metrics.histogram import Histogram
from cluster.metrics.waits import Waits
from cluster.wire import columns

Backlog = tuple[str, int, int, int]
"""The backlog on the link to one peer process: (receiver's layer, receiver's number, messages, bytes)."""

DELAY = BY_NAME["kittiwake_notification_delay_seconds"]
AGE = BY_NAME["kittiwake_publication_age_seconds"]
MATCH = BY_NAME["kittiwake_match_seconds"]
SUBSCRIBE_ACK = BY_NAME["kittiwake_subscribe_ack_seconds"]

FEW_PER_RUN = 4
"""Up to this many notifications per run, their latencies are recorded without numpy."""


class Measures:
    """Collects the load and latency metrics of one broker process, which reports them every `interval_ms`."""

    def __init__(self, layer: str, interval_ms: int) -> None:
        self.interval_ms = interval_ms
        self.due_ms: Deadline = SOON  # of the next report
        self._delay, self._age, self._match, self._subscribe_ack = (
            Histogram(metric.buckets) if layer in metric.layers else None
            for metric in (DELAY, AGE, MATCH, SUBSCRIBE_ACK)
        )
        self._events = 0
        self._messages = 0  # counts only messages that carry publications
        self._match_ns: tuple[float, float] | None = None  # min and max per publication in this interval
        self.useful_ns = 0
        """The total time that this process has spent working rather than idle, in nanoseconds."""
        self.spare_ns = 0
        """The part of that time which only lowered the latency, and is no sign of load."""
        self.lanes: list[Backlog] = []
        self.resident_bytes = 0
        self.cpu_us = 0
        self.stored_upto = 0  # the number of the last durable write
        self.node: tuple[int, float] | None = None  # see `Report.node`
        self.answered: MutableSequence[int] = []
        """Arrival times (Unix microseconds) of the subscription requests that were just answered.

        The state machine appends to this list, and `took` drains it.
        """
        self.busiest: Busiest | None = None
        """In a matcher, the sample that estimates which subscriptions match most often; otherwise None."""
        self.waits: Waits | None = None
        """Set in a connection point."""
        self.counters: Mapping[str, int] = {"accepted": 0}
        """In a connection point, its state machine's counters."""
        self._accepted = 0  # that counter after the latest read
        self._intake_ns = self._intake_bytes = 0  # the totals of the reads that had publications (`load.py`)

    # Input from the shell

    def saw(
        self, lanes: list[Backlog], resident_bytes: int, cpu_us: int, node: tuple[int, float] | None = None
    ) -> None:
        """Record this process's memory and CPU usage, and the messages it has queued for each other process."""
        self.lanes = lanes
        self.resident_bytes = resident_bytes
        self.cpu_us = cpu_us
        self.node = node

    def worked(self, spent_ns: int) -> None:
        """Add busy time that was spent outside the handling of a state machine event."""
        self.useful_ns += spent_ns

    def took(self, event: Event, now_us: int, spent_ns: int, decoding_ns: int = 0) -> None:
        """Record that handling `event` took `spent_ns` and ended at `now_us` (Unix microseconds)."""
        self.useful_ns += spent_ns + decoding_ns
        self._events += 1
        if type(event) is not Received:
            if type(event) is ClientBytes or type(event) is ClientReads:
                if self._accepted != self.counters["accepted"]:
                    self._record_intake(event, spent_ns)
            elif type(event) is Stored:
                self.stored_upto = event.upto
                if self.waits is not None:
                    self.waits.stored(event.upto, now_us)
            return
        message = event.message
        kind = type(message)
        if kind is Deliver:
            self._delivered(message, now_us)
        elif kind is Batch:
            self._matched(count := len(message.lengths) // 4, spent_ns)  # a length takes 4 bytes
            self._record_age(message, count, now_us - spent_ns // 1000)
        elif kind is Publications:
            self._record_age(message, len(message.lengths) // 4, now_us - spent_ns // 1000)
        elif kind is Result:
            count = sum([run.count for run in message.runs])
            self._record_age(message, count, now_us - spent_ns // 1000)
        elif self.answered:
            for asked_us in self.answered:
                if self._subscribe_ack is not None:
                    self._subscribe_ack.add(max(now_us - asked_us, 0))
            self.answered.clear()

    def _record_intake(self, event: ClientBytes | ClientReads, spent_ns: int) -> None:
        self._accepted = self.counters["accepted"]
        self._intake_ns += spent_ns
        if isinstance(event, ClientBytes):
            self._intake_bytes += len(event.data)
        else:
            self._intake_bytes += sum(map(len, map(itemgetter(1), event.reads)))

    def _record_age(self, message: Publications | Batch | Result, count: int, now_us: int) -> None:
        """Record the latency of a message's publications since the broker accepted them.

        The timestamp of one publication stands for all of them.
        """
        self._messages += 1
        if self._age is not None and message.runs:
            run = message.runs[self._messages % len(message.runs)]
            self._age.add(max(now_us - run.time_us, 0), count)

    def _matched(self, count: int, spent_ns: int) -> None:
        if self._match is None or not count:
            return
        each_ns = spent_ns / count
        self._match.add(each_ns / 1000, count)
        least, most = self._match_ns or (each_ns, each_ns)
        self._match_ns = (min(least, each_ns), max(most, each_ns))

    def _delivered(self, message: Deliver, now_us: int) -> None:
        """Record the latency of each notification, clamped at 0 because the clocks of two machines can differ."""
        if self._delay is None:
            return
        runs = message.runs  # item 2 of a run is the time at which it was accepted
        if len(runs) == 1:
            self._delay.add(max(now_us - runs[0][2], 0), len(message.publication) // 4)
            return
        if len(message.publication) // 4 <= FEW_PER_RUN * len(runs):  # typical for devices
            run_of = memoryview(message.run).cast("I")
            times_us = [runs[run_of[index]][2] for index in memoryview(message.publication).cast("I")]
            self._delay.add_ages(times_us, now_us)
            return
        # Count the notifications of each run.
        counts = np.bincount(columns.u32(message.run)[columns.u32(message.publication)], minlength=len(runs))
        ages = [now_us - time_us if time_us < now_us else 0 for time_us in map(itemgetter(2), runs)]
        self._delay.add_all(ages, counts.tolist())

    def due(self, now_ms: int) -> bool:
        """Return whether the next metric report is due."""
        return now_ms >= self.due_ms

    # Reports

    def totals(self) -> dict[str, int]:
        """Return the busy time, resource usage and backlogs, keyed as in `metrics/catalogue.py`."""
        totals = {
            "useful_us": self.useful_ns // 1000,
            "spare_us": self.spare_ns // 1000,
            "events": self._events,
            "cpu_us": self.cpu_us,
            "resident_bytes": self.resident_bytes,
            "messages_taken": self._messages,
        }
        for layer, _, messages, size in self.lanes:
            for key, value in ((f"backlog_{layer}_messages", messages), (f"backlog_{layer}_bytes", size)):
                totals[key] = totals.get(key, 0) + value
        if self.waits is not None:
            totals |= self.waits.gauges | {"intake_us": self._intake_ns // 1000, "intake_bytes": self._intake_bytes}
        return totals

    def histograms(self) -> dict[str, list[int]]:
        """Return each histogram's bucket counts followed by its sum in microseconds, keyed as in the catalogue."""
        named = ((DELAY, self._delay), (AGE, self._age), (MATCH, self._match), (SUBSCRIBE_ACK, self._subscribe_ack))
        found = {metric.values[""]: histogram for metric, histogram in named if histogram is not None}
        return {key: one.state for key, one in (found | (self.waits.histograms if self.waits else {})).items()}

    def report(self, gauges: dict[str, int], now_ms: int) -> Report:
        """Build the report for the interval that ends now, and start the next interval."""
        due_ms = now_ms + self.interval_ms
        self.due_ms = due_ms if self.interval_ms % (2 * BEAT_MS) else on_beat(due_ms)
        match_ns, self._match_ns = self._match_ns, None
        spread = None if match_ns is None else (round(match_ns[0]), round(match_ns[1]))
        busiest = [] if self.busiest is None else self.busiest.top()
        return Report(now_ms, gauges | self.totals(), self.histograms(), self.lanes, spread, busiest, self.node)


HISTOGRAMS = {key: metric for metric in METRICS if metric.kind is Kind.HISTOGRAM for key in metric.values.values()}
"""The histogram metrics, by their key in `Report.histograms`."""
