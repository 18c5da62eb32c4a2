"""Combines the results of one broker's rounds in a scenario of `bench.devices --table`."""

import statistics
from collections.abc import Callable, Sequence
from typing import Any

from bench.devices.measuring import BrokerResults

_NOT_MEDIANS: dict[str, Callable[[list[Any]], Any]] = {
    "publications": sum,
    "missing": sum,
    "wrong": sum,
    "split": any,
    "slice_processes": max,
    "processes": max,
}


def combine(rounds: Sequence[BrokerResults]) -> BrokerResults:
    """Return the median of each measurement, and the total of each count.

    "ranges" has the lowest and highest value of each measurement, under a path such as `cpu_us.all`.
    """
    ranges: dict[str, list[float]] = {}

    def join(parts: Sequence[BrokerResults], prefix: str) -> BrokerResults:
        joined: BrokerResults = {}
        for key in dict.fromkeys(key for part in parts for key in part):
            values = [part[key] for part in parts if part.get(key) is not None]
            if not values:
                joined[key] = None
            elif isinstance(values[0], dict):
                joined[key] = join(values, f"{key}.")
            elif key in _NOT_MEDIANS:
                joined[key] = _NOT_MEDIANS[key](values)
            else:
                joined[key], ranges[prefix + key] = round(statistics.median(values), 3), [min(values), max(values)]
        return joined

    return join(rounds, "") | {"rounds": len(rounds), "ranges": ranges}
