"""Reads polygons from GeoJSON, WKT or a list of corners, and validates them as the area of a `within` predicate."""

import math
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import pairwise
from typing import Any

import msgspec

from cluster.errors import FilterError
from cluster.language.limits import VERTICES_MAX
from cluster.language.polygon import IndexedRing, Point, Polygon, Ring, read_wkt, side, wkt_of
from cluster.language.values import plain_value

_LON, _LAT = 0, 1  # the indexes of a Point
_NESTING_MAX = 8
_PAIRS_PER_EDGE = 32
"""The search for crossing edges compares at most this many pairs per edge, which bounds its time."""
_MEMBERS = {"FeatureCollection": "features", "GeometryCollection": "geometries"}
_WITHOUT_AREA = ("Point", "MultiPoint", "LineString", "MultiLineString")
_LONGITUDE_FIRST = "GeoJSON and WKT put the longitude first"

OTHER_PROJECTION = "it seems to be in another projection: use WGS 84 degrees"
BEYOND_180 = "to cross the antimeridian, split the polygon there"
"""The parts of `coordinate_problem` to which the reader of a file adds the command that converts it."""


def canonical_area(area: object) -> str:
    """Validate an area, and return its canonical WKT.

    Args:
        area: GeoJSON as a mapping, as text or as an object with `__geo_interface__`; WKT; or a sequence
            of (latitude, longitude) corners.

    Raises:
        FilterError: The area is malformed, or has too many vertices.
    """
    area = getattr(area, "__geo_interface__", area)
    if isinstance(area, str):
        return _of_text(area)
    if isinstance(area, Mapping):
        return checked_wkt(_of_geojson(area))
    if not isinstance(area, list | tuple):
        raise FilterError(f"an area is GeoJSON, WKT or a list of corners, not {type(area).__name__}")
    ring = [(longitude, latitude) for latitude, longitude in map(_pair, area)]
    return checked_wkt([[ring if ring[:1] == ring[-1:] else [*ring, ring[0]]]], "a corner is (latitude, longitude)")


@lru_cache(maxsize=128)  # a rule substitutes `$area` for every reading
def _of_text(text: str) -> str:
    return checked_wkt(_of_geojson(_decoded(text)) if text.lstrip().startswith("{") else read_wkt(text))


def _decoded(text: str) -> object:
    try:
        return msgspec.json.decode(text)
    except (msgspec.DecodeError, RecursionError, UnicodeError) as error:
        raise FilterError(f"the area is not valid JSON: {error}") from error


def _of_geojson(geojson: object) -> list[Polygon]:
    skipped: list[str] = []
    if polygons := list(polygons_in(geojson, skipped)):
        return polygons
    raise FilterError(f"the GeoJSON type {skipped[0]!r} has no area: use Polygon or MultiPolygon")


def polygons_in(geojson: object, skipped: list[str], depth: int = 0) -> Iterator[Polygon]:
    """Yield the polygons of a GeoJSON object, and add the types of its other geometries to `skipped`."""
    if not isinstance(geojson, Mapping) or depth > _NESTING_MAX:
        raise FilterError("expected a GeoJSON object with a Polygon or MultiPolygon geometry")
    kind = str(geojson.get("type"))
    if kind == "Feature" and geojson.get("geometry", True) is None:
        skipped.append("null geometry")
    elif kind == "Feature":
        yield from polygons_in(geojson.get("geometry"), skipped, depth + 1)
    elif kind in _WITHOUT_AREA:
        skipped.append(kind)
    elif kind not in (*_MEMBERS, "Polygon", "MultiPolygon"):
        raise FilterError(f"the GeoJSON type {kind!r:.40} has no area: use Polygon or MultiPolygon")
    elif (parts := geojson.get(member := _MEMBERS.get(kind, "coordinates"))) in ([], (), [[]]):
        skipped.append(f"empty {kind}")
    elif kind in _MEMBERS:
        for part in _list(parts, member):
            yield from polygons_in(part, skipped, depth + 1)
    else:
        for polygon in [parts] if kind == "Polygon" else _list(parts, member):
            if polygon in ([], ()):  # GDAL leaves one when it splits at the antimeridian
                skipped.append("empty Polygon")
            else:
                yield [[_pair(point) for point in _list(ring, "a ring")] for ring in _list(polygon, "a polygon")]


def _list(value: object, name: str) -> Sequence[object]:
    if not isinstance(value, list | tuple) or not value:
        raise FilterError(f"in GeoJSON, {name} must be a list that is not empty")
    return value


def _pair(value: Any) -> Point:
    """Return the first two numbers of a position. Further numbers, such as an altitude, are ignored."""
    if isinstance(value, (list, tuple)) and len(value) >= 2:
        if type(value[0]) is type(value[1]) is float:  # a shortcut for large files
            return value[0], value[1]
        first, second = map(plain_value, value[:2])
        if all(isinstance(x, int | float) and not isinstance(x, bool) and abs(x) < 1e300 for x in (first, second)):
            return float(first), float(second)
    raise FilterError(f"a vertex must be a pair of numbers, not {value!r:.40}: check the nesting of the brackets")


def checked_wkt(polygons: list[Polygon], order: str = _LONGITUDE_FIRST) -> str:
    """Validate the polygons, and return their canonical WKT. `order` is the hint for swapped coordinates."""
    count = sum(len(ring) - 1 for polygon in polygons for ring in polygon)
    if count > VERTICES_MAX:
        raise FilterError(f"an area of {count} vertices, more than {VERTICES_MAX}: simplify it", limit=VERTICES_MAX)
    if problem := coordinate_problem(polygons, order) or shape_problem(polygons):
        raise FilterError(problem)
    return wkt_of(polygons)


def coordinate_problem(polygons: list[Polygon], order: str = _LONGITUDE_FIRST) -> str:
    """Return why the polygons are not in degrees of longitude and latitude, or "" if they are."""
    for name, ring, _ in _named_rings(polygons):
        if problem := _degrees_problem(ring, order):
            return f"{name} {problem}"
    return ""


def shape_problem(polygons: list[Polygon]) -> str:
    """Return why a ring is not a simple closed line or a hole is misplaced, or "" if all is well."""
    outers = {id(outer): IndexedRing(outer) for outer, *holes in polygons if holes}
    for name, ring, outer in _named_rings(polygons):
        if problem := _ring_problem(ring):
            return f"{name} {problem}"
        if ring is not outer and any(outers[id(outer)].locate(*point) < 0 for point in ring):
            return f"{name} is not inside the outer ring: separate areas need a MultiPolygon"
    return ""


def _named_rings(polygons: list[Polygon]) -> Iterator[tuple[str, Ring, Ring]]:
    """Yield each ring's name for a message, the ring, and the outer ring of its polygon."""
    for number, polygon in enumerate(polygons, 1):
        whose = f" of polygon {number}" if len(polygons) > 1 else ""
        for hole, ring in enumerate(polygon):
            yield (f"hole {hole}" if hole else "the outer ring") + whose, ring, polygon[0]


def _degrees_problem(ring: Ring, order: str) -> str:
    for x, y in ring:
        if abs(x) <= 180 and abs(y) <= 90:
            continue
        if abs(x) <= 90 < abs(y) <= 180:
            return f"has the latitude {y:g}, so its coordinates seem to be swapped: {order}"
        if (abs(x) > 720 or abs(y) > 180) and math.isfinite(x + y):
            return f"has the vertex {x:.10g} {y:.10g}, so {OTHER_PROJECTION}"
        if abs(x) <= 360 and abs(y) <= 90:
            return f"has the longitude {x:.10g}, which must be written {x - math.copysign(360, x):.10g}: {BEYOND_180}"
        return f"has a vertex at {_point_text((x, y))}: use WGS 84 degrees, at most 90 and 180"
    for start, end in pairwise(ring):
        if 180 < abs(start[_LON] - end[_LON]) < 360:
            return (
                f"has an edge over more than 180 degrees of longitude, from {_point_text(start)}: add a vertex"
                f" between its ends or, {BEYOND_180}"
            )
    return ""


def _ring_problem(ring: Ring) -> str:
    corners = list(dict.fromkeys(ring))
    if len(corners) < 3:
        return "has fewer than three different vertices"
    if ring[0] != ring[-1]:
        return "is not closed: its last vertex must repeat the first"
    if not any(side(*corners[0], *corners[1], *corner) for corner in corners[2:]):
        return "has no area: all its vertices are on one line"
    crossing = _crossing_edge(ring)
    return (
        ""
        if crossing is None
        else f"crosses itself on the edge from {_point_text(crossing)}: list its vertices in order"
    )


def _crossing_edge(ring: Ring) -> Point | None:
    """Return an endpoint of an edge that crosses another, or None if none is found."""
    # Sweep from south to north. Each edge is (southern end, northern end), and `active` has those on the sweep line.
    edges = [(a, b) if a[_LAT] <= b[_LAT] else (b, a) for a, b in pairwise(ring)]
    edges.sort(key=lambda edge: edge[0][_LAT])
    pairs_left = _PAIRS_PER_EDGE * len(edges)
    active: list[tuple[Point, Point]] = []
    for a, b in edges:
        active = [(south, north) for south, north in active if north[_LAT] > a[_LAT]]
        pairs_left -= len(active)
        if pairs_left < 0:
            break
        west, east = sorted((a[_LON], b[_LON]))
        for c, d in active:
            is_beside = (c[_LON] <= west and d[_LON] <= west) or (c[_LON] >= east and d[_LON] >= east)
            if is_beside or c in (a, b) or d in (a, b):
                continue
            # Two edges cross if the ends of each lie on opposite sides of the other.
            if side(*a, *b, *c) * side(*a, *b, *d) < 0 and side(*c, *d, *a) * side(*c, *d, *b) < 0:
                return a
        active.append((a, b))
    return None


def _point_text(point: Point) -> str:
    return f"latitude {point[_LAT]:.10g}, longitude {point[_LON]:.10g}"
