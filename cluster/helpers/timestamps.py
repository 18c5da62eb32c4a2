"""Parses the timestamps in readings, for files, rules and the map, and formats times.

A number is Unix time in seconds, milliseconds, microseconds or nanoseconds, detected by magnitude. Text is such a
number, ISO 8601, a date with an English month's name, or a date such as 02/03/2026, for which the caller gives the
order of its parts.
"""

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
GPS_START_S: Final = 315_964_800
"""6 January 1980, from which a GPS receiver counts until it knows the date."""
UNSET_GPS_S: Final = (GPS_START_S - 43_200, GPS_START_S + 2 * 86_400)
"""The first day of such a receiver, in any zone. Neither end is included."""

Order = str
ORDERS: Final = ("day-first", "month-first", "year-first")

# Groups: 1, 3 and 4 are the date's numbers, 2 their separator, 5 to 7 the time, 8 the "a" or "p" of am or pm, and
# 9 the zone.
DATE = re.compile(
    r"(\d{1,4})\s*([./-])\s*(\d{1,2})\s*\2\s*(\d{1,4})"
    r"(?:[ T,]+(\d{1,2})[:.](\d\d)(?:[:.](\d\d(?:[.,]\d+)?))?\s*(?:([ap])(?:\.?m\.?)?)?"
    r"( ?(?:Z|UTC|GMT|[+-]\d\d:?\d\d))?)?",
    re.IGNORECASE | re.ASCII,
)
_MONTHS = ("JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC")
_NAMED_MONTH = re.compile(  # 14 Mar 2026, 14-MAR-26, or March 14, 2026
    rf"(?:[A-Z]{{3}}, )?(?:(\d\d?)[ /-])?({'|'.join(_MONTHS)})[A-Z]{{0,6}}[ /-](?(1)|(\d\d?),? )(\d{{4}}|\d\d)\b",
    re.IGNORECASE | re.ASCII,
)
_INTERVAL = re.compile(r"(?!\d{4}).*[ T,]\d\d?[:.]\d\d-\d\d:\d\d")  # only in ISO 8601 does 10:00-11:00 have an offset
_YEAR_FIRST = re.compile(r"^(\d{4})[-/.](\d\d?)[-/.](\d\d?)")
_SHORT_HOUR = re.compile(r"(?<=^\d{4}-\d\d-\d\d\D)(?=\d:)|(?<=^\d{8}\D)(?=\d:)")
_OFFSET = re.compile(r" ?(?:UTC|GMT)?([+-]\d\d:?\d\d)(?: [A-Z]{3,5}|\[[\w/+-]{1,40}\])?$")
_UTC = re.compile(r" ?(?:UTC|GMT|Z(?:\[UTC\])?)$")


def is_unset_gps(time_s: float) -> bool:
    """Return whether a time is that of a GPS receiver that does not know the date.

    Weather archives cover these days too, but on whole minutes. Of those, only GPS_START_S itself counts as unset.
    """
    return UNSET_GPS_S[0] < time_s < UNSET_GPS_S[1] and (time_s == GPS_START_S or time_s % 60 != 0)


def is_unset(time_s: float) -> bool:
    """Return whether the time of a live device shows that its clock was never set."""
    return time_s < EARLIEST or is_unset_gps(time_s)


def seconds_at(value: Timestamp, order: Order | None = None, zone: tzinfo | None = UTC) -> float | None:
    """Convert a timestamp to Unix time in seconds, or None if it is invalid.

    `zone` applies to text without a zone. If it is None, such text is invalid.
    """
    if isinstance(value, str):
        return _written(value.strip(), order, zone)
    if value is None or isinstance(value, bool):
        return None
    for below, divisor, _ in UNITS:
        if abs(value) < below:
            return value / divisor
    return value / 1e9


def unambiguous_seconds_at(value: Timestamp, zone: tzinfo | None = UTC) -> float | None:
    """Convert a timestamp to Unix seconds, or return None if it is invalid or ambiguous.

    In a date such as 02/03/2026, a single reading does not show whether the day or the month comes first.
    """
    if isinstance(value, str) and (match := DATE.fullmatch(value.strip())) and len(match[1]) < 4:
        return None
    return seconds_at(value, zone=zone)


def form_of(value: Timestamp) -> str:
    """Return the name of a timestamp's format: "text", "seconds", "milliseconds", "microseconds" or "nanoseconds"."""
    if isinstance(value, str):
        return "text"
    return next((name for below, _, name in UNITS if abs(value or 0) < below), "nanoseconds")


def _written(text: str, order: Order | None, zone: tzinfo | None) -> float | None:
    if _INTERVAL.fullmatch(text):
        return None
    match = DATE.fullmatch(text)
    if match is None and (named := _NAMED_MONTH.match(text)):
        date = f"{_year(named[4])}-{_MONTHS.index(named[2].upper()) + 1}-{named[1] or named[3]}"
        return _written(date + text[named.end() :], order, zone)
    if match is not None and (len(match[1]) < 4 or match[8] or text.startswith(".", match.end(5))):
        day, month, year = match.group(1, 3, 4)
        if len(day) == 4 or (order == "year-first" and len(year) < 3):
            day, year = year, day
        elif order == "month-first" or (order is None and int(month) > 12):
            day, month = month, day
        hour = int(match[5] or 0)
        if match[8]:
            hour = hour % 12 + (12 if match[8] in "pP" else 0)
        text = f"{_year(year):04}-{month:0>2}-{day:0>2}T{hour:02}:{match[6] or '00'}:{match[7] or '00'}{match[9] or ''}"
    try:
        if text.replace(".", "", 1).isdecimal() and len(text.partition(".")[0]) > 8:  # 8 digits are YYYYMMDD
            return seconds_at(float(text))
        moment = _year_first(text)
    except ValueError, OverflowError:
        return None
    zone = moment.tzinfo or zone
    return None if zone is None else moment.replace(tzinfo=zone).timestamp()


def _year(digits: str) -> int:
    """Return the year, taking two digits for 1969 to 2068, as POSIX does."""
    return int(digits) if len(digits) > 2 else 1969 + (int(digits) - 69) % 100


def _year_first(text: str) -> datetime:
    """Parse ISO 8601, or the variants that Go and Java print. Raises ValueError."""
    try:
        return datetime.fromisoformat(text)
    except ValueError:
        text = _YEAR_FIRST.sub(lambda found: f"{found[1]}-{found[2]:0>2}-{found[3]:0>2}", text.upper())
        return datetime.fromisoformat(_UTC.sub("Z", _OFFSET.sub(r"\1", _SHORT_HOUR.sub("0", text))))


def iso_text(unix_us: int, precision: str = "auto") -> str:
    """Format a Unix time in ISO 8601, such as `2026-03-01T09:30:00.250Z`. `precision` is `isoformat`'s `timespec`.

    Raises:
        OverflowError: The time is outside the years 1 to 9999.
    """
    return (datetime(1970, 1, 1) + timedelta(microseconds=unix_us)).isoformat(timespec=precision) + "Z"
