"""The sections and keys of a scaling policy. The class docstrings appear in the policy's JSON Schema.

`policy_file.py` loads a policy from YAML, and `decider.py` applies it. Keys shared with Ray Serve's
`autoscaling_config` (min_replicas, upscale_delay_s, look_back_period_s, ...) have the same meaning, and `behavior`
follows the Kubernetes HorizontalPodAutoscaler. A duration is a number in the key's unit, or text such as 500ms, 30s,
5m, 2h or 1d. A fraction may be written as 60%, and a number of bytes as 2GiB.
"""

from typing import Annotated, Literal

from msgspec import Meta, structs

from autoscaler.grid import Bounds
from autoscaler.model.costs import Interest
from cluster.config import Settings, Strategy

Share = Annotated[float, Meta(gt=0, le=1)]
Seconds = Annotated[float, Meta(gt=0, le=31 * 86_400)]
SecondsOrNone = Annotated[float, Meta(ge=0, le=31 * 86_400)]
"""A duration for which 0 disables the feature."""
Milliseconds = Annotated[float, Meta(gt=0, le=86_400_000)]
Money = Annotated[float, Meta(ge=0)]
Replicas = Annotated[int, Meta(ge=1, le=2047)]
Amount = Annotated[int, Meta(ge=1)]
Name = Annotated[str, Meta(pattern="^[a-z0-9][a-z0-9_-]{0,62}$")]
LayerName = Literal["connection_point", "access_point", "matcher", "exit_point"]


# --- service level ----------------------------------------------------------------------------------------------------


class Burn(Settings, frozen=True):
    """A burn rate alert, which fires when the error budget is used at `factor` times the sustainable rate.

    window_s: the period over which the burn rate is measured.
    factor: the burn rate at which the alert fires. At a rate of 1, exactly the error budget is used.
    """

    window_s: Seconds
    factor: Annotated[float, Meta(gt=0, le=1000)]


class BurnRates(Settings, frozen=True):
    """The two burn rate alerts of an objective: `fast` detects latency spikes, and `slow` gradual degradation."""

    fast: Burn = Burn(window_s=60, factor=10)
    slow: Burn = Burn(window_s=900, factor=2)


class Objective(Settings, frozen=True):
    """A latency objective (SLO).

    metric: `notification_delay_ms` is the worst of three waits: from accepting a publication until it reaches the
    subscriber's connection point, the time to PUBACK, and the age of connected subscribers' queues. `subscribe_ack_ms`
    runs from receiving a subscription until acknowledging it.
    target: the latency that should not be exceeded, in milliseconds or with a unit, such as `250ms` or `2s`.
    quantile: the fraction of the latencies in `window_s` that should be within `target`, such as `0.99` or `99%`.
    budget: the fraction of latencies that may exceed the target. Defaults to 1 - quantile.
    name: the name by which `slo` triggers refer to this objective.
    window_s: the period over which the quantile is measured.
    """

    name: Name
    target: Milliseconds
    metric: Literal["notification_delay_ms", "subscribe_ack_ms"] = "notification_delay_ms"
    quantile: Annotated[float, Meta(ge=0.5, lt=1)] = 0.99
    window_s: Seconds = 60
    budget: Annotated[float, Meta(gt=0, lt=1)] | None = None
    burn_rate: BurnRates = BurnRates()

    @property
    def allowed_share(self) -> float:
        """The error budget: the fraction of latencies that may exceed the target."""
        return 1 - self.quantile if self.budget is None else self.budget


# --- cost -------------------------------------------------------------------------------------------------------------


class Prices(Settings, frozen=True):
    """The hourly price of one replica of each layer, in `currency`. A worker costs the sum of the four.

    connection_point: the hourly price of one connection point.
    access_point: the hourly price of one access point.
    matcher: the hourly price of one matcher.
    exit_point: the hourly price of one exit point.
    """

    connection_point: Money = 0
    access_point: Money = 0
    matcher: Money = 0
    exit_point: Money = 0

    @property
    def worker(self) -> float:
        return self.connection_point + self.access_point + self.matcher + self.exit_point


class Cost(Settings, frozen=True):
    """Cost limits on growth. An SLO trigger overrides them unless on_conflict is `cost`.

    budget_per_hour: the maximum total price of all replicas.
    max_per_million_notifications: the maximum price of a million notifications at the current rate.
    min_efficiency: the minimum predicted speed-up divided by the slice count. 0 disables the check.
    min_marginal_speedup: the minimum predicted relative gain per added slice. 0 disables the check.
    currency: the label of all prices in explanations. Prices are not converted.
    on_conflict: whether an SLO trigger (`slo`) or a cost limit (`cost`) wins when the two disagree.
    """

    currency: Annotated[str, Meta(min_length=1, max_length=8)] = "EUR"
    replica_hour: Prices = Prices()
    budget_per_hour: Annotated[float, Meta(gt=0)] | None = None
    max_per_million_notifications: Annotated[float, Meta(gt=0)] | None = None
    min_efficiency: Annotated[float, Meta(ge=0, le=1)] = 0
    min_marginal_speedup: Annotated[float, Meta(ge=0, le=1)] = 0
    on_conflict: Literal["slo", "cost"] = "slo"


# --- triggers ---------------------------------------------------------------------------------------------------------


class Utilization(Settings, frozen=True, tag_field="type", tag="utilization"):
    """Resizes the layer to reach `target` utilisation when its busiest slice is outside `min` to `max`.

    Connection points at most double in one step. None is added while one is empty, while their load stays uneven, or
    while clients are being rebalanced and the mean is at most `max` (`target` if one is saturated). Conditions that are
    divided by key lift these limits if they cause a noticeable part of the load.

    target: the desired fraction of time that a slice is busy.
    min: the utilisation below which the layer shrinks. Defaults to target * (1 - tolerance.down).
    max: the utilisation above which the layer grows. Defaults to target * (1 + tolerance.up).
    """

    target: Share
    min: Share | None = None
    max: Share | None = None


class Load(Utilization, frozen=True, tag="load"):
    """Like `utilization`, but without the busy time that larger batches would save. The layer's other triggers follow.

    Saturated workers or connection points hide their demand. They keep their number while that may be a spike, and
    then grow to eight, or to twice as many, in one step. That wait counts towards `upscale_delay_s`.

    target: the desired load of a slice or worker, as a fraction of its capacity.
    min: the load below which the layer shrinks. Defaults to target * (1 - tolerance.down).
    max: the load above which the layer grows. Defaults to target * (1 + tolerance.up).
    """

    target: Share
    min: Share | None = None
    max: Share | None = None


class Slo(Settings, frozen=True, tag_field="type", tag="slo"):
    """Adds a slice while the named objective's burn rate alert fires and this layer is the bottleneck.

    The bottleneck is the busiest layer if that is 50 % busy, and otherwise the one with the largest backlog. A layer
    that is under 25 % busy is never the bottleneck, and only such a layer may shrink during the alert. Connection
    points without an `slo` trigger use those of the other layers.

    name: the name of an objective in the policy's `slo` list.
    """

    name: Name


class Queue(Settings, frozen=True, tag_field="type", tag="queue"):
    """Sizes the layer as total backlog / target_per_replica, like Ray Serve's target_ongoing_requests.

    target_per_replica: the desired backlog per slice, in the unit of `metric`.
    """

    target_per_replica: Annotated[float, Meta(gt=0)]
    metric: Literal["lane_backlog", "lane_backlog_bytes"] = "lane_backlog"


class SplitMerge(Settings, frozen=True, tag_field="type", tag="split_merge"):
    """Adds or removes a matcher partition based on the match time per publication, as in CUPUS (D4.5.1, 4.2).

    A partition is added when any matcher's minimum over its last `window_n` publications exceeds split_above_ms, and
    removed when every matcher's maximum is below merge_below_ms. Copies would not reduce the match time.

    min_window_s: the minimum time that a window spans.
    max_window_s: after this time a window counts even with fewer publications, so that an idle cluster shrinks too.
    split_above_ms: the match time per publication above which a partition is added.
    merge_below_ms: the match time per publication below which a partition is removed.
    window_n: the number of recent publications whose match times form a window.
    """

    split_above_ms: Milliseconds
    merge_below_ms: Milliseconds
    window_n: Amount = 500
    min_window_s: Seconds = 5
    max_window_s: Annotated[float, Meta(gt=0, le=3600)] = 300


class MemoryUse(Settings, frozen=True, tag_field="type", tag="memory"):
    """A scaling trigger that sizes a layer by its memory use or, for matchers, its subscription count.

    The size is the layer's total resident bytes or subscriptions / target_per_replica. For matchers the total counts
    one copy of each partition, and the result is the minimum number of partitions.

    target_per_replica: the desired number of subscriptions or bytes per slice, depending on `metric`.
    metric: `subscriptions`, which only `matcher` can use, or `rss_bytes`.
    """

    target_per_replica: Annotated[float, Meta(gt=0)]
    metric: Literal["subscriptions", "rss_bytes"] = "subscriptions"


class ConnectionCount(Settings, frozen=True, tag_field="type", tag="connections"):
    """A scaling trigger that sets the number of connection points or workers from the number of connected clients.

    The size is connected clients / target_per_replica. No connection point is added while one is empty.

    target_per_replica: the desired number of clients per connection point.
    """

    target_per_replica: Annotated[float, Meta(gt=0)]


class Ratio(Settings, frozen=True, tag_field="type", tag="ratio"):
    """Requires at least one slice for every `one_per` slices of another layer. Every matcher copy counts.

    A policy for `worker` cannot use it.

    of: the other layer, which is `connection_point`, `access_point`, `matcher` or `exit_point`.
    one_per: how many slices of the other layer require one slice of this layer.
    """

    of: LayerName
    one_per: Annotated[float, Meta(gt=0)]


Trigger = Load | Utilization | Slo | Queue | SplitMerge | MemoryUse | ConnectionCount | Ratio


# --- layers -----------------------------------------------------------------------------------------------------------


class Rate(Settings, frozen=True):
    """Limits the size change per `period_s`, in replicas or in percent of the size at the period's start.

    value: the largest change per period, in the unit given by `type`.
    period_s: the length of the sliding period over which changes are added up.
    """

    type: Literal["percent", "replicas"]
    value: Annotated[float, Meta(gt=0)]
    period_s: Annotated[float, Meta(gt=0, le=3600)]


class Scaling(Settings, frozen=True):
    """Limits how fast a layer grows or shrinks.

    stabilization_window_s: growth uses the smallest size proposed in this window, and shrinking the largest. A surge in
    load restarts the scale-down window.
    policies: limits on the change per period. An empty list means no limit.
    select_policy: use the most (max) or least (min) permissive policy, or forbid changes (disabled).
    """

    stabilization_window_s: SecondsOrNone = 0
    policies: tuple[Rate, ...] = (
        Rate(type="percent", value=100, period_s=15),
        Rate(type="replicas", value=4, period_s=15),
    )
    select_policy: Literal["max", "min", "disabled"] = "max"


class ScalingDown(Scaling, frozen=True):
    """Limits how fast a layer shrinks. Has the same keys as `scale_up`, with other defaults."""

    stabilization_window_s: SecondsOrNone = 300
    policies: tuple[Rate, ...] = (Rate(type="percent", value=100, period_s=15),)


class Behavior(Settings, frozen=True):
    """Scaling speed limits, with the defaults of the Kubernetes HorizontalPodAutoscaler."""

    scale_up: Scaling = Scaling()
    scale_down: ScalingDown = ScalingDown()


class Tolerance(Settings, frozen=True):
    """How far a proposed size may differ from the current size without causing a resize.

    The proposal is compared before it is rounded.

    up: the largest proposed growth that is ignored, as a fraction of the current size.
    down: the largest proposed shrinking that is ignored, as a fraction of the current size.
    """

    up: Annotated[float, Meta(ge=0, lt=1)] = 0.1
    down: Annotated[float, Meta(ge=0, lt=1)] = 0.1


class LayerPolicy(Settings, frozen=True):
    """The scaling rules of one layer.

    initial_replicas: the size of a new cluster. Defaults to the size in the cluster's configuration.
    upscaling_factor: the fraction of a proposed growth to apply at once, at least one slice.
    downscaling_factor: the fraction of a proposed shrinking to apply at once, at least one slice.
    upscale_delay_s: how long growth must be proposed continuously.
    downscale_delay_s: how long shrinking must be proposed continuously.
    min_replicas: the smallest number of slices that the autoscaler may choose.
    max_replicas: the largest number of slices that the autoscaler may choose. Without it, the layer cannot grow.
    """

    triggers: Annotated[tuple[Trigger, ...], Meta(min_length=1)]
    min_replicas: Replicas = 1
    max_replicas: Replicas = 1
    initial_replicas: Replicas | None = None
    upscaling_factor: Annotated[float, Meta(gt=0, le=10)] = 1.0
    downscaling_factor: Annotated[float, Meta(gt=0, le=1)] = 1.0
    upscale_delay_s: SecondsOrNone = 30
    downscale_delay_s: SecondsOrNone = 600
    tolerance: Tolerance = Tolerance()
    behavior: Behavior = Behavior()

    @property
    def min_size(self) -> int:
        return self.min_replicas

    @property
    def has_load_trigger(self) -> bool:
        return any(isinstance(one, Load) for one in self.triggers)


class MatcherPolicy(LayerPolicy, frozen=True):
    """The scaling rules of the matcher layer. Replicas are processes: partitions times copies.

    min_partitions: the memory and split_merge triggers, and frequent subscription changes, may add more.
    min_copies: minimum copies per partition. With 2, traffic continues on a copy when a matcher dies.
    max_copies: maximum copies per partition. With 1, the layer grows only by partitions.
    """

    min_partitions: Replicas = 1
    min_copies: Replicas = 1
    max_copies: Replicas = 2047

    @property
    def min_size(self) -> int:
        return max(self.min_replicas, self.min_partitions * self.min_copies)

    @property
    def bounds(self) -> Bounds:
        return Bounds(self.min_replicas, self.max_replicas, self.min_partitions, self.min_copies, self.max_copies)


class LayerPolicies(Settings, frozen=True):
    """The scaling rules per layer. Omitted layers are not scaled. `worker` scales all four together instead."""

    connection_point: LayerPolicy | None = None
    access_point: LayerPolicy | None = None
    matcher: MatcherPolicy | None = None
    exit_point: LayerPolicy | None = None
    worker: LayerPolicy | None = None

    def of(self, layer: str) -> LayerPolicy | None:
        found: LayerPolicy | None = getattr(self, layer)
        return found


# --- forecast, transition, guards -------------------------------------------------------------------------------------


class Scheduled(Settings, frozen=True):
    """A schedule entry that guarantees a layer a minimum size at recurring times.

    The layer has `min_replicas` or more for `for_s` after each match of `cron`, in the policy's timezone.

    cron: when the period starts, as a cron expression with five fields, such as `0 7 * * 1-5`.
    layer: the layer to scale, which is `connection_point`, `access_point`, `matcher`, `exit_point` or `worker`.
    min_replicas: the minimum number of slices during the period.
    for_s: the length of the period.
    """

    cron: Annotated[str, Meta(min_length=9, max_length=128)]
    layer: Literal[LayerName, "worker"]
    min_replicas: Replicas
    for_s: Seconds


class ForecastPolicy(Settings, frozen=True):
    """Forecasts the publication rate `horizon` ahead. A forecast can only raise a size.

    method: `linear` (trend over the look-back period), `holt_winters` (trend and season) or `schedule` (only the
    schedule). The schedule applies with every method except `none`.
    season_s: the season length for holt_winters.
    horizon: `auto` is the 95th percentile of past resize durations, or 30 s before the first resize.
    """

    method: Literal["none", "linear", "holt_winters", "schedule"] = "none"
    season_s: Seconds = 86_400
    horizon: Literal["auto"] | Seconds = "auto"
    schedule: tuple[Scheduled, ...] = ()


class TransitionPolicy(Settings, frozen=True):
    """How resizes are carried out.

    strategy: as in `kittiwake scale --strategy`. Defaults to the cluster's configuration, which also sets the wave
    size (`transitions.wave_bytes`) and the warm spares (`ray.spares`).
    """

    strategy: Strategy | None = None


class CapacityPolicy(Settings, frozen=True):
    """The capacity model's initial assumptions about the cost of matching.

    interest: the output of `kittiwake analyse interest`, as a path relative to the policy file or as inline values.
    Loading replaces a path with the values, so the policy can be sent to another node. Defaults to the costs measured
    by `bench.sweep`.
    """

    interest: str | Interest | None = None

    @property
    def known(self) -> Interest | None:
        assert not isinstance(self.interest, str), "load_policy has read it"
        return self.interest


class Disruption(Settings, frozen=True):
    """Limits how much one transition may change.

    max_replicas_moving: slices started and stopped over all layers. One copy of every partition is always allowed.
    max_group_share: the fraction of key groups moved by removing partitions. Removing one is always allowed.
    """

    max_replicas_moving: Amount = 2047
    max_group_share: Share = 1.0


class Guards(Settings, frozen=True):
    """Protections against harmful or useless resizes.

    warmup_s: how long to ignore signals after a resize.
    min_gain: a scale-out that achieves less than this fraction of its predicted gain is ineffective. 0 disables this.
    block_s: how long an ineffective scale-out blocks load-driven growth. Doubles with each consecutive one, up to 16
    times. Resets when the load or size doubles or halves, or the layer shrinks or becomes overloaded.
    catch_up_s: shrinking waits until the remaining slices could clear the backlog in this time. 0 disables this.
    require_placeable: growth waits while no node has capacity, and load-driven growth also while all cores are busy.
    With `ray.grow` it is always true, and the autoscaler requests a node from Ray.
    hold_peaks_s: if a released size is needed again within this time, the layer shrinks only after 1.5 times the
    interval between such peaks, up to this time. 0 disables this.
    excluded_periods: times such as `Sat 02:00-04:00`, `Mon-Fri 07:00-09:30` or `22:00-06:00`, in the policy's timezone,
    in which only an SLO trigger may resize the cluster.
    """

    warmup_s: SecondsOrNone = 20
    min_gain: Annotated[float, Meta(ge=0, le=1)] = 0.1
    block_s: SecondsOrNone = 900
    catch_up_s: SecondsOrNone = 30
    require_placeable: bool = True
    hold_peaks_s: SecondsOrNone = 3600
    excluded_periods: tuple[str, ...] = ()
    disruption_budget: Disruption = Disruption()


class FallbackReplicas(Settings, frozen=True):
    """The fallback size of each layer. Omitted layers keep their size.

    connection_point: the fallback number of connection points.
    access_point: the fallback number of access points.
    matcher: the fallback number of matchers.
    exit_point: the fallback number of exit points.
    worker: the fallback number of workers.
    """

    connection_point: Replicas | None = None
    access_point: Replicas | None = None
    matcher: Replicas | None = None
    exit_point: Replicas | None = None
    worker: Replicas | None = None


class Fallback(Settings, frozen=True):
    """The size to use for a layer when the metrics (signals) for its triggers are missing.

    behavior: as in KEDA; `current` keeps the size. A fallback never shrinks a layer.
    failure_threshold: how many consecutive evaluations without signals activate the fallback.
    """

    failure_threshold: Amount = 3
    replicas: FallbackReplicas = FallbackReplicas()
    behavior: Literal["static", "current", "current_if_higher", "current_if_lower"] = "current_if_higher"


class Partner(Settings, frozen=True):
    """A cluster that serves new subscribers during a burst. A link must feed it, and it must accept the same logins.

    name: the partner's name in explanations and metrics.
    url: the address at which subscribers reach the partner, such as `kittiwakes://valencia.example:7400`.
    max_subscribers: the maximum number of subscribers to send there.
    subscriber_hour: the hourly price of one subscriber, in `cost.currency`.
    """

    name: Name
    url: Annotated[str, Meta(min_length=1, max_length=512)]
    max_subscribers: Amount
    subscriber_hour: Money = 0


class BurstPolicy(Settings, frozen=True):
    """Sends new subscribers to the cheapest partner while the cluster misses an objective and cannot grow.

    after_s: how long an objective must be missed at a growth limit before a burst starts.
    calm_s: how long the objectives must be met, without a layer at a growth limit, before a burst stops.
    budget_per_hour: the maximum hourly price of all subscribers at partners, apart from `cost.budget_per_hour`.
    """

    partners: Annotated[tuple[Partner, ...], Meta(max_length=16)] = ()
    after_s: SecondsOrNone = 30
    calm_s: SecondsOrNone = 120
    budget_per_hour: Annotated[float, Meta(gt=0)] | None = None


class Metadata(Settings, frozen=True):
    """Identifies the policy.

    name: the policy's name in explanations and metrics.
    """

    name: Name


class ScalingPolicy(Settings, frozen=True):
    """A complete scaling policy.

    mode: `auto` resizes the cluster, `advise` only reports decisions, and `manual` makes no decisions.
    paused: suspends autoscaling until it is resumed.
    evaluate_interval_s: the time between two scaling decisions.
    metrics_interval_s: the time between two metrics reports of a slice. Replaces the cluster's `metrics.interval_ms`.
    look_back_period_s: the period over which metrics are averaged. Must be at least `metrics_interval_s`.
    timezone: the IANA time zone, such as `Europe/Madrid`, of schedules, excluded periods and explanations.
    """

    apiVersion: Literal["kittiwake/v1"]
    kind: Literal["ScalingPolicy"]
    metadata: Metadata
    layers: LayerPolicies
    mode: Literal["auto", "advise", "manual"] = "auto"
    paused: bool = False
    evaluate_interval_s: Annotated[float, Meta(ge=0.1, le=3600)] = 2
    metrics_interval_s: Annotated[float, Meta(ge=0.1, le=60)] = 1
    look_back_period_s: Seconds = 30
    timezone: str = "UTC"
    slo: tuple[Objective, ...] = ()
    cost: Cost = Cost()
    forecast: ForecastPolicy = ForecastPolicy()
    transition: TransitionPolicy = TransitionPolicy()
    capacity: CapacityPolicy = CapacityPolicy()
    guards: Guards = Guards()
    fallback: Fallback = Fallback()
    burst: BurstPolicy = BurstPolicy()

    @property
    def scale_down_window_s(self) -> float:
        """The longest time that any layer waits before it shrinks: its stabilisation window plus its delay."""
        layers = [one for one in structs.astuple(self.layers) if one is not None]
        return max(
            (one.behavior.scale_down.stabilization_window_s + one.downscale_delay_s for one in layers), default=0.0
        )
