"""Computes the autoscaler's input metrics (`Signals`) from the reports that broker processes send to the coordinator.

Reports contain cumulative counters. A rate is the difference of two reports divided by the time between them on the
slice's own clock, so a late report does not look like a rising rate. An incarnation's first report yields no rates.

If no new report arrives, the previous values are reused. After STALE intervals they become None.
"""

from bisect import bisect_left
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from autoscaler.inputs.signals import (
    BUCKETS,
    DELAY_BOUNDS_MS,
    LAYERS,
    OVERLOADED,
    Histogram,
    NodeSignals,
    Signals,
    SliceSignals,
    Spread,
    added,
)
from cluster.health.verdict import NOTICED_SOCKET_WAIT_US
from cluster.messages import CONNECTION_POINT, EXIT_POINT, MATCHER, Peer, Report
from cluster.metrics.aggregates import PROCESSED_COUNTERS, backlogs, busy_of, rate
from cluster.metrics.observed import Observed

STALE = 3.0
"""Number of intervals without a report after which a broker process's metrics count as unknown."""


class _Load(NamedTuple):
    """A node's core count, its busy cores, and the cores used by the reporting process, in one interval."""

    cores: float
    busy: float
    own: float


@dataclass(slots=True)
class _LatestReport:
    """A broker process's latest metrics report, its arrival time, and the values derived from it."""

    incarnation: int
    report: Report
    seen_ms: int
    signals: SliceSignals
    histograms: dict[str, Histogram | None]
    load: _Load | None = None
    fresh: bool = False
    """Whether the report arrived in the current interval."""


class Observer:
    """Converts the broker processes' periodic reports to autoscaler metrics. Call `signals` once per interval."""

    def __init__(self, interval_ms: int) -> None:
        self._interval_ms = interval_ms
        self._latest: dict[Peer, _LatestReport] = {}
        self._last_ms: int | None = None
        self._operation: int | None = None  # the number of the last finished operation
        self._begun = False  # an operation that had finished before the first call is not reported

    def signals(
        self, observed: Observed, *, placeable: int | None = None, cores: Mapping[str, float] | None = None
    ) -> Signals:
        """Return the cluster's metrics for the time since the previous call.

        Args:
            placeable: How many more slices can be placed, or None if unknown.
            cores: Each node's core count by address, or None if unknown.
        """
        now_ms = observed.now_ms
        interval_ms = self._interval_ms if self._last_ms is None else max(now_ms - self._last_ms, 1)
        self._last_ms = now_ms
        self._latest = {peer: latest for peer, latest in self._latest.items() if peer in observed.slices}
        for peer, one in observed.slices.items():
            if one.report is not None:
                self._record(peer, one.incarnation, one.report, now_ms, one.socket_wait_us)
        slices = self._slices(observed, now_ms)
        serving = [latest for peer, latest in self._latest.items() if peer.layer == CONNECTION_POINT]

        def histogram(key: str) -> Histogram | None:
            return added(latest.histograms.get(key) for latest in serving if latest.fresh)

        signals = Signals(
            interval_s=interval_ms / 1000,
            epoch=observed.epoch,
            sizes=dict(observed.sizes),
            transition=observed.changing,
            rebalancing=observed.rebalancing,
            saturation=observed.saturation,
            placeable=placeable,
            cores=None if cores is None else sum(cores.values()),
            nodes=self._nodes(observed, slices, cores or {}),
            publications_per_s=_sum_of([one.publications_per_s for one in slices if one.layer == CONNECTION_POINT]),
            notifications_per_s=_sum_of([one.notifications_per_s for one in slices if one.layer == CONNECTION_POINT]),
            delay=histogram("notification_delay"),
            publish_ack=histogram("publish_ack"),
            queue_age=histogram("queue_age"),
            subscribe_ack=histogram("subscribe_ack"),
            placement_s=self._placement_s(observed),
            slices=slices,
            floor=observed.floor,
        )
        for latest in self._latest.values():
            latest.fresh = False
        return signals

    def _record(self, peer: Peer, incarnation: int, report: Report, now_ms: int, socket_wait_us: int) -> None:
        latest = self._latest.get(peer)
        if latest is not None and latest.incarnation == incarnation and latest.report.at_ms == report.at_ms:
            return
        earlier = latest.report if latest is not None and latest.incarnation == incarnation else None
        histograms = {key: _new_bucket_counts(earlier, report, key) for key in report.histograms}
        # The time to PUBACK includes the wait in the sockets. Without PUBACKs, as with QoS 0, that wait stands in.
        if socket_wait_us >= NOTICED_SOCKET_WAIT_US and not any(histograms.get("publish_ack") or ()):
            bucket = bisect_left(DELAY_BOUNDS_MS, socket_wait_us / 1000)
            before = (earlier or report).counters.get("accepted", 0)
            count = max(report.counters.get("accepted", 0) - before, 0)
            histograms["publish_ack"] = tuple(count * (place == bucket) for place in range(BUCKETS))
        self._latest[peer] = _LatestReport(
            incarnation,
            report,
            now_ms,
            _signals_of(peer, earlier, report),
            histograms,
            _load(earlier, report),
            fresh=True,
        )

    def _slices(self, observed: Observed, now_ms: int) -> tuple[SliceSignals, ...]:
        backlog = backlogs({peer: (None, latest.report) for peer, latest in self._latest.items()})
        partitions = {Peer(MATCHER, slot): index for index, slots in enumerate(observed.partitions) for slot in slots}
        slices = []
        for peer in sorted(observed.slices, key=lambda peer: (LAYERS.index(peer.layer), peer.slot)):
            latest = self._latest.get(peer)
            if latest is None or now_ms - latest.seen_ms > STALE * self._interval_ms:
                slices.append(SliceSignals(layer=peer.layer, slot=peer.slot, partition=partitions.get(peer)))
                continue
            messages, size = backlog.get(peer, (0, 0))
            slices.append(
                msgspec.structs.replace(
                    latest.signals,
                    backlog_messages=round(messages * _publications_per_message(peer.layer, latest.report.counters)),
                    backlog_bytes=size,
                    rss_bytes=(latest.signals.rss_bytes or 0) // observed.slices[peer].in_process or None,
                    partition=partitions.get(peer),
                    process_load=observed.slices[peer].process_load,
                )
            )
        return self._with_process_shares(observed, slices)

    def _with_process_shares(self, observed: Observed, slices: list[SliceSignals]) -> tuple[SliceSignals, ...]:
        """Set the `process_share` of slices that share a process. `in_process` is the number of slices in it."""
        processes: dict[str, dict[int, float]] = {}  # shared process -> index in `slices` -> busy fraction
        for index, one in enumerate(slices):
            if (placed := observed.slices[Peer(one.layer, one.slot)]).in_process > 1 and one.useful_share is not None:
                processes.setdefault(placed.process, {})[index] = one.useful_share
        for shares in processes.values():
            # No slice of a saturated shared process is busy all the time, and yet its busiest one can take no more.
            if (total := min(sum(shares.values()), 1.0)) >= OVERLOADED:
                shares[max(shares, key=shares.__getitem__)] = total
            for index, share in shares.items():
                slices[index] = msgspec.structs.replace(slices[index], useful_share=share, process_share=total)
        return tuple(slices)

    def _nodes(
        self, observed: Observed, slices: tuple[SliceSignals, ...], cores: Mapping[str, float]
    ) -> tuple[NodeSignals, ...]:
        """Return every node's CPU load, or an empty tuple if it is unknown for any node with broker processes."""
        by_host: dict[str, list[_Load]] = {one.host: [] for one in observed.slices.values()}
        for one in slices:
            peer = Peer(one.layer, one.slot)
            latest = self._latest.get(peer)
            if latest is not None and latest.load is not None and one.useful_share is not None:
                own = latest.load.own / observed.slices[peer].in_process  # counts a shared process once
                by_host[observed.slices[peer].host].append(latest.load._replace(own=own))
        nodes = []
        for host, loads in by_host.items():
            if not loads:
                return ()
            # Each slice reports the load of the whole node, by its own clock.
            busy, slices_busy = sum(one.busy for one in loads) / len(loads), sum(one.own for one in loads)
            count = max(one.cores for one in loads)
            busy = min(busy, count)
            nodes.append(NodeSignals(host=host, cores=count, busy=busy, slices=min(busy, slices_busy)))
        if set(by_host) <= set(cores):  # otherwise `cores` uses different addresses for the same nodes
            nodes += [NodeSignals(host=host, cores=count) for host, count in cores.items() if host not in by_host]
        return tuple(sorted(nodes, key=lambda one: one.host))

    def _placement_s(self, observed: Observed) -> float | None:
        """Return the duration of the cluster operation (such as a resize) finished since the last call, or None."""
        number, duration_ms = observed.last_done or (None, 0)
        ended = self._begun and number != self._operation
        self._begun = True
        self._operation = number
        return duration_ms / 1000 if ended and number is not None else None


def _signals_of(peer: Peer, earlier: Report | None, report: Report) -> SliceSignals:
    counters = report.counters
    sends_notifications = peer.layer in (CONNECTION_POINT, EXIT_POINT)
    return SliceSignals(
        layer=peer.layer,
        slot=peer.slot,
        useful_share=busy_of((earlier, report)),
        match_ms=_match_times(earlier, report) if peer.layer == MATCHER else None,
        publications_per_s=rate((earlier, report), *PROCESSED_COUNTERS[peer.layer]),
        notifications_per_s=rate((earlier, report), "notifications") if sends_notifications else None,
        subscriptions=counters.get("subscriptions") if peer.layer == MATCHER else None,
        changes_per_s=rate((earlier, report), "changes") if peer.layer == MATCHER else None,
        divided_per_s=rate((earlier, report), "folded_divided") if peer.layer == CONNECTION_POINT else None,
        mqtt_per_s=rate((earlier, report), "mqtt_messages") if "mqtt_messages" in counters else None,
        write_ms=counters["session_write_us"] / 1000 if "session_write_us" in counters else None,
        connections=counters.get("connections"),
        rss_bytes=counters.get("resident_bytes") or None,
    )


def _load(earlier: Report | None, report: Report) -> _Load | None:
    if earlier is None or earlier.node is None or report.node is None or report.at_ms <= earlier.at_ms:
        return None
    (busy_us, cores), (earlier_busy_us, _) = report.node, earlier.node
    busy = (busy_us - earlier_busy_us) / (report.at_ms - earlier.at_ms) / 1000
    return _Load(cores, max(busy, 0.0), (rate((earlier, report), "cpu_us") or 0.0) / 1e6)


def _match_times(earlier: Report | None, report: Report) -> Spread | None:
    """Return the interval's match times per publication, or None if there is no earlier report to compare with."""
    if earlier is None:
        return None
    count, total_us = _new_samples(earlier, report, "match")
    if not count or report.match_ns is None:
        return Spread(0, 0.0, 0.0, 0.0)
    least, most = report.match_ns
    return Spread(count, least / 1e6, most / 1e6, total_us / count / 1000)


def _new_samples(earlier: Report, report: Report, key: str) -> tuple[int, int]:
    """Return the number of samples added to a histogram between two reports, and their sum in microseconds."""
    *now, now_us = report.histograms.get(key, [0])
    *before, before_us = earlier.histograms.get(key, [0])
    return sum(now) - sum(before), now_us - before_us


def _new_bucket_counts(earlier: Report | None, report: Report, key: str) -> Histogram | None:
    now = report.histograms.get(key)  # the bucket counts, followed by the sum of the samples
    before = None if earlier is None else earlier.histograms.get(key)
    if now is None or before is None:
        return None
    return tuple(max(after - former, 0) for after, former in zip(now[:-1], before[:-1], strict=True))


def _publications_per_message(layer: str, counters: Mapping[str, int]) -> float:
    """Return the average number of publications in each message that this layer receives.

    This converts a backlog from messages to publications. The backlog of connection points consists of notifications
    and replies, and is not converted.
    """
    if layer == CONNECTION_POINT:
        return 1.0
    publications = sum(counters.get(key, 0) for key in PROCESSED_COUNTERS[layer])
    taken = counters.get("messages_taken", 0)
    return max(publications / taken, 1.0) if taken else 1.0


def _sum_of(values: list[float | None]) -> float | None:
    """Return the sum, or None if any value is unknown."""
    known = [value for value in values if value is not None]
    return sum(known) if values and len(known) == len(values) else None
