"""Copies payload values to other attribute names, and converts text to numbers and times.

This implements a payload rule's `attributes`, `numbers` and `timezone`. `positions.py` chooses `lat` and `lon`.
"""

import re
import zoneinfo
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final

from cluster.errors import ConfigError
from cluster.helpers.repeated_hour.hours import RepeatedHour, repeated_hour_near
from cluster.helpers.timestamps import is_unset, unambiguous_seconds_at
from cluster.payloads.decoded import Value
from cluster.payloads.degrees import degrees_of
from cluster.payloads.flattening import NAME_BYTES
from cluster.payloads.paths import MessageValues, PathSet, value_at
from cluster.payloads.positions import COORDINATES, Pair, PositionSources
from cluster.payloads.text import number_if_obvious, number_if_possible

_NUMERIC: Final = frozenset({"lat", "lon", "altitude"})
_IDENTIFIERS: Final = frozenset({"station", "device"})
_TIME_KEYS: Final = ("time", "received_at", "timestamp", "ts")
_POSITION_KEYS: Final = (("latitude", "longitude"), ("lat", "lon"), ("lat", "lng"))
_GATEWAY = re.compile(r"gateway|^gw|^rx|base_?station", re.IGNORECASE)
"""Matches the JSON keys that describe a radio gateway rather than the sending device."""
_ENVELOPE_OBJECTS: Final = 64
"""Maximum number of objects outside a rule's `root` that are searched for a position."""


class ValueMapping:
    """The copies and conversions of one payload rule."""

    def __init__(
        self,
        sources: Mapping[str, Sequence[str]],
        numbers: bool | Sequence[str],
        timezone: str | None,
        position: PositionSources | None = None,
    ) -> None:
        """Raise ConfigError for an invalid name or time zone.

        Args:
            sources: For each attribute, the paths from which it may be copied, in order of preference.
            numbers: The attributes whose text is converted to a number, or True for all that clearly are numbers.
            timezone: The IANA time zone of a `time` that has no zone. With None, such a time is invalid.
        """
        for name, paths in sources.items():
            if name == "topic" or not name or name[0] == "\0" or len(name.encode()) > NAME_BYTES:
                raise ConfigError(f"attributes cannot have the name {name!r}")
            if not all(paths):
                raise ConfigError(f"attributes.{name} has an empty path")
        try:
            self._zone = None if timezone is None else zoneinfo.ZoneInfo(timezone)
        except zoneinfo.ZoneInfoNotFoundError, ValueError, OSError:
            raise ConfigError(f"timezone {timezone!r} is not a time zone such as Europe/Madrid") from None
        self.has_local_times = timezone not in (None, "UTC")
        self.sources = sources
        self.position = position
        # A rule that lists only one coordinate reads the other under its own name.
        self.paths = PathSet(chain(COORDINATES if position else (), *sources.values()))
        self._converts_all = numbers is True
        self._numeric = frozenset(() if isinstance(numbers, bool) else numbers) | (_NUMERIC & sources.keys())

    def converted(self, name: str, value: Any, path: str = "") -> Any:
        """Convert the value at a path to the type of the attribute `name`. An invalid `time` becomes None."""
        if self.position and name in self.position.names and path in self.sources[name]:
            return self.position.degrees(name, path, value)
        if name == "time" and name in self.sources:
            return _seconds(value, self._zone)
        if name in self._numeric:
            if name in COORDINATES and type(value) is str:
                return value if (degrees := degrees_of(name, value.strip())) is None else degrees
            return number_if_possible(value)
        return number_if_obvious(value) if self._converts_all and name not in _IDENTIFIERS else value

    def convert_numbers(self, found: dict[str, Value]) -> None:
        for name in found if self._converts_all else found.keys() & self._numeric:
            if type(value := found[name]) is str and name != "time":
                found[name] = self.converted(name, value)

    def candidates(self, name: str, values: MessageValues) -> Iterator[tuple[str, Any]]:
        """Yield the path and value of each candidate for the attribute `name`, in order of preference."""
        if name == "time" and type(values.own) is dict:  # the time of the envelope would be the same for all readings
            for path in (*self.sources[name], name):
                if (time_s := _seconds(value_at(values.own, path), self._zone)) is not None:
                    yield path, time_s
        for path in filter(values.present.__contains__, self.sources[name]):
            for value in values.at(path):
                if value is None or (converted := self.converted(name, value, path)) is None:
                    continue
                if self.position and self.position.is_stale(values.document, path, [converted]):  # such as an altitude
                    continue
                if name not in self._numeric or type(converted) in (int, float):
                    yield path, converted

    def repeated_hour(self, time_s: float, written: Iterable[Any]) -> RepeatedHour | None:
        """Return the repeated hour near a time that was converted from one of `written`, unless that has a zone."""
        if self._zone is None or (hour := repeated_hour_near(time_s, self._zone)) is None:
            return None
        is_local = any(_seconds(one, None) is None and _seconds(one, self._zone) == time_s for one in written)
        return hour if is_local else None


def _seconds(value: Any, zone: zoneinfo.ZoneInfo | None) -> float | None:
    if type(value) not in (str, int, float) or (type(value) is int and abs(value) >= 2**64):
        return None
    time_s = unambiguous_seconds_at(value, zone)
    return None if time_s is None or is_unset(time_s) else time_s


def envelope_times(document: dict[Any, Any]) -> Iterator[tuple[str, str, Any]]:
    """Yield the times at the top of a payload as (name, path, value): under their own names, and as `time`."""
    for key in _TIME_KEYS:
        if type(document.get(key)) in (str, int, float):
            if key != "time":
                yield key, key, document[key]
            if _seconds(document[key], zoneinfo.ZoneInfo("UTC")) is not None:  # not an uptime
                yield "time", key, document[key]


def envelope_position(document: dict[Any, Any], content: Any) -> Pair | None:
    """Return the first pair of coordinates outside `content`, the part at a payload rule's `root`, unless that has one.

    Lists are not searched, because they hold the positions of gateways.
    """
    has_position = type(content) is dict and any(key in content for keys in _POSITION_KEYS for key in keys)
    objects = [] if has_position else [("", document)]
    for prefix, node in objects:  # a breadth-first search: the loop appends to `objects`
        for lat, lon in _POSITION_KEYS:
            if lat in node:
                values = number_if_obvious(node[lat]), number_if_obvious(node.get(lon))
                if (pair := Pair((prefix + lat, prefix + lon), values)).has_numbers:
                    return pair
        inner = ((key, value) for key, value in node.items() if type(value) is dict and value is not content)
        for key, value in inner:
            if len(objects) < _ENVELOPE_OBJECTS and not _GATEWAY.search(str(key)):
                objects.append((f"{prefix}{key}.", value))
    return None
