"""Scales workers, the processes that host one slice of every layer.

A worker's load comes with the clients of its connection point, and moves with them. The stages therefore size workers
as connection points that do the work of all four layers. This module translates their inputs and their decision.
"""

from typing import Any

import msgspec
from msgspec.structs import astuple, replace

from autoscaler.decision import Decision
from autoscaler.inputs.signals import WORKER, Signals, SliceSignals
from autoscaler.policy import FallbackReplicas, Prices, ScalingPolicy
from cluster.messages import CONNECTION_POINT

AMOUNTS = ("backlog_messages", "backlog_bytes", "rss_bytes")


def worker_policy(policy: ScalingPolicy) -> ScalingPolicy:
    """Return the policy with its rules for workers applied to the connection points."""
    return replace(
        policy,
        layers=replace(policy.layers, connection_point=policy.layers.worker),
        cost=replace(policy.cost, replica_hour=Prices(connection_point=policy.cost.replica_hour.worker)),
        fallback=replace(policy.fallback, replicas=FallbackReplicas(connection_point=policy.fallback.replicas.worker)),
    )


def worker_signals(signals: Signals) -> Signals:
    """Charge each connection point with its whole process, and with an equal part of the separate slices."""
    points = signals.of(CONNECTION_POINT)
    others = [one for one in signals.slices if one.layer != CONNECTION_POINT]
    separate = [one.useful_share for one in others if one.process_share is None]
    totals = {name: sum(getattr(one, name) or 0 for one in others) for name in AMOUNTS}
    # A silent slice must prevent a scale-in. A silent worker does that already, and still lets the others grow.
    is_unknown = None in separate and all(one.useful_share is not None for one in points)

    def charged(one: SliceSignals) -> SliceSignals:
        if one.useful_share is None or is_unknown:
            return replace(one, useful_share=None)
        busy = (one.process_share or one.useful_share) + sum(filter(None, separate)) / len(points)
        amounts = {name: (getattr(one, name) or 0) + total // len(points) for name, total in totals.items()}
        return replace(one, useful_share=min(busy, 1.0), process_share=None, **amounts)

    idle = (replace(one, useful_share=0.0, **dict.fromkeys(AMOUNTS, 0)) for one in others)
    return replace(signals, slices=(*map(charged, points), *idle))


def worker_decision(decision: Decision) -> Decision:
    """Return the decision with workers in place of connection points, also in its reasons."""
    targets = {_renamed(layer): size for layer, size in decision.targets.items()}
    return replace(decision, targets=targets, layers=_renamed(decision.layers), causes=_renamed(decision.causes))


def _renamed(value: Any) -> Any:
    if isinstance(value, str):
        return value.replace(CONNECTION_POINT, WORKER).replace("connection point", WORKER)
    if isinstance(value, msgspec.Struct):
        return replace(value, **dict(zip(value.__struct_fields__, _renamed(astuple(value)), strict=True)))
    return tuple(map(_renamed, value)) if isinstance(value, tuple) else value
