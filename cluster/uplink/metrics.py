"""The Prometheus metrics of a process that runs uplinks."""

from collections.abc import Callable, Iterator, Mapping

from cluster.metrics.catalogue import PREFIX, Kind, Metric
from cluster.metrics.series import Series
from cluster.uplink.status import UplinkStatus

_Reader = Callable[[UplinkStatus], float | Mapping[str, int]]
_NO_DROPS = dict.fromkeys(
    (
        "full_unwanted",
        "full",
        "age",
        "expired",
        "source",
        "damaged",
        "refused",
        "obsolete_summary",
        "superseded_summary",
    ),
    0,
)
"""Prometheus detects the first loss as an increase only if the counter was exported as 0 before."""


def _metric(name: str, text: str, read: _Reader, *labels: str) -> tuple[Metric, _Reader]:
    kind = Kind.COUNTER if name.endswith("_total") else Kind.GAUGE
    return Metric(PREFIX + name, kind, text, (), ("direction", *labels), "", {}), read


UPLINK_METRICS = (
    _metric("uplink_connected", "1 while the destination is connected.", lambda one: one.connected),
    _metric("uplink_problems", "Problems that the status lists, such as a full disk.", lambda one: len(one.problems)),
    _metric("outbox_readings", "Readings that wait or are unacknowledged.", lambda one: one.waiting + one.numbered),
    _metric("outbox_bytes", "Size of the waiting readings.", lambda one: one.waiting_bytes),
    _metric("outbox_limit_bytes", "Size limit of the outbox.", lambda one: one.limit_bytes),
    _metric("outbox_oldest_seconds", "How long the oldest reading has waited.", lambda one: one.oldest_s),
    _metric("outbox_refused_readings", "Refused readings that are kept for a retry.", lambda one: one.refused),
    _metric("outbox_taken_total", "Readings stored in the outbox.", lambda one: one.taken),
    _metric("outbox_sent_total", "Readings that the destination has accepted.", lambda one: one.sent),
    _metric("outbox_summarised_total", "Readings that went into summaries.", lambda one: one.summarised),
    _metric("outbox_unwanted_total", "Readings that nobody wanted.", lambda one: one.unwanted),
    _metric("outbox_withheld_total", "Readings that a privacy rule kept back.", lambda one: one.withheld, "rule"),
    _metric("outbox_dropped_total", "Readings that were lost.", lambda one: _NO_DROPS | one.dropped, "reason"),
)


def uplink_series(statuses: Mapping[str, UplinkStatus]) -> Iterator[Series]:
    """Yield the series of some uplinks, given by their direction: `up` or `down`."""
    for metric, read in UPLINK_METRICS:
        for direction, status in statuses.items():
            value = read(status)
            if isinstance(value, Mapping):
                yield from (Series(metric, (direction, label), count) for label, count in value.items())
            else:
                yield Series(metric, (direction,), float(value))
