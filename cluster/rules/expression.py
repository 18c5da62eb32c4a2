"""The functions that rules add to expressions (`language/expression.py`). Most use a key's earlier readings.

    last(no2)                 the key's most recent value; joins sources that each send one attribute
    previous(no2)             the value before the most recent one
    mean(no2, 30m)            the mean of the last 30 minutes, of the last `10 readings`, or of all the key's readings
                              if no window is given; likewise min, max, sum, count, first and last
    increase(kwh, 1h)         how much a counter has counted, across resets
    last(temp where k == 1)   `where` selects the readings that a function sees
    how_many(sensor, no2 > 4) the number of sensors whose latest reading satisfies the optional condition
    told(no2)                 the value at the time of the key's last result
    distance(lat, lon, 40.4, -3.7)   the distance to a point, in metres

`compiled.py` evaluates the nodes.
"""

from __future__ import annotations

from cluster.language.expression import (
    ConditionNode,
    Node,
    RuleFunction,
    ValueNode,
    walk,
)
from cluster.language.printer import expression_text, literal_text, name_text
from cluster.language.variables import ContextName
from cluster.rules.spans import ReadingCount, span_text

AGGREGATES = ("mean", "min", "max", "sum", "count", "first", "last", "increase")


class Distance(RuleFunction, frozen=True):
    """`distance(latitude, longitude, to_latitude, to_longitude)`: metres from the reading's location to a point."""

    latitude: str
    longitude: str
    to_latitude: float | ContextName
    to_longitude: float | ContextName

    def __str__(self) -> str:
        place = f"{literal_text(self.to_latitude)}, {literal_text(self.to_longitude)}"
        return f"distance({name_text(self.latitude)}, {name_text(self.longitude)}, {place})"


class LastValue(RuleFunction, frozen=True):
    """`last(name)`: the attribute's most recent non-null value for this key."""

    name: str

    def __str__(self) -> str:
        return f"last({name_text(self.name)})"


class LastTold(RuleFunction, frozen=True):
    """`told(name)`: the attribute's value when the rule last emitted a result for this key."""

    name: str

    def __str__(self) -> str:
        return f"told({name_text(self.name)})"


class Selected(RuleFunction, frozen=True):
    """`operand where condition`: the operand's value if the reading satisfies the condition, else unknown."""

    operand: ValueNode
    condition: ConditionNode

    def __str__(self) -> str:
        return f"{expression_text(self.operand)} where {expression_text(self.condition)}"


class Aggregate(RuleFunction, frozen=True):
    """A call of `previous` or one of AGGREGATES, such as `mean(no2, 30m)`."""

    function: str
    operand: ValueNode | None
    """None for `count()`, which counts readings."""
    span: int | ReadingCount | None
    """The window length in microseconds or readings, or None to aggregate all of the key's readings."""

    def __str__(self) -> str:
        operand = [] if self.operand is None else [expression_text(self.operand)]
        span = [] if self.span is None else [span_text(self.span)]
        return f"{self.function}({', '.join(operand + span)})"


class HowMany(RuleFunction, frozen=True):
    """`how_many(name, condition)`: counts the distinct values of an attribute, such as sensor ids, whose latest reading
    satisfies the optional condition.
    """

    name: str
    condition: ConditionNode | None

    def __str__(self) -> str:
        condition = "" if self.condition is None else f", {expression_text(self.condition)}"
        return f"how_many({name_text(self.name)}{condition})"


RowFunction = LastValue | LastTold | Aggregate | HowMany


def is_stateful(*nodes: Node | None) -> bool:
    """Return whether any of the expressions uses a stateful function: `last`, `told`, `how_many` or an aggregate."""
    return any(isinstance(node, RowFunction) for node in walk(*nodes))
