"""Simulates what a scaling policy would have done, given a recording of a cluster's metrics.

A capacity model is first fitted to the whole recording. Then the real decider and controller process each interval:

    measured    the policy chose the recorded sizes, and gets the recorded signals
    predicted   the policy chose other sizes. Busy time, backlog and match time come from the model, corrected by its
                error at the recorded sizes. Latency is that of the last lightly loaded interval plus modelled queueing

A replay cannot show:
* the demand that backpressure hid while the recorded cluster was saturated (`saturated_s`);
* backpressure in the simulated cluster, where publications queue up instead (`waited_s`);
* the cost of a resize;
* the model's accuracy at sizes that are not in the recording (`error`).
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from statistics import median
from typing import Final

import msgspec

from autoscaler.controller import Controller
from autoscaler.decider import Decider
from autoscaler.grid import grid_of
from autoscaler.inputs.history import merge_spreads
from autoscaler.inputs.signals import DELAY_BOUNDS_MS, LAYERS, Histogram, NodeSignals, Signals, SliceSignals, Spread
from autoscaler.model.costs import Load
from autoscaler.model.fitted import FittedCapacity
from autoscaler.policy import ScalingPolicy
from autoscaler.simulation.plant import (
    NEARLY_ALL,
    WORK_MS,
    Passed,
    Queues,
    Resizing,
    delays,
    histogram_from,
    shifted_distribution,
    silenced,
    slice_of,
)
from autoscaler.simulation.scorecard import Scorecard
from autoscaler.stages.forecast import PolicyForecast
from autoscaler.workers import worker_signals
from cluster.messages import CONNECTION_POINT, EXIT_POINT
from cluster.metrics.histogram import quantile

OPERATION_S: Final = 5.0
"""The assumed duration of a resize if the recording contains none."""

LIGHT_LOAD: Final = 0.75
"""Up to this utilisation of its busiest process, a cluster is lightly loaded: its latency includes no queueing."""

SATURATED: Final = 0.95
CORRECTION_MIN, CORRECTION_MAX = 0.5, 2.0
"""Bounds of the factor that corrects the model's predictions towards the measurements."""

WAIT_S: Final = 1.0
"""The queueing time at which a live cluster would apply backpressure to publishers."""

POINTS: Final = 4000
"""Maximum number of points plotted for one replay. Longer recordings are downsampled."""

type Intervals = Iterable[tuple[float, Signals]]


@dataclass(frozen=True)
class Point:
    """One sample for plotting. `p99_ms` is None if nothing was delivered."""

    at_s: float
    rate: float | None
    sizes: dict[str, int]
    p99_ms: float | None
    predicted: bool


@dataclass
class Fit:
    """The capacity model fitted to a recording, and the recording's totals."""

    capacity: FittedCapacity
    first_s: float
    last_s: float
    intervals: int
    sizes: dict[str, int]
    operation_s: float  # the median duration of a resize
    operations: int  # the number of recorded resizes
    saturated_s: float  # seconds in which some slice was saturated
    delays_s: float
    """Seconds of the recording that have latency histograms."""

    error: float
    """The capacity model's relative error at the recorded sizes, for the layer where it is largest."""

    words: str  # the evidence behind `error`, as a sentence for the operator


@dataclass
class ReplayResult:
    """The score and plot data of one replayed policy, or of the recorded cluster as a baseline."""

    name: str
    card: Scorecard
    points: list[Point] = field(default_factory=list)
    measured_s: float = 0.0
    predicted_s: float = 0.0
    waited_s: float = 0.0
    """Simulated seconds in which publications were queued for at least WAIT_S."""


def fit(intervals: Intervals) -> Fit | None:
    """Fit a capacity model to a recording; None if it is empty."""
    capacity = FittedCapacity()
    first_s = last_s = saturated_s = delays_s = 0.0
    count = 0
    sizes: dict[str, int] = {}  # at the start of the recording
    placements = []
    last_active: Signals | None = None
    for at_s, signals in intervals:
        if not count:
            first_s, sizes = at_s, signals.shape
        count += 1
        last_s = at_s
        if signals.publications_per_s:
            last_active = signals
        capacity.observe(at_s, signals)
        if signals.placement_s is not None:
            placements.append(signals.placement_s)
        busiest = max((one.useful_share or 0.0 for one in signals.slices), default=0.0)
        saturated_s += signals.interval_s * (busiest >= SATURATED)
        delays_s += signals.interval_s * (signals.delay is not None)
    if not count:
        return None
    error, words = math.inf, "nothing was learned: no interval has a rate, subscriptions and useful shares"
    if last_active is not None:
        load = capacity.load(last_active.publications_per_s or 1.0, last_active.subscriptions or 0)
        found = [
            capacity.model.confidence(layer, last_active.shape, load) for layer in LAYERS if capacity.model.seen(layer)
        ]
        if found:
            worst = max(found, key=lambda one: one.error)
            error, words = worst.error, worst.words
    return Fit(
        capacity,
        first_s,
        last_s,
        count,
        sizes,
        operation_s=median(placements) if placements else OPERATION_S,
        operations=len(placements),
        saturated_s=saturated_s,
        delays_s=delays_s,
        error=error,
        words=words,
    )


def recorded(intervals: Intervals, plant: Fit, yardstick: ScalingPolicy) -> ReplayResult:
    """Score the recorded cluster itself, as a baseline for the replayed policies."""
    run = ReplayResult("as recorded", Scorecard(yardstick))
    stride = -(-plant.intervals // POINTS)
    for index, (at_s, signals) in enumerate(intervals):
        run.card.add(at_s, signals.interval_s, signals.shape, signals.delay, signals.subscribe_ack)
        run.measured_s += signals.interval_s
        if index % stride == 0:
            run.points.append(_point(at_s, signals, False))
    run.card.finish()
    return run


def replay(
    policy: ScalingPolicy,
    intervals: Intervals,
    plant: Fit,
    yardstick: ScalingPolicy,
    advance: Callable[[], None] = lambda: None,
) -> ReplayResult:
    """Simulate a policy on a recording, ignoring its `mode` and `paused` settings.

    Args:
        plant: The model of the recorded cluster (the "plant" of control theory).
        yardstick: The policy whose objectives and prices are used for scoring.
    """
    forecast = PolicyForecast(policy.forecast, policy.timezone, policy.look_back_period_s)
    controller = Controller(Decider(policy, FittedCapacity(policy.capacity.known), forecast))
    controller.set_mode("auto")
    controller.resume()
    run = ReplayResult(policy.metadata.name, Scorecard(yardstick))
    if policy.layers.worker is not None:  # the layers of a worker share one core, so they form one queue
        plant = fit((at_s, worker_signals(one)) for at_s, one in intervals) or plant
        intervals = ((at_s, worker_signals(one)) for at_s, one in intervals)
    cluster = _Cluster(plant)
    stride = -(-plant.intervals // POINTS)
    for index, (at_s, signals) in enumerate(intervals):
        simulated, predicted = cluster.step(at_s, signals)
        if cluster.ended:
            controller.ended("done")
        for request in controller.tick(at_s, simulated):
            if cluster.resizing.begin(at_s, request.shape, plant.operation_s):
                controller.accepted(cluster.resizing.epoch)
            else:
                controller.refused("another operation is in progress")
        run.card.add(at_s, signals.interval_s, simulated.shape, simulated.delay, simulated.subscribe_ack)
        if predicted:
            run.predicted_s += signals.interval_s
            run.waited_s += signals.interval_s * (cluster.wait_s >= WAIT_S)
        else:
            run.measured_s += signals.interval_s
        if index % stride == 0:
            run.points.append(_point(at_s, simulated, predicted))
        advance()
    run.card.finish()
    return run


def _point(at_s: float, signals: Signals, predicted: bool) -> Point:
    p99 = None if signals.delay is None else quantile(signals.delay, DELAY_BOUNDS_MS, 0.99)
    return Point(at_s, signals.publications_per_s, dict(signals.sizes), p99, predicted)


class _Cluster:
    """Simulates the recorded load on a cluster with other sizes. Every `signals` argument is a recorded interval."""

    def __init__(self, plant: Fit) -> None:
        self._model = plant.capacity.model
        self.resizing = Resizing(dict(plant.sizes))
        self.ended = False  # whether a resize finished in the last step
        self.wait_s = 0.0  # the queueing time at the end of the last predicted step
        self._queues = Queues()
        self._correction = dict.fromkeys(LAYERS, 1.0)  # measured utilisation divided by predicted
        self._light_latencies: dict[str, Histogram] = {}  # the latencies of the last lightly loaded interval, by signal
        self._light_busy = dict.fromkeys(LAYERS, 0.0)  # the predicted utilisations in that interval
        self._subscriptions = 0

    def step(self, at_s: float, signals: Signals) -> tuple[Signals, bool]:
        """Return an interval's metrics at the simulated sizes, and whether they are predicted instead of measured."""
        running = self.resizing.running
        self.ended = self.resizing.advance(at_s)
        if signals.subscriptions is not None:
            self._subscriptions = signals.subscriptions
        self._calibrate(signals)
        idle = all(waiting < 1 for waiting in self._queues.waiting.values())
        if self.resizing.sizes == signals.shape and idle and not running and not signals.transition:
            self._queues = Queues()
            return msgspec.structs.replace(signals, epoch=self.resizing.epoch), False
        return self._predict(signals, running), True

    def _load(self, signals: Signals) -> Load:
        rate = signals.publications_per_s or 0.0
        fan_out = (signals.notifications_per_s or 0.0) / rate if rate else 0.0
        return Load(rate, self._subscriptions, fan_out, signals.changes_per_s or 0.0, signals.mqtt_share)

    def _calibrate(self, signals: Signals) -> None:
        """Update the factors that correct the model, and save the latencies of a lightly loaded interval."""
        if signals.transition or not signals.publications_per_s:
            return
        load = self._load(signals)
        busiest = {}
        for layer in LAYERS:
            known = [one.useful_share for one in signals.of(layer) if one.useful_share is not None]
            if len(known) < signals.sizes[layer]:
                continue
            busiest[layer] = max(known)
            mean, expected = sum(known) / len(known), self._model.busy(layer, signals.shape, load)
            if max(known) < SATURATED and expected > 0:
                self._correction[layer] = min(max(mean / expected, CORRECTION_MIN), CORRECTION_MAX)
        if len(busiest) == len(LAYERS) and max(busiest.values()) <= LIGHT_LOAD:
            self._light_busy = {layer: self._model.utilisation(layer, signals.shape, load) for layer in LAYERS}
            for name, counts in (("delay", signals.delay), ("subscribe_ack", signals.subscribe_ack)):
                if counts is not None and any(counts):
                    self._light_latencies[name] = counts

    def _predict(self, signals: Signals, running: bool) -> Signals:
        sizes, load, seconds = dict(self.resizing.sizes), self._load(signals), signals.interval_s
        capacities = {layer: self._model.capacity(layer, sizes, load) / self._correction[layer] for layer in LAYERS}
        passed = self._queues.step(seconds, load.publications_per_s, capacities)
        _, self.wait_s = passed.wait_s
        uses = {layer: min(1.0, passed.through[layer] / capacities[layer]) for layer in LAYERS}
        delivered = passed.through[EXIT_POINT] * load.notifications_per_publication
        known = signals.publications_per_s is not None
        slices = tuple(one for layer in LAYERS for one in self._slices(layer, signals, load, passed.through[layer]))
        return Signals(
            interval_s=seconds,
            epoch=self.resizing.epoch,
            sizes=self.resizing.slices,
            transition=running,
            placeable=None if signals.placeable is None else self._headroom(signals),
            cores=signals.cores,
            nodes=_nodes(signals, slices),
            publications_per_s=passed.through[CONNECTION_POINT] if known else None,
            notifications_per_s=delivered if known and signals.notifications_per_s is not None else None,
            delay=self._delays("delay", signals.delay, uses, passed, round(delivered * seconds)),
            subscribe_ack=self._delays("subscribe_ack", signals.subscribe_ack, uses, passed, None),
            placement_s=self.resizing.placement_s,
            slices=slices,
        )

    def _headroom(self, signals: Signals) -> int:
        """Return how many more processes would fit on the simulated cluster's nodes."""
        more = sum(signals.sizes.values()) - sum(self.resizing.slices.values())
        return max(0, (signals.placeable or 0) + more)

    def _slices(self, layer: str, signals: Signals, load: Load, rate: float) -> list[SliceSignals]:
        sizes, recorded_slices = self.resizing.sizes, signals.of(layer)
        count, layer_load = sizes[layer], load.at(rate)
        # As many slices are silent as in the recording, but all of them only if all were silent there.
        silent = sum(1 for one in recorded_slices if one.useful_share is None)
        silent = count if recorded_slices and silent == len(recorded_slices) else min(silent, count - 1)
        work = self._model.seconds(layer, sizes, layer_load) * rate
        mean = self._model.busy(layer, sizes, layer_load) * self._correction[layer]
        # Wake-up overhead decreases under load, so it alone must not saturate a slice.
        mean = min(mean, max(work * self._correction[layer], 0.9))
        busiest = mean * self._model.skew(layer, count)
        others = mean if count == 1 else max(0.0, (mean * count - busiest) / (count - 1))
        ratio = self._match_time_ratio(signals, load)
        simulated = []
        for slot in range(count):
            one = slice_of(layer, slot, sizes, layer_load)
            if slot >= count - silent:
                simulated.append(silenced(one))
                continue
            waiting = self._queues.waiting[layer] / count
            simulated.append(
                msgspec.structs.replace(
                    one,
                    useful_share=min(1.0, busiest if slot == 0 else others),
                    backlog_messages=round(waiting),
                    backlog_bytes=round(waiting * _bytes_per_message(recorded_slices)),
                    match_ms=_scaled_match_times(recorded_slices, ratio),
                    connections=_per_slice(recorded_slices, "connections", count),
                    rss_bytes=_per_slice(recorded_slices, "rss_bytes", len(recorded_slices) or 1),
                )
            )
        return simulated

    def _match_time_ratio(self, signals: Signals, load: Load) -> float:
        """Return how many times longer matching takes with the simulated partition count than with the recorded one."""
        recorded, now = (
            self._model.work(grid_of(one).partitions, load) for one in (signals.shape, self.resizing.sizes)
        )
        return now.matching / recorded.matching if recorded.matching > 0 else 1.0

    def _delays(
        self, name: str, counts: Histogram | None, uses: dict[str, float], passed: Passed, samples: int | None
    ) -> Histogram | None:
        if counts is None:
            return None
        samples = sum(counts) if samples is None else samples
        baseline = self._light_latencies.get(name)
        if baseline is None:
            return delays(list(uses.values()), passed.wait_s, samples)
        extra_ms = 0.0
        for layer, use in uses.items():
            added_ms = WORK_MS / (1 - min(use, NEARLY_ALL)) - WORK_MS / (1 - min(self._light_busy[layer], NEARLY_ALL))
            extra_ms += max(0.0, added_ms)
        return histogram_from(samples, shifted_distribution(baseline, passed.wait_s, extra_ms))


def _nodes(signals: Signals, slices: Iterable[SliceSignals]) -> tuple[NodeSignals, ...]:
    """Return the nodes' CPU load with the simulated broker processes in place of the recorded ones.

    The difference is distributed in proportion to the nodes' cores. Load from other programs is unchanged.
    """
    more = sum(one.useful_share or 0.0 for one in slices) - sum(one.useful_share or 0.0 for one in signals.slices)
    cores = sum(node.cores for node in signals.nodes if node.busy is not None)

    def adjusted(node: NodeSignals) -> NodeSignals:
        if node.busy is None:
            return node
        share = more * node.cores / cores
        busy = min(node.cores, max(0.0, node.busy + share))
        return msgspec.structs.replace(node, busy=busy, slices=min(busy, max(0.0, (node.slices or 0.0) + share)))

    return tuple(adjusted(node) for node in signals.nodes)


def _scaled_match_times(slices: Iterable[SliceSignals], ratio: float) -> Spread | None:
    known = [one.match_ms for one in slices if one.match_ms is not None and one.match_ms.count]
    if not known:
        return None
    total = merge_spreads(known)
    return Spread(total.count // len(known), total.min * ratio, total.max * ratio, total.mean * ratio)


def _bytes_per_message(slices: Iterable[SliceSignals]) -> float:
    messages = sum(one.backlog_messages or 0 for one in slices)
    return sum(one.backlog_bytes or 0 for one in slices) / messages if messages else 0.0


def _per_slice(slices: Iterable[SliceSignals], name: str, count: int) -> int | None:
    known = [value for one in slices if (value := getattr(one, name)) is not None]
    return round(sum(known) / count) if known else None
