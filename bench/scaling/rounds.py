"""Compares this checkout with another one, in alternating rounds of each checkout's own benchmark."""

import json
import statistics
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from bench.common.brokers import THIS_CHECKOUT, inside
from bench.scaling.table import shown

OWN, BASELINE = "this", "baseline"
COMPARED = (
    "duration_s",
    "moving_s",
    "view_changes",
    "delay_before_ms p99",
    "delay_during_ms p99",
    "delay_after_ms p99",
    "subscribe_ack_before_ms p99",
    "subscribe_ack_ms p99",
    "longest_gap_ms",
)
"""The results that the summary shows. A second word selects a quantile."""


def alternate(baseline: Path, rounds: int, arguments: Sequence[str]) -> Iterator[dict[str, Any]]:
    """Run the benchmark with these arguments, and yield the results of each run with the key `checkout`."""
    checkouts = [(OWN, THIS_CHECKOUT), (BASELINE, baseline)]
    for _ in range(rounds):
        for name, checkout in checkouts:
            command = [sys.executable, "-m", "bench.scaling", *arguments, "--json"]
            done = subprocess.run(command, stdout=subprocess.PIPE, text=True, **inside(checkout))
            if not done.stdout:
                raise SystemExit(f"bench.scaling: the run of {checkout} has ended with status {done.returncode}")
            yield from ({"checkout": name} | json.loads(line) for line in done.stdout.splitlines())
        checkouts.reverse()  # so that a drift of the machine favours neither


def summary(rows: Sequence[dict[str, Any]]) -> str:
    """Return a table for each strategy, with each checkout's median and range, and the ratio of the medians."""
    lines = []
    for strategy in dict.fromkeys(row["strategy"] for row in rows):
        runs = [
            [row for row in rows if (row["strategy"], row["checkout"]) == (strategy, one)] for one in (OWN, BASELINE)
        ]
        lines.append(f"{strategy:30}{OWN:>26}{BASELINE:>26}{'ratio':>8}")
        for name in COMPARED:
            own, other = (_values(some, name) for some in runs)
            if own and other:
                ratio = statistics.median(own) / middle if (middle := statistics.median(other)) else None
                lines.append(f"{name:30}{_spread(own):>26}{_spread(other):>26}{shown(ratio):>8}")
    return "\n".join(lines)


def _values(rows: Sequence[dict[str, Any]], name: str) -> list[float]:
    key, _, quantile = name.partition(" ")
    values = (row[key][quantile] if quantile else row[key] for row in rows)
    return [value for value in values if value is not None]


def _spread(values: Sequence[float]) -> str:
    return f"{shown(statistics.median(values))} ({shown(min(values))} to {shown(max(values))})"
