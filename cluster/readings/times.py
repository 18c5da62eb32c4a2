"""Parses the timestamps in files of readings.

A number is Unix time in seconds, milliseconds, microseconds or nanoseconds, detected by magnitude. Text is ISO 8601 or
a date such as 02/03/2026, whose day-month order is inferred from the file's other dates.
"""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from cluster.language.normal import Value
from cluster.readings.source import Publication, ReadingsError

UNITS: Final = ((1e11, 1.0, "seconds"), (1e14, 1e3, "milliseconds"), (1e17, 1e6, "microseconds"))
"""The units of numeric timestamps, as (upper bound, units per second, name). Larger numbers are nanoseconds."""

EARLIEST: Final = 315_532_800.0
"""The start of 1980. In a file with later times, an earlier one is assumed to come from a clock that was never set."""

Order = str
ORDERS: Final = ("day-first", "month-first")

_DATE = re.compile(
    r"(\d{1,4})\s*([./-])\s*(\d{1,2})\s*\2\s*(\d{1,4})"
    r"(?:[ T,]+(\d{1,2})[:.](\d\d)(?:[:.](\d\d)(?:[.,]\d+)?)?\s*(?:([ap])\.?m\.?)?)?",
    re.IGNORECASE | re.ASCII,
)


def seconds_at(value: Value, order: Order | None = None) -> float | None:
    """Convert a timestamp to Unix time in seconds, or None if it is invalid. The default time zone is UTC."""
    if isinstance(value, str):
        return _written(value.strip(), order)
    if value is None or isinstance(value, bool):
        return None
    for below, divisor, _ in UNITS:
        if abs(value) < below:
            return value / divisor
    return value / 1e9


def form_of(value: Value) -> str:
    """Return the name of a timestamp's format: "text", "seconds", "milliseconds", "microseconds" or "nanoseconds"."""
    if isinstance(value, str):
        return "text"
    return next((name for below, _, name in UNITS if abs(value or 0) < below), "nanoseconds")


def _written(text: str, order: Order | None) -> float | None:
    match = _DATE.fullmatch(text)
    try:
        if match is None or len(match[1]) == 4:
            if text.replace(".", "", 1).isdecimal() and len(text.partition(".")[0]) > 8:
                return seconds_at(float(text))
            moment = datetime.fromisoformat(re.sub(r"^(\d{4})[/.](\d\d?)[/.]", r"\1-\2-", text))
        else:
            first, second, year = int(match[1]), int(match[3]), int(match[4])
            month_first = order == "month-first" if order is not None else second > 12
            day, month = (second, first) if month_first else (first, second)
            hour = int(match[5] or 0)
            if match[8]:
                hour = hour % 12 + (12 if match[8] in "pP" else 0)
            moment = datetime(
                year + 2000 if year < 100 else year, month, day, hour, int(match[6] or 0), int(match[7] or 0)
            )
    except (ValueError, OverflowError):
        return None
    return (moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp()


@dataclass(slots=True)
class Times:
    """The format and statistics of a source's timestamps, collected in a first pass."""

    attribute: str
    order: Order | None = None
    """The day-month order, if the source has dates that need one."""
    form: str = ""
    """The timestamp format: "text", "seconds", "milliseconds", "microseconds" or "nanoseconds"."""
    ascending: bool = True
    """Whether the timestamps never decrease."""
    first: float = math.inf
    """The earliest timestamp, as Unix time."""
    last: float = -math.inf
    readings: int = 0
    count: int = 0
    """The number of readings with a valid timestamp."""
    unread: int = 0
    """The number of readings whose timestamp cannot be parsed."""
    example: Value = None
    """The first timestamp that could not be parsed."""
    _before: float = -math.inf

    def at(self, publication: Publication) -> float | None:
        """Return a reading's Unix time, or None if it is missing, invalid, or from a clock that was never set."""
        value = publication.get(self.attribute)
        at = None if value is None else seconds_at(value, self.order)
        return None if at is not None and at < EARLIEST <= self.last else at

    def add(self, value: Value) -> None:
        at = seconds_at(value, self.order)
        if at is None:
            self.unread += 1
            self.example = value if self.example is None else self.example
            return
        self.form = self.form or form_of(value)
        self.count += 1
        self.first = min(self.first, at)
        self.last = max(self.last, at)
        self.ascending = self.ascending and at >= self._before
        self._before = at


def survey_times(publications: Iterable[Publication], attribute: str, order: Order | None = None) -> Times:
    """Scan all readings to detect the format and range of their timestamps. `order` is the day-month order, if known.

    Raises:
        ReadingsError: No reading has a valid timestamp, or the day-month order is ambiguous.
    """
    found = [Times(attribute, order)]
    day_first = month_first = False
    others: dict[str, Value] = {}
    doubt: Value = None
    readings = 0
    for publication in publications:
        readings += 1
        value = publication.get(attribute)
        if value is None:
            if doubt is None and len(others) < 64:
                others.update(publication)
            continue
        if isinstance(value, str) and order is None:
            match = _DATE.fullmatch(value.strip())
            if match is not None and len(match[1]) < 4:
                day_first = day_first or int(match[1]) > 12 or match[2] == "."
                month_first = month_first or int(match[3]) > 12 or bool(match[8])
                if doubt is None:
                    doubt = value
                    found = [Times(attribute, each) for each in ORDERS]
        for one in found:
            one.add(value)
    if doubt is not None and day_first == month_first:
        raise ReadingsError(
            f"{attribute} is {doubt!r}, and nothing else in the file distinguishes the day from the month. Specify "
            "which comes first: --dates day-first, --dates month-first"
        )
    times = found[-1] if month_first else found[0]
    times.readings = readings
    if readings and not times.count:
        raise ReadingsError(_no_times(times, others))
    return times


def _no_times(times: Times, others: dict[str, Value]) -> str:
    """Return the error message for a source without timestamps, suggesting attributes that look like one."""
    attribute = times.attribute
    why = (
        f"no reading has {attribute}"
        if not times.unread
        else f"{attribute} is not a timestamp, for example {times.example!r}"
    )
    near = [name for name, value in others.items() if _looks_like_time(value)]
    hint = f"; it may be in {' or '.join(near[:3])}: --time-attribute {shlex.quote(near[0])}" if near else ""
    return f"{why}, so --speed has no times to follow{hint}"


def _looks_like_time(value: Value) -> bool:
    at = None if value is None else seconds_at(value)
    return at is not None and EARLIEST < at < 2 * datetime.now(UTC).timestamp()
