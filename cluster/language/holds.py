"""Evaluates a filter's normal form exactly, with two-valued logic.

The matching index uses this where its own columns are not precise enough: integers beyond 2**53, LIKE patterns and
polygons. It shares only terms, string operators and geometry with `evaluate.py`, so tests can compare the two.
"""

from collections.abc import Mapping
from typing import Any

from cluster.language import geo
from cluster.language.normal import (
    ABSENT,
    BOOL,
    NULL,
    NUMBER,
    STRING,
    AnyAtom,
    Conjunction,
    GeoAtom,
    InPolygon,
    Interval,
    Kinds,
    Near,
    NormalForm,
    OneOf,
    Pattern,
    StringInterval,
)
from cluster.language.patterns import string_test
from cluster.language.polygon import area_of
from cluster.language.terms import term_of
from cluster.language.tree import is_term

_ABSENT = object()
_KIND_OF_TYPE: dict[type, int] = {bool: BOOL, int: NUMBER, float: NUMBER, str: STRING, type(None): NULL}


def normal_matches(form: NormalForm, attributes: Mapping[str, object]) -> bool:
    """Return whether any conjunction of the normal form holds. Equivalent to `evaluate(tree, attributes) is True`."""
    for conjunction in form:  # plain loops take half the time of `any` and `all`
        for atom in conjunction:
            if not holds(atom, attributes):
                break
        else:
            return True
    return False


def conjunction_holds(conjunction: Conjunction, attributes: Mapping[str, object]) -> bool:
    return normal_matches((conjunction,), attributes)


def holds(atom: AnyAtom, attributes: Mapping[str, object]) -> bool:
    if type(atom) is Near or type(atom) is InPolygon:
        return _position_holds(atom, attributes)
    name = atom.attribute  # type: ignore[union-attr]
    if name >= "\1" or not is_term(name):
        value = attributes.get(name, _ABSENT)
    elif (value := term_of(name).compute(attributes)) is None:
        value = _ABSENT
    return value_holds(atom, value)  # type: ignore[arg-type]


def value_holds(atom: Kinds | Interval | StringInterval | OneOf | Pattern, value: object = _ABSENT) -> bool:
    """Return whether a value passes one attribute test (atom) of a filter. Omit `value` for an absent attribute."""
    kind = ABSENT if value is _ABSENT else _KIND_OF_TYPE.get(type(value), 0)
    if type(atom) is Interval:
        return kind == NUMBER and _inside(value, atom.low, atom.high, atom.low_open, atom.high_open)
    if type(atom) is OneOf:
        return _is_member(value, kind, atom)
    if type(atom) is StringInterval:
        return kind == STRING and _inside(value, atom.low, atom.high, atom.low_open, atom.high_open)
    if type(atom) is Pattern:
        if type(value) is not str:
            return False
        return string_test(atom.operator, atom.text)(value) is not atom.negated
    assert type(atom) is Kinds, atom
    return bool(atom.mask & kind)


def kinds_of(values: tuple[bool | int | float | str, ...]) -> int:
    mask = 0
    for value in values:
        mask |= _KIND_OF_TYPE[type(value)]
    return mask


def _inside(value: object, low: object, high: object, low_open: bool, high_open: bool) -> bool:
    if low is not None and not (low < value if low_open else low <= value):  # type: ignore[operator]
        return False
    return high is None or bool(value < high if high_open else value <= high)  # type: ignore[operator]


def _is_member(value: object, kind: int, atom: OneOf) -> bool:
    same_kind = False
    for member in atom.values:
        if _KIND_OF_TYPE[type(member)] == kind:
            if member == value:
                return not atom.negated
            same_kind = True
    return atom.negated and same_kind


def _position_holds(atom: GeoAtom, attributes: Mapping[str, Any]) -> bool:
    latitude: Any = attributes.get(atom.latitude)
    longitude: Any = attributes.get(atom.longitude)
    if _KIND_OF_TYPE.get(type(latitude)) != NUMBER or _KIND_OF_TYPE.get(type(longitude)) != NUMBER:
        return False
    if isinstance(atom, InPolygon):
        return area_of(atom.area).covers(latitude, longitude) is not atom.negated
    inside = geo.is_near(latitude, longitude, atom.centre_latitude, atom.centre_longitude, atom.metres)
    return inside is not atom.negated
