"""Finds contradictory values and undefined names in a scaling policy."""

import re
from collections.abc import Iterator
from zoneinfo import ZoneInfo

from autoscaler.cron import parse_cron
from autoscaler.inputs.signals import LAYERS, WORKER
from autoscaler.periods import period_of
from autoscaler.policy import (
    ConnectionCount,
    LayerPolicy,
    Load,
    MatcherPolicy,
    MemoryUse,
    Ratio,
    ScalingPolicy,
    Slo,
    SplitMerge,
    Trigger,
    Utilization,
)
from cluster.config.sections import MAX_COPIES
from cluster.errors import ConfigError
from cluster.helpers.yaml_lines import Path
from cluster.messages import CONNECTION_POINT, MATCHER

Found = Iterator[tuple[Path, str]]
_URL = re.compile(r"kittiwakes?://(?:(?:[\w.-]+|\[[\w:.%]+\])(?::\d{1,5})?(?:,(?!$)|/?$))+")


def contradictions(policy: ScalingPolicy) -> Found:
    """Yield the key path and the error message of each contradiction in the policy."""
    layers = {layer: one for layer in (*LAYERS, WORKER) if (one := policy.layers.of(layer)) is not None}
    if not layers:
        yield ("layers",), f"no layer is named; allowed are {', '.join(LAYERS)}, {WORKER}"
    if WORKER in layers and len(layers) > 1:
        yield ("layers", WORKER), "a worker has a slice of every layer; name either worker or single layers"
    yield from _intervals(policy)
    yield from _objectives(policy)
    for layer, one in layers.items():
        yield from _layer(policy, layer, one)
    yield from _ratios(layers)
    yield from _cost(policy, layers)
    yield from _forecast(policy, layers)
    yield from _burst(policy)
    yield from _rest(policy, layers)


def _intervals(policy: ScalingPolicy) -> Found:
    if policy.evaluate_interval_s < policy.metrics_interval_s:
        yield ("evaluate_interval_s",), f"below metrics_interval_s ({policy.metrics_interval_s:g} s)"
    if policy.look_back_period_s < policy.metrics_interval_s:
        yield ("look_back_period_s",), f"below metrics_interval_s ({policy.metrics_interval_s:g} s)"
    try:
        ZoneInfo(policy.timezone)
    except OSError, ValueError, KeyError:
        yield ("timezone",), f"{policy.timezone!r} is not an IANA time zone, such as Europe/Madrid"


def _objectives(policy: ScalingPolicy) -> Found:
    names = [one.name for one in policy.slo]
    for place, one in enumerate(policy.slo):
        path: Path = ("slo", place)
        if one.name in names[:place]:
            yield (*path, "name"), f"{one.name} is defined twice"
        fast, slow = one.burn_rate.fast, one.burn_rate.slow
        if fast.window_s >= slow.window_s:
            yield (*path, "burn_rate", "fast", "window_s"), f"not below that of slow ({slow.window_s:g} s)"
        if fast.factor < slow.factor:
            yield (*path, "burn_rate", "fast", "factor"), f"below that of slow ({slow.factor:g})"
        for word, burn in (("fast", fast), ("slow", slow)):
            most = 1 / one.allowed_share
            if burn.factor > most + 1e-9:
                text = f"can never be reached: with a budget of {one.allowed_share:g} the most is {most:g}"
                yield (*path, "burn_rate", word, "factor"), text
        for section, window_s in ((path, one.window_s), ((*path, "burn_rate", "fast"), fast.window_s)):
            if window_s < policy.metrics_interval_s:
                yield (*section, "window_s"), f"a window below metrics_interval_s ({policy.metrics_interval_s:g} s)"


def _layer(policy: ScalingPolicy, layer: str, one: LayerPolicy) -> Found:
    path: Path = ("layers", layer)
    if one.min_replicas > one.max_replicas:
        yield (*path, "min_replicas"), f"{one.min_replicas} is above max_replicas ({one.max_replicas})"
    elif isinstance(one, MatcherPolicy):
        yield from _grid(one)
    elif layer == WORKER and one.max_replicas > MAX_COPIES:
        yield (*path, "max_replicas"), f"{one.max_replicas}; a cluster has at most {MAX_COPIES} workers"
    initial = one.initial_replicas
    if initial is not None and layer == WORKER:
        yield (*path, "initial_replicas"), "workers are added after the start; use min_replicas"
    elif initial is not None and not one.min_replicas <= initial <= one.max_replicas:
        allowed = f"min_replicas to max_replicas ({one.min_replicas} to {one.max_replicas})"
        yield (*path, "initial_replicas"), f"{initial}; allowed is {allowed}"
    for place, trigger in enumerate(one.triggers):
        for key, text in _trigger(policy, layer, trigger):
            yield (*path, "triggers", place, key), text
    kinds = [type(trigger) for trigger in one.triggers]
    if Load in kinds and Utilization in kinds:
        yield (*path, "triggers", kinds.index(Load)), "load replaces utilization; name one of them"
    for place, kind in enumerate(kinds):
        if kind in (Load, Utilization, SplitMerge) and kind in kinds[:place]:
            yield (*path, "triggers", place), f"a second {kind.__struct_config__.tag}; one is allowed"
    if all(isinstance(trigger, Slo) for trigger in one.triggers) and one.max_replicas > one.min_replicas:
        yield (*path, "triggers"), "an slo trigger alone never scales in; add another, such as load"


def _grid(one: MatcherPolicy) -> Found:
    path: Path = ("layers", MATCHER)
    if one.min_copies > one.max_copies:
        yield (*path, "min_copies"), f"{one.min_copies} is above max_copies ({one.max_copies})"
    elif not one.bounds.allow_any():
        yield (
            (*path, "max_replicas"),
            f"no grid of {one.min_replicas} to {one.max_replicas} processes has at least {one.min_partitions} "
            f"partitions (min_partitions) of {one.min_copies} copies (min_copies)",
        )


def _trigger(policy: ScalingPolicy, layer: str, trigger: Trigger) -> Iterator[tuple[str, str]]:
    match trigger:
        case Utilization(target=target, min=low, max=high):
            if low is not None and low > target:
                yield "min", f"{low:g} is above target ({target:g})"
            if high is not None and high < target:
                yield "max", f"{high:g} is below target ({target:g})"
        case SplitMerge():
            if layer != MATCHER:
                yield "type", f"split_merge is for {MATCHER} only: other layers have no match time"
            if trigger.merge_below_ms >= trigger.split_above_ms / 2:
                yield (
                    "merge_below_ms",
                    f"{trigger.merge_below_ms:g}; it must be below split_above_ms / 2 "
                    f"({trigger.split_above_ms / 2:g}), or two halves of a split would merge at once",
                )
            if trigger.min_window_s > trigger.max_window_s:
                yield "min_window_s", f"above max_window_s ({trigger.max_window_s:g} s)"
            if trigger.min_window_s < policy.metrics_interval_s:
                yield "min_window_s", f"below metrics_interval_s ({policy.metrics_interval_s:g} s)"
        case Slo(name=name):
            names = [one.name for one in policy.slo]
            if name not in names:
                yield (
                    "name",
                    f"{name} is not an objective in slo; allowed are {', '.join(names) or 'none, as slo is empty'}",
                )
        case MemoryUse(metric="subscriptions") if layer != MATCHER:
            yield "metric", f"subscriptions is for {MATCHER} only; allowed is rss_bytes"
        case ConnectionCount() if layer not in (CONNECTION_POINT, WORKER):
            yield "type", f"connections is for {CONNECTION_POINT} and {WORKER} only"
        case Ratio() if layer == WORKER:
            yield "type", "ratio is for single layers only: a worker has one slice of each"
        case Ratio(of=of) if of == layer:
            yield "of", f"{of} is the layer itself"
        case _:
            pass


def _ratios(layers: dict[str, LayerPolicy]) -> Found:
    """Find layers that are sized in ratio to each other in a cycle, which would make them grow without end."""
    edges = {
        layer: [(place, one.of) for place, one in enumerate(policy.triggers) if isinstance(one, Ratio)]
        for layer, policy in layers.items()
    }
    for layer in layers:
        todo, seen = [(place, of) for place, of in edges[layer] if of != layer], set[str]()
        while todo:
            place, of = todo.pop()  # `place` is the index of the layer's trigger that leads here
            if of == layer:
                circle = f"the ratios form a cycle from {layer} back to {layer}"
                yield ("layers", layer, "triggers", place, "of"), circle
                break
            if of not in seen:
                seen.add(of)
                todo += [(place, further) for _, further in edges.get(of, ())]


def _cost(policy: ScalingPolicy, layers: dict[str, LayerPolicy]) -> Found:
    cost = policy.cost
    prices = {layer: float(getattr(cost.replica_hour, layer)) for layer in (*LAYERS, WORKER)}
    for key in ("budget_per_hour", "max_per_million_notifications"):
        if getattr(cost, key) is not None and not any(prices.values()):
            yield ("cost", key), "needs prices in cost.replica_hour"
    least = sum(prices[layer] * one.min_replicas for layer, one in layers.items())
    if cost.budget_per_hour is not None and least > cost.budget_per_hour:
        yield ("cost", "budget_per_hour"), f"{cost.budget_per_hour:g}; the layers' min_replicas alone cost {least:g}"


def _forecast(policy: ScalingPolicy, layers: dict[str, LayerPolicy]) -> Found:
    forecast = policy.forecast
    if forecast.method == "none" and forecast.schedule:
        yield ("forecast", "schedule"), "has no effect with method none; allowed are linear, holt_winters and schedule"
    if forecast.method == "schedule" and not forecast.schedule:
        yield ("forecast", "method"), "schedule, but there is no entry in forecast.schedule"
    if forecast.method == "holt_winters" and forecast.season_s < 4 * policy.metrics_interval_s:
        yield ("forecast", "season_s"), f"below four of metrics_interval_s ({policy.metrics_interval_s:g} s)"
    for place, one in enumerate(forecast.schedule):
        path: Path = ("forecast", "schedule", place)
        try:
            parse_cron(one.cron)
        except ConfigError as error:
            yield (*path, "cron"), str(error)
        layer = layers.get(one.layer)
        if layer is None:
            yield (*path, "layer"), f"{one.layer} is not in layers; allowed are {', '.join(layers)}"
        elif one.min_replicas > layer.max_replicas:
            yield (
                (*path, "min_replicas"),
                f"{one.min_replicas} is above the layer's max_replicas ({layer.max_replicas})",
            )


def _burst(policy: ScalingPolicy) -> Found:
    partners = policy.burst.partners
    if partners and not policy.slo:
        yield ("burst", "partners"), "a burst starts when an objective is missed, and there is none in slo"
    for place, one in enumerate(partners):
        for key in ("name", "url"):
            if any(getattr(one, key) == getattr(other, key) for other in partners[:place]):
                yield ("burst", "partners", place, key), f"{getattr(one, key)} is listed twice"
        if _URL.fullmatch(one.url) is None:
            yield ("burst", "partners", place, "url"), "expected kittiwake://HOST:PORT or kittiwakes://HOST:PORT"


def _rest(policy: ScalingPolicy, layers: dict[str, LayerPolicy]) -> Found:
    for place, text in enumerate(policy.guards.excluded_periods):
        try:
            period_of(text)
        except ValueError as error:
            yield ("guards", "excluded_periods", place), str(error)
    for name in (*LAYERS, WORKER):
        replicas = getattr(policy.fallback.replicas, name)
        if replicas is None:
            continue
        layer = layers.get(name)
        path: Path = ("fallback", "replicas", name)
        if layer is None:
            yield path, f"{name} is not in layers; allowed are {', '.join(layers)}"
        elif not layer.min_replicas <= replicas <= layer.max_replicas:
            allowed = f"min_replicas to max_replicas ({layer.min_replicas} to {layer.max_replicas})"
            yield path, f"{replicas}; allowed is {allowed}"
