"""Computes and formats the results of an autoscaler run."""

from __future__ import annotations

import argparse
import itertools
from typing import Any

import numpy as np

from autoscaler.stages.gates import cost_per_hour
from bench.autoscale.run import PolicyRun, PreparedWorkload
from bench.common.measurements import Floats, quantiles_ms
from bench.common.oracle import Verdict, check_deliveries, count_unknown

BIN_S = 1.0


def deliveries(run: PolicyRun) -> tuple[Floats, Floats]:
    """Return the scheduled and the arrival time of each notification, in seconds since the start of the run."""
    due, arrival = [np.zeros(0)], [np.zeros(0)]
    for rows in run.logs:
        known = (rows.number >= 0) & (rows.number < len(run.due))
        due.append(run.due[rows.number[known]] - run.begin)
        arrival.append(rows.time[known] - run.begin)
    return np.concatenate(due), np.concatenate(arrival)


def per_second(due: Floats, delay: Floats, quantile: float, seconds: float) -> Floats:
    """Return a latency quantile in milliseconds for each second of the run, or NaN for seconds without data."""
    bins = max(1, int(np.ceil(seconds / BIN_S)))
    found = np.full(bins, np.nan)
    place = np.minimum((due / BIN_S).astype(np.int64), bins - 1)
    order = np.argsort(place, kind="stable")
    edges = np.searchsorted(place[order], np.arange(bins + 1))
    for number in range(bins):
        values = delay[order[edges[number] : edges[number + 1]]]
        if len(values):
            found[number] = np.quantile(values, quantile) * 1e3
    return found


def replica_hours(run: PolicyRun) -> dict[str, float]:
    """Return the process-hours (process count times hours) used by each layer."""
    total: dict[str, float] = {}
    ends = [at for at, _ in run.sizes[1:]] + [run.end]
    for (at, sizes), until in zip(run.sizes, ends, strict=True):
        for layer, size in sizes.items():
            total[layer] = total.get(layer, 0.0) + size * max(0.0, until - max(at, run.begin)) / 3600
    return {layer: round(hours, 4) for layer, hours in total.items()}


def oscillations(run: PolicyRun) -> int:
    """Count how often a layer reversed its scaling direction within two minutes."""
    count = 0
    for layer in run.sizes[0][1]:
        changes: list[tuple[float, int]] = []
        for (_, before), (at, after) in itertools.pairwise(run.sizes):
            if (by := after[layer] - before[layer]) != 0:
                changes.append((at, by))
        count += sum(1 for (at, by), (then, other) in itertools.pairwise(changes) if by * other < 0 and then - at < 120)
    return count


def first_reaction_s(run: PolicyRun) -> float:
    """Return the seconds until the first scale-out finished, or 0 if there was none."""
    for (_, before), (at, after) in itertools.pairwise(run.sizes):
        if any(after[layer] > before[layer] for layer in after):
            return at - run.begin
    return 0.0


def changes(run: PolicyRun) -> list[dict[str, Any]]:
    """Return the completed scaling decisions, with each layer's old size, new size and deciding triggers.

    Only the last `autoscaler.controller.KEPT` decisions are available.
    """
    found = []
    for entry in run.explained.get("decisions", ()):
        decision = entry["decision"]
        if entry["outcome"] != "done":
            continue
        layers = {}
        for one in decision["layers"]:
            if one["layer"] in decision["targets"]:
                proposals = [each for each in one["proposals"] if each["wish"] is not None]
                best = max((each["wish"] for each in proposals), default=None)
                layers[one["layer"]] = {
                    "from": one["size"],
                    "to": decision["targets"][one["layer"]],
                    "triggers": [each["trigger"] for each in proposals if each["wish"] == best],
                }
                if one.get("target_grid"):
                    layers[one["layer"]]["grid"] = one["target_grid"]
        found.append({"operation": entry["operation"], "rate": decision["rate"], "layers": layers})
    return found


def results_of(options: argparse.Namespace, material: PreparedWorkload, run: PolicyRun) -> dict[str, Any]:
    due, arrival = deliveries(run)
    delay = arrival - due
    verdict = Verdict()
    for client, rows in enumerate(run.logs):
        verdict.add(check_deliveries(rows, client, material.expected, 0, len(run.due)))
    ids = np.unique(material.expected.ids)
    foreign = sum(count_unknown(rows, len(run.due), ids) for rows in run.logs)
    seconds = run.end - run.begin
    p99 = per_second(due, delay, 0.99, seconds)
    reaction = first_reaction_s(run)
    hours = replica_hours(run)
    cost = run.policy.cost
    done = [one for one in run.operations if one["state"] == "done"]
    return {
        "policy": run.policy.metadata.name,
        "pattern": options.pattern,
        "config": None if options.config is None else options.config.name,
        "seconds": round(seconds, 1),
        "quicken": options.quicken,
        "share": options.share,
        "workload": options.workload,
        "subscriptions": options.subscriptions,
        "published": len(run.due),
        "notifications": len(delay),
        "delay_ms": quantiles_ms(delay),
        "first_reaction_s": round(reaction, 2),
        "delay_after_first_reaction_ms": quantiles_ms(delay[due >= reaction]),
        "late_share_after_first_reaction": _share(delay[due >= reaction] * 1e3 > options.target_ms),
        "target_ms": options.target_ms,
        "seconds_missed": int(np.nansum(p99 > options.target_ms)),
        "late_share": _share(delay * 1e3 > options.target_ms),
        "transitions": len(done),
        "not_done": len(run.operations) - len(done),
        "oscillations": oscillations(run),
        "sizes_most": {layer: max(sizes[layer] for _, sizes in run.sizes) for layer in run.sizes[0][1]},
        "sizes_last": run.sizes[-1][1],
        "replica_hours": hours,
        "cost": round(cost_per_hour(cost, hours), 5),  # type: ignore[arg-type]
        "currency": cost.currency,
        "lost": verdict.lost,
        "doubled": verdict.doubled,
        "out_of_order": verdict.out_of_order,
        "oracle_differences": verdict.differences + foreign,
        "examples": verdict.examples,
        "trouble": run.trouble,
        "publisher_late_ms": quantiles_ms(run.handed - run.due),
        "p99_ms_by_second": [None if np.isnan(value) else round(value, 1) for value in p99.tolist()],
        "changes": changes(run),
        "sizes": [[round(at - run.begin, 2), sizes] for at, sizes in run.sizes],
    }


def _share(late: Any) -> float | None:
    return round(float(late.mean()), 6) if len(late) else None


def failed(results: dict[str, Any]) -> bool:
    return any(results[name] for name in ("lost", "doubled", "out_of_order", "oracle_differences", "trouble"))


def lines(rows: list[dict[str, Any]]) -> list[str]:
    """Format the results as a table with one row per policy."""
    head = ("POLICY", "P50 MS", "P99 MS", "AFTER 1ST", "MISSED S", "TRANSITIONS", "TURNS", "REPLICA H", "COST", "LOST")
    cells = [head]
    for row in rows:
        delay, after = row["delay_ms"], row["delay_after_first_reaction_ms"]
        cells.append(
            (
                row["policy"],
                _number(delay["p50"]),
                _number(delay["p99"]),
                _number(after["p99"]),
                str(row["seconds_missed"]),
                str(row["transitions"]),
                str(row["oscillations"]),
                f"{sum(row['replica_hours'].values()):.3f}",
                f"{row['cost']:.4g}",
                str(row["lost"]),
            )
        )
    widths = [max(len(row[place]) for row in cells) for place in range(len(head))]
    return ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in cells]


def _number(value: float | None) -> str:
    return "-" if value is None else f"{value:.3g}"
