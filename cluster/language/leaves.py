"""Translates one predicate into three sets of conjunctions: for when it is true, false and unknown.

The three sets are disjoint and together cover every input. `normalise.py` combines them. A `Draft` is a conjunction
under construction, which maps each attribute to its atoms.
"""

from collections.abc import Sequence

from cluster.language import geo
from cluster.language.combine import Atoms, combine, member
from cluster.language.holds import kinds_of
from cluster.language.normal import (
    ABSENT,
    ANY_KIND,
    BOOL,
    NULL,
    NUMBER,
    STRING,
    AnyAtom,
    GeoAtom,
    InPolygon,
    Interval,
    Kinds,
    Near,
    OneOf,
    Pattern,
    StringInterval,
)
from cluster.language.patterns import simplify_like
from cluster.language.polygon import area_of
from cluster.language.tree import (
    Comparison,
    GeoPredicate,
    HasPosition,
    KindTest,
    Membership,
    NearPoint,
    Predicate,
    Range,
    StringMatch,
    WithinBox,
    WithinPolygon,
)

Draft = dict[str, Atoms]

_COMPLEMENTS = {"==": "!=", "!=": "==", "<": ">=", ">=": "<", ">": "<=", "<=": ">"}
_MASKS = {
    "exists": ANY_KIND & ~ABSENT,
    "missing": ABSENT,
    "null": NULL,
    "number": NUMBER,
    "string": STRING,
    "bool": BOOL,
}


def where_true(node: Predicate) -> list[Draft]:
    """Return the disjunctive normal form of "the predicate is true". It is empty if the predicate is never true."""
    if isinstance(node, Comparison):
        return _compared(node.attribute, node.operator, node.value)
    if isinstance(node, Range):
        return _single(_closed(node.attribute, node.low, node.high))
    if isinstance(node, Membership):
        return _single(member(node.attribute, node.values, negated=False))
    if isinstance(node, StringMatch):
        return _matched(node, negated=False)
    if isinstance(node, KindTest):
        return _single(Kinds(node.attribute, _MASKS[node.kind]))
    if isinstance(node, HasPosition):
        return _positions(node)
    if isinstance(node, WithinBox):
        return _drafts(*_inside_box(node))
    if isinstance(node, WithinPolygon):
        box = WithinBox(node.latitude, node.longitude, *area_of(node.area).bounds())
        return _drafts(*([InPolygon(node.latitude, node.longitude, node.area), *atoms] for atoms in _inside_box(box)))
    return _inside_circle(node)


def where_false(node: Predicate) -> list[Draft]:
    """Return the disjunctive normal form of "the predicate is false"."""
    if isinstance(node, Comparison):
        return _compared(node.attribute, _COMPLEMENTS[node.operator], node.value)
    if isinstance(node, Range):
        below = _compared(node.attribute, "<", node.low)
        return below + _compared(node.attribute, ">", node.high)
    if isinstance(node, Membership):
        # Simplify even this single atom: `not in (true, false)` is unsatisfiable.
        return _drafts([member(node.attribute, node.values, negated=True)])
    if isinstance(node, StringMatch):
        return _matched(node, negated=True)
    if isinstance(node, KindTest):
        return _single(Kinds(node.attribute, ANY_KIND & ~_MASKS[node.kind]))
    if isinstance(node, HasPosition):
        return _no_positions(node)
    if isinstance(node, WithinBox):
        return _outside_box(node)
    if isinstance(node, WithinPolygon):
        return _drafts([InPolygon(node.latitude, node.longitude, node.area, negated=True)])
    return _drafts([_near(node, negated=True)])


def where_unknown(node: Predicate) -> list[Draft]:
    """Return the disjunctive normal form of "the predicate is unknown"."""
    if isinstance(node, KindTest | HasPosition):
        return []
    if isinstance(node, GeoPredicate):
        names = dict.fromkeys((node.latitude, node.longitude))
        return [{name: (Kinds(name, ANY_KIND & ~NUMBER),)} for name in names]
    if isinstance(node, Comparison):
        known = kinds_of((node.value,))
    elif isinstance(node, Range):
        known = kinds_of((node.low,))
    elif isinstance(node, Membership):
        known = kinds_of(node.values)
    else:
        known = STRING
    return _single(Kinds(node.attribute, ANY_KIND & ~known))


def _single(atom: Kinds | Interval | StringInterval | OneOf | Pattern) -> list[Draft]:
    return [{atom.attribute: (atom,)}]


def _drafts(*conjunctions: Sequence[AnyAtom]) -> list[Draft]:
    """Simplify the tests on each attribute of each conjunction, and drop the conjunctions that can never be true."""
    drafts: list[Draft] = []
    for atoms in conjunctions:
        by_attribute: Draft = {}
        for atom in atoms:
            name = atom.latitude if isinstance(atom, GeoAtom) else atom.attribute
            by_attribute[name] = (*by_attribute.get(name, ()), atom)
        combined = {name: combine(name, several) for name, several in by_attribute.items()}
        if None not in combined.values():
            drafts.append({name: several for name, several in combined.items() if several})
    return drafts


def _compared(attribute: str, operator: str, value: bool | int | float | str) -> list[Draft]:
    if operator == "==":
        return _single(OneOf(attribute, (value,)))
    if operator == "!=":
        if isinstance(value, bool):
            return _single(OneOf(attribute, (not value,)))
        return _single(OneOf(attribute, (value,), negated=True))
    upper = operator in ("<", "<=")
    is_open = operator in ("<", ">")
    if isinstance(value, str):
        if value == "" and operator == "<":
            return []
        if value == "" and operator == "<=":
            return _single(OneOf(attribute, ("",)))
        if value == "" and operator == ">=":
            return _single(Kinds(attribute, STRING))
        if upper:
            return _single(StringInterval(attribute, None, value, low_open=False, high_open=is_open))
        return _single(StringInterval(attribute, value, None, low_open=is_open, high_open=False))
    if upper:
        return _single(Interval(attribute, None, value, low_open=False, high_open=is_open))
    return _single(Interval(attribute, value, None, low_open=is_open, high_open=False))


def _closed(attribute: str, low: int | float | str, high: int | float | str) -> Interval | StringInterval | OneOf:
    if low == high:
        return OneOf(attribute, (low,))
    if isinstance(low, str):
        assert isinstance(high, str)
        return StringInterval(attribute, low, high, low_open=False, high_open=False)
    assert not isinstance(high, str)
    return Interval(attribute, low, high, low_open=False, high_open=False)


def _matched(node: StringMatch, *, negated: bool) -> list[Draft]:
    operator, text = node.operator, node.text
    if operator == "like":
        operator, text = simplify_like(text)
    if operator == "==":
        return _single(OneOf(node.attribute, (text,), negated))
    if text == "":
        # Every string starts with, ends with and contains the empty string.
        return [] if negated else _single(Kinds(node.attribute, STRING))
    return _single(Pattern(node.attribute, operator, text, negated))


def _positions(node: HasPosition) -> list[Draft]:
    """Cover the pairs that `geo.is_fix` accepts with disjoint boxes, which the index matches like any other."""
    latitude, longitude, zero = node.latitude, node.longitude, geo.NULL_ISLAND_DEGREES
    any_longitude, at_equator = _closed(longitude, -180, 180), _closed(latitude, -zero, zero)
    return _drafts(
        [Interval(latitude, zero, 90, low_open=True, high_open=True), any_longitude],
        [Interval(latitude, -90, -zero, low_open=True, high_open=True), any_longitude],
        [at_equator, Interval(longitude, zero, 180, low_open=True, high_open=False)],
        [at_equator, Interval(longitude, -180, -zero, low_open=False, high_open=True)],
        [OneOf(latitude, (-90, 90)), Interval(longitude, -180, 180, low_open=True, high_open=True)],
    )


def _no_positions(node: HasPosition) -> list[Draft]:
    latitude, longitude, zero = node.latitude, node.longitude, geo.NULL_ISLAND_DEGREES
    return _drafts(
        *([Kinds(name, ANY_KIND & ~NUMBER)] for name in (latitude, longitude)),
        *([gap] for gap in _gaps(latitude, ((-90, 90),)) + _gaps(longitude, ((-180, 180),))),
        [_closed(latitude, -zero, zero), _closed(longitude, -zero, zero)],
        [OneOf(latitude, (-90, 90)), OneOf(longitude, (-180, 180))],
    )


def _inside_box(node: WithinBox) -> list[list[AnyAtom]]:
    ranges = geo.longitude_ranges(node.west, node.east)
    latitudes = _closed(node.latitude, node.south, node.north)
    conjunctions: list[list[AnyAtom]] = [[latitudes, _closed(node.longitude, *each)] for each in ranges]
    if ranges != ((-180, 180),):  # a pole in the box matches with any longitude
        conjunctions.extend(
            [OneOf(node.latitude, (pole,)), _closed(node.longitude, -180, 180)] for pole in _poles(node)
        )
    return conjunctions


def _outside_box(node: WithinBox) -> list[Draft]:
    number = Kinds(node.longitude, NUMBER)
    conjunctions: list[list[AnyAtom]] = [
        [Interval(node.latitude, None, node.south, low_open=False, high_open=True), number],
        [Interval(node.latitude, node.north, None, low_open=True, high_open=False), number],
    ]
    poles = _poles(node)
    # Within the box's latitudes, except at a pole, a point is outside if its longitude is outside the box's ranges.
    latitudes = Interval(node.latitude, node.south, node.north, low_open=-90 in poles, high_open=90 in poles)
    ranges = geo.longitude_ranges(node.west, node.east)
    conjunctions.extend([latitudes, gap] for gap in _gaps(node.longitude, ranges))
    for pole in poles:
        at_pole = OneOf(node.latitude, (pole,))
        conjunctions.extend([at_pole, gap] for gap in _gaps(node.longitude, ((-180, 180),)))
    return _drafts(*conjunctions)


def _poles(node: WithinBox) -> tuple[int, ...]:
    return (-90,) * (node.south == -90) + (90,) * (node.north == 90)


def _gaps(attribute: str, ranges: geo.Ranges) -> list[Interval]:
    """Return the complement of sorted, disjoint, closed ranges, as open intervals."""
    edges: list[float | None] = [None]
    for low, high in ranges:
        edges += [low, high]
    edges.append(None)
    return [
        Interval(attribute, low, high, low_open=low is not None, high_open=high is not None)
        for low, high in zip(edges[::2], edges[1::2], strict=True)
    ]


def _near(node: NearPoint, *, negated: bool) -> Near:
    centre = float(node.centre_latitude), float(node.centre_longitude)
    return Near(node.latitude, node.longitude, *centre, float(node.metres), negated)


def _inside_circle(node: NearPoint) -> list[Draft]:
    near = _near(node, negated=False)
    south, north, ranges = geo.circle_bounds(near.centre_latitude, near.centre_longitude, near.metres)
    latitudes = _closed(node.latitude, south, north)
    conjunctions: list[list[AnyAtom]] = [[near, latitudes, _closed(node.longitude, *each)] for each in ranges]
    return _drafts(*conjunctions)
