"""From a publication's attributes to readings: what, where, when, how much.

A publication whose attribute `quantity` names another attribute, as those of Madrid's files do, is one reading; one
without is a reading for each of its numbers, those in ReadingColumns aside. Integers count as numbers. An attribute
that is no number, absent or null gives no reading. A station may have a number for a name.

Time. A reading's own time is its attribute `time`: a number of seconds since 1970 (or of milli-, micro- or nanoseconds:
no two of these give a date in the same three thousand years) or text as ISO 8601 has it, of UTC unless it says
otherwise. Without one it is the publisher's, else when it was accepted. A time that lies more than `ahead_s` after the
acceptance is that of a wrong clock, and counts as absent.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, Literal, NamedTuple

import msgspec

from cluster.language.normal import Value
from cluster.readings.times import seconds_at

YEAR_1_S: Final = -62_135_596_800

_YEAR_FIRST = re.compile(r"\s*\d{4}")


class ReadingColumns(msgspec.Struct, frozen=True, kw_only=True):
    """Which attributes hold what.

    others:   numbers that are no measurement, passed over where `quantity` does not say which attribute is.
    timezone: in which days and hours of the day are meant; a name of the IANA database.
    stamps:   whether a reading's time is the end or the beginning of what was measured.
    ahead_s:  how far after its acceptance a reading's time may lie.
    """

    station: str = "station"
    quantity: str = "quantity"
    time: str = "time"
    latitude: str = "lat"
    longitude: str = "lon"
    others: tuple[str, ...] = ("altitude", "station_id")
    timezone: str = "UTC"
    stamps: Literal["end", "start"] = "end"
    ahead_s: int = 3_600


MADRID_COLUMNS = ReadingColumns(timezone="Europe/Madrid")


class Reading(NamedTuple):
    """One measured value. time_s: seconds since 1970. Station and place are None where the publication has none."""

    station: str | None
    quantity: str
    value: float
    time_s: float
    latitude: float | None
    longitude: float | None


def readings_of(
    attributes: Mapping[str, Value], columns: ReadingColumns, accepted_s: float, published_s: float | None = None
) -> list[Reading]:
    """Return the readings of one publication.

    accepted_s, published_s: when the cluster took it in, and when the publisher says it was sent; seconds since 1970.
    """
    named = attributes.get(columns.quantity)
    if isinstance(named, str):
        quantities = [named]
    else:
        passed_over = (columns.station, columns.time, columns.latitude, columns.longitude, *columns.others)
        quantities = [name for name in attributes if name not in passed_over]
    station = _name(attributes.get(columns.station))
    time_s = _time_s(attributes.get(columns.time), published_s, accepted_s, columns.ahead_s)
    latitude, longitude = _number(attributes.get(columns.latitude)), _number(attributes.get(columns.longitude))
    return [
        Reading(station, quantity, value, time_s, latitude, longitude)
        for quantity in quantities
        if (value := _number(attributes.get(quantity))) is not None
    ]


def _time_s(own: Value, published_s: float | None, accepted_s: float, ahead_s: int) -> float:
    if isinstance(own, str) and not _YEAR_FIRST.match(own):
        own = None  # one publication cannot tell the day from the month in 02/03/2026
    for time_s in (seconds_at(own), published_s):
        if time_s is not None and YEAR_1_S <= time_s <= accepted_s + ahead_s:
            return time_s
    return accepted_s


def _number(value: Value) -> float | None:
    return float(value) if type(value) is float or type(value) is int else None


def _name(value: Value) -> str | None:
    """Return a station's name; a number is written as people write it, 28 also where it came as 28.0."""
    if value is None or isinstance(value, bool):
        return None
    if isinstance(value, float) and value.is_integer() and abs(value) < 2**53:
        return str(int(value))
    return str(value)
