"""Decides when a launcher gives up on a recovery, so that its supervisor can restart the whole broker."""

from cluster.config import Config
from cluster.helpers.quantities import duration_text
from cluster.messages.documents import RecoveryStatus

STALL_S = 60.0
"""How long the replacements may make no progress, unless the start timeouts have been raised."""
SPARE_S = 10.0
"""How long a spare may take to join or to report progress. It needs nothing that a new process would have to load."""


def stall_limit_s(config: Config) -> float:
    """Return how long the replacements may make no progress. The start timeouts tell how slow the machine may be."""
    return max(STALL_S, config.transitions.start_timeout_ms / 2000, config.ray.start_timeout_s / 2)


def reason_to_give_up(recovery: RecoveryStatus, obstacle: str, limit_s: float) -> str:
    """Return why a recovery will not end without a restart, or "".

    Args:
        obstacle: Why no new process can start, or "" if no reason is known.
    """
    stalled_s, troubles = recovery["stalled_ms"] / 1000, recovery["troubles"]
    if obstacle and (troubles or stalled_s >= SPARE_S):
        cause = obstacle
    elif stalled_s >= limit_s:
        cause = f"no progress for {duration_text(stalled_s)}: {next(iter(troubles.values()), 'no new process starts')}"
    else:
        return ""
    return f"{', '.join(recovery['replaced'])} cannot be replaced: {cause}"
