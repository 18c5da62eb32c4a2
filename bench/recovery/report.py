"""Computes the results of a recovery run.

lost                   expected notifications of acknowledged publications that never arrived
doubled                duplicate notifications; `doubled_flagged` counts those marked `redelivered`
out_of_order           first deliveries that arrived after a later one from the same publisher
oracle_differences     notifications with wrong or unknown subscriptions or publications
serving_s              time from the fault until the slot served again
acknowledged_s         time until every publisher had an acknowledgement for a publication due after the fault
takeover_s             the larger of those two, or null if the takeover did not complete
ack_delay_max_s        the highest acknowledgement latency within WINDOW_S of the fault
delivery_gap_s         the longest pause in deliveries while a notification was due, during the takeover
acks_during_fault_min  the fewest acknowledgements in the WINDOW_S after any fault
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from bench.common.load import Log
from bench.common.measurements import longest_gap_ms
from bench.common.oracle import (
    EXAMPLES,
    Arrived,
    Expected,
    Verdict,
    arrived,
    check_deliveries,
    count_unknown,
    misordered,
    missing_of,
    times_of,
)
from bench.recovery.faults import Fault

Floats = NDArray[np.float64]
Integers = NDArray[np.int64]

WINDOW_S = 5.0


@dataclass
class Seen:
    """The raw observations of a run. `acknowledged` is infinite for publications that were never acknowledged."""

    due: Floats
    acknowledged: Floats
    publishers: int
    logs: list[Log]
    expected: Expected
    faults: list[Fault]
    trouble: list[str]


@dataclass
class Counts:
    """Counts of delivery errors, and the total number of notifications."""

    lost: int = 0
    doubled_flagged: int = 0
    doubled_unflagged: int = 0
    out_of_order: int = 0
    oracle_differences: int = 0
    notifications: int = 0


def count(seen: Seen) -> tuple[Counts, list[str]]:
    """Check all deliveries against the brute-force matches. Return the error counts and example messages."""
    counts = Counts()
    examples: list[str] = []
    total = len(seen.due)
    known_ids = np.unique(seen.expected.ids)
    was_acknowledged = np.isfinite(seen.acknowledged)
    for client, log in enumerate(seen.logs):
        rows = arrived(log, seen.publishers)
        counts.notifications += len(rows.number)
        counts.oracle_differences += count_unknown(rows, total, known_ids)
        verdict = check_deliveries(rows, client, seen.expected, 0, total)
        counts.oracle_differences += verdict.differences
        missing = missing_of(times_of(rows.number, 0, total), client, seen.expected, 0)
        lost = missing[was_acknowledged[missing]]
        counts.lost += len(lost)
        again, first = repeated(rows)
        flagged = np.isin(again, np.frombuffer(log.redelivered, np.uint32))
        counts.doubled_flagged += int(flagged.sum())
        counts.doubled_unflagged += int((~flagged).sum())
        counts.out_of_order += misordered(_rows(rows, first))
        examples += _error_examples(verdict, rows, client, lost, again[~flagged], seen)
    return counts, examples[:EXAMPLES]


def repeated(rows: Arrived) -> tuple[Integers, Integers]:
    """Return the row indexes of the duplicates and of the first deliveries."""
    new = np.zeros(len(rows.number), np.bool_)
    new[np.unique(rows.number, return_index=True)[1]] = True
    return np.flatnonzero(~new), np.flatnonzero(new)


def _rows(rows: Arrived, chosen: Integers) -> Arrived:
    """Return the chosen notifications without their subscription ids."""
    return Arrived(
        rows.number[chosen], rows.publisher[chosen], rows.time[chosen], rows.counts[chosen], np.zeros(0, np.int64)
    )


def _error_examples(
    verdict: Verdict, rows: Arrived, client: int, lost: Integers, again: Integers, seen: Seen
) -> list[str]:
    examples = [example for example in verdict.examples if "expected" in example]
    for number in lost[:EXAMPLES].tolist():
        examples.append(
            f"client {client} did not get publication {number}, due {_since(seen, seen.due[number])}, "
            f"acknowledged {_since(seen, seen.acknowledged[number])}"
        )
    for row in again[:EXAMPLES].tolist():
        examples.append(f"client {client} got publication {rows.number[row]} again, {_since(seen, rows.time[row])}")
    return examples


def _since(seen: Seen, time: float) -> str:
    """Format a time relative to the preceding fault."""
    before = [fault for fault in seen.faults if fault.at <= time]
    if not before:
        return f"{time - seen.due[0]:.3f} s after the beginning"
    return f"{time - before[-1].at:.3f} s after fault {len(before) - 1} ({before[-1].name})"


def acknowledged_s(due: Floats, acknowledged: Floats, publishers: int, at: float) -> float:
    """Return how long after the time `at` all publishers were receiving acknowledgements again.

    Only publications scheduled after `at` count. The result is infinity if a publisher got no acknowledgement for any.
    """
    worst = 0.0
    for place in range(publishers):
        own = acknowledged[place::publishers][due[place::publishers] > at]
        worst = max(worst, float(own.min()) - at if len(own) else math.inf)
    return worst


def results_of_fault(fault: Fault, seen: Seen) -> dict[str, Any]:
    serving = math.inf if fault.serving is None else fault.serving - fault.at
    answered = acknowledged_s(seen.due, seen.acknowledged, seen.publishers, fault.at)
    until = fault.at + (fault.stop_s or 0.0) + WINDOW_S
    around = (seen.due >= fault.at - WINDOW_S) & (seen.due < until)
    delays = (seen.acknowledged - seen.due)[around]
    during = (seen.acknowledged >= fault.at) & (seen.acknowledged < fault.at + WINDOW_S)
    return {
        "at_s": round(fault.at - float(seen.due[0]), 3) if len(seen.due) else None,
        "role": fault.role,
        "slot": fault.slot,
        "pid": fault.pid,
        "stop_s": fault.stop_s,
        "incarnation": fault.incarnation,
        "incarnation_after": fault.after,
        "happened": fault.happened,
        "replaced": fault.after is not None and fault.after > fault.incarnation,
        "zombie_ended": fault.zombie,
        "serving_s": finite(serving),
        "acknowledged_s": finite(answered),
        "takeover_s": finite(max(serving, answered)),
        "ack_delay_max_s": finite(float(delays.max())) if len(delays) else None,
        "acks": int(during.sum()),
    }


def delivery_gaps_s(seen: Seen) -> list[float | None]:
    """Return the longest delivery gap of each fault; None where nothing was delivered after it."""
    logs = [arrived(log, seen.publishers) for log in seen.logs]
    numbers = np.concatenate([np.zeros(0, np.int64), *(rows.number for rows in logs)])
    times = np.concatenate([np.zeros(0), *(rows.time for rows in logs)])
    known = (numbers >= 0) & (numbers < len(seen.due))
    gaps_ms = (
        longest_gap_ms(seen.due[numbers[known]], times[known], (fault.at, fault.serving or math.inf))
        for fault in seen.faults
    )
    return [None if gap_ms is None else round(gap_ms / 1e3, 3) for gap_ms in gaps_ms]


def finite(value: float) -> float | None:
    """Round a value for JSON, replacing infinity with None."""
    return round(value, 3) if math.isfinite(value) else None


def quantiles(values: Sequence[float | None]) -> dict[str, float | None]:
    """Return p50, p95 and the maximum. None represents infinity in both the input and the result."""
    if not values:
        return {"p50": None, "p95": None, "max": None}
    ascending = sorted(math.inf if value is None else value for value in values)
    # Use the nearest rank, because interpolation fails with infinite values.
    ranks = {name: max(math.ceil(share * len(ascending)), 1) - 1 for name, share in (("p50", 0.5), ("p95", 0.95))}
    return {name: finite(ascending[rank]) for name, rank in ranks.items()} | {"max": finite(ascending[-1])}


def results_of(seen: Seen) -> dict[str, Any]:
    counts, examples = count(seen)
    faults: list[dict[str, Any]] = [
        results_of_fault(fault, seen) | {"delivery_gap_s": gap_s}
        for fault, gap_s in zip(seen.faults, delivery_gaps_s(seen), strict=True)
    ]

    def over(key: str) -> dict[str, float | None]:
        return quantiles([row[key] for row in faults])

    return {
        "kills": len(faults),
        "acknowledged": int(np.isfinite(seen.acknowledged).sum()),
        "lost": counts.lost,
        "doubled": counts.doubled_flagged + counts.doubled_unflagged,
        "out_of_order": counts.out_of_order,
        "takeover_s": over("takeover_s"),
        "acks_during_fault_min": min((row["acks"] for row in faults), default=None),
        "doubled_flagged": counts.doubled_flagged,
        "doubled_unflagged": counts.doubled_unflagged,
        "oracle_differences": counts.oracle_differences,
        "published": len(seen.due),
        "unacknowledged": int((~np.isfinite(seen.acknowledged)).sum()),
        "notifications": counts.notifications,
        "serving_s": over("serving_s"),
        "acknowledged_s": over("acknowledged_s"),
        "ack_delay_max_s": over("ack_delay_max_s"),
        "delivery_gap_s": over("delivery_gap_s"),
        "not_happened": sum(not row["happened"] for row in faults),
        "not_taken_over": sum(row["takeover_s"] is None for row in faults),
        "replaced": sum(row["replaced"] for row in faults),
        "zombies_left": sum(row["zombie_ended"] is False for row in faults),
        "faults": faults,
        "examples": examples,
        "trouble": seen.trouble,
    }


WRONG = (
    "lost",
    "doubled_unflagged",
    "out_of_order",
    "oracle_differences",
    "unacknowledged",
    "not_happened",
    "not_taken_over",
    "trouble",
)
"""Result keys that must be zero or empty for the run to pass."""


def failed(results: dict[str, Any], wanted: int) -> bool:
    """Return whether the run had errors or injected fewer than `wanted` faults."""
    return results["kills"] < wanted or any(results[name] for name in WRONG)
