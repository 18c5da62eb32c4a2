"""Detects the format and range of the timestamps in a file of readings, including the order of day and month."""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterable
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from itertools import chain
from typing import Final

from cluster.helpers.timestamps import DATE, EARLIEST, ORDERS, Order, form_of, seconds_at
from cluster.language.normal import Value
from cluster.readings.source import Publication, ReadingsError

SERIAL_DATES: Final = (29_221, 73_051)
"""The years 1980 to 2099 as spreadsheets count them: in days since 30 December 1899."""


def serial_date_hint(value: Value) -> str:
    """Return what to do about a timestamp that looks like a spreadsheet's serial date, or "" for any other value.

    Such a number is not converted, because it has no time zone, and because it could also count seconds.
    """
    if not isinstance(value, int | float) or not SERIAL_DATES[0] <= value < SERIAL_DATES[1]:
        return ""
    date = (datetime(1899, 12, 30) + timedelta(days=value)).date()
    return (
        f"{value}, which is {date} in a spreadsheet but 1970-01-01 as a Unix time; "
        "export the column as dates in ISO 8601, or as Unix times"
    )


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
    _previous: float = -math.inf  # the previous valid timestamp

    def at(self, publication: Publication) -> float | None:
        """Return a reading's Unix time, or None if it is missing, invalid, or from a clock that was never set."""
        value = publication.get(self.attribute)
        at = None if value is None else seconds_at(value, self.order)
        return None if at is not None and at < EARLIEST <= self.last else at  # unless all times are that early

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
        self.ascending = self.ascending and at >= self._previous
        self._previous = at


def survey_times(publications: Iterable[Publication], attribute: str, order: Order | None = None) -> Times:
    """Scan all readings to detect the format and range of their timestamps. `order` is the day-month order, if known.

    Raises:
        ReadingsError: No reading has a valid timestamp, they are serial dates, or the day-month order is ambiguous.
    """
    publications = iter(publications)
    if (first := next(publications, None)) is not None:
        attribute, publications = spelled_as_in(first, attribute), chain([first], publications)
    candidates = [Times(attribute, order)]
    day_first = month_first = False  # whether any date has shown that order
    others: dict[str, Value] = {}
    doubtful: Value = None  # the first date that needs a day-month order, once there is one
    readings = 0
    for publication in publications:
        readings += 1
        value = publication.get(attribute)
        if value is None:
            # These are kept for the error message, which suggests another attribute if this one never has a time.
            if doubtful is None and len(others) < 64:
                others.update(publication)
            continue
        if isinstance(value, str) and order is None:
            match = DATE.fullmatch(value.strip())
            if match is not None and len(match[1]) < 4:  # the date does not start with the year
                # A number above 12 is no month. Dots (group 2) imply day first, and am or pm (group 8) month first.
                day_first = day_first or int(match[1]) > 12 or match[2] == "."
                month_first = month_first or int(match[3]) > 12 or bool(match[8])
                if doubtful is None:
                    # A later date may settle the order, and the readings are scanned only once. So both orders are
                    # followed from here on.
                    doubtful = value
                    candidates = [replace(candidates[0], order=each) for each in ORDERS]
        for one in candidates:
            one.add(value)
    if doubtful is not None and day_first == month_first:
        why = "nothing else in the file distinguishes the day from the month"
        if day_first:
            why = "the file has dates with the day first and dates with the month first"
        raise ReadingsError(
            f"{attribute} is {doubtful!r}, and {why}. Specify which comes first: --dates day-first, --dates month-first"
        )
    times = candidates[-1] if month_first else candidates[0]
    times.readings = readings
    if readings and not times.count:
        raise ReadingsError(_no_times(times, others))
    if times.form == "seconds" and serial_date_hint(times.last) and (hint := serial_date_hint(times.first)):
        raise ReadingsError(f"{attribute} is {hint}")
    return times


def spelled_as_in(publication: Publication, attribute: str) -> str:
    """Return the name under which a reading has an attribute, ignoring case. A header often says `Time`."""
    others = (name for name in publication if name.lower() == attribute.lower())
    return attribute if attribute in publication else next(others, attribute)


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
