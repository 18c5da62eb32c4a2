"""Extracts measurements (station, quantity, value, time, location) from a publication's attributes.

If the attribute `quantity` names another attribute, as in Madrid's files, the publication has that one reading.
Otherwise each numeric attribute is a reading, except those named in ReadingColumns. Station names may be numbers.

A reading's time is its `time` attribute: Unix time in seconds, milliseconds, microseconds or nanoseconds (detected by
magnitude), or ISO 8601 text, in UTC by default. It falls back to the publisher's timestamp, and then to the time at
which the cluster accepted the publication. A time more than `ahead_s` after acceptance is ignored as a clock error.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, Literal, NamedTuple

import msgspec

from cluster.language.normal import Value
from cluster.timestamps import seconds_at

YEAR_1_S: Final = -62_135_596_800

_YEAR_FIRST = re.compile(r"\s*\d{4}")


class ReadingColumns(msgspec.Struct, frozen=True, kw_only=True):
    """The attribute names and time conventions used to extract readings from publications."""

    station: str = "station"
    quantity: str = "quantity"
    time: str = "time"
    latitude: str = "lat"
    longitude: str = "lon"
    others: tuple[str, ...] = ("altitude", "station_id")
    """The names of numeric attributes that are not measurements.

    Used only for publications without a `quantity` attribute.
    """
    timezone: str = "UTC"
    """The IANA time zone that defines days and hours of the day."""
    stamps: Literal["end", "start"] = "end"
    """Whether a timestamp marks the end or the start of the measured interval."""
    ahead_s: int = 3_600
    """How far a reading's timestamp may be ahead of the time at which the cluster accepted it."""


MADRID_COLUMNS = ReadingColumns(timezone="Europe/Madrid")


class Reading(NamedTuple):
    """One measured value at a Unix time. Station and location are None if the publication lacks them."""

    station: str | None
    quantity: str
    value: float
    time_s: float
    latitude: float | None
    longitude: float | None


def readings_of(
    attributes: Mapping[str, Value], columns: ReadingColumns, accepted_s: float, published_s: float | None = None
) -> list[Reading]:
    """Extract the readings of one publication.

    Args:
        accepted_s: The Unix time at which the cluster accepted the publication.
        published_s: The Unix time at which the publisher claims to have sent it.
    """
    named = attributes.get(columns.quantity)
    if isinstance(named, str):
        quantities = [named]
    else:
        passed_over = (columns.station, columns.time, columns.latitude, columns.longitude, *columns.others)
        quantities = [name for name in attributes if name not in passed_over]
    station = station_name(attributes.get(columns.station))
    time_s = _time_s(attributes.get(columns.time), published_s, accepted_s, columns.ahead_s)
    latitude, longitude = _number(attributes.get(columns.latitude)), _number(attributes.get(columns.longitude))
    return [
        Reading(station, quantity, value, time_s, latitude, longitude)
        for quantity in quantities
        if (value := _number(attributes.get(quantity))) is not None
    ]


def _time_s(own: Value, published_s: float | None, accepted_s: float, ahead_s: int) -> float:
    if isinstance(own, str) and not _YEAR_FIRST.match(own):
        own = None  # a single date such as 02/03/2026 is ambiguous between day and month
    for time_s in (seconds_at(own), published_s):
        if time_s is not None and YEAR_1_S <= time_s <= accepted_s + ahead_s:
            return time_s
    return accepted_s


def _number(value: Value) -> float | None:
    return float(value) if type(value) is float or type(value) is int else None


def station_name(value: Value) -> str | None:
    """Convert a station attribute to a name. Both 28 and 28.0 become "28"."""
    if value is None or isinstance(value, bool):
        return None
    if isinstance(value, float) and value.is_integer() and abs(value) < 2**53:
        return str(int(value))
    return str(value)
