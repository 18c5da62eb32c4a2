"""The nodes of a rule's expressions: what a condition, a score or an aggregate is made of.

Conditions are the filter language with values on both sides, arithmetic, and functions of the *row*: of what was
received before with the same key.

    no2                       the value in this reading
    last(no2)                 the newest value in the row: joins sources that send one attribute each
    mean(no2, 30m)            over the last 30 minutes; without a time over everything since the row began.
                              Also min, max, sum and count
    how_many(sensor, no2 > 4) how many sensors' newest reading satisfies this; without a condition, how many there are
    told(no2)                 the value when something was last told about this key
    $limit                    the value in the client's context at this moment
    abs(x)                    the absolute value
    distance(lat, lon, 40.4, -3.7)   metres to a place

`compiled.py` evaluates them, `printer.py` turns them into text again.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from cluster.language.context import ContextName
from cluster.language.tree import Predicate, Scalar

AGGREGATES = ("mean", "min", "max", "sum", "count")


class Constant(msgspec.Struct, frozen=True):
    """A value as written."""

    value: Scalar


class PresentValue(msgspec.Struct, frozen=True):
    """The value of this reading's attribute."""

    name: str


class Arithmetic(msgspec.Struct, frozen=True):
    """`left operator right`; the operator is one of + - * /."""

    operator: str
    left: ValueNode
    right: ValueNode


class Absolute(msgspec.Struct, frozen=True):
    """`abs(operand)`."""

    operand: ValueNode


class Distance(msgspec.Struct, frozen=True):
    """`distance(latitude, longitude, to_latitude, to_longitude)`: metres between the reading's place and another."""

    latitude: str
    longitude: str
    to_latitude: float | ContextName
    to_longitude: float | ContextName


class LastValue(msgspec.Struct, frozen=True):
    """`last(name)`."""

    name: str


class LastTold(msgspec.Struct, frozen=True):
    """`told(name)`."""

    name: str


class Aggregate(msgspec.Struct, frozen=True):
    """`function(operand, span)`.

    function: one of AGGREGATES. operand: None counts readings. span_us: None for everything since the row began.
    """

    function: str
    operand: ValueNode | None
    span_us: int | None


class HowMany(msgspec.Struct, frozen=True):
    """`how_many(name, condition)`; without a condition all are counted."""

    name: str
    condition: ConditionNode | None


class Compared(msgspec.Struct, frozen=True):
    """`left operator right`, the operator being one of the filter language's comparisons."""

    operator: str
    left: ValueNode
    right: ValueNode


class Tested(msgspec.Struct, frozen=True):
    """A predicate of the filter language on a value: `last(door) in ("open", "ajar")`.

    predicate: on an attribute without a name that counts, `TESTED`.
    """

    operand: ValueNode
    predicate: Predicate


class Placed(msgspec.Struct, frozen=True):
    """`within(...)`, `near(...)`, `exists name` or `missing name`, on this reading."""

    predicate: Predicate


class Negated(msgspec.Struct, frozen=True):
    """Kleene's negation."""

    operand: ConditionNode


class AllOf(msgspec.Struct, frozen=True):
    """Kleene's conjunction; without operands always true."""

    operands: tuple[ConditionNode, ...]


class AnyOf(msgspec.Struct, frozen=True):
    """Kleene's disjunction."""

    operands: tuple[ConditionNode, ...]


class NotTrue(msgspec.Struct, frozen=True):
    """`(operand) is not true`."""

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
    | Aggregate
    | HowMany
)
ConditionNode = Compared | Tested | Placed | Negated | AllOf | AnyOf | NotTrue
Node = ValueNode | ConditionNode
RowFunction = LastValue | LastTold | Aggregate | HowMany


def children(node: Node) -> tuple[Node, ...]:
    """Return the nodes right below this one."""
    if isinstance(node, Arithmetic | Compared):
        return node.left, node.right
    if isinstance(node, AllOf | AnyOf):
        return node.operands
    if isinstance(node, Aggregate):
        return () if node.operand is None else (node.operand,)
    if isinstance(node, HowMany):
        return () if node.condition is None else (node.condition,)
    if isinstance(node, Absolute | Tested | Negated | NotTrue):
        return (node.operand,)
    return ()


def walk(*nodes: Node | None) -> Iterator[Node]:
    """Yield each node, parents first."""
    waiting = [node for node in reversed(nodes) if node is not None]
    while waiting:
        node = waiting.pop()
        yield node
        waiting.extend(reversed(children(node)))


def looks_back(*nodes: Node | None) -> bool:
    """Tell whether an expression uses a function of the row."""
    return any(isinstance(node, RowFunction) for node in walk(*nodes))
