"""Counts the processes that a scaling policy would add if the nodes had capacity for them, so as to request nodes."""

from collections.abc import Iterable, Mapping

from autoscaler.decision import LayerDecision
from autoscaler.policy import LayerPolicy, ScalingPolicy
from autoscaler.stages.guards import GrowthLimit
from autoscaler.stages.layer import LayerMachine
from autoscaler.stages.rates import Peaks, Rise
from autoscaler.stages.triggers import Scene


def count_unplaced(decisions: Iterable[LayerDecision]) -> int:
    """Return how many processes were cut from a resize because no node has free CPUs for them to reserve.

    A change of the matchers' grid that needs temporary processes counts as one.
    """
    cuts = (stage for one in decisions for stage in one.stages if stage.blocked == "placeable")
    return sum(max(1, round(stage.before - stage.after)) for stage in cuts)


class Shortage:
    """Evaluates each layer a second time, as if the cores were idle.

    Busy cores stop growth at an early stage. The size proposed at that stage would request nodes for short bursts, and
    for growth that the budget, the tolerance or `max_replicas` rejects later.
    """

    def __init__(self, layers: Mapping[str, LayerPolicy], policy: ScalingPolicy, rise: Rise) -> None:
        peaks = Peaks(policy.guards.hold_peaks_s)
        self._layers = {layer: LayerMachine(layer, one, policy, peaks, rise) for layer, one in layers.items()}

    def changed(self, now_s: float, layer: str, size: int, by: int) -> None:
        """Record that a layer's size changed by `by` to `size`."""
        self._layers[layer].changed(now_s, size, by)

    def of_cores(
        self,
        now_s: float,
        scene: Scene,
        ahead: float | None,
        scheduled: Mapping[str, int],
        limits: Mapping[str, GrowthLimit | None],
        decisions: Mapping[str, LayerDecision],
    ) -> int:
        """Return how many more processes than in `decisions` the policy would start on idle cores.

        Args:
            ahead: The forecast publication rate.
            scheduled: The minimum sizes that the schedule requires.
            limits: Each layer's other limit on growth, in the order in which the layers are decided.
        """
        scene, short = scene.unresized, 0
        for layer, limit in limits.items():
            machine, actual = self._layers[layer], decisions[layer]
            target = machine.decide(now_s, scene, ahead, scheduled.get(layer), limit).target
            scene.decided |= scene.resized(layer, target)
            scene.wanted |= scene.resized(layer, machine.wanted)
            if any(stage.blocked == "cores" for stage in actual.stages):
                short += max(0, target - max(actual.target, actual.size))
        return short
