"""Computes one layer's target size: the scaling triggers propose sizes, and the stages in `decider.py` adjust them.

Each stage reads the proposed size from a `_Trace` and records its result there. A *ladder* rounds to the sizes that the
layer may have. A *floor* is the size that is needed whatever the load, and `slo` the size that an objective asks for.
"""

import math

import msgspec

from autoscaler.decision import LayerDecision, Proposal, Stage
from autoscaler.grid import EPSILON, Ladder
from autoscaler.policy import (
    ConnectionCount,
    LayerPolicy,
    MemoryUse,
    Ratio,
    ScalingPolicy,
    Slo,
    Utilization,
)
from autoscaler.stages.gates import gate
from autoscaler.stages.guards import GrowthLimit, caught_up
from autoscaler.stages.rates import Delay, Peaks, Rates, Rise, Stabilization
from autoscaler.stages.triggers import Scene, busy_in, needs_leap, propose, useful_points
from cluster.messages import CONNECTION_POINT
from cluster.metrics.load import BRIEF, LASTING, RECURRING

FLOORS = (ConnectionCount, MemoryUse, Ratio)
"""Triggers that set a minimum size independently of the load."""
DEPENDENT = (Ratio, Utilization)
"""Triggers whose proposal depends on the sizes of other layers."""
STEPS = ("slo ", "split_merge")
"""The triggers that propose a single step up or down, which the policy's tolerance must not suppress."""
MISSING = "no trigger has its signals; never fewer while signals are missing"


class LayerMachine:
    """Decides one layer's process count, and keeps the history that its stabilisation, delays and rate limits need."""

    def __init__(self, layer: str, policy: LayerPolicy, full_policy: ScalingPolicy, peaks: Peaks, rise: Rise) -> None:
        self._layer = layer
        self._policy = policy
        self._full_policy = full_policy  # `policy` is this layer's section of it
        self._stabilization = Stabilization(policy, peaks, rise)
        self._delay = Delay(policy)
        self._rates = Rates(policy)
        self._misses = 0  # consecutive evaluations in which a trigger lacked its signals
        self._saturated_since_s = math.inf  # the first of the successive evaluations that have found saturation
        self._min_size = policy.min_size
        self.ratios = [trigger for trigger in policy.triggers if isinstance(trigger, Ratio)]
        self.wanted = 0
        """The last decision's size before stabilisation, delay and rate limits were applied."""

    def changed(self, now_s: float, size: int, by: int) -> None:
        """Record that the layer's size changed by `by` to `size`, whether automatically or manually."""
        if by:
            self._rates.changed(now_s, by)
            self._stabilization.changed(now_s, size, by)
            self._delay.reset()
            self._saturated_since_s = math.inf

    def decide(
        self, now_s: float, scene: Scene, ahead: float | None, scheduled: int | None, limit: GrowthLimit | None
    ) -> LayerDecision:
        """Return the layer's target size, with the reasoning behind it.

        Args:
            ahead: The forecast publication rate.
            scheduled: The minimum size that the schedule requires.
            limit: The limit on load-driven growth, if any.
        """
        size = scene.sizes[self._layer]
        policy = self._policy
        proposals = tuple(propose(trigger, self._layer, policy, scene) for trigger in policy.triggers)
        missing = tuple(one.trigger for one in proposals if one.wanted is None)
        lacks_signals = bool(missing) or any(one.partial for one in proposals)  # if so, the layer must not shrink
        floor = self._largest_of(FLOORS, proposals)  # the size that is needed whatever the load
        slo = self._largest_of((Slo,), proposals)  # the size up to which an objective may override the cost gates
        ladder = scene.ladder(self._layer)
        most = ladder.down(policy.max_replicas)
        least = min(ladder.up(self._min_size), most)
        trace = _Trace(ladder)
        self._apply_triggers(trace, proposals, lacks_signals)
        self._apply_fallback(trace, missing)
        if scheduled is not None:
            floor = max(floor, float(scheduled))
        self._apply_forecast(trace, scene, ahead, scheduled)
        self._apply_gates(trace, scene, floor, slo, limit)
        self._apply_tolerance(trace, floor)
        self._apply_factor(trace)
        self.wanted = min(max(trace.rounded, least), most)
        self._prevent_flapping(trace, now_s, self._needed_since_s(now_s, scene))
        self._follow_other_layers(trace, scene, limit)
        wanted = min(max(trace.rounded, least), most)
        reason = f"min_replicas {policy.min_replicas}, max_replicas {policy.max_replicas}"
        if lacks_signals and wanted < size:
            wanted, reason = size, f"{reason}; never fewer while signals are missing"
        if most > policy.max_replicas:
            reason = f"{reason}; max_group_share allows no fewer than {most} at once"
        trace.step("limits", wanted, reason, "disruption" if most > policy.max_replicas else None)
        fewest, reason = scene.history.last.floor  # the connection points that the present sessions and queues need
        if self._layer == CONNECTION_POINT and self.wanted < (fewest := min(fewest, size)):
            self.wanted = fewest
            trace.step("budgets", max(trace.rounded, fewest), reason)
        more, less = trace.why_not(proposals, self._min_size)
        return LayerDecision(
            layer=self._layer,
            size=size,
            target=trace.rounded,
            busy=scene.history.busiest(self._layer).value,
            proposals=proposals,
            stages=tuple(trace.stages),
            missing=missing,
            why_not_more=more,
            why_not_less=less,
        )

    def _needed_since_s(self, now_s: float, scene: Scene) -> float:
        """Return when the saturation began if it now calls for the large step, and otherwise infinity.

        That step has already waited to rule out a spike. The policy's delay has the same purpose, so the two overlap.
        """
        is_saturated = scene.history.last.saturation in (BRIEF, RECURRING, LASTING)
        self._saturated_since_s = min(self._saturated_since_s, now_s) if is_saturated else math.inf
        leaps = self._layer == CONNECTION_POINT and self._policy.has_load_trigger and needs_leap(scene)
        return self._saturated_since_s if leaps else math.inf

    def _prevent_flapping(self, trace: _Trace, now_s: float, needed_since_s: float) -> None:
        wanted = self._stabilization.apply(now_s, trace.size, trace.rounded)
        trace.step("stabilisation", wanted, self._describe_windows(now_s))
        wanted, left_s = self._delay.apply(now_s, trace.size, trace.rounded, needed_since_s)
        trace.step("delay", wanted, f"{left_s:.0f} s more in this direction" if left_s else "held long enough")
        wanted = trace.ladder.away(self._rates.apply(now_s, trace.size, trace.rounded))
        trace.step("rate", wanted, "changes within the periods of behavior")

    def _largest_of(self, kinds: tuple[type, ...], proposals: tuple[Proposal, ...]) -> float:
        """Return the largest size that triggers of these kinds propose, or 0."""
        pairs = zip(self._policy.triggers, proposals, strict=True)
        sizes = [proposal.wanted for trigger, proposal in pairs if isinstance(trigger, kinds)]
        return max((size for size in sizes if size is not None), default=0.0)

    def _describe_windows(self, now_s: float) -> str:
        windows = self._stabilization
        text = f"window {windows.up_s:g} s up, {windows.down_s:.4g} s down"
        risen_s = windows.risen_s(now_s)
        if risen_s is not None:
            text = f"{text}, restarted because the load rose {risen_s:.0f} s ago"
        if not windows.peaks.interval_s:
            return text
        return f"{text}, as peaks recur: released slices were needed again {windows.peaks.interval_s:.0f} s later"

    def _apply_triggers(self, trace: _Trace, proposals: tuple[Proposal, ...], lacks_signals: bool) -> None:
        best = _largest(proposals)
        wanted = float(trace.size) if best is None or best.wanted is None else best.wanted
        reason = MISSING if best is None else f"{best.trigger} proposes the most"
        if lacks_signals and wanted < trace.size:
            wanted, reason = float(trace.size), f"{reason}; never fewer while signals are missing"
        trace.step("triggers", wanted, reason, "missing" if lacks_signals and wanted == trace.size else None)
        trace.is_single_step = best is not None and best.trigger.startswith(STEPS)

    def _apply_fallback(self, trace: _Trace, missing: tuple[str, ...]) -> None:
        self._misses = self._misses + 1 if missing else 0
        fallback = self._full_policy.fallback
        replicas: int | None = getattr(fallback.replicas, self._layer)
        if self._misses < fallback.failure_threshold or replicas is None or fallback.behavior == "current":
            return
        if fallback.behavior == "current_if_lower":
            replicas = min(replicas, trace.size)  # a fallback never shrinks the layer
        if replicas > trace.wanted:
            text = (
                f"signals missing for {self._misses} evaluations ({', '.join(missing)}), behavior {fallback.behavior}"
            )
            trace.step("fallback", float(replicas), text)

    def _apply_forecast(self, trace: _Trace, scene: Scene, ahead: float | None, scheduled: int | None) -> None:
        wanted, reason = trace.wanted, "no increase is forecast"
        utilization = next((one for one in self._policy.triggers if isinstance(one, Utilization)), None)
        rate = scene.rate
        if ahead is not None and utilization is not None and rate is not None and ahead > rate:
            reason = f"{ahead:,.0f} publications a second ahead, {rate:,.0f} now"
            sizing = scene.sizing(self._layer, ahead, utilization.target, self._policy.max_replicas)
            busy = scene.history.busiest(self._layer).value
            use = None
            if busy is not None and rate > 0:
                use = busy_in(utilization, self._layer, self._policy, scene, busy, ahead / rate)
            if use is not None and (use.inside or use.share < use.low):
                # Like the utilization trigger, keep the size while the forecast stays within the tolerance band.
                reason = f"{reason}: not above {use.high:.0%} of the busiest {self._layer} even then"
            # The capacity model sizes the layer if it has enough data. Otherwise, the utilisation is assumed to grow in
            # proportion to the rate.
            elif sizing is not None:
                wanted = max(wanted, float(sizing.best))
            elif busy is not None and rate > 0:
                wanted = max(wanted, trace.size * busy * ahead / rate / utilization.target)
            if self._layer == CONNECTION_POINT and wanted > trace.wanted:
                most, why = useful_points(self._policy, scene, ahead / rate if rate > 0 else 1.0)
                if wanted > most:
                    wanted, reason = max(trace.wanted, float(most)), f"{reason}; {why}"
        if scheduled is not None and scheduled > wanted:
            wanted, reason = float(scheduled), f"the schedule asks for {scheduled}"
        trace.step("forecast", wanted, reason)

    def _apply_gates(self, trace: _Trace, scene: Scene, floor: float, slo: float, limit: GrowthLimit | None) -> None:
        wanted, size, ladder = trace.rounded, trace.size, trace.ladder
        if wanted > size and limit is not None:
            allowed = min(wanted, max(ladder.down(size + limit.headroom), ladder.up(floor)))
            if allowed < wanted:
                trace.step(limit.stage, float(allowed), limit.reason, limit.word)
                wanted = allowed
        if wanted > size:
            most = min(wanted, max(size, self._policy.max_replicas))  # the limits stage caps larger sizes anyway
            gated = gate(self._full_policy.cost, self._layer, most, scene, free=ladder.up(floor))
            allowed, reason = gated.size, gated.reason
            if self._full_policy.cost.on_conflict == "slo" and allowed < min(wanted, ladder.up(slo)):
                allowed = min(wanted, ladder.up(slo))
                reason = f"{reason}; the SLO takes precedence (on_conflict: slo)"
            if gated.word is not None:
                trace.step("gates", float(allowed), reason, gated.word if allowed < wanted else None)
                return
        elif wanted < size:
            least = max(wanted, min(ladder.up(self._min_size), size))  # the limits stage raises smaller sizes anyway
            allowed, reason = caught_up(self._full_policy.guards, self._layer, least, scene)
            if allowed > least:
                trace.step("gates", float(allowed), reason, "catch_up")
                return
        trace.step("gates", trace.wanted, "passed")

    def _apply_tolerance(self, trace: _Trace, floor: float) -> None:
        tolerance = self._policy.tolerance
        ratio = trace.wanted / trace.size - 1
        reason = f"up {tolerance.up:.0%}, down {tolerance.down:.0%}"
        if ratio and not trace.is_single_step and -tolerance.down - EPSILON <= ratio <= tolerance.up + EPSILON:
            trace.step("tolerance", float(max(trace.size, trace.ladder.up(floor))), reason)
        else:
            trace.step("tolerance", trace.wanted, reason)

    def _follow_other_layers(self, trace: _Trace, scene: Scene, limit: GrowthLimit | None) -> None:
        """Adjust this layer's proposed size to suit the resizes of the other layers.

        The layer grows if another layer's growth requires it, and does not shrink while another still needs it. Such
        growth skips this layer's windows and delays, because the other layer has already waited for its own.
        """
        if scene.planned == scene.sizes:
            return
        resized = scene.as_decided
        for kinds in (DEPENDENT, (Ratio,)):  # ratios also apply while load-driven growth is blocked
            need, reason = self._needed(kinds, resized, limit)
            needed_size = trace.ladder.up(need)
            grows = needed_size > max(trace.rounded, trace.size)
            if grows and need > self._needed(kinds, scene.unresized, limit)[0] + EPSILON:  # because of the others
                gated = gate(self._full_policy.cost, self._layer, needed_size, resized, free=needed_size)
                trace.step(
                    "together", float(max(gated.size, trace.rounded)), gated.reason or f"with the others: {reason}"
                )
                return
        need, reason = self._needed(DEPENDENT, resized, limit)
        least = min(trace.ladder.up(need), trace.size)
        if trace.rounded < least:
            trace.step("together", float(least), f"not before the others: {reason}")

    def _needed(self, kinds: tuple[type, ...], scene: Scene, limit: GrowthLimit | None) -> tuple[float, str]:
        proposed = []
        for trigger in self._policy.triggers:
            if isinstance(trigger, kinds):
                one = propose(trigger, self._layer, self._policy, scene)
                if isinstance(trigger, Utilization) and limit is not None and one.wanted is not None:
                    most = scene.ladder(self._layer).down(scene.sizes[self._layer] + limit.headroom)
                    one = msgspec.structs.replace(one, wanted=min(one.wanted, float(most)))
                proposed.append(one)
        best = _largest(tuple(proposed))
        return (0.0, "") if best is None or best.wanted is None else (best.wanted, f"{best.trigger}: {best.reason}")

    def _apply_factor(self, trace: _Trace) -> None:
        goal, size = trace.rounded, trace.size
        factor = self._policy.upscaling_factor if goal > size else self._policy.downscaling_factor
        wanted = trace.ladder.up(size + factor * (goal - size))
        if goal < size and wanted >= size:
            wanted = trace.ladder.down(size - 1)  # otherwise rounding up would prevent any shrinking
        trace.step(
            "factor",
            float(wanted),
            f"upscaling {self._policy.upscaling_factor:g}, downscaling {self._policy.downscaling_factor:g}",
        )


class _Trace:
    """The proposed size of a layer, with a record of each stage that it has passed."""

    def __init__(self, ladder: Ladder) -> None:
        self.ladder = ladder
        self.size = ladder.size
        self.wanted = float(ladder.size)
        self.is_single_step = False
        """Whether one of the STEPS triggers proposed the size, so that the tolerance does not apply."""
        self.stages: list[Stage] = []

    @property
    def rounded(self) -> int:
        """The proposed size, rounded up to an allowed size."""
        return self.ladder.up(self.wanted)

    def step(self, name: str, after: float, reason: str, blocked: str | None = None) -> None:
        """Record the proposed layer size after one stage of the policy evaluation."""
        before = self.wanted
        if blocked is None and self.stages and _held_back(before, after, self.ladder):
            blocked = name
        self.stages.append(Stage(name=name, before=before, after=after, reason=reason, blocked=blocked))
        self.wanted = after

    def why_not(self, proposals: tuple[Proposal, ...], least: int) -> tuple[str, str]:
        """Return two explanations for the operator: why the size is not larger, and why it is not smaller."""
        final = self.wanted
        more = less = ""
        for one in self.stages:  # report the last stage that lowered or raised the size
            before, after = self.ladder.up(one.before), self.ladder.up(one.after)
            if after < before and before > final:
                more = f"{one.name}: {one.reason}"
            if after > before and before < final and one.name != "triggers":
                less = f"{one.name}: {one.reason}"
        best = _largest(proposals)
        asks = MISSING if best is None else f"{best.trigger} asks for no more: {best.reason}"
        if not less and final <= least and best is not None and (best.wanted or 0.0) < final:
            less = f"limits: min_replicas {least}"
        elif not less and best is not None and best.wanted is not None and best.wanted <= final - 1:
            less = f"grid: no smaller one is allowed and efficient; {best.trigger} asks for {best.wanted:.3g}"
        holds = MISSING if best is None else f"{best.trigger} asks for it: {best.reason}"
        return more or asks, less or holds


def _largest(proposals: tuple[Proposal, ...]) -> Proposal | None:
    return max((one for one in proposals if one.wanted is not None), key=lambda one: one.wanted or 0.0, default=None)


def _held_back(before: float, after: float, ladder: Ladder) -> bool:
    """Return whether a stage reduced or prevented a size change."""
    return abs(ladder.up(after) - ladder.size) < abs(ladder.up(before) - ladder.size)
