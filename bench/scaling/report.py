"""Computes the results of a scaling run."""

import argparse
import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from bench.common.environment import environment
from bench.common.measurements import (
    Floats,
    Window,
    longest_gap_ms,
    lowest_bin,
    phases_s,
    quantiles_ms,
    spans,
    within,
)
from bench.common.oracle import Verdict, check_churned, check_deliveries, count_unknown, matched_by
from bench.scaling.run import Observed, PreparedWorkload, Traffic


@dataclass
class Deliveries:
    """The scheduled and arrival times of all notifications for the permanent subscriptions."""

    due: Floats
    arrival: Floats

    @property
    def delay(self) -> Floats:
        return self.arrival - self.due


def deliveries(traffic: Traffic) -> Deliveries:
    due, arrival = [np.zeros(0)], [np.zeros(0)]
    for rows in traffic.logs:
        known = (rows.number >= 0) & (rows.number < len(traffic.due))
        due.append(traffic.due[rows.number[known]])
        arrival.append(rows.time[known])
    return Deliveries(np.concatenate(due), np.concatenate(arrival))


def verdict_of(
    traffic: Traffic, material: PreparedWorkload, window: Window, publishers: int
) -> tuple[Verdict, Verdict]:
    """Return the delivery errors in the time window, for the permanent and for the short-lived subscriptions."""
    first, last = (int(place) for place in np.searchsorted(traffic.due, window))
    lasting = Verdict()
    for client, rows in enumerate(traffic.logs):
        lasting.add(check_deliveries(rows, client, material.expected, first, last))
    matched = matched_by([*traffic.logs, *traffic.churn_logs], len(traffic.due), publishers)
    coming = check_churned(
        traffic.churn,
        traffic.churn_logs,
        material.matches,
        len(material.publications),
        traffic.handed,
        matched,
        window,
    )
    return lasting, coming


def count_all_unknown(traffic: Traffic, material: PreparedWorkload) -> int:
    """Count the notifications that refer to unknown publications or subscriptions."""
    total = len(traffic.due)
    ids = np.unique(material.expected.ids)
    count = sum(count_unknown(rows, total, ids) for rows in traffic.logs)
    for client, rows in enumerate(traffic.churn_logs):
        mine = traffic.churn.client == client
        if not np.isinf(traffic.churn.acked[mine]).any():  # an unacknowledged subscription has no known id
            count += count_unknown(rows, total, traffic.churn.number[mine])
    return count


def results_of(
    options: argparse.Namespace,
    material: PreparedWorkload,
    traffic: Traffic,
    observed: Observed,
    strategy: str,
    window: Window,
) -> dict[str, Any]:
    """Return the results of one scaling operation. Only publications scheduled in `window` are checked for errors."""
    before = (observed.begin, observed.requested)
    during = (observed.requested, observed.done)
    after = (observed.done, observed.end)
    all_of = deliveries(traffic)
    churn = traffic.churn
    ack = churn.acked - churn.due
    lasting, coming = verdict_of(traffic, material, window, options.publishers)
    operation = observed.operation
    steps = [step for _, step in observed.steps]
    laid = spans(observed.requested, observed.done, observed.steps)
    start_s = laid[0].end - laid[0].begin if laid and laid[0].step < 0 else 0.0
    start = (observed.requested, observed.requested + start_s)
    moving = (start[1], observed.done)

    def delays(window: Window) -> dict[str, float | None]:
        return quantiles_ms(all_of.delay[within(all_of.due, window)])

    def acks(window: Window) -> dict[str, float | None]:
        return quantiles_ms(ack[within(churn.due, window) & np.isfinite(ack)])

    return {
        "change": observed.change.name,
        "strategy": strategy,
        "workload": options.workload,
        "subscriptions": options.subscriptions,
        "publish_rate": options.publish_rate,
        "subscribe_rate": options.subscribe_rate,
        "spares": options.spares,
        "state": operation["state"],
        "reason": operation.get("reason"),
        "delay_before_ms": delays(before),
        "delay_during_ms": delays(during),
        "delay_after_ms": delays(after),
        "delay_start_ms": delays(start),
        "delay_moving_ms": delays(moving),
        "longest_gap_before_ms": longest_gap_ms(all_of.due, all_of.arrival, before),
        "longest_gap_ms": longest_gap_ms(all_of.due, all_of.arrival, during),
        "longest_gap_start_ms": longest_gap_ms(all_of.due, all_of.arrival, start),
        "longest_gap_moving_ms": longest_gap_ms(all_of.due, all_of.arrival, moving),
        "notifications_per_second": round(float(within(all_of.arrival, before).sum()) / (before[1] - before[0]), 1),
        "lowest_bin_before_per_s": lowest_bin(all_of.arrival, before),
        "lowest_bin_per_s": lowest_bin(all_of.arrival, during),
        "subscribe_ack_before_ms": acks(before),
        "subscribe_ack_ms": acks(during),
        "subscribe_ack_moving_ms": acks(moving),
        "subscribe_ack_after_ms": acks(after),
        "unanswered": int(np.isinf(ack).sum()),
        "groups_moved": operation["groups_moved"],
        "groups_minimum": operation["groups_minimum"],
        "entries": operation["entries"],
        "bytes": operation["bytes"],
        "duration_s": operation["duration_ms"] / 1e3,
        "start_s": round(start_s, 3),
        "moving_s": round(observed.done - observed.requested - start_s, 3),
        "phases_s": phases_s(steps),
        "view_changes": len(steps),
        "steps": steps,
        "cores_before": observed.cores_before,
        "published": len(traffic.due),
        "notifications": len(all_of.due),
        "churned": len(churn.due),
        "churned_required": coming.required,
        "lost": lasting.lost + coming.lost,
        "doubled": lasting.doubled + coming.doubled,
        "out_of_order": lasting.out_of_order + coming.out_of_order,
        "oracle_differences": lasting.differences + coming.differences,
        "of_them_churned": {name: getattr(coming, name) for name in ("lost", "doubled", "out_of_order", "differences")},
        "examples": lasting.examples + coming.examples,
        "trouble": traffic.trouble,
        "publisher_late_ms": quantiles_ms(traffic.handed - traffic.due),
        "subscribe_us": round(traffic.subscribe_s / options.subscriptions * 1e6, 1),
        "environment": environment(),
    }


def all_results(
    options: argparse.Namespace, material: PreparedWorkload, traffic: Traffic, seen: Sequence[Observed], strategy: str
) -> list[dict[str, Any]]:
    """Return the benchmark results of each scaling operation.

    The run is split into one time window per operation, so every publication is checked exactly once.
    """
    cuts = [-np.inf, *(observed.end for observed in seen[:-1]), np.inf]
    rows = [
        results_of(options, material, traffic, observed, strategy, window)
        for observed, window in zip(seen, itertools.pairwise(cuts), strict=True)
    ]
    if count := count_all_unknown(traffic, material):
        rows[-1]["oracle_differences"] += count
        rows[-1]["examples"].append(f"{count} notifications refer to unknown publications or subscriptions")
    return rows


def failed(results: dict[str, Any]) -> bool:
    wrong = any(results[name] for name in ("lost", "doubled", "out_of_order", "oracle_differences", "trouble"))
    return wrong or bool(results["unanswered"]) or results["state"] != "done"
