"""Pads geo predicates that follow a moving client, so that small moves need no update of the matching index.

A circle or box is indexed 1.5 times as wide as it is (2.25 times the area). Under a `not`, it is indexed half as wide
instead. Other predicates are not padded.
"""

import math

from msgspec.structs import replace

from cluster.language import geo
from cluster.language.tree import NearPoint, Tree, WithinBox

SLACK = 0.5
LOOSEST = 3
"""A shape is indexed again when its size and that of the padded shape in the index differ by more than this factor."""
_ROUNDING_METRES = 0.5
"""Safety margin that exceeds the combined rounding error of three distance calculations."""
_AROUND_THE_EARTH_METRES = 2 * math.pi * geo.EARTH_RADIUS_METRES


def with_slack(exact: Tree, *, widens: bool) -> Tree:
    """Pad a circle or box, so that its client can move a little without an index update.

    The shape is enlarged if `widens` is set. Otherwise it is negated in the filter, and is shrunk.
    """
    slack = SLACK if widens else -SLACK
    if isinstance(exact, NearPoint) and exact.metres < _AROUND_THE_EARTH_METRES:
        return replace(exact, metres=exact.metres * (1 + slack))
    if isinstance(exact, WithinBox) and exact.west <= exact.east:
        rise, run = (exact.north - exact.south) * slack / 2, (exact.east - exact.west) * slack / 2
        south, north = max(exact.south - rise, -90), min(exact.north + rise, 90)
        return replace(
            exact, south=south, west=max(exact.west - run, -180), north=north, east=min(exact.east + run, 180)
        )
    return exact


def is_within_slack(exact: Tree, indexed: Tree, *, widens: bool) -> bool:
    """Return whether the padded shape in the index is still usable for the client's exact shape.

    It must match everything that the exact shape matches, and not far more.
    """
    inner, outer = (exact, indexed) if widens else (indexed, exact)
    if isinstance(inner, NearPoint) and isinstance(outer, NearPoint):
        apart = geo.metres_between(
            inner.centre_latitude, inner.centre_longitude, outer.centre_latitude, outer.centre_longitude
        )
        return inner.metres + (apart + _ROUNDING_METRES if apart else 0) <= outer.metres <= LOOSEST * inner.metres
    if isinstance(inner, WithinBox) and isinstance(outer, WithinBox) and inner.west <= inner.east:
        return (
            outer.south <= inner.south <= inner.north <= outer.north
            and outer.west <= inner.west <= inner.east <= outer.east
            and outer.north - outer.south <= LOOSEST * (inner.north - inner.south)
            and outer.east - outer.west <= LOOSEST * (inner.east - inner.west)
        )
    return repr(exact) == repr(indexed)  # compare reprs, because the nodes for `x == 1` and `x == true` are equal
