"""Summarises a scaling policy in a few lines of text."""

import msgspec

from autoscaler.inputs.signals import LAYERS, WORKER
from autoscaler.policy import MatcherPolicy, ScalingPolicy, Trigger
from autoscaler.stages.gates import cost_per_hour


def summary(policy: ScalingPolicy) -> str:
    """Return the policy as text: a headline, and a line for each layer and objective."""
    state = "paused" if policy.paused else policy.mode
    lines = [f"policy {policy.metadata.name}, {state}, evaluated each {policy.evaluate_interval_s:g} s"]
    for objective in policy.slo:
        share = f"{100 * objective.quantile:g} %"
        lines.append(f"  slo {objective.name}: {share} of {objective.metric} within {objective.target:g} ms")
    for layer in (WORKER,) if policy.layers.worker else LAYERS:
        one = policy.layers.of(layer)
        if one is None:
            lines.append(f"  {layer}: left alone")
            continue
        grid = _grid(one) if isinstance(one, MatcherPolicy) else ""
        sizes = "always 1" if one.max_replicas == 1 else f"{one.min_replicas} to {one.max_replicas}"
        triggers = "; ".join(map(_trigger, one.triggers))
        lines.append(f"  {layer}: {sizes}{grid}, by {triggers}")
    smallest = {layer: 0 if (one := policy.layers.of(layer)) is None else one.min_size for layer in LAYERS}
    least, budget = cost_per_hour(policy.cost, smallest), policy.cost.budget_per_hour
    if budget is not None and least > budget:
        lines.append(f"  warning: the layers' minimum sizes alone cost {least:g}; budget_per_hour is {budget:g}")
    interest = policy.capacity.known
    if interest is not None:
        lines.append(
            f"  capacity: a prior of {interest.publications_per_second:,.0f} publications/s, "
            f"{interest.subscriptions:,.0f} subscriptions, {interest.matches_per_publication:,.2f} matches each"
        )
    return "\n".join(lines)


def _grid(policy: MatcherPolicy) -> str:
    default = MatcherPolicy(triggers=policy.triggers)
    keys = [
        key for key in ("min_partitions", "min_copies", "max_copies") if getattr(policy, key) != getattr(default, key)
    ]
    return f" ({', '.join(f'{key} {getattr(policy, key)}' for key in keys)})" if keys else ""


def _trigger(trigger: Trigger) -> str:
    document = msgspec.to_builtins(trigger)
    kind = document.pop("type")
    return f"{kind} ({', '.join(f'{key} {_value(value)}' for key, value in document.items() if value is not None)})"


def _value(value: object) -> str:
    return f"{value:g}" if isinstance(value, float) else str(value)
