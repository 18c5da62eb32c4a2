"""Reads the features of a GeoJSON or WKT file as map tools and open data portals write it.

A file may hold more than polygons, and may bend the standards. What has no area is skipped and an open ring is closed,
each with a remark. Another format or projection is refused, with the command that converts it.
"""

import json
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from cluster.areas.paging import check_complete
from cluster.errors import FilterError
from cluster.helpers.text_files import EncodingError, decode_text
from cluster.language.polygon import Polygon, Ring, read_wkt
from cluster.language.polygon_input import BEYOND_180, OTHER_PROJECTION, coordinate_problem, polygons_in
from cluster.language.values import plain_value
from cluster.payloads.text import PADDING

type Remark = Callable[[str], object]
"""Receives a line that the user should see."""

_CONVERT = "ogr2ogr -f GeoJSONSeq new.geojson FILE"
"""Unlike GDAL's driver for plain GeoJSON, this one takes all layers, and converts to WGS 84 if it knows from what."""
_BINARY_FORMATS = {
    "a Shapefile": b"\0\0'\n",
    "a ZIP archive, perhaps with a Shapefile or KML to unpack": b"PK\x03\x04",
    "a GeoPackage": b"SQLite format",
}
"""By their first bytes."""
_TABLE = "a table"
_TEXT_FORMATS = {
    "KML": r"<.*<kml\b",
    "XML, such as GML or GPX": "<",
    _TABLE: r"(?!(?:SRID=|GEOMETRYC|MULTI|POLYGON|POINT|LINESTRING))[\w\"].*\n.*POLYGON",
}
"""By the start of their text."""
_WKT_GEOMETRY = re.compile(
    r"""(?:SRID=(?P<srid>\d+);\s*)? (?: GEOMETRYCOLLECTION \s*(?:ZM|Z|M)?\s* \( | [\s,;)]+
      | (?P<geometry> (?P<type>(?:MULTI)?(?:POLYGON|POINT|LINESTRING)) \s*(?:ZM|Z|M)?\s*
        (?: (?P<empty>EMPTY) | \( (?:[^()]++ | \( (?:[^()]++ | \( [^()]*+ \) )*+ \) )*+ \) ))
      | (?P<rest>.+) )""",
    re.VERBOSE | re.IGNORECASE | re.DOTALL,
)
_JSON_SEPARATOR = re.compile(r"[\s\x1e]*")  # between the features of a GeoJSON sequence (RFC 8142)
_LIKE_WGS_84 = re.compile(r"CRS:?8[34]|WGS.?84|\b(?:4326|4979|4258|4269|4283|7844|4674|4617|4167|4171|6668)\b")
"""The systems in degrees that are within about two metres of WGS 84, such as ETRS89 and NAD83."""


class Feature(NamedTuple):
    number: int
    """Its place in the file, from 1."""
    id: object
    properties: dict[str, object]
    """Nested objects are flattened to dotted names, and nulls are left out."""
    polygons: list[Polygon]
    """Their rings are closed, but not validated."""


class FeatureFile(NamedTuple):
    features: list[Feature]
    """Those that have polygons; at least one."""
    crs: str
    """The coordinate reference system that the file names, unless it is like WGS 84."""

    def check_degrees(self, feature: Feature, title: str) -> None:
        """Raise FilterError if the feature's coordinates are not longitudes and latitudes."""
        if problem := coordinate_problem(feature.polygons):
            raise FilterError(f"{title}{problem}{self._remedy(problem)}")

    def _remedy(self, problem: str) -> str:
        if self.crs:
            return f"; `{_CONVERT}` converts the file from {self.crs}"
        if OTHER_PROJECTION in problem:
            systems = "-s_srs EPSG:CODE -t_srs EPSG:4326"
            return f"; the file does not name its projection, so give its code in `{_CONVERT} {systems}`"
        if BEYOND_180 in problem:
            leave_out = "-where \"PROPERTY <> 'VALUE'\""
            return f"; `{_CONVERT} -wrapdateline` splits it unless it surrounds a pole, and `{leave_out}` leaves it out"
        return ""


def read_features(source: bytes | Mapping[str, Any], remark: Remark) -> FeatureFile:
    """Read a file's content, or decoded GeoJSON. Raises FilterError."""
    documents = _documents(source) if isinstance(source, bytes) else [source]
    check_complete(documents)
    features, crs = [], ""
    skipped: list[str] = []
    repairs: Counter[str] = Counter()
    for number, (document, member) in enumerate(_members(documents), 1):
        crs = crs or _crs_of(document) or _crs_of(member) or _crs_of(member.get("geometry"))
        try:
            polygons = [_repaired(polygon, repairs) for polygon in polygons_in(member, skipped)]
        except FilterError as error:
            raise FilterError(f"feature {number}: {error.reason}") from error
        if polygons := [polygon for polygon in polygons if polygon]:
            features.append(Feature(number, member.get("id"), dict(_flat(member.get("properties"))), polygons))
    listed = ", ".join(f"{count:,} {kind}" for kind, count in Counter(skipped).items())
    if not features:
        raise FilterError(f"it has no area: use Polygon or MultiPolygon{f' (found {listed})' if listed else ''}")
    if skipped:
        remark(f"skipped what has no area: {listed}")
    for repair, count in repairs.items():
        remark(f"{repair}: {count:,}")
    return FeatureFile(features, crs)


def _documents(content: bytes) -> list[Any]:
    for name, start in _BINARY_FORMATS.items():
        if content.startswith(start):
            raise _other_format(name)
    try:
        text = decode_text(content, "").strip(PADDING)
    except EncodingError as error:
        raise FilterError(str(error)) from error
    if text.startswith(("{", "[", "\x1e")):
        return list(_json_values(text))
    for name, pattern in _TEXT_FORMATS.items():
        if re.match(pattern, text[:4096], re.DOTALL | re.IGNORECASE):
            raise _other_format(name)
    return list(_wkt_geometries(text))


def _other_format(name: str) -> FilterError:
    command = f"{_CONVERT} -oo GEOM_POSSIBLE_NAMES=COLUMN -oo KEEP_GEOM_COLUMNS=NO" if name == _TABLE else _CONVERT
    return FilterError(f"this is {name}; convert it to GeoJSON in WGS 84, with QGIS or `{command}`")


def _json_values(text: str) -> Iterator[Any]:
    """Yield each value of a text, or its elements if it is a list. Unlike msgspec, `json` reads GDAL's NaN."""
    decode, end = json.JSONDecoder(strict=False).raw_decode, 0
    while (gap := _JSON_SEPARATOR.match(text, end)) and gap.end() < len(text):
        try:
            value, end = decode(text, gap.end())
        except (ValueError, RecursionError) as error:
            raise FilterError(f"it is not valid JSON: {error}") from error
        yield from value if isinstance(value, list) else [value]


def _wkt_geometries(text: str) -> Iterator[dict[str, Any]]:
    """Yield each geometry of a text as GeoJSON. Only polygons keep their coordinates."""
    crs = None
    for found in _WKT_GEOMETRY.finditer(text):
        crs = {"properties": {"name": f"EPSG:{found['srid']}"}} if found["srid"] else crs
        kind = (found["type"] or "POLYGON").upper()
        if "POLYGON" not in kind:
            yield {"type": "Point" if "POINT" in kind else "LineString"}
        elif wkt := found["geometry"] or found["rest"]:
            yield {"type": "MultiPolygon", "coordinates": [] if found["empty"] else read_wkt(wkt), "crs": crs}


def _members(documents: list[Any]) -> Iterator[tuple[Mapping[str, Any], Mapping[str, Any]]]:
    """Yield each feature or bare geometry with the document that holds it."""
    for document in documents:
        members = document.get("features") if isinstance(document, Mapping) else None
        for member in members if isinstance(members, list | tuple) else [document]:
            if not isinstance(member, Mapping):
                raise FilterError(f"expected a GeoJSON object, not {member!r:.40}")
            if member.get("type") == "Topology":
                raise _other_format("TopoJSON")
            if "type" not in member and member.keys() & {"rings", "attributes"}:
                raise _other_format("Esri JSON (an ArcGIS server sends GeoJSON for f=geojson)")
            yield document, member


def _crs_of(geojson: object) -> str:
    if not isinstance(geojson, Mapping) or not (crs := geojson.get("crs")):
        return ""
    properties = dict(_flat(crs))
    name = str(properties.get("properties.name") or properties.get("properties.code") or crs)
    return "" if _LIKE_WGS_84.search(name) else repr(name[:60])


def _repaired(polygon: Polygon, repairs: Counter[str]) -> Polygon:
    """Return a polygon with closed rings. It is empty if its outer ring has collapsed, as simplifying can make it."""
    rings: list[Ring] = []
    for ring in polygon:
        if len(set(ring)) < 3:
            repairs["skipped rings with fewer than three different vertices"] += 1
            if not rings:
                break
            continue
        if ring[0] != ring[-1]:
            repairs["closed rings whose last vertex was not the first"] += 1
            ring = [*ring, ring[0]]
        if not -180 <= min(ring)[0] <= max(ring)[0] <= 180:  # reprojected world maps have 180.00000000000006
            ring = [(round(x, 9) if abs(x) > 180 else x, y) for x, y in ring]
        rings.append(ring)
    return rings


def _flat(properties: object, prefix: str = "") -> Iterator[tuple[str, object]]:
    for name, given in properties.items() if isinstance(properties, Mapping) else ():
        if isinstance(value := plain_value(given), Mapping) and prefix.count(".") < 8:
            yield from _flat(value, f"{prefix}{name}.")
        elif value is not None and value == value:  # NaN is how pandas writes null
            yield f"{prefix}{name}", value
