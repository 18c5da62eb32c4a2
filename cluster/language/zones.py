"""Sets of named zones, which the rule function `in_zone` watches, and the search for the zones around a position.

A set can have megabytes, so it has three forms:

    Zone      a name, properties and polygons, as read from a file
    packed    the whole set as bytes. A condition's text carries them once, as the literal `"zones:BASE64"`.
              In a configuration, `.BASE64` may follow, with the file's *parts* (`areas/stored_names.py`)
    digest    names the packed set in the canonical text, which is stored and sent often

The search files each polygon in a grid whose cells are at least as large as its bounding box. It thus reads one cell
for each power of two among the sizes. The matching index is not used, because `kittiwake check` runs without it.
"""

import binascii
import math
import re
from array import array
from collections.abc import Iterable, Iterator
from hashlib import sha256
from itertools import chain, product
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

import msgspec

from cluster.errors import FilterError
from cluster.language import geo
from cluster.language.polygon import Area, Polygon
from cluster.language.tree import INTEGER_HIGHEST, INTEGER_LOWEST, Scalar

ZONES_MAX: Final = 20_000
ZONE_VERTICES_MAX: Final = 500_000
"""The most vertices of all zones in a set together."""
ZONES_BYTES: Final = 10 << 20
"""The largest packed set."""
ZONE_NAME_BYTES: Final = 200
"""The longest name of a zone, or of one of its properties."""
PROPERTIES_MAX: Final = 100
PROPERTIES_BYTES: Final = 8192
"""The limits on the properties of one zone, which each of its results carries."""

DIGEST: Final = re.compile("[0-9a-f]{32}")

_PREFIX = "zones:"
_LITERAL = re.compile(
    rf"""\bin_zone \s*+ \( (?: [^()"`]++ | `[^`]*+` )*+
    "(?P<literal> {_PREFIX} (?P<packed> [A-Za-z0-9+/=]*+ ) (?: \. (?P<parts> [A-Za-z0-9+/=]*+ ) )? )" """,
    re.VERBOSE,
)
_VERTEX_BYTES = 16
_SMALLEST_CELL_DEGREES = 2**-12  # 27 m


class Zone(NamedTuple):
    name: str
    properties: dict[str, Scalar]
    polygons: list[Polygon]


class _PackedZone(NamedTuple):
    name: str
    properties: dict[str, Scalar]
    polygons: list[list[bytes]]  # each ring has the doubles longitude, latitude, longitude, ...


_decode = msgspec.msgpack.Decoder(list[_PackedZone]).decode


def zones_literal(zones: Iterable[Zone], parts: bytes = b"") -> str:
    """Return the last argument of `in_zone` for these zones, in quotes. Raises FilterError if they exceed a limit."""
    packed = packed_zones(zones)
    zones_of(packed)
    return _literal(packed, parts)


def packed_zones(zones: Iterable[Zone]) -> bytes:
    ordered = sorted(zones, key=lambda zone: zone.name)  # so that the order in the file does not change the digest
    return msgspec.msgpack.encode(
        [
            (name, properties, [[array("d", chain(*ring)).tobytes() for ring in rings] for rings in polygons])
            for name, properties, polygons in ordered
        ]
    )


def _literal(packed: bytes, parts: bytes) -> str:
    encoded = ".".join(binascii.b2a_base64(one, newline=False).decode() for one in (packed, parts) if one)
    return f'"{_PREFIX}{encoded}"'


def has_zones(text: str) -> bool:
    return _PREFIX in text and _LITERAL.search(text) is not None


def split_zones(text: str) -> tuple[str, bytes]:
    """Return a text with a digest in place of its zones, and those packed (b"" if none). Raises FilterError."""
    found = _LITERAL.search(text) if _PREFIX in text else None
    if found is None:
        return text, b""
    try:
        packed = binascii.a2b_base64(found["packed"], strict_mode=True)
    except binascii.Error as error:
        raise FilterError(f"the zones are damaged: {error}", position=found.start()) from error
    return text[: found.start("literal")] + zones_of(packed).digest + text[found.end("literal") :], packed


def parts_in(text: str) -> bytes:
    """Return the parts that the loader of a configuration has appended to a text's zones, or b""."""
    found = _LITERAL.search(text) if _PREFIX in text else None
    return binascii.a2b_base64(found["parts"] or "") if found else b""


def join_zones(text: str, packed: bytes, parts: bytes = b"") -> str:
    """Reverse `split_zones`."""
    return text.replace(f', "{zones_of(packed).digest}")', f", {_literal(packed, parts)})", 1) if packed else text


class Zones:
    """A validated set of zones, by name. Create it with `zones_of`."""

    def __init__(self, packed: bytes, digest: str) -> None:
        self.packed, self.digest = packed, digest
        self._zones = _checked(packed)
        self._areas: dict[str, Area] = {}  # built at the first position in a zone's bounding box
        self._grids: dict[float, dict[tuple[int, int], list[tuple[float, float, float, float, str]]]] = {}
        """By the size of their cells: the (west, south, east, north, name) of the polygons that touch each cell."""
        self._at_pole: dict[float, set[str]] = {-90: set(), 90: set()}
        for zone in self._zones.values():
            for outer, *holes in zone.polygons:
                west, south, east, north = _bounds(outer, zone.name)
                for hole in holes:
                    _bounds(hole, zone.name)
                for pole in self._at_pole.keys() & {south, north}:
                    self._at_pole[pole].add(zone.name)
                size = 2.0 ** math.frexp(max(east - west, north - south, _SMALLEST_CELL_DEGREES))[1]
                grid, entry = self._grids.setdefault(size, {}), (west, south, east, north, zone.name)
                for cell in product({int(west // size), int(east // size)}, {int(south // size), int(north // size)}):
                    grid.setdefault(cell, []).append(entry)

    @property
    def size(self) -> int:
        """The estimated memory in bytes, once every zone has been tested."""
        return 3 * len(self.packed) + 1500 * len(self)

    @property
    def names(self) -> Iterable[str]:
        return self._zones.keys()

    def __len__(self) -> int:
        return len(self._zones)

    def __contains__(self, name: str) -> bool:
        return name in self._zones

    def __iter__(self) -> Iterator[Zone]:
        return map(self.zone, self._zones)

    def zone(self, name: str) -> Zone:
        _, properties, polygons = self._zones[name]
        return Zone(name, properties, [[_vertices(ring) for ring in rings] for rings in polygons])

    def properties(self, name: str) -> dict[str, Scalar]:
        return self._zones[name].properties

    def around(self, latitude: float, longitude: float) -> list[str]:
        """Return the sorted names of the zones that cover a position, as `within` defines that."""
        if abs(latitude) == 90:  # all longitudes meet at a pole
            names = self._at_pole[latitude]
        else:
            names = {
                name
                for x in ((-180, 180) if abs(longitude) == 180 else (longitude,))
                for size, grid in self._grids.items()
                for west, south, east, north, name in grid.get((int(x // size), int(latitude // size)), ())
                if west <= x <= east and south <= latitude <= north
            }
        return sorted(name for name in names if self._area(name).covers(latitude, longitude))

    def _area(self, name: str) -> Area:
        if name not in self._areas:
            self._areas[name] = Area(self.zone(name).polygons)
        return self._areas[name]


_in_use: WeakValueDictionary[str, Zones] = WeakValueDictionary()


def zones_of(packed: bytes) -> Zones:
    """Unpack a set of zones, unless a caller still holds it. Raises FilterError."""
    digest = sha256(packed).hexdigest()[:32]
    if (zones := _in_use.get(digest)) is None:
        zones = _in_use[digest] = Zones(packed, digest)
    return zones


def _checked(packed: bytes) -> dict[str, _PackedZone]:
    """Decode a set, which may come from any client. Its shapes are not validated, because none can do harm."""
    if len(packed) > ZONES_BYTES:
        reason = f"the zones take {len(packed):,} bytes, more than {ZONES_BYTES:,}: simplify them, or drop properties"
        raise FilterError(reason, limit=ZONES_BYTES)
    try:
        zones = _decode(packed)
    except msgspec.DecodeError as error:
        raise FilterError(f"the zones are damaged: {error}") from error
    if not 1 <= len(zones) <= ZONES_MAX:
        raise FilterError(f"{len(zones):,} zones, but a condition watches 1 to {ZONES_MAX:,}", limit=ZONES_MAX)
    vertices = sum(len(ring) // _VERTEX_BYTES - 1 for zone in zones for rings in zone.polygons for ring in rings)
    if vertices > ZONE_VERTICES_MAX:
        reason = f"the zones have {vertices:,} vertices, more than {ZONE_VERTICES_MAX:,}: simplify them"
        raise FilterError(reason, limit=ZONE_VERTICES_MAX)
    by_name: dict[str, _PackedZone] = {}
    for zone in zones:
        if problem := "occurs twice" if zone.name in by_name else _problem(zone):
            raise FilterError(f"the zone {zone.name[:60]!r} {problem}")
        by_name[zone.name] = zone
    return by_name


def _problem(zone: _PackedZone) -> str:
    if not all(0 < len(name.encode()) <= ZONE_NAME_BYTES for name in (zone.name, *zone.properties)):
        return f"needs names of 1 to {ZONE_NAME_BYTES} bytes, for itself and for its properties"
    if len(zone.properties) > PROPERTIES_MAX or len(msgspec.msgpack.encode(zone.properties)) > PROPERTIES_BYTES:
        return f"has more than {PROPERTIES_MAX} properties, or more than {PROPERTIES_BYTES} bytes of them"
    if any(type(one) is int and not INTEGER_LOWEST <= one <= INTEGER_HIGHEST for one in zone.properties.values()):
        return "has a property with an integer beyond 64 bits"
    rings = [*chain(*zone.polygons)]
    are_whole = all(len(ring) >= 4 * _VERTEX_BYTES and not len(ring) % _VERTEX_BYTES for ring in rings)
    return "" if rings and all(zone.polygons) and are_whole else "has no polygon, or one without three vertices"


def _vertices(ring: bytes) -> list[tuple[float, float]]:
    numbers = array("d", ring)
    return list(zip(numbers[::2], numbers[1::2], strict=True))


def _bounds(ring: bytes, name: str) -> tuple[float, float, float, float]:
    """Return a ring's (west, south, east, north). Raises FilterError if a vertex is not on the earth."""
    numbers = array("d", ring)
    xs, ys = numbers[::2], numbers[1::2]
    west, south, east, north = min(xs), min(ys), max(xs), max(ys)
    if math.isnan(sum(numbers)) or not (geo.is_place(south, west) and geo.is_place(north, east)):
        raise FilterError(f"the zone {name[:60]!r} has a vertex that is not in WGS 84 degrees")
    return west, south, east, north
