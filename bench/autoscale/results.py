"""Turns the timeline of a run into its summary, and formats both."""

import math
import statistics
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from bench.autoscale.clock import LOST_MAX
from cluster.metrics.load import LEAP

OBJECTIVE_MS, GOOD_MS = 250, 100
MATCHING_MIN = 0.5
"""With SDK publishers, a calibration is invalid unless matching takes more than this share of the worker's time."""
WINDOW_S = 5
"""The lowest throughput is a mean over this many seconds, because acknowledgements come in waves."""
FAULTS = ("missed", "missed_alarms", "duplicates", "out_of_order", "unexpected")
"""The ledger's counts that must be zero."""

Row = dict[str, Any]
"""The measurements of the second that ends at `s`."""


class Latencies(NamedTuple):
    due_s: npt.NDArray[np.float64]
    """When each reading was due, or NaN if it had no schedule."""
    done_s: npt.NDArray[np.float64]
    """When it arrived, or infinity."""

    def quantiles_ms(self, ends_s: Sequence[float], share: float) -> list[float]:
        """Return a quantile of the latency of the readings that were due in the second before each of these times."""
        order = np.argsort(self.due_s)
        due_s, latency_s = self.due_s[order], (self.done_s - self.due_s)[order]
        bounds = np.searchsorted(due_s, [[end_s - 1, end_s] for end_s in ends_s])
        return [quantile_ms(latency_s[first:last], share) or 0 for first, last in bounds]


def quantile_ms(latencies_s: npt.ArrayLike, share: float) -> float | None:
    values = np.asarray(latencies_s)
    values = values[~np.isnan(values)]
    return float(np.round(1e3 * np.quantile(values, share, method="higher"))) if len(values) else None


def has_backlog(row: Row) -> bool:
    """Return whether more readings wait than become due within the latency objective."""
    return bool(row["backlog"] > max(row["offered"], 100) * OBJECTIVE_MS / 1000)


def summary_of(rows: Sequence[Row], devices: int, recovery_phases: int = 2) -> dict[str, Any]:
    """Summarise the seconds from the start of the shape. A time is None if the run has ended before it.

    Args:
        recovery_phases: The times of the recovery consider only this many phases.
    """
    rows = [row for row in rows if row["s"] > 0]
    first = [row for row in rows if row["phase"] < recovery_phases]
    fullest = max(first, key=lambda row: row["backlog"])
    after = [row for row in first if row["s"] >= fullest["s"]] if has_backlog(fullest) else None
    late = [row["s"] for row in first if row["due_p99_ms"] >= OBJECTIVE_MS]
    most = max(row["workers"] for row in rows)
    large = [row["s"] for row in rows if row["workers"] > 2]
    lost = sum(row["lost_s"] for row in rows) / sum(row["workers"] for row in rows)
    return {
        "backlog_gone_s": next((row["s"] for row in after if not has_backlog(row)), None) if after else 0,
        "p99_under_250_ms_from_s": None if first[-1]["s"] in late else max(late, default=0),
        "p99_reaches_100_ms_at_s": next((one["s"] - 1 for one in after or first if one["due_p99_ms"] < GOOD_MS), None),
        "worst_p99_ms": max(row["p99_ms"] or 0 for row in rows),
        "worst_alarm_ms": max(row["due_alarm_ms"] for row in rows),
        "skipped": sum(row["skipped"] for row in rows),
        "reconnects_per_device": round(sum(row["reconnects"] for row in rows) / devices, 2),
        "most_workers": most,
        "final_workers": rows[-1]["workers"],
        "at_most_two_workers_from_s": None if rows[-1]["s"] in large else max(large, default=0),
        "worker_seconds": sum(row["workers"] for row in rows),
        "seconds": rows[-1]["s"],
        "lost_time_percent": round(100 * lost, 1),
        "worst_generator_turn_ms": max(row["turn_ms"] for row in rows),
    }


def throughput_of(rows: Sequence[Row], capacity: float) -> dict[str, float | None]:
    """Return what the cluster has carried while it had a backlog, in multiples of one worker's capacity.

    A result is None if the backlog has not lasted long enough, or not with eight workers.
    """
    acked = [row["acked"] / capacity for row in rows if row["s"] > 0 and has_backlog(row)]
    of_eight = [row["acked"] / capacity for row in rows if row["workers"] == LEAP and has_backlog(row)]
    means = [statistics.mean(acked[end - WINDOW_S : end]) for end in range(WINDOW_S, len(acked) + 1)]
    return {
        "lowest_throughput": round(min(means), 2) if means else None,
        "throughput_of_eight": round(statistics.median(of_eight), 2) if of_eight else None,
    }


class Calibration(NamedTuple):
    """What one saturated worker does once it is warm."""

    capacity: float
    """Readings per second."""
    matching: float
    """The share of its time that matching takes."""

    @classmethod
    def of(cls, rows: Sequence[Row]) -> Calibration:
        """Evaluate a calibration's timeline, whose first half warms the worker up."""
        warm = [row for row in rows if 2 * row["s"] > rows[-1]["s"]]
        capacity, matching = (statistics.mean(row[key] for row in warm) for key in ("acked", "matching"))
        return cls(round(capacity), round(matching, 2))


def failures(result: Mapping[str, Any]) -> list[str]:
    """Return what makes a run invalid or wrong. A slow reaction is a result, and no failure."""
    found = [f"{name} {result['ledger'][name]}" for name in FAULTS if result["ledger"].get(name)]
    if (lost := result["summary"]["lost_time_percent"]) > 100 * LOST_MAX:
        found.append(f"invalid: {lost} % of the time was lost waiting for a real core")
    if any(row["workers"] > result["first_workers"] for row in result["rows"] if row["s"] <= 0):
        found.append("invalid: the cluster grew before the shape began")
    return found


HEADER = "   s offered   acked backlog skipped  p99 ms alarm ms reconn. slowed lost % workers  clients | busy %"


def line_of(row: Row) -> str:
    p99, alarm = ("-" if row[key] is None else round(row[key]) for key in ("p99_ms", "alarm_ms"))
    return (
        f"{row['s']:4} {row['offered']:7} {row['acked']:7} {row['backlog']:7} {row['skipped']:7} {p99:>7} {alarm:>8}"
        f" {row['reconnects']:7} {row['factor']:6.1f} {100 * row['lost_s'] / row['workers']:6.1f} {row['workers']:7}"
        f"  {' '.join(map(str, row['clients']))} | {' '.join(map(str, row['busy']))}"
    )


def table_of(results: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return a line for each key of the summaries and ledgers, with the median and each run's value."""
    runs = [one["summary"] | one["ledger"] for one in results]
    lines = []
    for key in runs[0]:
        values = [math.inf if run[key] is None else run[key] for run in runs]
        median, *each = (
            "never" if math.isinf(one) else f"{one:.10g}" for one in (statistics.median_high(values), *values)
        )
        lines.append(f"{key:28}{median:>9}" + (f"   ({', '.join(each)})" if len(runs) > 1 else ""))
    return lines
