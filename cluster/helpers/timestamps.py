"""Parses the timestamps in readings, for files, rules and the map, and formats times.

A number is Unix time in seconds, milliseconds, microseconds or nanoseconds, detected by magnitude. Text is such a
number, ISO 8601, a date as in HTTP headers, or a date such as 02/03/2026, for which the caller gives the order of day
and month.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final

Timestamp = bool | int | float | str | None
"""An attribute's value that may be a timestamp."""

UNITS: Final = ((1e11, 1.0, "seconds"), (1e14, 1e3, "milliseconds"), (1e17, 1e6, "microseconds"))
"""The units of numeric timestamps, as (upper bound, units per second, name). Larger numbers are nanoseconds."""

EARLIEST: Final = 315_532_800.0
"""The earliest plausible timestamp: the start of 1980.

If a file also has later times, an earlier one is assumed to come from a clock that was never set.
"""

Order = str
ORDERS: Final = ("day-first", "month-first")

# Groups: 1, 3 and 4 are the date's numbers, 2 their separator, 5 to 7 the time, and 8 the "a" or "p" of am or pm.
DATE = re.compile(
    r"(\d{1,4})\s*([./-])\s*(\d{1,2})\s*\2\s*(\d{1,4})"
    r"(?:[ T,]+(\d{1,2})[:.](\d\d)(?:[:.](\d\d)(?:[.,]\d+)?)?\s*(?:([ap])\.?m\.?)?)?",
    re.IGNORECASE | re.ASCII,
)
_MONTHS = ("JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC")
_NAMED_MONTH = re.compile(rf"^(?:[A-Z]{{3}}, )?(\d\d?) ({'|'.join(_MONTHS)}) (\d{{4}})")
_YEAR_FIRST = re.compile(r"^(\d{4})[-/.](\d\d?)[-/.](\d\d?)")
_SHORT_HOUR = re.compile(r"(?<=^\d{4}-\d\d-\d\d\D)(?=\d:)|(?<=^\d{8}\D)(?=\d:)")
_OFFSET = re.compile(r" ?(?:UTC|GMT)?([+-]\d\d:?\d\d)(?: [A-Z]{3,5}|\[[\w/+-]{1,40}\])?$")
_UTC = re.compile(r" ?(?:UTC|GMT|Z(?:\[UTC\])?)$")


def seconds_at(value: Timestamp, order: Order | None = None, zone: tzinfo = UTC) -> float | None:
    """Convert a timestamp to Unix time in seconds, or None if it is invalid. `zone` applies to text without a zone."""
    if isinstance(value, str):
        return _written(value.strip(), order, zone)
    if value is None or isinstance(value, bool):
        return None
    for below, divisor, _ in UNITS:
        if abs(value) < below:
            return value / divisor
    return value / 1e9


def unambiguous_seconds_at(value: Timestamp) -> float | None:
    """Convert a timestamp to Unix seconds, or return None if it is invalid or ambiguous.

    In a date such as 02/03/2026, a single reading does not show whether the day or the month comes first.
    """
    if isinstance(value, str) and (match := DATE.fullmatch(value.strip())) and len(match[1]) < 4:
        return None
    return seconds_at(value)


def form_of(value: Timestamp) -> str:
    """Return the name of a timestamp's format: "text", "seconds", "milliseconds", "microseconds" or "nanoseconds"."""
    if isinstance(value, str):
        return "text"
    return next((name for below, _, name in UNITS if abs(value or 0) < below), "nanoseconds")


def _written(text: str, order: Order | None, zone: tzinfo) -> float | None:
    match = DATE.fullmatch(text)
    try:
        if match is None or len(match[1]) == 4:
            if text.replace(".", "", 1).isdecimal() and len(text.partition(".")[0]) > 8:  # 8 digits are YYYYMMDD
                return seconds_at(float(text))
            moment = _year_first_or_named(text)
        else:
            first, second, year = int(match[1]), int(match[3]), int(match[4])
            month_first = order == "month-first" if order is not None else second > 12
            day, month = (second, first) if month_first else (first, second)
            hour = int(match[5] or 0)
            if match[8]:
                hour = hour % 12 + (12 if match[8] in "pP" else 0)
            year += 2000 if year < 100 else 0
            moment = datetime(year, month, day, hour, int(match[6] or 0), int(match[7] or 0))
    except (ValueError, OverflowError):
        return None
    return (moment if moment.tzinfo else moment.replace(tzinfo=zone)).timestamp()


def _year_first_or_named(text: str) -> datetime:
    """Parse ISO 8601, the variants that Go and Java print, or the date format of HTTP and email. Raises ValueError."""
    try:
        return datetime.fromisoformat(text)
    except ValueError:
        text = _NAMED_MONTH.sub(lambda found: f"{found[3]}-{_MONTHS.index(found[2]) + 1}-{found[1]}", text.upper())
        text = _YEAR_FIRST.sub(lambda found: f"{found[1]}-{found[2]:0>2}-{found[3]:0>2}", text)
        return datetime.fromisoformat(_UTC.sub("Z", _OFFSET.sub(r"\1", _SHORT_HOUR.sub("0", text))))


def iso_text(unix_us: int, precision: str = "auto") -> str:
    """Format a Unix time in ISO 8601, such as `2026-03-01T09:30:00.250Z`. `precision` is `isoformat`'s `timespec`.

    Raises:
        OverflowError: The time is outside the years 1 to 9999.
    """
    return (datetime(1970, 1, 1) + timedelta(microseconds=unix_us)).isoformat(timespec=precision) + "Z"
