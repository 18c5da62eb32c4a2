"""Reads and writes the durations in a rule, such as `10m` or `1h30m`."""

from cluster.helpers.duration import UNITS, seconds_of

SECOND = 1_000_000
"""One second in microseconds. Rules use integer microseconds so that times compare exactly."""

_LONGEST_S = 1e12
"""A duration is capped at this value, which still exceeds every limit."""


def microseconds(text: str) -> int:
    """Convert a duration such as `1h30m` to microseconds."""
    return round(min(seconds_of(text, "a duration"), _LONGEST_S) * SECOND)


def time_text(microseconds: int) -> str:
    """Format a duration for canonical text, in the largest unit that divides it exactly."""
    for unit in ("d", "h", "m", "s", "ms"):
        size = round(UNITS[unit] * SECOND)
        if microseconds % size == 0:
            return f"{microseconds // size}{unit}"
    return f"{microseconds / 1000!r}ms"
