"""Aligns periodic polls with each other and with the heartbeats, because a wake-up costs more than most polls."""

import time

MARGIN_S = 0.002
"""An event loop's timer can fire a millisecond early, and the next poll would then follow at once."""


def until_next(period_s: float) -> float:
    """Return the time until the next multiple of a period on the monotonic clock."""
    return period_s - time.monotonic() % period_s + MARGIN_S if period_s else 0
