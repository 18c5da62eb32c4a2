"""Formats scaling decisions as JSON and as text for `kittiwake autoscaler explain`."""

import math
from collections.abc import Sequence
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

import msgspec

from autoscaler.controller import Controller, Entry
from autoscaler.decision import Decision, LayerDecision, Stage
from autoscaler.grid import EPSILON
from autoscaler.nodes import NodeDecision, NodePlanner
from cluster.helpers.quantities import duration_text


def document(controller: Controller, count: int, timezone: str = "UTC") -> dict[str, Any]:
    """Return the controller's state and its last `count` decisions as plain data; `text_of` reads it."""
    entries = controller.entries(count)
    return {
        **({"burst": controller.bursting.document()} if controller.bursting.meters else {}),
        "policy": controller.policy_name,
        "mode": controller.mode,
        "paused": controller.paused,
        "timezone": timezone,
        "planned": controller.planned,
        "requested": controller.requested,
        "observed": controller.observed,
        "decisions": [msgspec.to_builtins(entry) for entry in entries],
    }


def text_of(explained: dict[str, Any], *, verbose: bool = True) -> str:
    """Format the result of `document` as text. Only the latest decision and those with changes get their reasons.

    `verbose` adds the metrics, the model's estimate, all proposals and all stages.
    """
    entries = [msgspec.convert(one, Entry) for one in explained["decisions"]]
    zone = ZoneInfo(explained["timezone"])
    state = "paused" if explained["paused"] else explained["mode"]
    sizes = ", ".join(f"{layer} {size}" for layer, size in explained["observed"].items())
    lines = [f"policy {explained['policy']}, {state}; {sizes or 'no signals yet'}"]
    if explained["requested"]:
        wanted = ", ".join(f"{layer} {size}" for layer, size in explained["requested"].items())
        lines.append(f"requested: {wanted}")
    if not entries:
        lines.append("no decision yet")
    for place, entry in enumerate(entries):
        decision, is_latest = entry.decision, place == len(entries) - 1
        since = "" if entry.repeats < 2 else f" (the same decision for {duration_text(decision.at_s - entry.since_s)})"
        lines += ["", f"{_time(decision.at_s, zone)} {_result(entry)}{since}"]
        if decision.targets or decision.notes or is_latest:
            lines += _details(decision, is_latest, verbose)
    if "nodes" in explained:
        lines += ["", *_nodes(explained["nodes"], zone)]
    if "burst" in explained:
        lines += ["", *_burst(explained["burst"], state)]
    return "\n".join(lines)


def _burst(burst: dict[str, Any], mode: str) -> list[str]:
    action = "new subscribers go to partners" if mode == "auto" else f"advised, but the autoscaler is in mode {mode}"
    lines = [f"burst: {action}, because {burst['reason']}" if burst["reason"] else "burst: none now"]
    for name, one in burst["partners"].items():
        used = f"{one['subscriber_hours']:,.2f} subscriber-hours in all, costing {one['cost']:.4g}"
        lines.append(f"  {name}: {one['subscribers']:,} subscribers now; {used}")
    return lines


def nodes_document(planner: NodePlanner, count: int, trouble: str = "") -> dict[str, Any]:
    """Return the request to Ray and the last `count` decisions about nodes, for the `nodes` key of `document`."""
    return {
        "trouble": trouble,
        "requested_processes": None if planner.demand is None else planner.demand.processes,
        "decisions": msgspec.to_builtins(list(planner.decisions)[-count:] if count else []),
    }


def _nodes(nodes: dict[str, Any], zone: ZoneInfo) -> list[str]:
    requested = nodes["requested_processes"]
    lines = [f"nodes: Ray is asked for {'nothing yet' if requested is None else f'{requested} processes'}"]
    if nodes["trouble"]:
        lines.append(nodes["trouble"])
    for one in msgspec.convert(nodes["decisions"], list[NodeDecision]):
        advised = " (advised)" if one.advised else ""
        lines.append(f"{_time(one.at_s, zone)} {one.nodes} in service, {one.action}{advised}: {one.reason}")
    return lines


def _time(at_s: float, zone: ZoneInfo) -> str:
    return datetime.fromtimestamp(at_s, zone).strftime("%Y-%m-%d %H:%M:%S")


def _details(decision: Decision, is_latest: bool, verbose: bool) -> list[str]:
    lines = [f"  seen: {_seen(decision)}"] if verbose else []
    for name, waits in decision.waits_ms.items():
        if waits and verbose:
            lines.append(f"  {name}: " + ", ".join(f"{wait} {value:,.1f} ms" for wait, value in waits.items()))
    lines += [f"  scaling cannot cure {cause}" for cause in decision.causes]
    lines += [f"  found: {note}" for note in decision.notes]
    for layer in decision.layers:
        if verbose or is_latest or layer.changes:
            lines += _layer(layer) if verbose else _reason(layer)
    return lines


def _reason(decision: LayerDecision) -> list[str]:
    """Return the proposal that won, and what has kept the layer from that size."""
    head = f"  {decision.layer} {'should have' if decision.changes else 'stays at'} {decision.target}"
    known = [one for one in decision.proposals if one.wanted is not None]
    if (best := max(known, key=lambda one: one.wanted or 0.0, default=None)) is None:
        return [f"{head}: {decision.why_not_less}"]
    wanted = math.ceil((best.wanted or 0.0) - EPSILON)
    lines = [f"{head}: {best.trigger} asks for {wanted} ({best.reason})"]
    for word, limit in (("more", decision.why_not_more), ("fewer", decision.why_not_less * (wanted < decision.target))):
        if limit and not limit.startswith(f"{best.trigger} asks"):  # which would repeat the first line
            lines.append(f"    not {word} because of {limit}")
    return lines + [f"    {decision.why}"] * (decision.changes and decision.target == decision.size)


def _result(entry: Entry) -> str:
    decision = entry.decision
    if not decision.targets:
        return f"held: {decision.held}" if decision.held else "no change"
    changes = {one.layer: one.change for one in decision.layers}
    text = ", ".join(changes[layer] for layer in decision.targets)
    operation = "" if entry.operation is None else f" (operation {entry.operation})"
    reason = f": {entry.reason}" if entry.reason else ""
    return f"{text}; {entry.outcome or 'decided'}{operation}{reason}"


def _seen(decision: Decision) -> str:
    parts = []
    if decision.rate is not None:
        parts.append(f"{decision.rate:,.0f} publications/s")
    else:
        parts.append("no publication rate")
    if decision.forecast_rate is not None:
        parts.append(f"{decision.forecast_rate:,.0f}/s ahead")
    for name, value in decision.slo_ms.items():
        left = decision.slo_left.get(name)
        budget = "" if left is None else f" (budget left {left:.0%})"
        parts.append(f"{name} {value:.3g} ms{budget}")
    cost, target = decision.cost_per_hour, decision.target_cost_per_hour
    if cost or target:
        change = "" if cost == target else f" -> {target:.4g}"
        parts.append(f"{cost:.4g}{change} {decision.currency}/h")
    return ", ".join(parts)


def _layer(decision: LayerDecision) -> list[str]:
    grid = "" if decision.grid is None else f" ({decision.grid})"
    lines = [f"  {decision.change}" if decision.changes else f"  {decision.layer} {decision.size} stays{grid}"]
    estimate = decision.estimate
    if estimate.utilization is not None and estimate.capacity_per_s is not None and estimate.efficiency is not None:
        serial = "" if estimate.karp_flatt is None else f", Karp-Flatt {estimate.karp_flatt:.2f}"
        lines.append(
            f"    model      utilization {estimate.utilization:.0%} of {estimate.capacity_per_s:,.0f}/s, "
            f"efficiency {estimate.efficiency:.2f}{serial}"
        )
        lines.append(f"    rests on   {estimate.rests_on}")
    elif estimate.rests_on:
        lines.append(f"    model      no estimate yet: {estimate.rests_on}")
    for proposal in decision.proposals:
        size = "missing" if proposal.wanted is None else f"{proposal.wanted:.3g}"
        lines.append(f"    proposal   {proposal.trigger}: {size}, {proposal.reason}")
    lines += [f"    {line}" for line in _stages(decision.stages)]
    if decision.target == decision.size and decision.changes:
        return lines
    if decision.target <= decision.size:
        lines.append(f"    why not more: {decision.why_not_more}")
    if decision.target >= decision.size:
        lines.append(f"    why not less: {decision.why_not_less}")
    return lines


def _stages(stages: Sequence[Stage]) -> list[str]:
    """Format a decision's evaluation stages. Consecutive stages that did not change the size share a line."""
    lines: list[str] = []
    passed: list[str] = []

    def flush() -> None:
        if passed:
            lines.append(f"passed     {', '.join(passed)}")
            passed.clear()

    for stage in stages:
        is_always_shown = stage.name in ("triggers", "grid")
        if not is_always_shown and math.ceil(stage.after - EPSILON) == math.ceil(stage.before - EPSILON):
            passed.append(stage.name)
            continue
        flush()
        blocked = f" [{stage.blocked}]" if stage.blocked else ""
        change = f"{stage.after:.3g}" if stage.name == "triggers" else f"{stage.before:.3g} -> {stage.after:.3g}"
        lines.append(f"{stage.name:<10} {change}{blocked}: {stage.reason}")
    flush()
    return lines
