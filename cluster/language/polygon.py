"""Point-in-polygon tests, and the canonical text of polygons.

A filter carries an area as well-known text (WKT) of one or more polygons, each an outer ring followed by its holes.
As in GeoJSON (RFC 7946, section 3.1), longitude comes first and edges are straight lines in longitude and latitude.
The boundary belongs to the area, including the boundary of a hole. Which side of an edge a point is on is computed
exactly, so all machines agree.

Sources: the crossing test in Haines, Point in polygon strategies, Graphics Gems IV, 1994; the error bound in Shewchuk,
Adaptive precision floating-point arithmetic and fast robust geometric predicates, 1997.
"""

import re
from array import array
from collections.abc import Sequence
from fractions import Fraction
from functools import lru_cache
from weakref import WeakValueDictionary

from cluster.errors import FilterError
from cluster.language import geo

Point = tuple[float, float]
"""(longitude, latitude)."""
Ring = list[Point]
"""The vertices of a closed line. The last vertex repeats the first."""
Polygon = list[Ring]

_BANDS_MAX = 64
RELATIVE_ERROR = 4e-16  # with UNDERFLOW, bounds the rounding error of the cross product in `side`
UNDERFLOW = 1e-300

_RING = r"\(([^()]*+)\)"
_POLYGON = r"\(\s*+\([^()]*+\)(?:\s*+,\s*+\([^()]*+\))*+\s*+\)"
_WKT = re.compile(
    rf"\s*+(?:SRID=\d++;\s*+)?(?:POLYGON\s*+(?:ZM|Z|M)?\s*+(?P<one>{_POLYGON})"
    rf"|MULTIPOLYGON\s*+(?:ZM|Z|M)?\s*+\(\s*+(?P<many>{_POLYGON}(?:\s*+,\s*+{_POLYGON})*+)\s*+\))\s*+",
    re.IGNORECASE,
)


def read_wkt(text: str) -> list[Polygon]:
    """Parse a POLYGON or MULTIPOLYGON, without validating its geometry. Z and M are ignored. Raises FilterError."""
    found = _WKT.fullmatch(text)
    if found is None:
        raise FilterError("an area is GeoJSON, or WKT such as POLYGON ((-4 40, -4 41, -3 41, -4 40))")
    return [
        [_read_ring(ring) for ring in re.findall(_RING, polygon[1:])]
        for polygon in re.split(r"(?<=\))\s*+\)\s*+,\s*+", found["one"] or found["many"])
    ]


def _read_ring(text: str) -> Ring:
    vertices = text.split(",")
    size = min(4, *(len(vertex.split()) for vertex in vertices))  # a longer vertex has lost a comma
    return [_read_point(vertex, size) for vertex in vertices]


def _read_point(text: str, size: int) -> Point:
    try:
        longitude, latitude, *rest = map(float, text.split())
        if size < 2 or 2 + len(rest) == size:  # the shortest vertex raises in its turn
            return longitude, latitude
    except ValueError:
        pass
    raise FilterError(f"a WKT vertex is a longitude and a latitude, not {text.strip()!r:.40}")


def wkt_of(polygons: Sequence[Polygon]) -> str:
    """Return the canonical WKT of the polygons, which preserves every coordinate exactly."""
    texts = [f"({', '.join(map(_ring_text, polygon))})" for polygon in polygons]
    return f"POLYGON {texts[0]}" if len(texts) == 1 else f"MULTIPOLYGON ({', '.join(texts)})"


def _ring_text(ring: Ring) -> str:
    return "(" + ", ".join(" ".join(repr(one + 0.0).removesuffix(".0") for one in point) for point in ring) + ")"


def side(x1: float, y1: float, x2: float, y2: float, x: float, y: float) -> int:
    """Return 1 if (x, y) is left of the line from (x1, y1) to (x2, y2), -1 if it is right of it, and 0 if on it."""
    left, right = (x2 - x1) * (y - y1), (y2 - y1) * (x - x1)
    if abs(left - right) > RELATIVE_ERROR * (abs(left) + abs(right)) + UNDERFLOW:
        return 1 if left > right else -1
    if (x2 == x1 or y == y1) and (y2 == y1 or x == x1):
        return 0
    # Rounding may have changed the sign of the cross product, so compute it exactly.
    a, b = Fraction(x1), Fraction(y1)
    exact = (Fraction(x2) - a) * (Fraction(y) - b) - (Fraction(y2) - b) * (Fraction(x) - a)
    return (exact > 0) - (exact < 0)


class IndexedRing:
    """A ring whose edges are grouped into bands of latitude, so that a test reads only the edges near the point."""

    __slots__ = ("_bands", "_xs", "_ys", "east", "north", "south", "west")

    def __init__(self, ring: Ring) -> None:
        xs = self._xs = array("d", [x for x, _ in ring])
        ys = self._ys = array("d", [y for _, y in ring])
        self.west, self.east, self.south, self.north = min(xs), max(xs), min(ys), max(ys)
        self._bands = [array("I") for _ in range(min(len(ring) // 8 + 1, _BANDS_MAX))]
        bands = [self._band(y) for y in ys]
        for edge in range(len(ring) - 1):
            low, high = sorted(bands[edge : edge + 2])
            for band in self._bands[low : high + 1]:
                band.append(edge)

    def _band(self, y: float) -> int:
        count = len(self._bands)
        return min(int((y - self.south) / (self.north - self.south or 1) * count), count - 1)

    def locate(self, x: float, y: float) -> int:
        """Return 1 if the point is inside the ring, 0 if it is on the ring, and -1 if it is outside."""
        if not (self.west <= x <= self.east and self.south <= y <= self.north):
            return -1
        # Follow a ray eastwards from the point. Each edge that it crosses switches between outside and inside.
        xs, ys, location = self._xs, self._ys, -1
        for edge in self._bands[self._band(y)]:
            y1, y2 = ys[edge], ys[edge + 1]
            if (y < y1 and y < y2) or (y > y1 and y > y2):
                continue
            x1, x2 = xs[edge], xs[edge + 1]
            if x > x1 and x > x2:
                continue
            is_east = x < x1 and x < x2
            if not is_east:
                turn = side(x1, y1, x2, y2, x, y)
                if not turn:
                    return 0
                is_east = (turn > 0) == (y2 > y1)
            if is_east and (y1 > y) != (y2 > y):  # half-open, so that a crossing at a vertex counts once
                location = -location
        return location


class Area:
    """The union of one or more polygons."""

    __slots__ = ("__weakref__", "_polygons", "north", "south")

    def __init__(self, polygons: Sequence[Polygon]) -> None:
        self._polygons = [(IndexedRing(outer), [IndexedRing(hole) for hole in holes]) for outer, *holes in polygons]
        self.south = min(outer.south for outer, _ in self._polygons)
        self.north = max(outer.north for outer, _ in self._polygons)

    def covers(self, latitude: float, longitude: float) -> bool:
        """Return whether the coordinates are valid, and inside the area or on its boundary."""
        if not geo.is_place(latitude, longitude):
            return False
        if abs(latitude) == 90:  # all longitudes meet at a pole
            return latitude in (self.south, self.north)
        if abs(longitude) == 180:
            return self._covers(-180, latitude) or self._covers(180, latitude)
        return self._covers(longitude, latitude)

    def _covers(self, x: float, y: float) -> bool:
        for outer, holes in self._polygons:
            if outer.locate(x, y) >= 0 and all(hole.locate(x, y) <= 0 for hole in holes):
                return True
        return False

    def bounds(self) -> tuple[float, float, float, float]:
        """Return (south, west, north, east) of the narrowest bounding box. It crosses the date line if west > east."""
        # The box spans all longitudes except the widest gap between the polygons.
        spans = sorted((outer.west, outer.east) for outer, _ in self._polygons)
        west, east = spans[0][0], max(end for _, end in spans)
        widest_gap, reached = 360 - (east - west), west
        for start, end in spans:
            if start - reached > widest_gap:
                widest_gap, west, east = start - reached, start, reached
            reached = max(reached, end)
        return self.south, west, self.north, east


_in_use: WeakValueDictionary[str, Area] = WeakValueDictionary()


def area_of(wkt: str) -> Area:
    """Return the area for canonical WKT. The text is not parsed again while a caller holds the area."""
    return _in_use.get(wkt) or _parsed(wkt)


@lru_cache(maxsize=1024)
def _parsed(wkt: str) -> Area:
    area = _in_use[wkt] = Area(read_wkt(wkt))
    return area
