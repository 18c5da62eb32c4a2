"""Describes an uplink or link for the health verdict."""

from __future__ import annotations

from typing import Literal

from cluster.health.verdict import Flow, damage_fault
from cluster.uplink.status import UplinkStatus


def uplink_flow(kind: Literal["uplink", "link"], name: str, status: UplinkStatus) -> Flow:
    """Return the flow of one direction."""
    problems = [*status.problems, *(f"{one.text}; {one.advice}" for one in map(damage_fault, status.damaged))]
    return Flow(
        kind, name, status.stalled_s, status.cut_s, status.trouble, problems, status.last_loss, status.last_loss_s
    )
