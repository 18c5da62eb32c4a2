"""Parse durations such as `90`, `"90s"`, `"1h"`, `"1h 30m"`, `"1:30"` or a `timedelta`.

This is the one syntax of durations. A grammar that contains durations finds them with the patterns here.
"""

import math
import re
from datetime import timedelta

Duration = float | str | timedelta
"""A number of seconds, a string with units, or a timedelta."""

UNITS = {"ms": 0.001, "s": 1.0, "m": 60.0, "min": 60.0, "h": 3600.0, "d": 86_400.0, "w": 604_800.0}
_NUMBER = r"[0-9]++(?:\.[0-9]++)?"
_UNIT = "|".join(sorted(UNITS, key=len, reverse=True))

WORD = rf"(?:{_NUMBER}(?:{_UNIT}))+"
"""Matches a duration without spaces, such as `1h30m`."""
PART = rf"{_NUMBER}\s*+(?:{_UNIT})"
"""Matches one number with its unit."""
DURATION = rf"(?:[0-9]++:)?[0-9]++:[0-5][0-9](?:\.[0-9]++)?|{PART}(?:\s*+{PART})*"
"""Matches any duration but a plain number: MM:SS, HH:MM:SS, or numbers with units."""
_DURATION = re.compile(DURATION)
_PART = re.compile(rf"({_NUMBER})\s*+({_UNIT})")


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
    if _DURATION.fullmatch(text):
        if ":" in text:
            return sum(float(field) * 60.0**place for place, field in enumerate(reversed(text.split(":"))))
        return sum(float(number) * UNITS[unit] for number, unit in _PART.findall(text))
    try:
        bare = float(text)
    except ValueError:
        bare = math.nan
    if math.isnan(bare):
        raise ValueError(f"{name}: {duration!r} is not a duration, such as 90 (seconds), 10m, 1h 30m or 2d")
    return bare
