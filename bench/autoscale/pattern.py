"""Load patterns for the autoscaler benchmark, and their conversion into send times."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

Points = Sequence[tuple[float, float]]
"""A piecewise linear load curve of (seconds, publications per second). Two points at the same time form a step."""

CUPUS = (95.0, 292.0, 420.0, 1000.0, 420.0, 292.0, 95.0)
"""A rising and falling series of publication rates, taken from a paper on the CUPUS broker.

See experiment 2 in cupus-mcs-2015, section 6.1.
"""
NIGHT = 0.1
"""The base rate of the `day` and `tenfold` patterns, as a fraction of the peak."""
DAY_PARTS = 96


def cupus(seconds: float, factor: float) -> Points:
    """Return a staircase load curve with the publication rates from the paper on the CUPUS broker.

    Each rate is multiplied by `factor`, and lasts for an equal part of `seconds`.
    """
    each = seconds / len(CUPUS)
    return [
        point
        for place, rate in enumerate(CUPUS)
        for point in ((place * each, rate * factor), ((place + 1) * each, rate * factor))
    ]


def tenfold(seconds: float, peak: float) -> Points:
    """Return three equally long steps: a tenth of the peak, the peak, and a tenth again."""
    third, low = seconds / 3, peak * NIGHT
    return [(0, low), (third, low), (third, peak), (2 * third, peak), (2 * third, low), (seconds, low)]


def fourfold(seconds: float, peak: float) -> Points:
    """Return a ramp from a quarter of the peak to the peak, followed by a plateau and a quick drop."""
    course = ((0, 0.25), (0.04, 0.25), (0.34, 1), (0.43, 1), (0.44, 0.25), (1, 0.25))
    return [(at * seconds, share * peak) for at, share in course]


def day(seconds: float, peak: float) -> Points:
    """Return a day compressed into `seconds`, with a sharp peak at 08:00 and a broad one at 19:00."""

    def share(hour: float) -> float:
        morning, evening = math.exp(-(((hour - 8) / 1.5) ** 2)), math.exp(-(((hour - 19) / 2.5) ** 2))
        return NIGHT + (1 - NIGHT) * max(morning, 0.9 * evening)

    return [(seconds * part / DAY_PARTS, peak * share(24 * part / DAY_PARTS)) for part in range(DAY_PARTS + 1)]


def in_bursts(due: NDArray[np.float64], burst_ms: float) -> NDArray[np.float64]:
    """Round the send times up to multiples of `burst_ms`, unless it is 0."""
    return np.ceil(due * 1e3 / burst_ms) * burst_ms / 1e3 if burst_ms else due


def due_times(points: Points) -> NDArray[np.float64]:
    """Return each publication's send time in seconds, spaced so that the send rate follows the load curve."""
    times, rates = (np.array(column, np.float64) for column in zip(*points, strict=True))
    steps = np.diff(times)
    amounts = np.concatenate([[0.0], np.cumsum((rates[1:] + rates[:-1]) / 2 * steps)])
    fine = np.linspace(times[0], times[-1], max(2, int((times[-1] - times[0]) * 100) + 1))
    # The integral is piecewise quadratic. Linear interpolation on a 10 ms grid is accurate enough.
    place = np.clip(np.searchsorted(times, fine, side="right") - 1, 0, len(steps) - 1)
    into = fine - times[place]
    slope = np.divide(rates[place + 1] - rates[place], steps[place], where=steps[place] > 0, out=np.zeros(len(fine)))
    passed = amounts[place] + rates[place] * into + slope * into**2 / 2
    due: NDArray[np.float64] = np.interp(np.arange(int(amounts[-1])) + 0.5, passed, fine)
    return due
