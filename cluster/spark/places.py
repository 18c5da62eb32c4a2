"""Translates the geo predicates into Spark columns, with exactly the results of `cluster.language.evaluate`.

A box needs only comparisons. For a polygon the reference uses fractions, which Spark lacks, and for a circle Java's
sine may differ from Python's in the last bit. Spark therefore decides only the positions for which rounding cannot
matter. The driver collects the few others, which are on the boundary or within nanometres of it, and asks the
reference.
"""

from __future__ import annotations

import json
import math
from itertools import pairwise

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from cluster.language.evaluate import is_inside
from cluster.language.geo import EARTH_RADIUS_METRES
from cluster.language.polygon import RELATIVE_ERROR, UNDERFLOW, area_of, read_wkt
from cluster.language.tree import GeoPredicate, NearPoint, WithinBox
from cluster.spark.attributes import number

_CIRCLE_ERROR = 1e-13
"""An upper bound on the relative error of the haversine, which is a few times 2**-53."""
_RADIANS = math.pi / 180
_X1, _Y1, _X2, _Y2 = range(4)  # the elements of an edge: x is the longitude, and y the latitude


def inside(predicate: GeoPredicate, rows: DataFrame) -> Column:
    """Return whether a row's position is in the box, circle or polygon, or null if a coordinate is not a number."""
    y, x = number(F.lit(predicate.latitude)), number(F.lit(predicate.longitude))
    is_valid = y.between(-90, 90) & x.between(-180, 180)
    if isinstance(predicate, WithinBox):
        contains = _in_box(predicate, y, x)
    else:
        contains, is_close = (
            _in_circle(predicate, y, x) if isinstance(predicate, NearPoint) else _in_area(predicate.area, y, x)
        )
        position = F.array(y, x)
        close = [row[0] for row in rows.where(is_valid & is_close).select(position).distinct().collect()]
        if close:
            accepted = [one for one in close if is_inside(predicate, *one)]
            contains = F.when(is_close, F.array_contains(_constant(accepted, 2), position)).otherwise(contains)
    return F.when(y.isNotNull() & x.isNotNull() & ~F.isnan(y) & ~F.isnan(x), is_valid & contains)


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
    dlon = F.abs(x - circle.centre_longitude)
    dlon = F.when((F.abs(y) == 90) | F.lit(abs(circle.centre_latitude) == 90), 0.0).otherwise(F.least(dlon, 360 - dlon))
    rise, run = F.sin((y - circle.centre_latitude) * _RADIANS / 2), F.sin(dlon * _RADIANS / 2)
    haversine = rise * rise + F.cos(y * _RADIANS) * math.cos(math.radians(circle.centre_latitude)) * run * run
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
