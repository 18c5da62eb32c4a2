"""Takes a message's position from the paths that its payload rule lists for `lat` and `lon`.

The two coordinates never come from different *sources*. A source is a group of paths that differ only in the
coordinate's name, such as `gps.lat` and `gps.lng`. A path that is listed for both coordinates is a field that holds
the pair. `geo.is_position` decides whether a pair is usable.
"""

import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from itertools import product, zip_longest
from typing import Any, Final, NamedTuple

from cluster.language.geo import is_place, is_position
from cluster.payloads.degrees import degrees_of, pair_in
from cluster.payloads.remembered import SAVED_LOCATION, is_remembered

COORDINATES: Final = ("lat", "lon")
UNUSABLE: Final = "an unusable position: "
"""The start of the reason for which a position is skipped. Reasons omit the coordinates, because they are logged."""
REMEMBERED: Final = f"{UNUSABLE}{SAVED_LOCATION[:-1]!a} is from an earlier uplink; the decoded payload has no fix"
ABSENT: Final = object()

_COORDINATE_NAME = re.compile(r"lat(?:itude?)?|lon(?:gitude?|g)?|lng", re.IGNORECASE)
_LATITUDE_NAME = re.compile(r"latitude|latl(?:ng|on)", re.IGNORECASE)
_SHORT_LATITUDE = re.compile(r"(?i:(?:^|[._])lat$)|[a-z]Lat$")  # without a longitude beside it, this may be a latency
_SHORT_LONGITUDE = re.compile(r"(?:long?|lng)$", re.IGNORECASE)
_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_NODES_SEARCHED: Final = 64  # the maximum number of objects and lists in which `unread_position` looks
_SCALED_MIN: Final = 1000  # a smaller number that is out of range is a marker such as 181 or -200
_FRACTIONAL: Final = math.inf  # stands for a scaled coordinate that is not whole, and is out of every range


class Pair(NamedTuple):
    """The latitude and longitude that one source has in a message. A missing one is ABSENT."""

    paths: tuple[str, str]
    values: tuple[Any, Any]

    def problem(self) -> str:
        """Return why the pair is no position, or "" if it is one."""
        lat, lon = self.values
        if is_position(lat, lon):
            return ""
        if lat is ABSENT or lon is ABSENT:
            cause = f"lacks the {'latitude' if lat is ABSENT else 'longitude'}"
        elif lat is None or lon is None:
            cause = "is null, which means that there is no fix"
        elif not self.has_numbers:
            is_one_field = self.paths[0] == self.paths[1]
            cause = 'is neither "lat,lon" nor a GeoJSON point' if is_one_field else "is not two numbers"
        elif is_place(lat, lon):
            marker = "a corner of the range" if abs(lat) == 90 else "0, 0 or close to it"
            cause = f"is {marker}, which means that there is no fix"
        elif _FRACTIONAL in self.values:
            cause = "is not two whole numbers, which `units_per_degree` needs; it may be in degrees already"
        elif is_place(lon, lat):
            cause = "is out of range; latitude and longitude may be swapped"
        elif max(abs(lat), abs(lon)) >= _SCALED_MIN:
            cause = "is not in degrees; for scaled integers, set `units_per_degree` in the payload rule"
        else:
            cause = "is out of range, which usually means that there is no fix"
        return f"{UNUSABLE}{', '.join(map(ascii, dict.fromkeys(self.paths)))} {cause}"

    @property
    def is_half(self) -> bool:
        """Whether one coordinate is missing, and the other is in range."""
        return ABSENT in self.values and is_position(*(1 if one is ABSENT else one for one in self.values))

    @property
    def has_numbers(self) -> bool:
        return type(self.values[0]) in (int, float) and type(self.values[1]) in (int, float)


class PositionSources:
    """The sources of one payload rule, in order of preference.

    Args:
        paths: The paths for `lat` and `lon`. If a rule lists only one coordinate, the other is the payload's own.
        registered: The path prefixes of a location that a network server has on file for the device.
    """

    def __init__(self, paths: Mapping[str, Sequence[str]], units_per_degree: float, registered: tuple[str, ...]):
        self.names = [name for name in COORDINATES if name in paths]
        self.registered = registered
        self._units = units_per_degree
        lats, lons = (paths.get(name) or [name] for name in COORDINATES)
        self._wants_remembered = not registered and any(path.startswith(SAVED_LOCATION) for path in lats)
        """Whether the user, and not a preset, has named the server's saved location, as for a fixed sensor."""
        self._whole = set(lats) & set(lons)
        by_lat, by_lon = self._by_stem(lats), self._by_stem(lons)
        sources = [(group, by_lon[stem]) for stem, group in by_lat.items() if stem in by_lon]
        # Names such as `y` and `coordinates.1` do not show their partner, so they are paired in the order listed.
        other_lats = [group for stem, group in by_lat.items() if stem not in by_lon]
        other_lons = [group for stem, group in by_lon.items() if stem not in by_lat]
        if len(other_lats) == len(other_lons):
            sources += zip(other_lats, other_lons, strict=True)
        else:
            mixed = product(other_lats or by_lat.values(), other_lons or by_lon.values())
            sources += (one for one in mixed if not any(group[0].startswith(registered) for group in one))
        self._sources = sorted(sources, key=lambda one: (lats.index(one[0][0]), lons.index(one[1][0])))

    def _by_stem(self, paths: Sequence[str]) -> dict[str, list[str]]:
        groups: dict[str, list[str]] = {}
        for path in paths:
            groups.setdefault(path if path in self._whole else _COORDINATE_NAME.sub("*", path), []).append(path)
        return groups

    def degrees(self, name: str, path: str, value: Any, *, needs_whole: bool = False) -> Any:
        """Convert the value at one of the paths to the coordinate `name`. Return it unchanged if it is no number."""
        one = value
        if path in self._whole:
            one = pair[COORDINATES.index(name)] if (pair := pair_in(value)) else None
        if type(one) is str:
            one = degrees_of(name, one.strip())
        if type(one) not in (int, float) or not abs(one) < 2**64:
            return str(value) if path in self._whole and type(value) in (int, float) else value  # not a pair
        if self._units == 1:
            return one
        return _FRACTIONAL if needs_whole and one % 1 else one / self._units

    def pairs(self, present: Set[str], lookup: Callable[[str], Any]) -> Iterator[Pair]:
        """Yield the pair of each source that a message has.

        Args:
            present: The paths that may have a value.
            lookup: Returns the value at such a path, or ABSENT.
        """

        def coordinates(name: str, paths: list[str]) -> Iterator[tuple[str, Any]]:
            for path in filter(present.__contains__, paths):
                if (value := lookup(path)) is not ABSENT:
                    yield path, self.degrees(name, path, value, needs_whole=True)

        for lats, lons in self._sources:
            if present.isdisjoint(lats) and present.isdisjoint(lons):
                continue
            for lat, lon in zip_longest(coordinates("lat", lats), coordinates("lon", lons)):
                if (lat and "lat" in self.names) or (lon and "lon" in self.names):
                    lat, lon = lat or (lats[0], ABSENT), lon or (lons[0], ABSENT)
                    yield Pair((lat[0], lon[0]), (lat[1], lon[1]))

    def is_stale(self, document: Any, path: str, values: Sequence[Any]) -> bool:
        """Return whether the values at a path must not be copied, because they come from an earlier message."""
        return not self._wants_remembered and is_remembered(document, path, values)

    def is_usable(self, pair: Pair) -> bool:
        """Return whether to copy a pair. A rule with one coordinate also copies it if the message has no other."""
        return is_position(*pair.values) or (len(self.names) == 1 and pair.is_half)


def is_coordinate_name(name: str) -> bool:
    """Return whether a name is a usual one for a latitude or longitude, such as `gps.lng`, `gpsLat` or `latitude_i`."""
    words = _WORD.findall(name)
    # A short form counts only as the last word, which spares `lat_ms` and `long_term_mean`.
    return any(_COORDINATE_NAME.fullmatch(word) for word in words if word == words[-1] or len(word) > len("long"))


def unread_position(content: Any) -> tuple[str, str] | None:
    """Find a value that looks like a latitude in the part of a payload at `root`. Return its path and a reason.

    It is reported rather than read: its name shows neither its unit nor its age, and a guess could put a device on a
    public map.
    """
    nodes = [("", content)] if type(content) in (dict, list) else []
    for prefix, node in nodes:  # a breadth-first search: the loop appends to `nodes`
        for key, value in node.items() if type(node) is dict else enumerate(node[:_NODES_SEARCHED]):
            if type(value) in (dict, list):
                if len(nodes) < _NODES_SEARCHED:
                    nodes.append((f"{prefix}{key}.", value))
            elif value == "Latitude" or (type(key) is str and "lat" in key.lower() and _is_latitude(key, node)):
                path = f"{prefix}{key}"[:100]
                return path, f"{UNUSABLE}the payload rule does not read {path!a}; name `lat` and `lon` in `attributes`"
    return None


def _is_latitude(name: str, siblings: Iterable[Any]) -> bool:
    if _SHORT_LATITUDE.search(name):
        return any(_SHORT_LONGITUDE.search(str(one)) for one in siblings)
    return bool(_LATITUDE_NAME.search(name))
