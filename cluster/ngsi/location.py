"""The location attributes of entities, and geographical queries.

Every kind of geometry is validated and stored, but queries are exact only for points. A line or an area is compared by
its bounding box. If that touches the query's, the query fails, rather than use a point that stands for the shape.
"""

from collections.abc import Callable
from typing import Any, Final

from cluster.errors import FilterError
from cluster.language import geo
from cluster.language.polygon import area_of
from cluster.language.polygon_input import canonical_area
from cluster.ngsi.errors import NgsiError

Point = tuple[float, float]
"""A latitude and a longitude, in degrees."""
Bounds = tuple[float, float, geo.Ranges]
"""A bounding box: its southern and northern latitude, and its ranges of longitudes."""

POSITIONS_MAX: Final = 12_000
GEO_TYPES: Final = frozenset(("geo:json", "geo:point", "geo:line", "geo:box", "geo:polygon"))
_DEPTHS: Final = {"Point": 0, "MultiPoint": 1, "LineString": 1, "MultiLineString": 2, "Polygon": 2, "MultiPolygon": 3}
"""How many lists enclose the positions of each GeoJSON geometry."""


def checked_geometry(type: str, value: Any, what: str) -> Any:
    """Validate the value of a location attribute, and return it. A GeoJSON feature is reduced to its geometry."""
    if type == "geo:point":
        _point(value, what)
    elif type != "geo:json":
        if not isinstance(value, list):
            raise NgsiError(f'{what} must be a list of strings such as "40.4, -3.7"')
        _check_shape(type.removeprefix("geo:"), [_point(one, what) for one in value], what)
    else:
        match value:
            case {"type": "Feature", "geometry": inner} | {
                "type": "FeatureCollection",
                "features": [{"geometry": inner}],
            }:
                value = inner
        match value:
            case {"type": str(kind), "coordinates": coordinates} if kind in _DEPTHS:
                if not _are_positions(coordinates, _DEPTHS[kind]):
                    raise NgsiError(f"{what} has invalid coordinates for a {kind}; a position is [longitude, latitude]")
            case _:
                raise NgsiError(f"{what} must be a GeoJSON geometry ({', '.join(_DEPTHS)}), or a single feature")
    return value


def point_of(type: str, value: Any) -> Point | None:
    """Return the position in a validated location attribute, or None if the location is not a point."""
    if type == "geo:point":
        return _point(value, type)
    if type == "geo:json" and value["type"] == "Point":
        return value["coordinates"][1], value["coordinates"][0]
    return None


def positions_of(type: str, value: Any) -> list[Point]:
    """Return all positions in a validated location attribute."""
    if (point := point_of(type, value)) is not None:
        return [point]
    if type != "geo:json":
        return [_point(one, type) for one in value]
    positions = value["coordinates"]
    for _ in range(_DEPTHS[value["type"]] - 1):
        positions = [one for part in positions for one in part]
    return [(one[1], one[0]) for one in positions]


def _bounds(points: list[Point]) -> Bounds:
    (south, north), (west, east) = ((min(values), max(values)) for values in zip(*points, strict=True))
    if east - west > 180 or 90 in (-south, north):  # the shape may cross the date line, or a pole
        west, east = -180, 180
    return south, north, geo.longitude_ranges(west, east)


class GeoQuery:
    """The parameters `georel`, `geometry` and `coords`, as a test of a point.

    Attributes:
        centre: The reference point of `georel=near`, otherwise None.
    """

    def __init__(self, georel: str, geometry: str, coords: str) -> None:
        if not (georel and geometry and coords):
            raise NgsiError("georel, geometry and coords must be given together")
        if coords.count(";") >= POSITIONS_MAX:
            raise NgsiError(f"coords may have at most {POSITIONS_MAX:,} positions")
        points = [_point(one, "coords") for one in coords.split(";")]
        _check_shape(geometry, points, "coords")
        relation, *modifiers = georel.split(";")
        self.centre: Point | None = None
        self.matches: Callable[[Point], bool]
        self._bounds = _bounds(points)
        self._is_disjoint = relation == "disjoint"
        if relation == "near":
            if geometry != "point":
                raise NgsiError("georel=near needs geometry=point")
            self.centre = points[0]
            least, most = _distances(modifiers)
            self._bounds = geo.circle_bounds(*points[0], most)
            self.matches = lambda point: least <= geo.metres_between(*point, *points[0]) <= most
        elif modifiers or relation not in ("coveredBy", "intersects", "disjoint", "equals"):
            raise NgsiError(f"georel is {georel[:64]!r}; it must be near, coveredBy, intersects, disjoint or equals")
        elif relation == "coveredBy" and geometry in ("point", "line"):
            raise NgsiError("georel=coveredBy needs geometry=box or geometry=polygon")
        elif relation == "equals":
            self.matches = lambda point: [point] == points
        else:
            covers = _covers(geometry, points)
            self.matches = lambda point: covers(point) != self._is_disjoint

    def matches_shape(self, type: str, value: Any) -> bool | None:
        """Return whether a line or an area matches, or None if it is too close to tell by its bounding box."""
        south, north, ranges = _bounds(positions_of(type, value))
        query_south, query_north, query_ranges = self._bounds
        overlaps = (max(shape[0], query[0]) <= min(shape[1], query[1]) for shape in ranges for query in query_ranges)
        return None if south <= query_north and query_south <= north and any(overlaps) else self._is_disjoint


def _covers(geometry: str, points: list[Point]) -> Callable[[Point], bool]:
    if geometry == "point":
        return lambda point: point == points[0]
    if geometry == "box":
        (south, north), (west, east) = (sorted(pair) for pair in zip(*points, strict=True))
        return lambda point: geo.is_within(*point, south, west, north, east)
    if geometry == "line":
        raise NgsiError("Kittiwake does not support queries with geometry=line", "NotSupportedQuery")
    try:
        area = area_of(canonical_area(points))
    except FilterError as error:
        raise NgsiError(f"coords: {error.reason}") from None
    return lambda point: area.covers(*point)


def _distances(modifiers: list[str]) -> tuple[float, float]:
    metres: dict[str, float] = {}
    for modifier in modifiers:
        name, _, text = modifier.replace("==", ":").partition(":")
        is_number = text.isascii() and text.replace(".", "", 1).isdecimal()
        if name not in ("minDistance", "maxDistance") or name in metres or not is_number:
            raise NgsiError(f"georel has {modifier[:64]!r}; expected minDistance:METRES or maxDistance:METRES, once")
        metres[name] = float(text)
    if not metres:
        raise NgsiError("georel=near needs minDistance or maxDistance, as in near;maxDistance:1000")
    return metres.get("minDistance", 0), metres.get("maxDistance", float("inf"))


def _point(text: object, what: str) -> Point:
    try:
        latitude, longitude = map(float, text.split(",") if isinstance(text, str) else ())
        if geo.is_place(latitude, longitude):
            return latitude, longitude
    except ValueError:
        pass
    raise NgsiError(f'{what} has {str(text)[:64]!r}, which is not a position such as "40.4, -3.7" (latitude first)')


def _check_shape(shape: str, points: list[Point], what: str) -> None:
    needs = {
        "point": (len(points) == 1, "one position"),
        "line": (len(points) >= 2, "at least two positions"),
        "box": (len(points) == 2 and all(a != b for a, b in zip(*points, strict=True)), "two opposite corners"),
        "polygon": (
            len(points) >= 4 and points[0] == points[-1],
            "at least four positions, the last equal to the first",
        ),
    }
    if shape not in needs:
        raise NgsiError(f"geometry is {shape[:64]!r}; it must be one of {', '.join(needs)}")
    fits, need = needs[shape]
    if not fits:
        raise NgsiError(f"{what}: a {shape} needs {need}")


def _are_positions(value: object, depth: int) -> bool:
    if not isinstance(value, list) or not value:
        return False
    if depth:
        return all(_are_positions(one, depth - 1) for one in value)
    return len(value) >= 2 and all(type(one) in (int, float) for one in value) and geo.is_place(value[1], value[0])
