"""Defines a position, and the geometry of the geo predicates: distances, boxes, and the bounding box of a circle.

Coordinates are WGS 84 degrees. Distances are great-circle distances on a sphere with the earth's mean radius, within
0.6 % of the ellipsoid's. Coordinates outside -90..90 and -180..180 match no box or circle; they are not wrapped,
because 190 is more often a mistake than another way to write -170.

Longitudes 180 and -180 are the same meridian, and longitude is irrelevant at a pole. A box with west > east crosses the
date line.
"""

import math
from typing import Any

EARTH_RADIUS_METRES = 6_371_008.8  # mean radius of WGS 84, (2a + b) / 3, IUGG

# Margin added to a circle's radius before computing its bounding box. The haversine formula's floating-point error is
# at most about 2e-8 rad (near the antipode); 1e-7 rad is 0.64 m.
_MARGIN_RADIANS = 1e-7

NULL_ISLAND_DEGREES = 0.001
"""A pair this close to 0, 0 in both coordinates is a lost fix. Decoders turn zero bytes into numbers like 5e-6."""

Ranges = tuple[tuple[float, float], ...]


def is_place(latitude: float, longitude: float) -> bool:
    return -90 <= latitude <= 90 and -180 <= longitude <= 180


def is_position(latitude: object, longitude: object) -> bool:
    """Return whether two values say where a device is. In a filter, `within` and `near` ask only `is_place`."""
    if type(latitude) is not float and type(latitude) is not int:
        return False
    if type(longitude) is not float and type(longitude) is not int:
        return False
    return is_fix(abs(latitude), abs(longitude))  # type: ignore[no-any-return]


def is_fix(from_equator: Any, from_greenwich: Any) -> Any:
    """Return whether the absolute values of a latitude and a longitude are those of a position.

    A tracker without a fix sends numbers out of range (91, 181 in AIS), about 0, 0, or a corner such as -90, -180 if
    its encoding counts from there.

    The operands may be numbers, NumPy arrays or Spark columns, so that all of them get the same answer.
    """
    is_in_range = (from_equator <= 90) & (from_greenwich <= 180)
    is_off_zero = (from_equator > NULL_ISLAND_DEGREES) | (from_greenwich > NULL_ISLAND_DEGREES)
    is_off_corner = (from_equator < 90) | (from_greenwich < 180)
    return is_in_range & is_off_zero & is_off_corner


def metres_between(latitude: float, longitude: float, other_latitude: float, other_longitude: float) -> float:
    """Return the great-circle distance between two points, in metres.

    Source: haversine formula, Sinnott, Virtues of the haversine, Sky and Telescope 68(2), 1984.
    """
    turn = abs(longitude - other_longitude)
    if turn > 180:
        turn = 360 - turn
    if abs(latitude) == 90 or abs(other_latitude) == 90:
        turn = 0
    rise = math.sin(math.radians(latitude - other_latitude) / 2)
    run = math.sin(math.radians(turn) / 2)
    chord = rise * rise + math.cos(math.radians(latitude)) * math.cos(math.radians(other_latitude)) * run * run
    return 2 * EARTH_RADIUS_METRES * math.asin(math.sqrt(min(1.0, chord)))


def is_near(latitude: float, longitude: float, centre_latitude: float, centre_longitude: float, metres: float) -> bool:
    """Return whether the coordinates are valid and at most `metres` from the centre."""
    return (
        is_place(latitude, longitude)
        and metres_between(latitude, longitude, centre_latitude, centre_longitude) <= metres
    )


def is_within(latitude: float, longitude: float, south: float, west: float, north: float, east: float) -> bool:
    """Return whether the coordinates are valid and inside the box, including its edges."""
    if not (is_place(latitude, longitude) and south <= latitude <= north):
        return False
    if abs(latitude) == 90:
        return True
    if abs(longitude) == 180:
        return west > east or west == -180 or east == 180
    if west > east:
        return longitude >= west or longitude <= east
    return west <= longitude <= east


def longitude_ranges(west: float, east: float) -> Ranges:
    """Return the longitudes from `west` to `east` as sorted, disjoint, closed ranges, split at the date line."""
    if west > east:
        return ((-180, east), (west, 180))
    ranges: list[tuple[float, float]] = [(west, east)]
    if west == -180 and east < 180:
        ranges.append((180, 180))
    if east == 180 and west > -180:
        ranges.insert(0, (-180, -180))
    return tuple(ranges)


def circle_bounds(latitude: float, longitude: float, metres: float) -> tuple[float, float, Ranges]:
    """Return (south, north, longitude ranges) of a box that contains every point that `is_near` accepts.

    The box is slightly larger than the circle. The tangent meridians are asin(sin r / cos latitude) from the centre
    (Bronstein and Semendjajew).
    """
    radius = metres / EARTH_RADIUS_METRES + _MARGIN_RADIANS
    degrees = math.degrees(radius)
    south, north = latitude - degrees, latitude + degrees
    if south <= -90 or north >= 90:
        return max(south, -90.0), min(north, 90.0), ((-180.0, 180.0),)
    reach = math.degrees(math.asin(min(1.0, math.sin(radius) / math.cos(math.radians(latitude)))) + _MARGIN_RADIANS)
    west, east = longitude - reach, longitude + reach
    if west <= -180:
        return south, north, ((-180.0, east), (west + 360, 180.0))
    if east >= 180:
        return south, north, ((-180.0, east - 360), (west, 180.0))
    return south, north, ((west, east),)
