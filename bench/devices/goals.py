"""Relates the results of `bench.devices --table` to those of the other brokers, and for `--json` to fixed limits."""

from collections.abc import Iterator
from itertools import product
from typing import Any, NamedTuple

from bench.devices.measuring import BrokerResults

OWN = ("kittiwake", "edge")
Results = dict[str, dict[str, BrokerResults]]
"""Results by scenario and broker."""


class Goal(NamedTuple):
    scenario: str
    path: tuple[str, ...]
    """The keys of the measurement in a broker's results."""
    peer: str
    at_most: float


CPU, P50, P99 = ("cpu_us", "all"), ("delay_ms", "p50"), ("delay_ms", "p99")
GOALS = [
    Goal("persistent-prefixes", P50, "rabbitmq", 2),
    Goal("persistent-prefixes", CPU, "rabbitmq", 0.8),
]
GUARDED = CPU, P50, P99
NO_WORSE = 1.05
"""The limit, relative to the baseline, of each GUARDED measurement."""


def ratio(found: dict[str, BrokerResults], broker: str, peer: str, path: tuple[str, ...]) -> float | None:
    """Return a broker's measurement as a multiple of the peer's, or None if either is absent."""
    own: Any = found.get(broker, {})
    theirs: Any = found.get(peer, {})
    for key in path:
        own, theirs = own.get(key, {}), theirs.get(key, {})
    return round(own / theirs, 2) if own and theirs else None


def ratio_rows(results: Results) -> Iterator[dict[str, Any]]:
    """Yield Kittiwake's CPU time and latency as multiples of those of each peer that ran the same scenario."""
    for (scenario, found), broker, peer in product(results.items(), OWN, ("baseline", "rabbitmq", "mosquitto")):
        ratios = {".".join(path): ratio(found, broker, peer, path) for path in (CPU, P50, P99)}
        if any(ratios.values()):
            yield {"scenario": scenario, "broker": broker, "times": peer, **ratios}


def goal_rows(results: Results) -> Iterator[dict[str, Any]]:
    """Yield each goal that the results can be compared with."""
    others = (Goal(*pair, "baseline", NO_WORSE) for pair in product(results, GUARDED))
    for goal in [*GOALS, *others]:
        ratios = {name: ratio(results.get(goal.scenario, {}), name, goal.peer, goal.path) for name in OWN}
        if any(ratios.values()):
            met = None if ratios["kittiwake"] is None else ratios["kittiwake"] <= goal.at_most
            row = {"scenario": goal.scenario, "measurement": ".".join(goal.path), "times": goal.peer}
            yield {**row, **ratios, "goal": goal.at_most, "met": met}
