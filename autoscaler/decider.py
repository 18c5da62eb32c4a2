"""Evaluates a scaling policy in a fixed order of stages, which `kittiwake autoscaler explain -v` shows.

    collect        store each interval's signals; decide nothing during a transition and its warm-up
    aggregate      average over the look-back period (`inputs/history.py`) and the burn windows (`stages/burn.py`)
    triggers       each proposes a size, and the largest wins. A layer with missing signals never shrinks, and grows
                   to its fallback size after failure_threshold evaluations
    forecast       can only raise the size
    gates          limit growth by effectiveness, free cores, efficiency, marginal speed-up, budget and price. An SLO
                   trigger overrides the cost gates unless on_conflict is `cost`. The catch_up gate delays shrinking
    tolerance      ignore small differences
    factor         apply only a fraction of the difference at once
    stabilisation  grow to the minimum of the scale-up window, shrink to the maximum of the scale-down window
    delay          require the same direction for a minimum time
    rate           limit the change per period
    together       grow at once if another layer's growth requires it; do not shrink before a dependent layer does
    limits         clamp to min_replicas and max_replicas
    budgets        keep enough connection points for their sessions, queues and other limits
    grid           change the matchers' partitions and copies at the same size (`stages/partitioning.py`)
    transition     resize all layers at once, within the free capacity and outside excluded periods

Matchers are decided first. They are counted in processes, and each stage rounds to an efficient grid (`grid.py`).
Dependent layers are sized for the other layers' new sizes, so that one transition suffices.

Minimum sizes from the ratio, memory and connections triggers and from the schedule do not depend on load. The
effectiveness and efficiency gates and the tolerance do not apply to them.
"""

import math
from collections import deque
from collections.abc import Mapping
from statistics import fmean
from typing import Any
from zoneinfo import ZoneInfo

import msgspec

from autoscaler.decision import Decision, Estimate, LayerDecision, Stage
from autoscaler.grid import Bounds, Grid, Ladder, grid_of
from autoscaler.inputs.history import History
from autoscaler.inputs.signals import LAYERS, WORKER, Signals, by_load
from autoscaler.model.fitted import FittedCapacity
from autoscaler.periods import excluded, period_of
from autoscaler.policy import LayerPolicy, ScalingPolicy, Slo, SplitMerge
from autoscaler.stages.burn import Level, Watch
from autoscaler.stages.effectiveness import Effectiveness
from autoscaler.stages.forecast import PolicyForecast
from autoscaler.stages.gates import cost_per_hour
from autoscaler.stages.guards import MinRatio, affordable, free_cores
from autoscaler.stages.layer import LayerMachine
from autoscaler.stages.partitioning import Reshaping, ladder, needed_bounds, obstacle, steps_to, substitute
from autoscaler.stages.rates import Peaks, Rise
from autoscaler.stages.shortage import Shortage, count_unplaced
from autoscaler.stages.triggers import Scene, incurable_causes
from autoscaler.workers import worker_decision, worker_policy, worker_signals
from cluster.messages import CONNECTION_POINT, MATCHER
from cluster.metrics.load import DRAINING

HORIZON_S = 30.0
"""How far ahead to forecast the load until the duration of a resize has been measured."""
BETWEEN = "between evaluations"
"""The reason reported for not scaling when the next policy evaluation is not due yet."""
FULL = 0.95
"""From this utilisation on, a connection point's throughput is its capacity."""
DURATIONS_KEPT = 50
"""Number of recent resize durations used to choose how far ahead to forecast the load."""
_SLO_GROWTH, _OTHER_GROWTH, _NO_GROWTH = range(3)  # the priorities of changes, most urgent first


class Decider:
    """Computes each layer's process count from cluster metrics and a scaling policy.

    Args:
        grow: Whether nodes can be requested. Growth then always waits for capacity, and decisions report how much.
    """

    def __init__(
        self, policy: ScalingPolicy, capacity: FittedCapacity, forecast: PolicyForecast, *, grow: bool = False
    ) -> None:
        if grow:
            guards = msgspec.structs.replace(policy.guards, require_placeable=True)
            policy = msgspec.structs.replace(policy, guards=guards)
        self.scales_workers = policy.layers.worker is not None
        self.policy = policy = worker_policy(policy) if self.scales_workers else policy
        self.mode: str = policy.mode
        self.paused = policy.paused
        self.effectiveness = Effectiveness(policy.guards)
        self._capacity = capacity
        self._forecast = forecast
        windows = [
            trigger.max_window_s
            for layer in LAYERS
            if (one := policy.layers.of(layer)) is not None
            for trigger in one.triggers
            if isinstance(trigger, SplitMerge)
        ]
        self._history = History(policy.look_back_period_s, max(windows, default=0.0) + 1)
        self._watches = {one.name: Watch(one) for one in policy.slo}
        peaks = Peaks(policy.guards.hold_peaks_s)
        layers = _layers_of(policy)
        loaded = [layer for layer, one in layers.items() if one.has_load_trigger]
        self.load_layers = LAYERS if loaded and self.scales_workers else loaded
        """The layers for which all stages see the load instead of the busy time."""
        self._rise = Rise(policy.scale_down_window_s, policy.look_back_period_s)
        self._layers = {layer: LayerMachine(layer, one, policy, peaks, self._rise) for layer, one in layers.items()}
        self._shortage = Shortage(layers, policy, self._rise) if grow else None
        self._reshaping = None if policy.layers.matcher is None else Reshaping(policy.layers.matcher)
        self._periods = tuple((text, period_of(text)) for text in policy.guards.excluded_periods)
        self._zone = ZoneInfo(policy.timezone)
        self._resize_durations_s: deque[float] = deque(maxlen=DURATIONS_KEPT)
        self._now_s = 0.0
        self._sizes: dict[str, int] = {}  # in the latest interval, including the partition count
        self._had_transition = False  # in the previous interval
        self._settled_s: float | None = None  # when the last transition ended
        self._evaluated_s: float | None = None
        self._notes: list[str] = []  # findings for the next decision to report

    def succeed(self, former: Decider) -> None:
        """Take over what the decider of the previous policy has learned, and begin with a warm-up."""
        old, new = former.policy, self.policy
        self.effectiveness.blocks.update(former.effectiveness.blocks)
        self._resize_durations_s, self._had_transition = former._resize_durations_s, True
        has_same_signals = (former.scales_workers, former.load_layers) == (self.scales_workers, self.load_layers)
        if old.capacity == new.capacity and has_same_signals:
            self._capacity = former._capacity
        if all(getattr(old, key) == getattr(new, key) for key in ("forecast", "timezone", "look_back_period_s")):
            self._forecast = former._forecast

    def decide(self, now_s: float, signals: Signals, clock_s: float | None = None) -> Decision:
        """Process one metrics interval and return a decision.

        Between two evaluations (`evaluate_interval_s`) the decision has no targets. The caller may ignore targets,
        because each decision starts from the sizes in the signals.

        Args:
            now_s: Monotonic time, used for windows, delays and rate limits.
            clock_s: Unix time, used for the schedule, excluded periods and the decision's timestamp. Defaults to
                `now_s`.
        """
        self._now_s = now_s = max(now_s, self._now_s)
        clock_s = now_s if clock_s is None else clock_s
        signals = by_load(signals, self.load_layers)
        signals = worker_signals(signals) if self.scales_workers else signals
        held = self._collect(now_s, signals)
        elapsed_s = None if self._evaluated_s is None else now_s - self._evaluated_s
        if elapsed_s is not None and elapsed_s < self.policy.evaluate_interval_s - 1e-6:
            return self._unevaluated(clock_s, signals, BETWEEN)
        self._evaluated_s = now_s
        if held:
            return self._unevaluated(clock_s, signals, held)
        decision = self._evaluate(now_s, clock_s, signals)
        return worker_decision(decision) if self.scales_workers else decision

    def _collect(self, now_s: float, signals: Signals) -> str:
        """Store an interval's metrics. Return the reason not to evaluate the policy now, or an empty string."""
        if signals.placement_s is not None:
            self._resize_durations_s.append(signals.placement_s)
        for watch in self._watches.values():
            watch.add(now_s, signals)
        self._forecast.observe(now_s, signals.publications_per_s)
        self._rise.add(now_s, signals.publications_per_s)
        shape = signals.shape
        changed = bool(self._sizes) and self._sizes != shape
        if changed:
            if self._reshaping is not None:
                self._reshaping.changed()
            for layer, machine in self._layers.items():
                size = signals.sizes[layer]
                machine.changed(now_s, size, size - self._sizes[layer])
                if self._shortage is not None:
                    self._shortage.changed(now_s, layer, size, size - self._sizes[layer])
        if changed or (self._had_transition and not signals.transition):
            self._settled_s = now_s
        self._sizes, self._had_transition = shape, signals.transition
        if signals.transition:
            self._clear_measurements()
            return "transition"
        left = 0.0 if self._settled_s is None else self._settled_s + self.policy.guards.warmup_s - now_s
        if left > 1e-6:
            self._clear_measurements()
            return f"warm-up, {left:.0f} s left"
        if self.load_layers and signals.saturation == DRAINING:  # these latencies are due to the former size
            for watch in self._watches.values():
                watch.unsettled()
        self._history.add(now_s, signals)
        self._capacity.observe(now_s, signals)
        if self.mode == "manual":
            return "manual"
        return "paused" if self.paused else ""

    def _clear_measurements(self) -> None:
        self._history.clear()
        for watch in self._watches.values():
            watch.unsettled()

    def horizon_s(self) -> float:
        """Return how far ahead to forecast: the configured time, or the 95th percentile of resize durations."""
        horizon = self.policy.forecast.horizon
        if horizon != "auto":
            return float(horizon)
        if not self._resize_durations_s:
            return HORIZON_S
        ranked = sorted(self._resize_durations_s)
        return ranked[min(len(ranked) - 1, math.ceil(0.95 * len(ranked)) - 1)]

    def _evaluate(self, now_s: float, clock_s: float, signals: Signals) -> Decision:
        levels = {name: watch.level() for name, watch in self._watches.items()}
        scene = Scene(self._history, levels, self._capacity, self._sizes)
        bounds = Bounds()
        if self.policy.layers.matcher is not None:
            bounds = needed_bounds(self.policy.layers.matcher, scene)
            scene.grids = ladder(bounds, self.policy.guards.disruption_budget, scene).grids
        self._notes += self.effectiveness.evaluate(now_s, self._settled_s, self._is_resize_measurable(now_s), scene)
        horizon_s = self.horizon_s()
        forecast_rate = self._forecast.rate_ahead(now_s, horizon_s)
        scheduled = self._forecast.floors(clock_s, horizon_s)
        scheduled = {CONNECTION_POINT: scheduled[WORKER]} if WORKER in scheduled else scheduled
        decisions: dict[str, LayerDecision] = {}
        limits = {
            layer: self.effectiveness.growth_limit(now_s, self._settled_s, layer) for layer in self._layer_order()
        }
        for layer, limit in limits.items():
            growth_limit = limit or free_cores(self.policy.guards, signals.cores, scene)
            machine = self._layers[layer]
            decision = machine.decide(now_s, scene, forecast_rate, scheduled.get(layer), growth_limit)
            if layer == MATCHER:
                decision = self._with_grids(now_s, scene, bounds, decision)
            decisions[layer] = decision
            scene.decided |= {layer: decision.target} if decision.target_grid is None else decision.target_grid.sizes
            scene.wanted |= scene.resized(layer, machine.wanted)
        targets, held = self._plan_resize(clock_s, signals, scene, decisions)
        grid = decisions[MATCHER].target_grid if MATCHER in targets else None
        for layer, target in targets.items():
            if target > signals.sizes[layer] and self.mode == "auto":
                self.effectiveness.begin(now_s, layer, targets if grid is None else targets | grid.sizes, scene)
        period = excluded(self._periods, self._zone, clock_s)
        unplaced = short_of_cores = 0
        if self._shortage is not None:
            unplaced = count_unplaced(decisions.values())
            short_of_cores = self._shortage.of_cores(now_s, scene, forecast_rate, scheduled, limits, decisions)
        notes, self._notes = tuple(self._notes), []
        return Decision(
            at_s=clock_s,
            epoch=signals.epoch,
            layers=tuple(self._with_estimate(decisions[layer], scene) for layer in LAYERS if layer in decisions),
            targets=targets,
            strategy=self.policy.transition.strategy,
            mode=self.mode,
            held=held,
            notes=notes,
            causes=incurable_causes(scene),
            rate=scene.rate,
            forecast_rate=forecast_rate,
            **_slo_fields(levels),
            cost_per_hour=cost_per_hour(self.policy.cost, signals.sizes),
            target_cost_per_hour=cost_per_hour(self.policy.cost, {**signals.sizes, **targets}),
            currency=self.policy.cost.currency,
            unplaced=unplaced,
            short_of_cores=short_of_cores,
            excluded="" if period is None else f"excluded period {period}",
        )

    def _with_grids(self, now_s: float, scene: Scene, bounds: Bounds, decision: LayerDecision) -> LayerDecision:
        """Add the current and target grids (partitions x copies) to the matcher layer's scaling decision."""
        assert self._reshaping is not None, "the policy names the matchers"
        grid, stage = self._reshaping.decide(now_s, scene, bounds, decision, self._layers[MATCHER].wanted)
        present = grid_of(scene.sizes)
        stages = decision.stages if stage is None else (*decision.stages, stage)
        target = decision.target if grid == present else grid.size
        decision = msgspec.structs.replace(decision, target=target, grid=present, target_grid=grid, stages=stages)
        budget, headroom = self.policy.guards.disruption_budget, self._headroom(scene.history.last)
        refusal = obstacle(present, grid, budget, headroom)
        if refusal is None:
            return decision
        grid = substitute(grid, bounds, budget, headroom, scene)
        return _cut(decision, decision.size if grid == present else grid.size, *refusal, grid)

    def _headroom(self, signals: Signals) -> int | None:
        """Return how many more processes may start, or None for no limit."""
        return signals.placeable if self.policy.guards.require_placeable else None

    def _layer_order(self) -> list[str]:
        """Return the layers in the order of deciding: matchers first, but each after those that its ratios refer to."""
        ordered: list[str] = []

        def add(layer: str) -> None:
            if layer not in ordered and layer in self._layers:
                for ratio in self._layers[layer].ratios:
                    add(ratio.of)
                ordered.append(layer)

        for layer in (MATCHER, *LAYERS):
            add(layer)
        return ordered

    def _is_resize_measurable(self, now_s: float) -> bool:
        """Return whether enough time has passed since the last resize to measure its effect.

        That is the warm-up plus a third of a look-back period. A full period would delay further growth.
        """
        if self._settled_s is None:
            return False
        return now_s >= self._settled_s + self.policy.guards.warmup_s + self.policy.look_back_period_s / 3

    def _plan_resize(
        self, clock_s: float, signals: Signals, scene: Scene, decisions: dict[str, LayerDecision]
    ) -> tuple[dict[str, int], str]:
        """Return the layer sizes to request in one resize, and the reason if the resize is postponed.

        A layer whose change is reduced or postponed gets a new entry in `decisions`, with the reason.
        """

        def rank(layer: str) -> int:
            if decisions[layer].target <= signals.sizes[layer]:
                return _NO_GROWTH
            return _SLO_GROWTH if _slo_asks(decisions[layer]) else _OTHER_GROWTH

        wanted = {layer: decisions[layer].target for layer in sorted(decisions, key=rank) if decisions[layer].changes}
        ratios = [
            MinRatio(layer, one.of, one.one_per) for layer, machine in self._layers.items() for one in machine.ratios
        ]
        period = excluded(self._periods, self._zone, clock_s)
        held = ""
        if period is not None and wanted:
            # In an excluded period, only growth for an SLO goes ahead, with the growth that a ratio trigger ties to it.
            urgent = {layer: target for layer, target in wanted.items() if rank(layer) == _SLO_GROWTH}
            for ratio in ratios:
                if ratio.of in urgent and wanted.get(ratio.layer, 0) > signals.sizes[ratio.layer]:
                    urgent[ratio.layer] = wanted[ratio.layer]
            for layer in set(wanted) - set(urgent):
                decisions[layer] = _cut(decisions[layer], signals.sizes[layer], "excluded", f"excluded period {period}")
            held = "" if urgent else f"excluded period {period}"
            wanted = urgent
        headroom, steps = self._headroom(signals), Ladder(signals.sizes[MATCHER])
        if MATCHER in wanted and (grid := decisions[MATCHER].target_grid) is not None:
            steps = steps_to(grid, scene)
            if headroom is not None:
                # Reserve capacity for the matchers that replace others, because they start before those stop. From
                # 3 x 1 to 2 x 2, two matchers are kept, one is replaced, and `affordable` counts one as growth.
                headroom -= min(grid.size, steps.size) - min(grid.kept_in(grid_of(scene.sizes)), steps.size)
        budget = self.policy.guards.disruption_budget
        # The layers are listed by priority, so a shortage of capacity cuts the least urgent change first.
        targets, cut = affordable(budget, headroom, signals.sizes, wanted, ratios, steps.grids)
        for layer, (code, reason) in cut.items():
            target = targets.get(layer, signals.sizes[layer])
            grid = steps.grid(target) if layer == MATCHER and layer in targets else None
            decisions[layer] = _cut(decisions[layer], target, code, reason, grid)
        if MATCHER in wanted and decisions[MATCHER].changes:
            targets[MATCHER] = decisions[MATCHER].target  # also if only the grid changes, not the size
        return targets, held

    def _with_estimate(self, decision: LayerDecision, scene: Scene) -> LayerDecision:
        rate, subscriptions = scene.rate, scene.history.last.subscriptions
        if rate is None or subscriptions is None:
            return decision
        rests_on = self._capacity.rests_on(decision.layer, rate, subscriptions, scene.sizes)
        prediction = self._capacity.predict(decision.layer, decision.size, rate, subscriptions, scene.sizes)
        if prediction is None:
            return msgspec.structs.replace(decision, estimate=Estimate(rests_on=rests_on))
        if decision.layer == CONNECTION_POINT and decision.busy is not None and decision.busy >= FULL and rate:
            # The capacity is being measured right now, whereas the model takes minutes to notice a slower machine.
            mean = fmean(scene.history.shares(CONNECTION_POINT))
            prediction = msgspec.structs.replace(prediction, utilization=decision.busy, capacity_per_s=rate / mean)
        estimate = Estimate(
            rests_on=rests_on,
            utilization=prediction.utilization,
            capacity_per_s=prediction.capacity_per_s,
            speedup=prediction.speedup,
            efficiency=prediction.efficiency,
            karp_flatt=prediction.karp_flatt,
        )
        return msgspec.structs.replace(decision, estimate=estimate)

    def _unevaluated(self, clock_s: float, signals: Signals, held: str) -> Decision:
        cost = cost_per_hour(self.policy.cost, signals.sizes)
        levels = {name: watch.level() for name, watch in self._watches.items()} if held != BETWEEN else {}
        return Decision(
            at_s=clock_s,
            epoch=signals.epoch,
            mode=self.mode,
            held=held,
            rate=signals.publications_per_s,
            **_slo_fields(levels),
            cost_per_hour=cost,
            target_cost_per_hour=cost,
            currency=self.policy.cost.currency,
        )


def _layers_of(policy: ScalingPolicy) -> dict[str, LayerPolicy]:
    """Return the layers' policies. Connection points without an `slo` trigger get those of the other layers."""
    layers = {layer: one for layer in LAYERS if (one := policy.layers.of(layer)) is not None}
    points = layers.get(CONNECTION_POINT)
    if points is not None and not any(isinstance(one, Slo) for one in points.triggers):
        shared = dict.fromkeys(one for layer in layers.values() for one in layer.triggers if isinstance(one, Slo))
        layers[CONNECTION_POINT] = msgspec.structs.replace(points, triggers=(*points.triggers, *shared))
    return layers


def _slo_fields(levels: Mapping[str, Level]) -> dict[str, Any]:
    burns = {name: {"fast": level.fast, "slow": level.slow} for name, level in levels.items()}
    return {
        "slo_left": {name: level.left for name, level in levels.items() if level.left is not None},
        "slo_ms": {name: level.value_ms for name, level in levels.items() if level.value_ms is not None},
        "waits_ms": {
            name: {wait: one.value_ms for wait, one in level.waits.items() if one.value_ms is not None}
            for name, level in levels.items()
            if level.waits
        },
        "slo_burn": {
            name: {window: rate for window, rate in rates.items() if rate is not None} for name, rates in burns.items()
        },
    }


def _slo_asks(decision: LayerDecision) -> bool:
    return any(
        proposal.trigger.startswith("slo ") and proposal.wanted is not None and proposal.wanted > decision.size
        for proposal in decision.proposals
    )


def _cut(decision: LayerDecision, target: int, code: str, reason: str, grid: Grid | None = None) -> LayerDecision:
    """Return a copy of a decision with a different target size. `grid` defaults to the current grid."""
    stage = Stage(name="transition", before=decision.target, after=target, reason=reason, blocked=code)
    grid = grid or decision.grid
    more = decision.why_not_more if decision.target <= target else f"transition: {reason}"
    less = decision.why_not_less if decision.target >= target else f"transition: {reason}"
    return msgspec.structs.replace(
        decision,
        target=target,
        target_grid=grid,
        stages=(*decision.stages, stage),
        why_not_more=more,
        why_not_less=less,
    )
