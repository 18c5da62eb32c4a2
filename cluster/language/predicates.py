"""Evaluates one predicate on attributes, for filters (`evaluate.py`) and expressions (`compiler.py`)."""

import operator
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from cluster.language import geo
from cluster.language.normal import ABSENT, BOOL, NULL, NUMBER, STRING
from cluster.language.patterns import string_test
from cluster.language.polygon import Area, area_of
from cluster.language.tree import (
    Comparison,
    GeoPredicate,
    HasPosition,
    KindTest,
    Membership,
    Predicate,
    Range,
    StringMatch,
    WithinBox,
    WithinPolygon,
)

COMPARE: dict[str, Callable[[Any, Any], bool]] = {
    "==": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_NOTHING = object()  # sentinel for an absent attribute
_OTHER = 0  # type code for values that are not allowed in a publication
_KINDS: dict[type, int] = {bool: BOOL, int: NUMBER, float: NUMBER, str: STRING, type(None): NULL, object: ABSENT}
_TESTED = {
    "exists": NULL | BOOL | NUMBER | STRING,
    "missing": ABSENT,
    "null": NULL,
    "number": NUMBER,
    "string": STRING,
    "bool": BOOL,
}


def predicate_test(tree: Predicate) -> Callable[[Mapping[str, object]], bool | None]:
    """Return `truth_of` for one predicate. The result holds its area or pattern, which a cache might evict."""
    if isinstance(tree, StringMatch):
        name, test = tree.attribute, string_test(tree.operator, tree.text)
        return lambda attributes: test(text) if type(text := attributes.get(name)) is str else None
    if isinstance(tree, WithinPolygon):
        return partial(truth_of, tree, area=area_of(tree.area))
    return partial(truth_of, tree)


def truth_of(tree: Predicate, attributes: Mapping[str, object], area: Area | None = None) -> bool | None:
    """Return True, False, or None for unknown. `area` is the predicate's own, if the caller holds it."""
    if isinstance(tree, Comparison):
        value = attributes.get(tree.attribute, _NOTHING)
        return COMPARE[tree.operator](value, tree.value) if kind_of(value) == kind_of(tree.value) else None
    if isinstance(tree, Range):
        ranged = attributes.get(tree.attribute, _NOTHING)
        if kind_of(ranged) != kind_of(tree.low):
            return None
        return tree.low <= ranged <= tree.high  # type: ignore[operator]
    if isinstance(tree, Membership):
        member = attributes.get(tree.attribute, _NOTHING)
        # In Python, True equals 1, so only the values of the attribute's own type are compared.
        same_kind = [value for value in tree.values if kind_of(value) == kind_of(member)]
        return member in same_kind if same_kind else None
    if isinstance(tree, StringMatch):
        text = attributes.get(tree.attribute, _NOTHING)
        return string_test(tree.operator, tree.text)(text) if type(text) is str else None
    if isinstance(tree, KindTest):
        return bool(kind_of(attributes.get(tree.attribute, _NOTHING)) & _TESTED[tree.kind])
    latitude = attributes.get(tree.latitude, _NOTHING)
    longitude = attributes.get(tree.longitude, _NOTHING)
    if isinstance(tree, HasPosition):
        return geo.is_position(latitude, longitude)
    if kind_of(latitude) != NUMBER or kind_of(longitude) != NUMBER:
        return None
    assert isinstance(latitude, int | float)
    assert isinstance(longitude, int | float)
    return is_inside(tree, latitude, longitude) if area is None else area.covers(latitude, longitude)


def is_inside(tree: GeoPredicate, latitude: float, longitude: float) -> bool:
    """Return whether a position is in the predicate's box, polygon or circle."""
    if isinstance(tree, WithinPolygon):
        return area_of(tree.area).covers(latitude, longitude)
    if isinstance(tree, WithinBox):
        return geo.is_within(latitude, longitude, tree.south, tree.west, tree.north, tree.east)
    return geo.is_near(latitude, longitude, tree.centre_latitude, tree.centre_longitude, tree.metres)


def kind_of(value: object) -> int:
    """Return a value's type as a bit of the type mask in `normal.py`, or 0 for an unsupported type."""
    return _KINDS.get(type(value), _OTHER)
