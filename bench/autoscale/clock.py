"""Sets the pace of slowed time (`bench/sweep/slow_time.c`): as fast as the real cores allow."""

import ctypes
import time
from pathlib import Path

from bench.sweep.runner import slow_environment

SYNC_NS = 1_000_000
LOST_MAX = 0.03
"""A run is invalid if its workers have lost more than this share of their time by waiting for a real core."""
LOST_AIM = 0.02
LATE_S = 0.025
"""The clock also slows down if a turn of the load generator takes longer than this."""
CHECK_S = 0.1
FACTOR_MIN, FACTOR_MAX = 1.0, 40.0


def environment(folder: Path, cores: int, slowdown: int) -> dict[str, str]:
    """Return the variables of a process that runs on a new slowed clock, and starts a cluster on it.

    Args:
        slowdown: How many times a paced process counts its CPU time. Slower cores take fewer messages to saturate.
    """
    variables = slow_environment(folder, SLOW_TIME_RAY="1")
    return variables | {
        "SLOW_TIME_LIBRARY": variables["LD_PRELOAD"],
        "SLOW_TIME_COST": str(slowdown),
        "SLOW_TIME_SYNC_NS": str(SYNC_NS),
        "SLOW_TIME_CORES": str(cores),
    }


def next_factor(factor: float, lost_share: float, turn_s: float) -> float:
    """Return the slowdown that follows an interval with this share of lost time, and this longest generator turn."""
    if lost_share > LOST_AIM or turn_s > LATE_S:
        factor *= min(1.05 + 2 * lost_share + turn_s, 2)
    elif turn_s < LATE_S / 2:
        factor *= 0.97
    return min(max(factor, FACTOR_MIN), FACTOR_MAX)


class Clock:
    """The slowed clock of this process and its cluster."""

    def __init__(self) -> None:
        self._library = ctypes.CDLL(None)
        self._library.lost.restype = ctypes.c_long
        self.factor = FACTOR_MIN
        self._checked_s = self._turned_s = time.monotonic()
        self._checked_lost_s, self._longest_turn_s = self.lost_s, 0.0

    @property
    def lost_s(self) -> float:
        """The slowed time that all paced processes together have lost by waiting for a real core."""
        return float(self._library.lost() / 1e9)

    def turned(self, now_s: float, workers: int) -> float:
        """Record a turn of the load generator, adjust the pace if that is due, and return the turn's duration."""
        turn_s, self._turned_s = now_s - self._turned_s, now_s
        self._longest_turn_s = max(self._longest_turn_s, turn_s)
        if (elapsed_s := now_s - self._checked_s) >= CHECK_S:
            lost_s = self.lost_s
            share = (lost_s - self._checked_lost_s) / elapsed_s / workers
            self.set(next_factor(self.factor, share, self._longest_turn_s))
            self._checked_s, self._checked_lost_s, self._longest_turn_s = now_s, lost_s, 0.0
        return turn_s

    def set(self, factor: float) -> None:
        self.factor = factor
        self._library.set_clock(ctypes.c_long(time.monotonic_ns()), ctypes.c_double(factor))
