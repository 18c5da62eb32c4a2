"""Decides when new subscribers go to partner clusters (bursting), and meters the borrowed capacity.

    starts    when an objective has been missed for `after_s` while a limit kept the cluster from growing
    stops     when the objectives have been met for `calm_s` and no layer wanted to grow beyond a limit

Meeting the objectives alone does not stop a burst, because they may be met only thanks to it. Subscribers stay at their
partner until they disconnect, so metering continues after a burst.

The idea is from the Sensor-Cloud paper (Hassan, Song and Huh, 2009). A fixed price list replaces its auction.
"""

import math
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from autoscaler.decision import Decision
from autoscaler.inputs.signals import OVERLOADED
from autoscaler.policy import LayerPolicies, ScalingPolicy, Utilization
from autoscaler.stages.triggers import band

LIMITS: Final = frozenset(
    {"limits", "budget", "price", "efficiency", "marginal_speedup", "cores", "placeable", "ineffective"}
)
"""The reason codes of the stages that refuse growth. Other stages only delay it."""
SAVE_EVERY_S: Final = 60.0


class Meter(msgspec.Struct, frozen=True):
    """The capacity borrowed from one partner so far."""

    subscriber_hours: float = 0.0
    cost: float = 0.0
    """In the policy's currency, at the prices that applied at the time."""


class Bursting:
    """The state machine for a policy's `burst` section. Without that section, it does nothing.

    Attributes:
        reason: Why the cluster is bursting, or "" if it is not.
        served: The current number of subscribers at each partner, by name.
        saved: The meters as they are persisted. They lag by up to a minute, which limits the disk writes.
    """

    def __init__(self, policy: ScalingPolicy, meters: Mapping[str, Meter]) -> None:
        self._objectives = policy.slo
        self._layers = policy.layers
        self._policy = policy.burst
        self._partners = sorted(policy.burst.partners, key=lambda one: one.subscriber_hour)
        self.reason = ""
        self.served = {one.name: 0 for one in self._partners}
        self.meters = dict.fromkeys(self.served, Meter()) | dict(meters)
        self.saved = dict(meters)
        self._unsaved_s = 0.0
        self._since_s: float | None = None
        """Since when the conditions for the next start or stop have held."""

    def evaluate(self, now_s: float, decision: Decision, failure: str = "") -> None:
        """Start or stop bursting after a policy evaluation. `failure` is why the last resize failed, if it did."""
        if not self._partners or not decision.layers:
            return
        missed = [one.name for one in self._objectives if decision.slo_ms.get(one.name, 0.0) > one.target]
        limit = failure or _limit(decision, self._layers)
        if self.reason:
            should_switch, needed_s = not missed and not limit, self._policy.calm_s
        else:
            should_switch, needed_s = bool(missed and limit), self._policy.after_s
        if not should_switch:
            self._since_s = None
            return
        self._since_s = now_s if self._since_s is None else self._since_s
        if now_s - self._since_s >= needed_s:
            self.reason = "" if self.reason else f"{missed[0]} is missed, and the cluster cannot grow: {limit}"
            self._since_s = None

    def limits(self, *, acting: bool) -> dict[str, int]:
        """Return the maximum number of subscribers by partner URL, cheapest first. All are 0 outside a burst."""
        budget = self._policy.budget_per_hour
        unspent = math.inf if budget is None else budget - self.cost_per_hour
        limits = {}
        for partner in self._partners:
            affordable = (
                self.served[partner.name] + unspent / partner.subscriber_hour + 1e-9
                if partner.subscriber_hour
                else math.inf
            )
            limits[partner.url] = max(0, int(min(partner.max_subscribers, affordable))) if acting and self.reason else 0
        return limits

    def meter(self, interval_s: float, served: Mapping[str, int]) -> None:
        """Charge one interval for the subscribers that the partners serve, which are given by URL."""
        for partner in self._partners:
            count = self.served[partner.name] = served.get(partner.url, 0)
            hours, before = count * interval_s / 3600, self.meters[partner.name]
            self.meters[partner.name] = Meter(
                before.subscriber_hours + hours, before.cost + hours * partner.subscriber_hour
            )
        self._unsaved_s += interval_s
        if self._unsaved_s >= SAVE_EVERY_S or not any(self.served.values()):
            self.saved, self._unsaved_s = dict(self.meters), 0.0

    @property
    def cost_per_hour(self) -> float:
        """The hourly price of the subscribers that are at partners now."""
        return sum(self.served[one.name] * one.subscriber_hour for one in self._partners)

    def document(self) -> dict[str, Any]:
        """Return the state and the meters as plain data."""
        partners = {
            name: {"subscribers": self.served.get(name, 0), **msgspec.structs.asdict(meter)}
            for name, meter in self.meters.items()
        }
        return {"reason": self.reason, "cost_per_hour": self.cost_per_hour, "partners": partners}


def _limit(decision: Decision, policies: LayerPolicies) -> str:
    """Return the limit that keeps a layer from growing, or "" if there is none or another layer is about to grow."""
    if any(one.target > one.size for one in decision.layers):
        return ""
    for layer in decision.layers:
        for stage in layer.stages:
            if stage.blocked in LIMITS and stage.before > stage.after:
                return f"{layer.layer}: {stage.reason}"
        # The utilization trigger does not even propose a size that is forbidden or would not help.
        policy, busy = policies.of(layer.layer), layer.busy or 0.0
        if policy is None or any((one.wanted or 0.0) > layer.size for one in layer.proposals):
            continue
        is_busy = any(busy > band(one, policy)[1] for one in policy.triggers if isinstance(one, Utilization))
        if is_busy and layer.size >= policy.max_replicas:
            return f"{layer.layer}: {busy:.0%} busy at max_replicas {policy.max_replicas}"
        if is_busy and busy >= OVERLOADED:
            return f"{layer.layer}: {busy:.0%} busy, and no allowed size has more capacity"
    return ""
