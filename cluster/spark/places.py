"""Positions, distances and the geo predicates as Spark columns.

The predicates have exactly the results of `cluster.language.evaluate`. A box needs only comparisons. For a polygon the
reference uses fractions, which Spark lacks, and for a circle Java's sine may differ from Python's in the last bit.
Spark therefore decides only the positions for which rounding cannot matter. The driver collects the few others, which
are on the boundary or within nanometres of it, and asks the reference.
"""

import json
import math
from itertools import pairwise

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from cluster.language.evaluate import is_inside
from cluster.language.geo import EARTH_RADIUS_METRES, is_fix
from cluster.language.polygon import RELATIVE_ERROR, UNDERFLOW, area_of, read_wkt
from cluster.language.tree import GeoPredicate, NearPoint, WithinBox
from cluster.spark.attributes import sent_number

_CIRCLE_ERROR = 1e-13
"""An upper bound on the relative error of the haversine, which is a few times 2**-53."""
_RADIANS = math.pi / 180
_X1, _Y1, _X2, _Y2 = range(4)  # the elements of an edge: x is the longitude, and y the latitude


def inside(predicate: GeoPredicate, rows: DataFrame) -> Column:
    """Return whether a row's position is in the box, circle or polygon, or null if a coordinate is not a number."""
    y, x = sent_number(predicate.latitude), sent_number(predicate.longitude)
    is_valid = _is_place(y, x)
    if isinstance(predicate, WithinBox):
        contains = _in_box(predicate, y, x)
    else:
        contains, is_close = (
            _in_circle(predicate, y, x) if isinstance(predicate, NearPoint) else _in_area(predicate.area, y, x)
        )
        pair = F.array(y, x)
        close = [row[0] for row in rows.where(is_valid & is_close).select(pair).distinct().collect()]
        if close:
            accepted = [one for one in close if is_inside(predicate, *one)]
            contains = F.when(is_close, F.array_contains(_constant(accepted, 2), pair)).otherwise(contains)
    return F.when(y.isNotNull() & x.isNotNull() & ~F.isnan(y) & ~F.isnan(x), is_valid & contains)


def has_position(latitude: str, longitude: str) -> Column:
    """Return whether two attributes are a position. The result is never null."""
    return F.coalesce(_is_position(sent_number(latitude), sent_number(longitude)), F.lit(False))


def position(latitude: str, longitude: str) -> tuple[Column, Column]:
    """Return two attributes as the columns `lat` and `lon`. Both are null if the reading has no position."""
    y, x = sent_number(latitude), sent_number(longitude)
    return F.when(_is_position(y, x), y).alias("lat"), F.when(_is_position(y, x), x).alias("lon")


def distance(
    latitude: Column | float, longitude: Column | float, to_latitude: Column | float, to_longitude: Column | float
) -> Column:
    """Return the metres between two positions, like `distance` in a rule, or null if either pair is no position.

    A pair of Python numbers is a fixed point, which may be 0, 0.
    """
    operands = latitude, longitude, to_latitude, to_longitude
    y, x, to_y, to_x = (F.lit(one).cast("double") for one in operands)
    is_from, is_to = (
        (_is_position if any(isinstance(one, Column) for one in given) else _is_place)(*pair)
        for given, pair in ((operands[:2], (y, x)), (operands[2:], (to_y, to_x)))
    )
    metres = 2 * EARTH_RADIUS_METRES * F.asin(F.sqrt(F.least(_haversine(y, x, to_y, to_x), F.lit(1.0))))
    return F.when(is_from & is_to, metres)


def _is_place(y: Column, x: Column) -> Column:
    return y.between(-90, 90) & x.between(-180, 180)


def _is_position(y: Column, x: Column) -> Column:
    holds: Column = is_fix(F.abs(y), F.abs(x))
    return holds


def _haversine(y: Column, x: Column, to_y: Column, to_x: Column) -> Column:
    turn = F.abs(x - to_x)
    turn = F.when((F.abs(y) == 90) | (F.abs(to_y) == 90), 0.0).otherwise(F.least(turn, 360 - turn))
    rise, run = F.sin((y - to_y) * _RADIANS / 2), F.sin(turn * _RADIANS / 2)
    return rise * rise + F.cos(y * _RADIANS) * F.cos(to_y * _RADIANS) * run * run


def _constant(doubles: object, depth: int) -> Column:
    """Return nested lists of floats as one Spark literal. `lit` would call the JVM once for each number."""
    return F.from_json(F.lit(json.dumps(doubles)), "array<" * depth + "double" + ">" * depth)


def _in_box(box: WithinBox, y: Column, x: Column) -> Column:
    crosses = box.west > box.east
    spanned = (x >= box.west) | (x <= box.east) if crosses else x.between(box.west, box.east)
    if box.west == -180 or box.east == 180:
        spanned |= F.abs(x) == 180
    return y.between(box.south, box.north) & (spanned | (F.abs(y) == 90))


def _in_circle(circle: NearPoint, y: Column, x: Column) -> tuple[Column, Column]:
    """Return whether a position seems to be inside, and whether it is too close to the boundary to be sure."""
    haversine = _haversine(y, x, F.lit(float(circle.centre_latitude)), F.lit(float(circle.centre_longitude)))
    limit = math.sin(min(circle.metres / (2 * EARTH_RADIUS_METRES), math.pi / 2)) ** 2
    return haversine <= limit, F.abs(haversine - limit) <= _CIRCLE_ERROR * limit + UNDERFLOW


def _in_area(wkt: str, y: Column, x: Column) -> tuple[Column, Column]:
    """Return whether a position seems to be inside an area, and whether it is too close to the boundary to be sure.

    The test counts the edges that a ray from the position crosses.
    """
    polygons = [[[[*a, *b] for a, b in pairwise(ring)] for ring in polygon] for polygon in read_wkt(wkt)]

    def products(edge: Column) -> tuple[Column, Column]:
        """Return the two terms of the cross product, whose sign shows on which side of the edge the position is."""
        return (edge[_X2] - edge[_X1]) * (y - edge[_Y1]), (edge[_Y2] - edge[_Y1]) * (x - edge[_X1])

    def touches(edge: Column) -> Column:
        left, right = products(edge)
        is_level = y.between(F.least(edge[_Y1], edge[_Y2]), F.greatest(edge[_Y1], edge[_Y2]))
        return is_level & (F.abs(left - right) <= RELATIVE_ERROR * (F.abs(left) + F.abs(right)) + UNDERFLOW)

    def is_crossed(edge: Column) -> Column:
        left, right = products(edge)
        return ((edge[_Y1] > y) != (edge[_Y2] > y)) & ((left > right) == (edge[_Y2] > edge[_Y1]))

    def covers(polygon: Column) -> Column:
        # The position must be inside the first ring, and outside the others, which are holes.
        fits = F.transform(polygon, lambda ring, place: (F.size(F.filter(ring, is_crossed)) % 2 == 1) == (place == 0))
        return ~F.array_contains(fits, False)

    area = area_of(wkt)
    is_level = y.between(area.south, area.north)
    edges = _constant([edge for polygon in polygons for ring in polygon for edge in ring], 2)
    is_close = (F.abs(y) == 90) | (F.abs(x) == 180) | F.exists(edges, touches)
    return is_level & F.exists(_constant(polygons, 4), covers), is_level & is_close
