"""The syntax tree of a filter, and the validating constructors of its nodes.

The text, JSON and Python forms all use these constructors, so they reject the same filters with the same messages.
`And` and `Or` are flattened and have at least two operands. The exception is EVERYTHING, an empty `And`.

Nodes are immutable. To test equality, compare Filters and not nodes: `1 == True` in Python, so the nodes of `a == 1`
and `a == true` are equal although the filters differ.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from decimal import Decimal

import msgspec

from cluster.errors import FilterError
from cluster.language import patterns
from cluster.language.limits import FilterLimits
from cluster.language.polygon_input import canonical_area
from cluster.language.values import INEXACT_DECIMAL, plain_value

Scalar = bool | int | float | str

COMPARISONS = ("==", "!=", "<", "<=", ">", ">=")
KIND_TESTS = ("exists", "missing", "null", "number", "string", "bool")

INTEGER_LOWEST = -(2**63)
INTEGER_HIGHEST = 2**64 - 1

TERM = "\0="
"""Starts the name of a term: a computed value that a predicate tests like an attribute (`terms.py`)."""


class Comparison(msgspec.Struct, frozen=True):
    """`attribute operator value`; the operator is one of COMPARISONS."""

    attribute: str
    operator: str
    value: Scalar


class Range(msgspec.Struct, frozen=True):
    """`attribute between low and high`, inclusive. The bounds are two numbers or two strings, with low <= high."""

    attribute: str
    low: int | float | str
    high: int | float | str


class Membership(msgspec.Struct, frozen=True):
    """`attribute in (values)`. There is at least one value, and duplicates are preserved."""

    attribute: str
    values: tuple[Scalar, ...]


class StringMatch(msgspec.Struct, frozen=True):
    """`attribute operator "text"`; the operator is one of patterns.OPERATORS."""

    attribute: str
    operator: str
    text: str


class KindTest(msgspec.Struct, frozen=True):
    """A presence or type test: `exists a`, `missing a` or `a is number`. It never evaluates to unknown."""

    attribute: str
    kind: str


class WithinBox(msgspec.Struct, frozen=True):
    """`within(latitude, longitude, south, west, north, east)`; west > east crosses the date line."""

    latitude: str
    longitude: str
    south: int | float
    west: int | float
    north: int | float
    east: int | float


class NearPoint(msgspec.Struct, frozen=True):
    """`near(latitude, longitude, centre_latitude, centre_longitude, metres)`."""

    latitude: str
    longitude: str
    centre_latitude: int | float
    centre_longitude: int | float
    metres: int | float


class WithinPolygon(msgspec.Struct, frozen=True):
    """`within(latitude, longitude, area)`; the area is canonical WKT (`polygon.py`)."""

    latitude: str
    longitude: str
    area: str


class HasPosition(msgspec.Struct, frozen=True):
    """`has_position(latitude, longitude)`, as `geo.is_position` decides it. It never evaluates to unknown."""

    latitude: str
    longitude: str


class Not(msgspec.Struct, frozen=True):
    """Three-valued NOT: the negation of unknown is unknown."""

    operand: Tree


class And(msgspec.Struct, frozen=True):
    """Three-valued AND: false if any operand is false, else unknown if any is unknown."""

    operands: tuple[Tree, ...]


class Or(msgspec.Struct, frozen=True):
    """Three-valued OR: true if any operand is true, else unknown if any is unknown."""

    operands: tuple[Tree, ...]


class IsNotTrue(msgspec.Struct, frozen=True):
    """`(operand) is not true`: true where the operand is false or unknown, else false."""

    operand: Tree


EVERYTHING = And(())

GeoPredicate = WithinBox | NearPoint | WithinPolygon
CoordinatePredicate = GeoPredicate | HasPosition
"""The predicates that test two attributes. Only a GeoPredicate has an area."""
Predicate = Comparison | Range | Membership | StringMatch | KindTest | CoordinatePredicate
Tree = Predicate | Not | And | Or | IsNotTrue
# A failing `isinstance` is slow for these classes, so the loops over each new filter's nodes test the exact type.
_CONNECTIVES = frozenset({Not, And, Or, IsNotTrue})


def is_term(name: str) -> bool:
    return name.startswith(TERM)


def attribute_name(name: object) -> str:
    """Validate and return an attribute name. Its length is checked separately, by `check_limits` or the lexer."""
    if type(name) is str and name >= "\1" and name.isascii():
        return name
    if not isinstance(name, str):
        raise FilterError(f"an attribute's name must be a string, not {type(name).__name__}")
    if not name:
        raise FilterError("an attribute's name must not be empty")
    if is_term(name):
        raise FilterError("an attribute's name must not start with a null character and =")
    _check_encodable(name)
    return str(name)


def literal(value: object) -> Scalar:
    """Convert a value to a valid literal: a bool, a 64-bit integer, a finite float or a string."""
    value = plain_value(value)
    if isinstance(value, bool) or (type(value) is int and INTEGER_LOWEST <= value <= INTEGER_HIGHEST):
        return value
    if isinstance(value, str):
        _check_encodable(value)
        return value
    if isinstance(value, float):
        if not math.isfinite(value):
            raise FilterError("NaN and infinities are refused")
        return value
    if value is None:
        raise FilterError("null cannot be compared; ask for it with 'is null'")
    if isinstance(value, Decimal):
        raise FilterError(f"the value is {INEXACT_DECIMAL}")
    try:
        whole = value.__index__()
    except AttributeError, TypeError:
        raise FilterError(
            f"a value must be a bool, an integer, a finite float or a string, not {type(value).__name__}"
        ) from None
    if not INTEGER_LOWEST <= whole <= INTEGER_HIGHEST:
        raise FilterError("an integer must fit in 64 bits, signed or unsigned")
    return int(whole)


def comparison(attribute: object, operator: str, value: object) -> Comparison:
    """Build a validated comparison. Bools support only `==` and `!=`."""
    assert operator in COMPARISONS, operator
    checked = literal(value)
    if isinstance(checked, bool) and operator not in ("==", "!="):
        raise FilterError(f"true and false have no order: {operator} needs a number or a string")
    return Comparison(attribute_name(attribute), operator, checked)


def between(attribute: object, low: object, high: object) -> Range:
    """Build a validated range. An empty range is rejected, because it usually means that the bounds are swapped."""
    bottom, top = literal(low), literal(high)
    if isinstance(bottom, bool) or isinstance(top, bool) or isinstance(bottom, str) != isinstance(top, str):
        raise FilterError("between needs two numbers or two strings")
    if bottom > top:  # type: ignore[operator]
        raise FilterError("between needs the lower bound first")
    return Range(attribute_name(attribute), bottom, top)


def member_of(attribute: object, values: Iterable[object]) -> Membership:
    """Build a validated `in` predicate. The list must not be empty."""
    checked = tuple(map(literal, values))
    if not checked:
        raise FilterError("the list of in must not be empty")
    return Membership(attribute_name(attribute), checked)


def string_match(attribute: object, operator: str, text: object) -> StringMatch:
    """Build a validated starts_with, ends_with, contains, like or matches predicate."""
    assert operator in patterns.OPERATORS, operator
    text = plain_value(text)
    if not isinstance(text, str):
        raise FilterError(f"{operator} needs a string")
    if not text.isascii():
        _check_encodable(text)
    patterns.check_pattern(operator, text)
    return StringMatch(attribute_name(attribute), operator, text)


def kind_test(attribute: object, kind: str) -> KindTest:
    assert kind in KIND_TESTS, kind
    return KindTest(attribute_name(attribute), kind)


def within(latitude: object, longitude: object, south: object, west: object, north: object, east: object) -> WithinBox:
    """Build a validated bounding-box predicate. The edges are in degrees."""
    bottom, left = _degrees(south, 90, "south"), _degrees(west, 180, "west")
    top, right = _degrees(north, 90, "north"), _degrees(east, 180, "east")
    if bottom > top:
        raise FilterError("within needs south <= north (the order is south, west, north, east)")
    return WithinBox(attribute_name(latitude), attribute_name(longitude), bottom, left, top, right)


def within_polygon(latitude: object, longitude: object, area: object) -> WithinPolygon:
    """Build a validated polygon predicate from any form of area that `canonical_area` accepts."""
    return WithinPolygon(attribute_name(latitude), attribute_name(longitude), canonical_area(area))


def near(
    latitude: object, longitude: object, centre_latitude: object, centre_longitude: object, metres: object
) -> NearPoint:
    """Build a validated circle predicate. The centre is in degrees."""
    radius = _number(metres, "metres")
    if radius < 0:
        raise FilterError("metres must not be negative")
    return NearPoint(
        attribute_name(latitude),
        attribute_name(longitude),
        _degrees(centre_latitude, 90, "the centre's latitude"),
        _degrees(centre_longitude, 180, "the centre's longitude"),
        radius,
    )


def has_position(latitude: object, longitude: object) -> HasPosition:
    return HasPosition(attribute_name(latitude), attribute_name(longitude))


def all_of(operands: Sequence[Tree]) -> Tree:
    """Return the flattened AND of the operands. A single operand is returned unchanged."""
    if len(operands) == 1:
        return operands[0]
    flat: list[Tree] = []
    for operand in operands:
        flat.extend(operand.operands if type(operand) is And else (operand,))
    return flat[0] if len(flat) == 1 else And(tuple(flat))


def any_of(operands: Sequence[Tree]) -> Tree:
    """Return the flattened OR of the operands. A single operand is returned unchanged."""
    if len(operands) == 1:
        return operands[0]
    flat: list[Tree] = []
    for operand in operands:
        flat.extend(operand.operands if type(operand) is Or else (operand,))
    return Or(tuple(flat))


def walk(tree: Tree) -> Iterator[tuple[Tree, int]]:
    """Yield (node, depth) in pre-order. Depth counts the enclosing parentheses and `not`s in the canonical text.

    The traversal is iterative, so it is safe on trees of any depth.
    """
    waiting: list[tuple[Tree, int]] = [(tree, 0)]
    while waiting:
        node, depth = waiting.pop()
        yield node, depth
        if type(node) is And:
            inside = [(child, depth + (type(child) is Or)) for child in node.operands]
            waiting.extend(reversed(inside))
        elif type(node) is Or:
            waiting.extend((child, depth) for child in reversed(node.operands))
        elif type(node) is Not:
            child = node.operand
            waiting.append((child, depth + (1 - takes_not(child)) + is_joined(child)))
        elif type(node) is IsNotTrue:
            waiting.append((node.operand, depth + 1))


def is_joined(node: Tree) -> bool:
    """Return whether the node is a non-empty And or Or, which needs parentheses after `not`."""
    return isinstance(node, And | Or) and bool(node.operands)


def takes_not(node: Tree) -> bool:
    """Return whether the predicate is negated with an infix `not`, as in `a not in (1)` or `a is not null`."""
    if isinstance(node, KindTest):
        return node.kind not in ("exists", "missing")
    return isinstance(node, Range | Membership | StringMatch)


def attributes_of(tree: Tree) -> frozenset[str]:
    """Return the names that the predicates test. `terms.inputs_of` replaces the terms among them by attributes."""
    return frozenset(name for node, _ in walk(tree) for name in _names(node))


def measure(tree: Tree) -> tuple[int, int]:
    """Return the number of predicates, and the depth as `walk` counts it."""
    predicates = depth = 0
    for node, level in walk(tree):
        depth = max(depth, level)
        predicates += isinstance(node, Predicate)
    return predicates, depth


def check_limits(tree: Tree, limits: FilterLimits) -> bool:
    """Raise FilterError if a tree exceeds a size limit. Return False if it has terms, which only the parser measures.

    Parsed text does not need this: the parser checks limits.
    """
    predicates, is_complete = 0, True
    for node, depth in walk(tree):
        if depth > limits.depth:
            raise FilterError(f"more than {limits.depth} levels deep", limit=limits.depth)
        if type(node) in _CONNECTIVES:
            continue
        predicates += 1
        if predicates > limits.predicates:
            raise FilterError(f"more than {limits.predicates} predicates", limit=limits.predicates)
        if type(node) is Membership and len(node.values) > limits.list_values:
            raise FilterError(f"a list of more than {limits.list_values} values", limit=limits.list_values)
        for name in _names(node):
            if is_term(name):
                is_complete = False
            elif len(name.encode()) > limits.name_bytes:
                raise FilterError(
                    f"an attribute's name of more than {limits.name_bytes} bytes", limit=limits.name_bytes
                )
    return is_complete


def _names(node: Tree) -> tuple[str, ...]:
    if type(node) is Comparison or type(node) is StringMatch:
        return (node.attribute,)
    if isinstance(node, CoordinatePredicate):
        return node.latitude, node.longitude
    if isinstance(node, And | Or | Not | IsNotTrue):
        return ()
    return (node.attribute,)


def _check_encodable(text: str) -> None:
    if text.isascii():
        return
    try:
        text.encode()
    except UnicodeEncodeError:
        raise FilterError("a lone surrogate is not a character") from None


def _number(value: object, name: str) -> int | float:
    checked = literal(value)
    if isinstance(checked, (str, bool)):
        raise FilterError(f"{name} must be a number")
    return checked


def _degrees(value: object, limit: int, name: str) -> int | float:
    checked = _number(value, name)
    if not -limit <= checked <= limit:
        raise FilterError(f"{name} must be between -{limit} and {limit} degrees")
    return checked
