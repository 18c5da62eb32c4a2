"""The syntax tree of rule expressions: conditions, ranking scores and aggregates.

Expressions extend the filter language with arithmetic, expressions on both sides of a comparison, and stateful
functions over earlier readings with the same key:

    no2                       the attribute's value in the current reading
    last(no2)                 the key's most recent value; joins sources that each send one attribute
    previous(no2)             the value before the most recent one
    mean(no2, 30m)            the mean of the last 30 minutes, of the last `10 readings`, or of all the key's readings
                              if no window is given; likewise min, max, sum, count, first and last
    increase(kwh, 1h)         how much a counter has counted, across resets
    last(temp where k == 1)   `where` selects the readings that a function sees
    how_many(sensor, no2 > 4) the number of sensors whose latest reading satisfies the optional condition
    told(no2)                 the value at the time of the key's last result
    $limit                    the current value of a context variable
    abs(x)                    the absolute value
    distance(lat, lon, 40.4, -3.7)   the distance to a point, in metres

`compiled.py` evaluates the nodes, and `printer.py` formats them as text.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from cluster.language.context import ContextName
from cluster.language.tree import Predicate, Scalar
from cluster.rules.spans import ReadingCount

AGGREGATES = ("mean", "min", "max", "sum", "count", "first", "last", "increase")


class Constant(msgspec.Struct, frozen=True):
    value: Scalar


class PresentValue(msgspec.Struct, frozen=True):
    name: str  # an attribute of the current reading


class Arithmetic(msgspec.Struct, frozen=True):
    """`left operator right`; the operator is one of + - * /."""

    operator: str
    left: ValueNode
    right: ValueNode


class Absolute(msgspec.Struct, frozen=True):
    operand: ValueNode


class Distance(msgspec.Struct, frozen=True):
    """`distance(latitude, longitude, to_latitude, to_longitude)`: metres from the reading's location to a point."""

    latitude: str
    longitude: str
    to_latitude: float | ContextName
    to_longitude: float | ContextName


class LastValue(msgspec.Struct, frozen=True):
    """`last(name)`: the attribute's most recent non-null value for this key."""

    name: str


class LastTold(msgspec.Struct, frozen=True):
    """`told(name)`: the attribute's value when the rule last emitted a result for this key."""

    name: str


class Selected(msgspec.Struct, frozen=True):
    """`operand where condition`: the operand's value if the reading satisfies the condition, else unknown."""

    operand: ValueNode
    condition: ConditionNode


class Aggregate(msgspec.Struct, frozen=True):
    """A call of `previous` or one of AGGREGATES, such as `mean(no2, 30m)`."""

    function: str
    operand: ValueNode | None
    """None for `count()`, which counts readings."""
    span: int | ReadingCount | None
    """The window length in microseconds or readings, or None to aggregate all of the key's readings."""


class HowMany(msgspec.Struct, frozen=True):
    """`how_many(name, condition)`: counts the distinct values of an attribute, such as sensor ids, whose latest reading
    satisfies the optional condition.
    """

    name: str
    condition: ConditionNode | None


class Compared(msgspec.Struct, frozen=True):
    """A comparison of two expressions, such as `no2 > last(no2) + 5`."""

    operator: str
    left: ValueNode
    right: ValueNode


class Tested(msgspec.Struct, frozen=True):
    """A filter predicate applied to an expression's value, such as `last(door) in ("open", "ajar")`.

    The predicate refers to that value by the placeholder attribute name `TESTED`.
    """

    operand: ValueNode
    predicate: Predicate


class Placed(msgspec.Struct, frozen=True):
    """A `within(...)`, `near(...)`, `exists name` or `missing name` predicate on the current reading."""

    predicate: Predicate


class Negated(msgspec.Struct, frozen=True):
    """Three-valued NOT: the negation of unknown is unknown."""

    operand: ConditionNode


class AllOf(msgspec.Struct, frozen=True):
    """Three-valued AND. With no operands it is always true."""

    operands: tuple[ConditionNode, ...]


class AnyOf(msgspec.Struct, frozen=True):
    """Three-valued OR: true if any operand is true, else unknown if any is unknown."""

    operands: tuple[ConditionNode, ...]


class NotTrue(msgspec.Struct, frozen=True):
    """`(operand) is not true`: true if the operand is false or unknown."""

    operand: ConditionNode


TESTED = "x"

ValueNode = (
    Constant
    | ContextName
    | PresentValue
    | Arithmetic
    | Absolute
    | Distance
    | LastValue
    | LastTold
    | Selected
    | Aggregate
    | HowMany
)
ConditionNode = Compared | Tested | Placed | Negated | AllOf | AnyOf | NotTrue
Node = ValueNode | ConditionNode
RowFunction = LastValue | LastTold | Aggregate | HowMany


def children(node: Node) -> tuple[Node, ...]:
    if isinstance(node, Arithmetic | Compared):
        return node.left, node.right
    if isinstance(node, AllOf | AnyOf):
        return node.operands
    if isinstance(node, Aggregate):
        return () if node.operand is None else (node.operand,)
    if isinstance(node, Selected):
        return node.operand, node.condition
    if isinstance(node, HowMany):
        return () if node.condition is None else (node.condition,)
    if isinstance(node, Absolute | Tested | Negated | NotTrue):
        return (node.operand,)
    return ()


def walk(*nodes: Node | None) -> Iterator[Node]:
    """Yield all nodes of the expressions in pre-order."""
    waiting = [node for node in reversed(nodes) if node is not None]
    while waiting:
        node = waiting.pop()
        yield node
        waiting.extend(reversed(children(node)))


def is_stateful(*nodes: Node | None) -> bool:
    """Return whether any of the expressions uses a stateful function: `last`, `told`, `how_many` or an aggregate."""
    return any(isinstance(node, RowFunction) for node in walk(*nodes))
