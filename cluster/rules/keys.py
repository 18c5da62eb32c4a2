"""Computes a reading's grouping key from a rule's `per` clause. A rule keeps separate state for each key.

`per` takes attributes (`station`, or `city, station`), `cell(lat, lon, 1000)` for grid cells of 1000 metres,
`publisher()` for the publisher's client id, `device(customer, station)` for the devices as the console lists them, or
`all` for a single key. Keys are encoded as bytes; 1 and 1.0 give the same key, but 1 and true do not.

The grid covers the whole earth. All cells have the same height, and are square at the middle latitude of their row.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any
from zlib import crc32

import msgspec

from cluster.errors import FilterError
from cluster.language import geo
from cluster.language.printer import literal_text, name_text
from cluster.language.tree import Scalar
from cluster.payloads.device_messages import OTHER_NAMES, PUBLISHER, listed_name
from cluster.rules.expression_parser import ExpressionParser
from cluster.wire.content import about_of

Key = bytes
MAX_KEY_PARTS = 8
BUCKETS = 48
"""The number of buckets into which a divided condition's keys hash. It divides evenly by most cluster sizes.

Stored conditions depend on it and on the hash. A set of buckets is an integer with one bit for each.
"""
ALL_BUCKETS = (1 << BUCKETS) - 1
METRES_PER_DEGREE = math.pi * geo.EARTH_RADIUS_METRES / 180

_BEFORE_DATE_LINE = 180 - 1e-9
"""A longitude just west of the date line, in the grid's last column. Exactly 180 would wrap to the first column."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Scalar]).decode


class AttributeKey(msgspec.Struct, frozen=True):
    name: str

    def __str__(self) -> str:
        return "`all`" if self.name.lower() == "all" else name_text(self.name)


class PublisherKey(msgspec.Struct, frozen=True):
    def __str__(self) -> str:
        return PUBLISHER


class DeviceKey(msgspec.Struct, frozen=True):
    """A reading's device (`listed_name`). Every reading has one, whichever attributes it lacks.

    The key has the value of each of `customers`, or "" for a missing one, and then the device's own name as text.
    """

    customers: tuple[str, ...]
    name: str  # the attribute that usually has the device's own name

    def __str__(self) -> str:
        return f"device({', '.join(map(name_text, self.names))})"

    @property
    def names(self) -> tuple[str, ...]:
        return (*self.customers, self.name)

    def values(self, attributes: Mapping[str, Any], publisher: str) -> list[Scalar]:
        values: list[Scalar] = []
        for name in self.customers:
            if (value := attributes.get(name)) is None:  # a will has its device's names only in its mark
                value = about.names.get(name, "") if (about := about_of(attributes)) else ""
            values.append(_plain(value) if type(value) is float else value)
        own = attributes.get(self.name)
        values.append(own if own and type(own) is str else listed_name(attributes, (self.name,), publisher))
        return values


class GridCell(msgspec.Struct, frozen=True):
    """The grid cell of a reading's location, as (row from the equator, column from the date line)."""

    latitude: str  # the name of an attribute, like `longitude`
    longitude: str
    metres: int | float

    def __str__(self) -> str:
        return f"cell({name_text(self.latitude)}, {name_text(self.longitude)}, {literal_text(self.metres)})"

    def row(self, latitude: float) -> int:
        return math.floor(latitude * METRES_PER_DEGREE / self.metres)

    def column(self, row: int, longitude: float) -> int:
        middle = min(90.0, max(-90.0, (row + 0.5) * self.metres / METRES_PER_DEGREE))
        across = (longitude + 180) % 360 * METRES_PER_DEGREE * math.cos(math.radians(middle))
        return math.floor(across / self.metres)

    def box(self, row: int, column: int) -> tuple[float, float, float, float]:
        """Return (south, west, north, east) of a cell, in degrees."""
        height = self.metres / METRES_PER_DEGREE
        middle = min(90.0, max(-90.0, (row + 0.5) * height))
        width = self.metres / (METRES_PER_DEGREE * max(math.cos(math.radians(middle)), 1e-12))
        west = column * width - 180
        return max(row * height, -90.0), west, min((row + 1) * height, 90.0), min(west + width, 180.0)

    def cells(self, south: float, west: float, north: float, east: float) -> Iterator[tuple[int, int]]:
        """Yield (row, column) of every cell that intersects a bounding box."""
        for row in range(self.row(south), self.row(north) + 1):
            for low, high in ((west, east),) if west <= east else ((west, 180), (-180, east)):
                last = self.column(row, min(high, _BEFORE_DATE_LINE))
                for column in range(self.column(row, min(low, _BEFORE_DATE_LINE)), last + 1):
                    yield row, column


KeyPart = AttributeKey | PublisherKey | DeviceKey | GridCell


class Per(msgspec.Struct, frozen=True):
    """A rule's parsed `per` clause, which groups readings by key. With `per all`, all readings share one key."""

    parts: tuple[KeyPart, ...]

    def __str__(self) -> str:
        return ", ".join(map(str, self.parts)) or "all"

    @property
    def device(self) -> DeviceKey | None:
        """The clause's `device(...)`, which is then its only part."""
        return self.parts[0] if self.parts and isinstance(self.parts[0], DeviceKey) else None

    @property
    def attributes(self) -> tuple[str, ...]:
        """The attributes whose values are in the key. A cell's coordinates are not."""
        if self.device:
            return self.device.names
        return tuple(part.name for part in self.parts if isinstance(part, AttributeKey))

    @property
    def needs_publisher(self) -> bool:
        return self.device is not None or PublisherKey() in self.parts

    def as_named_values(self, device: Mapping[str, Scalar]) -> Mapping[str, Scalar]:
        """Convert the values that identify a device to those that `named_values` returns for its keys."""
        if (part := self.device) is None or not (naming := device.keys() & {part.name, *OTHER_NAMES}):
            return device
        # A name alone selects every customer's device. Several names describe one device, which may have no customer.
        unset = dict.fromkeys(part.customers, "") if len(naming) > 1 else {}
        others = {name: value for name, value in device.items() if name not in naming}
        return unset | others | {part.name: listed_name(device, (part.name,), str(device.get(PUBLISHER, "")))}

    def named_values(self, key: Key) -> dict[str, Key]:
        """Return a key's encoded parts by attribute name, and the publisher under "publisher()". Cells are left out."""
        if self.device:
            return {name: _encode([value]) for name, value in zip(self.device.names, key_values(key), strict=False)}
        values, named = iter(key_values(key)), {}
        for part in self.parts:
            value = next(values)
            if isinstance(part, GridCell):
                next(values)  # a cell has two values: row and column
            else:
                named[part.name if isinstance(part, AttributeKey) else str(part)] = _encode([value])
        return named

    def key(self, attributes: Mapping[str, Any], publisher: str) -> Key | None:
        values: list[Scalar] = []
        for part in self.parts:
            if type(part) is AttributeKey:
                value = attributes.get(part.name)
                if value is None:
                    return None
                values.append(_plain(value) if type(value) is float else value)
            elif type(part) is GridCell:
                if not geo.is_position(attributes.get(part.latitude), attributes.get(part.longitude)):
                    return None
                row = part.row(attributes[part.latitude])
                values += (row, part.column(row, attributes[part.longitude]))
            elif type(part) is DeviceKey:
                values = part.values(attributes, publisher)
            else:
                values.append(publisher)
        return _encode(values)


def _plain(value: float) -> int | float:
    """Return a whole number as an integer, so that 1.0 has the key of 1."""
    return int(value) if value.is_integer() and abs(value) < 2**63 else value


def key_of_values(values: Iterable[Scalar]) -> Key:
    """Encode values as a key, in the same way as `Per.key`."""
    return _encode([_plain(one) if type(one) is float else one for one in values])


def bucket_bit(key: Key) -> int:
    """Return a bit mask in which only the bit of the key's bucket is set."""
    return 1 << crc32(key) % BUCKETS


def publisher_bit(publisher: str) -> int:
    """Return the `bucket_bit` of the key `publisher()`."""
    return bucket_bit(_encode([publisher]))


def key_values(key: Key) -> tuple[Scalar, ...]:
    return tuple(_decode(key))


def parse_per(parser: ExpressionParser) -> Per:
    if parser.accept_word("all"):
        return Per(())
    position, parts = parser.position, _listed(parser, _part)
    if len(parts) > 1 and any(isinstance(part, DeviceKey) for part in parts):
        raise FilterError("device(...) is a whole key: put the other attributes first inside it", position=position)
    return Per(parts)


def _listed[T](parser: ExpressionParser, read: Callable[[ExpressionParser], T]) -> tuple[T, ...]:
    parts = [read(parser)]
    while parser.accept(","):
        if len(parts) == MAX_KEY_PARTS:
            raise FilterError(
                f"a key of more than {MAX_KEY_PARTS} parts", position=parser.position, limit=MAX_KEY_PARTS
            )
        parts.append(read(parser))
    return tuple(parts)


def _part(parser: ExpressionParser) -> KeyPart:
    position = parser.position
    name = parser.name()
    if not parser.accept("("):
        return AttributeKey(name)
    if name == "publisher":
        parser.expect(")")
        return PublisherKey()
    if name == "device":
        *customers, own = _listed(parser, ExpressionParser.name)
        parser.expect(")")
        return DeviceKey(tuple(customers), own)
    if name != "cell":
        known = "attributes, device(station), cell(lat, lon, metres), publisher() and all"
        raise FilterError(f"per takes {known}, not {name!r}()", position=position)
    latitude = parser.name()
    parser.expect(",")
    longitude = parser.name()
    parser.expect(",")
    metres = parser.number("the size of a cell in metres")
    parser.expect(")")
    if not 1 <= metres <= 1_000_000:
        raise FilterError("a cell is 1 to 1000000 metres wide", position=position, limit=1_000_000)
    return GridCell(latitude, longitude, metres)
