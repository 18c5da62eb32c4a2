"""Aligns periodic polls with each other and with the heartbeats, because a wake-up costs more than most polls."""

import math
import time

MARGIN_S = 0.002
"""A poll follows the tick that sends the heartbeat. Just before that tick, it would need a wake-up of its own."""


def until_next(period_s: float) -> float:
    """Return the seconds until the next poll, which is at least half a period away.

    Polls run at multiples of `period_s` on the monotonic clock.
    A file counts as completely written when two polls find it unchanged, so a late poll must not be repeated at once.
    """
    return period_s - math.remainder(time.monotonic(), period_s) + MARGIN_S if period_s else 0
