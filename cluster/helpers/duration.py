"""Parse durations such as `90`, `"90s"`, `"1h"`, `"1h 30m"` or a `timedelta`."""

import math
import re
from datetime import timedelta

Duration = float | str | timedelta
"""A number of seconds, a string with units, or a timedelta."""

UNITS = {"ms": 0.001, "s": 1.0, "m": 60.0, "min": 60.0, "h": 3600.0, "d": 86_400.0, "w": 604_800.0}
_PART = re.compile(r"\s*(\d+(?:\.\d+)?)\s*(ms|min|[smhdw])")


def seconds_of(duration: Duration, name: str) -> float:
    """Convert a duration to seconds. A string without a unit is in seconds, and `inf` means forever.

    Raises:
        ValueError: The string is not a duration. The message starts with the argument's `name`.
    """
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if not isinstance(duration, str):
        return duration
    text = duration.strip()
    seconds, at = 0.0, 0
    while found := _PART.match(text, at):
        seconds += float(found[1]) * UNITS[found[2]]
        at = found.end()
    if at and at == len(text):
        return seconds
    try:
        bare = float(text)
    except ValueError:
        bare = math.nan
    if math.isnan(bare):
        raise ValueError(f"{name}: {duration!r} is not a duration, such as 90 (seconds), 10m, 1h 30m or 2d")
    return bare
