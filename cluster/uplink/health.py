"""Describes an uplink or link for the health verdict."""

from __future__ import annotations

from typing import Literal

from cluster.health import Flow
from cluster.uplink.status import UplinkStatus


def uplink_flow(kind: Literal["uplink", "link"], name: str, status: UplinkStatus) -> Flow:
    """Return the flow of one direction."""
    damage = (f"{one} was damaged, and its data are lost; delete it to clear this report" for one in status.damaged)
    problems = [*status.problems, *damage]
    return Flow(
        kind, name, status.stalled_s, status.cut_s, status.trouble, problems, status.last_loss, status.last_loss_s
    )
