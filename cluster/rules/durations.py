"""Reads and writes the durations in a rule, such as `10m` or `1h30m`."""

import re

from cluster.helpers.duration import UNITS
from cluster.language.lexer import TIME_UNIT

SECOND = 1_000_000
"""One second in microseconds. Rules use integer microseconds so that times compare exactly."""

_LONGEST = 1e12
"""Numbers in a duration are capped at this value, which still exceeds every limit."""
_TIME_PART = re.compile(rf"([0-9]+(?:\.[0-9]+)?)({TIME_UNIT})")


def microseconds(text: str) -> int:
    """Convert a duration such as `1h30m` to microseconds."""
    return sum(round(min(float(number), _LONGEST) * UNITS[unit] * SECOND) for number, unit in _TIME_PART.findall(text))


def time_text(microseconds: int) -> str:
    """Format a duration for canonical text, in the largest unit that divides it exactly."""
    for unit in ("d", "h", "m", "s", "ms"):
        size = round(UNITS[unit] * SECOND)
        if microseconds % size == 0:
            return f"{microseconds // size}{unit}"
    return f"{microseconds / 1000!r}ms"
