"""Slack: a circle or box that moves with a client is filed larger than it is, so that small moves need no new filing.

The slack makes it half as wide again, which is 2.25 times the area. Where the predicate narrows its filter (behind a
`not`) it is filed smaller by as much. Other predicates get no slack.
"""

from __future__ import annotations

import math

from msgspec.structs import replace

from cluster.language import geo
from cluster.language.tree import NearPoint, Tree, WithinBox

SLACK = 0.5
LOOSEST = 3
"""A filed shape is replaced when it is this many times as wide or narrow as the exact one, as after zooming a map."""
_ROUNDING_METRES = 0.5
"""More than the error of three distances together; see `geo.py`."""
_AROUND_THE_EARTH_METRES = 2 * math.pi * geo.EARTH_RADIUS_METRES


def with_slack(exact: Tree, *, widens: bool) -> Tree:
    """Return the predicate for matchers: a circle or box made larger if `widens`, else smaller; others as given."""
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


def is_within_slack(exact: Tree, filed: Tree, *, widens: bool) -> bool:
    """Tell whether the filed predicate still does for the exact one: it lets as much through, and not far more."""
    inner, outer = (exact, filed) if widens else (filed, exact)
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
    return repr(exact) == repr(filed)  # as nodes, `x == 1` and `x == true` are equal
