"""The disjunctive normal form of a filter, which is the input of the matching index.

A filter matches if any of its conjunctions holds, and a conjunction holds if all of its atoms hold. Atoms are
two-valued: each states exactly which values satisfy it, including absence and type. So the index needs no three-valued
logic: `not (t > 5)` becomes `t <= 5`, while `(t > 5) is not true` becomes `t <= 5` or "t is absent, null, a bool or a
string".

Numbers are compared exactly: 2**53 + 1 differs from 2.0**53, -0.0 equals 0, and bool is not a number. Strings are
compared by code point, which is also the order of their UTF-8 bytes.
"""

import msgspec

Value = bool | int | float | str | None

# Value types, one bit each, for `Kinds.mask`.
ABSENT, NULL, BOOL, NUMBER, STRING = 1, 2, 4, 8, 16
ANY_KIND = 31


class Atom(msgspec.Struct, frozen=True, array_like=True, tag_field="atom"):
    """The smallest unit of an expanded filter: a true-or-false test of one attribute (two for a position)."""


class Kinds(Atom, frozen=True, array_like=True, tag="k"):
    """A test that the attribute's type is in the bitmask `mask`. Being absent counts as a type."""

    attribute: str
    mask: int


class Interval(Atom, frozen=True, array_like=True, tag="i"):
    """Holds for numbers between low and high; None is unbounded. An open end excludes the bound itself."""

    attribute: str
    low: int | float | None
    high: int | float | None
    low_open: bool
    high_open: bool


class StringInterval(Atom, frozen=True, array_like=True, tag="s"):
    """Holds for strings between low and high in code point order; None is unbounded."""

    attribute: str
    low: str | None
    high: str | None
    low_open: bool
    high_open: bool


class OneOf(Atom, frozen=True, array_like=True, tag="m"):
    """Holds if the value equals one of `values`, which is non-empty and has no duplicates.

    If `negated`, holds if the value equals none of them but has the same type as at least one.
    """

    attribute: str
    values: tuple[bool | int | float | str, ...]
    negated: bool = False


class Pattern(Atom, frozen=True, array_like=True, tag="p"):
    """Holds for strings that match a string operator or, if `negated`, for strings that do not.

    `operator` is starts_with, ends_with, contains, like or matches. For like, `text` is the pattern with its escapes.
    """

    attribute: str
    operator: str
    text: str
    negated: bool = False


class Near(Atom, frozen=True, array_like=True, tag="n"):
    """Holds if both attributes are numbers and the point is within `metres` of the centre (outside, if `negated`).

    A non-negated Near always comes with bounding-box intervals, so an index can look those up and verify Near
    afterwards.
    """

    latitude: str
    longitude: str
    centre_latitude: float
    centre_longitude: float
    metres: float
    negated: bool = False


class InPolygon(Atom, frozen=True, array_like=True, tag="g"):
    """Holds if both attributes are numbers and the point is in the area (outside, if `negated`), given as WKT.

    Like Near, a non-negated InPolygon always comes with bounding-box intervals.
    """

    latitude: str
    longitude: str
    area: str
    negated: bool = False


GeoAtom = Near | InPolygon
AnyAtom = Kinds | Interval | StringInterval | OneOf | Pattern | GeoAtom
Conjunction = tuple[AnyAtom, ...]
NormalForm = tuple[Conjunction, ...]
"""A disjunction of one or more conjunctions. An empty conjunction always holds.

Atoms are sorted by attribute. A conjunction has at most one Interval, StringInterval, Kinds and non-negated OneOf per
attribute.
"""

NOTHING: NormalForm = ((Kinds("", NULL),),)
"""A filter, in normal form, that matches nothing: it requires an attribute with an empty name, which cannot exist.

It keeps a subscription open while the user's permission or the client's context rules out every match.
"""
