"""State filters against interval filters (table 3.1 of the state-based publish/subscribe thesis), on Madrid's NO2.

A subscriber wants to know which stations are above a threshold. A state filter delivers each crossing. An interval
filter delivers a high reading and then nothing for an interval, during which the subscriber takes the station for high.
The product's rule engine runs both, and its results must equal those of a plain model.
"""

import math
from collections.abc import Iterable, Iterator
from typing import Any

from bench.papers.measuring import Reading
from cluster.config import FoldingSettings
from cluster.language import parse
from cluster.language.context import NO_CONTEXT
from cluster.rules.durations import SECOND
from cluster.rules.rows import RuleBudget, RuleLimits
from cluster.rules.subscription import read_subscription
from cluster.rules.trial import Trial

THRESHOLDS = (40, 100, 200)
INTERVALS_H = (3, 10)
"""The thesis's interval is ten times the period of its readings, which is ten hours here."""


def measure(readings: Iterable[Reading]) -> Iterator[dict[str, Any]]:
    no2 = [one for one in readings if "no2" in one]
    for threshold in THRESHOLDS:
        is_high = f"no2 > {threshold}"
        row = {"threshold": threshold, "readings": len(no2), "high": sum(map(parse(is_high).matches, no2))}
        found = _delivered(f"exists no2 then when {is_high} per station_id", no2)
        is_equal = found == crossings(no2, "no2", threshold)
        row["state"] = len(found)
        for hours in INTERVALS_H:
            found = _delivered(f"{is_high} then only time - told(time) >= {hours * 3600} per station_id", no2)
            expected, wrong = _interval_model(no2, threshold, hours * 3600)
            is_equal &= found == expected
            row |= {f"interval {hours} h": len(found), f"wrong {hours} h": wrong}
        yield row | {"equal": is_equal}


def crossings(readings: list[Reading], quantity: str, threshold: float) -> list[Reading]:
    """Return the readings with which a station rises above the threshold, or falls back."""
    high: set[int] = set()
    found = []
    for one in readings:
        if (one[quantity] > threshold) != (one["station_id"] in high):
            high ^= {one["station_id"]}
            found.append(one)
    return found


def _interval_model(readings: list[Reading], threshold: float, interval_s: int) -> tuple[list[Reading], int]:
    """Return what an interval filter delivers, and the number of low readings that its subscriber takes for high."""
    ends: dict[int, float] = {}
    delivered, wrong = [], 0
    for one in readings:
        if one["time"] < ends.get(one["station_id"], -math.inf):
            wrong += one["no2"] <= threshold
        elif one["no2"] > threshold:
            ends[one["station_id"]] = one["time"] + interval_s
            delivered.append(one)
    return delivered, wrong


def _delivered(subscription: str, readings: list[Reading]) -> list[Reading]:
    """Return the readings that give a result. The clock stands still, so the rule forgets no idle station."""
    text, rule = read_subscription(subscription)
    assert rule is not None
    defaults, matches = FoldingSettings(), parse(text).matches
    limits = RuleLimits(defaults.keys, defaults.parts, defaults.forget_s * SECOND)
    trial = Trial(rule, 0, limits, RuleBudget(defaults.client_keys, defaults.client_bytes), NO_CONTEXT)
    return [one for one in readings if matches(one) for _ in trial.take(one)]
