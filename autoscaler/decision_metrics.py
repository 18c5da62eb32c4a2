"""The autoscaler's own metrics, by their names in `cluster/metrics/catalogue.py`."""

from collections import Counter

from msgspec.structs import replace

from autoscaler.burst import Bursting
from autoscaler.decision import Decision
from autoscaler.inputs.signals import WORKER
from cluster.messages import CONNECTION_POINT
from cluster.metrics.series import Values

TOTAL = "decision"
"""The value of the Prometheus label `trigger` that marks a layer's final target size.

In `kittiwake_desired_replicas`, the other values of this label name the trigger that proposed a size.
"""


def burst_values(bursting: Bursting) -> dict[str, Values]:
    """Return the metrics of the capacity that is borrowed from partner clusters."""
    meters = {(name,): meter for name, meter in bursting.meters.items()}
    return {
        "kittiwake_bursting": {(): bool(bursting.reason)} if meters else {},
        "kittiwake_borrowed_subscribers": {(name,): count for name, count in bursting.served.items()},
        "kittiwake_borrowed_subscriber_seconds_total": {
            key: 3600 * one.subscriber_hours for key, one in meters.items()
        },
        "kittiwake_borrowed_cost_total": {key: one.cost for key, one in meters.items()},
    }


class DecisionMetrics:
    """Computes Prometheus metrics from the autoscaler's decisions."""

    def __init__(self) -> None:
        self._decisions: Counter[tuple[str, ...]] = Counter()
        self._blocked: Counter[tuple[str, ...]] = Counter()
        self._last: Decision | None = None
        self._evaluated: Decision | None = None  # the last decision that sized the layers, unlike one during a pause

    def add(self, decision: Decision) -> None:
        """Count a scaling decision. Do not pass the empty decisions made between two policy evaluations."""
        self._last = decision
        if not decision.layers:
            return
        if decision.layers[0].layer == WORKER:  # alerts and dashboards compare these metrics with a layer's size
            decision = replace(decision, layers=(replace(decision.layers[0], layer=CONNECTION_POINT),))
        self._evaluated = decision
        for one in decision.layers:
            direction = "out" if one.target > one.size else "in" if one.target < one.size else "stay"
            for each in ("out", "in", "stay"):  # export zeros, or Prometheus would miss the first increase
                self._decisions[one.layer, each] += each == direction
            for stage in one.stages:
                if stage.blocked is not None:
                    self._blocked[one.layer, stage.blocked] += 1

    def values(self) -> dict[str, Values]:
        series: dict[str, Values] = {
            "kittiwake_decisions_total": dict(self._decisions),
            "kittiwake_decision_blocked_total": dict(self._blocked),
        }
        if self._last is not None:
            series["kittiwake_cost_per_hour"] = {(): self._last.cost_per_hour}
            series["kittiwake_slo_budget_left"] = {(name,): left for name, left in self._last.slo_left.items()}
            series["kittiwake_slo_burn_rate"] = {
                (name, window): rate for name, rates in self._last.slo_burn.items() for window, rate in rates.items()
            }
        if self._evaluated is None:
            return series
        layers = self._evaluated.layers
        desired: dict[tuple[str, ...], float] = {}
        for one in layers:
            desired |= {(one.layer, each.trigger): each.wanted for each in one.proposals if each.wanted is not None}
            desired[one.layer, TOTAL] = one.target
        estimates = {one.layer: one.estimate for one in layers}
        return series | {
            "kittiwake_desired_replicas": desired,
            "kittiwake_utilisation": {(one.layer,): one.busy for one in layers if one.busy is not None},
            "kittiwake_efficiency": {
                (layer,): one.efficiency for layer, one in estimates.items() if one.efficiency is not None
            },
            "kittiwake_karp_flatt": {
                (layer,): one.karp_flatt for layer, one in estimates.items() if one.karp_flatt is not None
            },
        }
