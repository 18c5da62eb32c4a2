"""The functions that rules add to expressions (`language/expression.py`). Most use a key's earlier readings.

    last(no2)                 the key's most recent value; joins sources that each send one attribute
    previous(no2)             the value before the most recent one
    mean(no2, 30m)            the mean of the last 30 minutes, of the last `10 readings`, or of all the key's readings
                              if no window is given; likewise min, max, sum, count, first and last
    increase(kwh, 1h)         how much a counter has counted, across resets
    last(temp where k == 1)   `where` selects the readings that a function sees
    how_many(sensor, no2 > 4) the number of sensors whose latest reading satisfies the optional condition
    told(no2)                 the value at the time of the key's last result
    distance(lat, lon, 40.4, -3.7)   the distance between two positions, in metres
    in_zone(lat, lon, "DIGEST")      whether the position is in a zone, for each zone of a set (`zone_alarm.py`)

`compiled.py` evaluates the nodes.
"""

from cluster.language.expression import (
    ConditionNode,
    Node,
    Placed,
    PresentValue,
    RuleFunction,
    RuleTest,
    ValueNode,
    walk,
)
from cluster.language.printer import expression_text, literal_text, name_text
from cluster.language.tree import GeoPredicate
from cluster.rules.spans import ReadingCount, span_text

AGGREGATES = ("mean", "min", "max", "sum", "count", "first", "last", "increase")
ZONE = "zone"
"""The attribute that names the zone in a result of `in_zone`. The zone's properties are `zone.NAME`."""


class Distance(RuleFunction, frozen=True):
    """`distance(latitude, longitude, to_latitude, to_longitude)`: the metres between two positions."""

    latitude: ValueNode
    longitude: ValueNode
    to_latitude: ValueNode
    to_longitude: ValueNode

    @property
    def ends(self) -> tuple[tuple[ValueNode, ValueNode], ...]:
        return (self.latitude, self.longitude), (self.to_latitude, self.to_longitude)

    def __str__(self) -> str:
        return f"distance({', '.join(expression_text(one) for end in self.ends for one in end)})"


class InZone(RuleTest, frozen=True):
    """`in_zone(latitude, longitude, "DIGEST")`. The zones are stored beside the text (`language/zones.py`)."""

    latitude: str
    longitude: str
    digest: str

    def __str__(self) -> str:
        return f"in_zone({name_text(self.latitude)}, {name_text(self.longitude)}, {literal_text(self.digest)})"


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


def position_names(*nodes: Node | None) -> list[tuple[str, str]]:
    """Return the pairs of attributes that the expressions use as a latitude and a longitude."""
    pairs: list[tuple[str, str]] = []
    for node in walk(*nodes):
        if isinstance(node, Distance):
            pairs += ((_attribute_of(latitude), _attribute_of(longitude)) for latitude, longitude in node.ends)
        elif isinstance(test := node.predicate if isinstance(node, Placed) else node, GeoPredicate | InZone):
            pairs.append((test.latitude, test.longitude))
    return [pair for pair in dict.fromkeys(pairs) if all(pair)]


def _attribute_of(node: Node | None) -> str:
    """Return the attribute whose present, earlier or mean value a node is, or ""."""
    if isinstance(node, Aggregate | Selected):
        return _attribute_of(node.operand)
    return node.name if isinstance(node, PresentValue | LastValue | LastTold) else ""


def is_stateful(*nodes: Node | None) -> bool:
    """Return whether any of the expressions uses a stateful function: `last`, `told`, `how_many` or an aggregate."""
    return any(isinstance(node, RowFunction) for node in walk(*nodes))
