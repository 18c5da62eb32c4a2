"""Convert a broker process's counters and histograms to Prometheus series."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple

from cluster.messages import COORDINATOR
from cluster.metrics.catalogue import AUTOSCALER, GROUPS, HEALTH, METRICS, PIPELINE, SINKS, SLICE_LABELS, Kind, Metric

_REPORTED_APART = (*AUTOSCALER, *SINKS, *GROUPS, *PIPELINE, HEALTH)

Values = Mapping[tuple[str, ...], float]


class Series(NamedTuple):
    """One Prometheus series, in exported units."""

    metric: Metric
    labels: tuple[str, ...]
    """The label values, in the order of `metric.labels`."""
    value: float
    """The sample value, or a histogram's sum."""
    buckets: tuple[tuple[float, int], ...] = ()
    """A histogram's (upper bound, cumulative count) pairs. The last bound is infinite."""


def series_of(
    layer: str, slot: int, gauges: Mapping[str, int], histograms: Mapping[str, Sequence[int]]
) -> Iterator[Series]:
    """Yield the Prometheus series of one broker process or of the coordinator, in the metric catalogue's order.

    `gauges` and `histograms` are as in a Report. Metrics missing from them are omitted, except the coordinator's
    counters, which are exported as 0 before their first event.
    """
    for metric in METRICS:
        if layer not in metric.layers or metric in _REPORTED_APART:
            continue
        for label_value, key in metric.values.items():
            slice_labels = (layer, str(slot)) if metric.labels[:2] == SLICE_LABELS else ()
            labels = (*slice_labels, label_value) if label_value else slice_labels
            if metric.kind is Kind.HISTOGRAM:
                if key in histograms:
                    yield _histogram(metric, labels, histograms[key])
            elif key in gauges:
                yield Series(metric, labels, _exported(metric, gauges[key]))
            elif layer == COORDINATOR and metric.kind is Kind.COUNTER:
                yield Series(metric, labels, 0)


def autoscaler_series(reported: Mapping[str, Values]) -> Iterator[Series]:
    """Yield the autoscaler's series, given its values by metric name. Every name must be in the catalogue."""
    for metric in AUTOSCALER:
        for labels, value in reported.get(metric.name, {}).items():
            assert len(labels) == len(metric.labels), f"{metric.name} has the labels {metric.labels}, not {labels}"
            yield Series(metric, labels, value)
    unknown = reported.keys() - {metric.name for metric in AUTOSCALER}
    assert not unknown, f"not in the list of metrics: {sorted(unknown)}"


def _exported(metric: Metric, value: int) -> float:
    """Convert a recorded value to its exported unit. Durations are recorded in microseconds and exported in seconds."""
    return value / 1e6 if metric.unit == "seconds" else value


def _histogram(metric: Metric, labels: tuple[str, ...], state: Sequence[int]) -> Series:
    *counts, total_us = state
    bounds = [bound / 1e6 for bound in metric.buckets]
    return Series(metric, labels, total_us / 1e6, tuple(zip([*bounds, float("inf")], accumulate(counts), strict=True)))
