"""Cost gates, which limit a scale-out by efficiency, marginal speed-up, budget and price per million notifications.

A gate never shrinks a layer. Until the capacity model has data for a layer, only budget and price apply.
"""

from collections.abc import Mapping
from typing import NamedTuple

from autoscaler.inputs.signals import LAYERS
from autoscaler.policy import Cost
from autoscaler.stages.triggers import Scene
from cluster.messages import CONNECTION_POINT

MICRO = 1e-9


class Gated(NamedTuple):
    size: int
    word: str | None
    """The reason code of the cost check that limited the scale-out (such as `budget`), or None."""
    reason: str


def cost_per_hour(cost: Cost, sizes: Mapping[str, int]) -> float:
    """Return the hourly cost of these layer sizes, in the policy's currency."""
    return sum(float(getattr(cost.replica_hour, layer)) * sizes[layer] for layer in LAYERS)


def gate(cost: Cost, layer: str, wanted: int, scene: Scene, free: int = 0) -> Gated:
    """Limit a layer's scale-out to what the policy's cost limits allow.

    The allowed sizes up to `wanted` are tried in order, until one breaks a limit. Up to the size `free`, growth is not
    driven by load, so only budget and price apply.
    """
    size = scene.sizes[layer]
    if layer == CONNECTION_POINT and cost.on_conflict != "cost":  # `useful_points` has measured that the load spreads
        free = wanted
    for step in scene.ladder(layer).between(size + 1, wanted):
        waste = None if step <= free else _waste(cost, layer, size, step, scene)
        refusal = waste or _price(cost, layer, step, scene)
        if refusal is not None:
            return Gated(size, *refusal)
        size = step
    return Gated(wanted, None, "")


def _waste(cost: Cost, layer: str, size: int, step: int, scene: Scene) -> tuple[str, str] | None:
    after = scene.predict(layer, step) if cost.min_efficiency or cost.min_marginal_speedup else None
    if after is None:
        return None
    efficiency = after.efficiency
    if grids := scene.ladder(layer).grids:
        # Compare with the smallest allowed grid, so that partitions needed for memory do not count as waste.
        smallest = scene.predict(layer, grids[0].size) if grids[0].partitions > 1 else None
        efficiency /= 1.0 if smallest is None else smallest.efficiency
    if efficiency < cost.min_efficiency:
        return "efficiency", f"efficiency of {step} predicted {efficiency:.2f}, min_efficiency {cost.min_efficiency:g}"
    before = scene.predict(layer, size)
    if before is not None and before.speedup > 0:
        gain = (after.speedup / before.speedup - 1) / (step - size)
        if gain < cost.min_marginal_speedup:
            each = "" if step == size + 1 else " for each slice"
            text = f"{size} -> {step} predicted to gain {gain:.0%}{each}, min_marginal_speedup"
            return "marginal_speedup", f"{text} {cost.min_marginal_speedup:.0%}"
    return None


def _price(cost: Cost, layer: str, step: int, scene: Scene) -> tuple[str, str] | None:
    sizes = {**scene.sizes, **scene.decided, layer: step}
    total = cost_per_hour(cost, sizes)
    if cost.budget_per_hour is not None and total > cost.budget_per_hour + MICRO:
        return (
            "budget",
            f"{step} would cost {total:.4g} {cost.currency} an hour, budget_per_hour {cost.budget_per_hour:g}",
        )
    limit = cost.max_per_million_notifications
    notifications = scene.history.notification_rate()
    if limit is not None and notifications:
        each = total / (notifications * 3600 / 1e6)
        if each > limit + MICRO:
            text = (
                f"{step} would cost {each:.4g} {cost.currency} a million notifications at {notifications:.4g} a second"
            )
            return "price", f"{text}, max_per_million_notifications {limit:g}"
    return None
