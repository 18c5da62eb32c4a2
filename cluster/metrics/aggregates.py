"""Rates, latencies and backlogs per broker process (slice), layer and cluster, for `kittiwake status` and `top`.

They are computed from each slice's last two reports, using that slice's clock. The autoscaler uses `Signals` instead.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from cluster.messages import ACCESS_POINT, CONNECTION_POINT, DATA_LAYERS, EXIT_POINT, MATCHER, Peer, Report
from cluster.metrics.histogram import quantile
from cluster.metrics.measures import HISTOGRAMS

Pair = tuple[Report | None, Report]
"""The last two metric reports of a broker process: the previous one (None if there is none) and the latest."""

OUTCOME_COUNTERS = {
    "accepted": "accepted",
    "matched": "outcome_matched",
    "unmatched": "outcome_unmatched",
    "rejected": "outcome_rejected",
    "repeated": "outcome_repeated",
    "abandoned": "abandoned",
    "in_flight": "in_flight",
}
PROCESSED_COUNTERS = {
    CONNECTION_POINT: ("accepted",),
    ACCESS_POINT: ("publications",),
    MATCHER: ("publications",),
    EXIT_POINT: ("released", "duplicates"),
}
"""For each layer, the counters whose sum is the number of publications that one of its processes has handled."""


def rate(pair: Pair, *keys: str) -> float | None:
    """Return the summed per-second rate of the counters `keys` between two reports, or None with only one report."""
    earlier, report = pair
    if earlier is None or report.at_ms <= earlier.at_ms:
        return None
    grown = sum(max(report.counters.get(key, 0) - earlier.counters.get(key, 0), 0) for key in keys)
    return grown * 1000 / (report.at_ms - earlier.at_ms)


def busy_of(pair: Pair) -> float | None:
    """Return the fraction of the time between two reports for which a slice was busy, without spare time."""
    useful_us = rate(pair, "useful_us")
    return None if useful_us is None else min(max(useful_us - (rate(pair, "spare_us") or 0), 0) / 1e6, 1.0)


def backlogs(pairs: Mapping[Peer, Pair]) -> dict[Peer, tuple[int, int]]:
    """Return the (messages, bytes) queued for each slice that has a backlog, summed over its senders' reports."""
    queued: dict[Peer, tuple[int, int]] = {}
    for _, report in pairs.values():
        for layer, slot, messages, size in report.lanes:
            if messages or size:  # n workers have about n² lanes, and nearly all are empty
                total_messages, total_size = queued.get(Peer(layer, slot), (0, 0))
                queued[Peer(layer, slot)] = (total_messages + messages, total_size + size)
    return queued


def of_slices(pairs: Mapping[Peer, Pair]) -> dict[Peer, dict[str, Any]]:
    """Return the utilisation, throughput, backlog and memory of each broker process. Unknown values are None."""
    queued = backlogs(pairs)
    rows = {}
    for peer, pair in pairs.items():
        counters = pair[1].counters
        busy = busy_of(pair)
        messages, size = queued.get(peer, (0, 0))
        rows[peer] = {
            "useful_share": None if busy is None else round(busy, 4),
            "publications_per_s": _rounded(rate(pair, *PROCESSED_COUNTERS[peer.layer])),
            "notifications_per_s": _rounded(rate(pair, "notifications")),
            "backlog_messages": messages,
            "backlog_bytes": size,
            "resident_bytes": counters.get("resident_bytes", 0),
        }
    return rows


def totals(layer: str, report: Report) -> dict[str, int]:
    """Return the counters behind a process's rates and their time on its clock, for averages over longer periods."""
    return {
        "at_ms": report.at_ms,
        "publications": sum(report.counters.get(key, 0) for key in PROCESSED_COUNTERS[layer]),
        "notifications": report.counters.get("notifications", 0),
    }


def of_cluster(pairs: Mapping[Peer, Pair], partitions: Sequence[Sequence[int]] = ()) -> dict[str, Any]:
    """Return the cluster's publication counters, latencies in ms, and per-layer totals and maxima.

    Args:
        partitions: For each matcher partition, the slots of its copies. By default each matcher is one partition.
    """
    connection_points = [pair for peer, pair in pairs.items() if peer.layer == CONNECTION_POINT]
    slices = of_slices(pairs)
    layers = {}
    for layer in DATA_LAYERS:
        rows = [row for peer, row in slices.items() if peer.layer == layer]
        # Each publication goes to one copy of every partition, and through one slice of any other layer.
        rates = {peer.slot: row["publications_per_s"] or 0.0 for peer, row in slices.items() if peer.layer == layer}
        groups = (partitions or [[slot] for slot in rates]) if layer == MATCHER else [list(rates)]
        layers[layer] = {
            "reporting": len(rows),
            "useful_share_max": max(_known(rows, "useful_share"), default=None),
            "publications_per_s": max(
                (sum((rates.get(slot, 0.0) for slot in slots), 0.0) for slots in groups), default=0.0
            ),
            "notifications_per_s": sum(_known(rows, "notifications_per_s")),
            "backlog_messages": sum(row["backlog_messages"] for row in rows),
            "backlog_bytes": sum(row["backlog_bytes"] for row in rows),
            "resident_bytes": sum(row["resident_bytes"] for row in rows),
        }
    return {
        "books": {
            name: sum(pair[1].counters.get(key, 0) for pair in connection_points)
            for name, key in OUTCOME_COUNTERS.items()
        },
        "notification_delay_ms": _spread(connection_points, "notification_delay"),
        "publish_ack_ms": _spread(connection_points, "publish_ack"),
        "queue_age_ms": _spread(connection_points, "queue_age"),
        "subscribe_ack_ms": _spread(connection_points, "subscribe_ack"),
        "match_ms": _spread([pair for peer, pair in pairs.items() if peer.layer == MATCHER], "match"),
        "layers": layers,
    }


def _known(some: Iterable[dict[str, Any]], name: str) -> list[float]:
    return [one[name] for one in some if one[name] is not None]


def _rounded(value: float | None) -> float | None:
    return None if value is None else round(value, 1)


def _spread(pairs: Iterable[Pair], key: str) -> dict[str, float | int | None]:
    """Return the count, median and 99th percentile (in ms) of a histogram's values in the last report interval."""
    bounds = HISTOGRAMS[key].buckets
    counts = [0] * (len(bounds) + 1)
    for earlier, report in pairs:
        now = report.histograms.get(key)
        before = None if earlier is None else earlier.histograms.get(key)
        if now is not None and before is not None:
            # `zip` stops before a report's last item, which is the sum and not a bucket.
            counts = [count + max(after - former, 0) for count, after, former in zip(counts, now, before, strict=False)]
    summary: dict[str, float | int | None] = {"count": sum(counts)}
    for name, share in (("p50", 0.5), ("p99", 0.99)):
        value = quantile(counts, bounds, share)
        summary[name] = None if value is None else round(value / 1000, 4)
    return summary
