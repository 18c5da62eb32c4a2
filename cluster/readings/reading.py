"""Extracts measurements (station, quantity, value, time, location) from a publication's attributes.

If the attribute `quantity` names a number or a text, as in Madrid's files, the publication has that one reading.
Otherwise each numeric attribute is a reading, except those named in ReadingColumns. Station names may be numbers.

`cluster/payloads/reading_time.py` defines a reading's time. `readings_of` serves the web pages, which take one
publication at a time. `cluster/spark/readings.py` finds the readings in stored publications.
"""

from collections.abc import Mapping
from typing import Literal, NamedTuple

import msgspec

from cluster.language.normal import Value
from cluster.payloads.device_messages import station_name as station_name
from cluster.payloads.reading_time import AHEAD_S, STAMPS, TIME, reading_time_s


class ReadingColumns(msgspec.Struct, frozen=True, kw_only=True):
    """The attribute names and time conventions used to extract readings from publications."""

    station: str = "station"
    groups: tuple[str, ...] = ()
    """The attributes that precede `station` in a device's name in Spark, such as a customer."""
    fallback: bool = True
    """Whether Spark names a publication without `station` by `device` or its topic."""
    types: tuple[tuple[str, str], ...] = ()
    """The attributes whose types a table's `columns` declares, with those types."""
    quantity: str = "quantity"
    time: str = TIME
    latitude: str = "lat"
    longitude: str = "lon"
    others: tuple[str, ...] = ("altitude", "station_id")
    """The numeric attributes that are not measurements, in a publication without a `quantity` attribute."""
    timezone: str = "UTC"
    """The IANA time zone that defines days and hours of the day. In Spark, it is also that of a time without a zone."""
    stamps: Literal["end", "start"] = "end"
    """Whether a timestamp marks the end or the start of the measured interval."""
    ahead_s: int = AHEAD_S
    """How far a reading's timestamp may be ahead of the time at which the cluster accepted it."""
    time_published: bool = False
    """Whether a stored reading without a timestamp is dated by the output's column `time_published`."""
    zone_names: bool = False
    """Whether Spark accepts a timestamp that ends with a zone's name, such as `CET` or `Europe/Madrid`."""

    @property
    def keys(self) -> tuple[str, ...]:
        return (*self.groups, self.station)

    @property
    def not_measured(self) -> tuple[str, ...]:
        """The attributes that are no readings, in a publication without a `quantity` attribute."""
        return (self.station, self.time, self.latitude, self.longitude, *self.others, *STAMPS)


MADRID_COLUMNS = ReadingColumns(timezone="Europe/Madrid")


class Reading(NamedTuple):
    """One measured value at a Unix time. Station and location are None if the publication lacks them."""

    station: str | None
    quantity: str
    value: float
    time_s: float
    latitude: float | None
    longitude: float | None


def readings_of(attributes: Mapping[str, Value], columns: ReadingColumns, accepted_s: float) -> list[Reading]:
    """Extract the readings of one publication, which the cluster accepted at the Unix time `accepted_s`."""
    named = attributes.get(columns.quantity)
    if isinstance(named, str) and type(attributes.get(named)) in (int, float, str):
        quantities = [named]
    else:
        passed_over = columns.not_measured
        quantities = [name for name in attributes if name not in passed_over]
    station = station_name(attributes.get(columns.station))
    time_s = reading_time_s(attributes, accepted_s, name=columns.time, ahead_s=columns.ahead_s)
    latitude, longitude = _number(attributes.get(columns.latitude)), _number(attributes.get(columns.longitude))
    return [
        Reading(station, quantity, value, time_s, latitude, longitude)
        for quantity in quantities
        if (value := _number(attributes.get(quantity))) is not None
    ]


def _number(value: Value) -> float | None:
    return float(value) if type(value) is float or type(value) is int else None
