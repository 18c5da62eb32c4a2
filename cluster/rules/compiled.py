"""Compiles rule expressions to Python functions, and maintains the per-key state that they read.

Evaluation uses the three-valued logic of filters: None means unknown, and results from an absent, null or mistyped
attribute. A compiled function takes the reading's attributes and `memory`, the key's list of accumulators, which
`RowMemory` updates. For `mean(x, 5m) > last(y)`, for example, it is [SlidingWindow, NewestValue].

Unlike in a filter, coordinates that are no position (`geo.is_position`) count as null: a geographic function is then
unknown, and the functions of earlier readings remember neither coordinate.
"""

from collections.abc import Callable, Mapping
from typing import Any

from cluster.language import geo
from cluster.language.compiler import Compiler
from cluster.language.context import Context
from cluster.language.expression import (
    ConditionNode,
    Constant,
    Node,
    Placed,
    RuleFunction,
    ValueNode,
    walk,
)
from cluster.language.tree import GeoPredicate, Scalar
from cluster.language.variables import ContextName
from cluster.rules.expression import (
    Aggregate,
    Distance,
    HowMany,
    InZone,
    LastTold,
    LastValue,
    RowFunction,
    Selected,
    position_names,
)
from cluster.rules.spans import ReadingCount, length_of
from cluster.rules.windows import (
    NEVER,
    Accumulator,
    Increase,
    Members,
    NewestValue,
    PreviousValue,
    SlidingWindow,
    Tally,
)

Attributes = Mapping[str, Any]
Memory = list[Accumulator]
type Evaluator = Callable[[Attributes, Memory], Any]

INSIDE = "\0inside"
"""The attribute in which `zone_alarm.py` passes the value of `in_zone` for one zone."""


class RowMemory(Compiler):
    """Compiles a rule's expressions, and updates the per-key state of their functions such as `last` and `mean`.

    Args:
        nodes: The expressions, which share accumulators for identical function calls.
        limit: Maximum number of values in an exact window, and of distinct values counted by `how_many`.
        context: The values of `$names`, looked up on every evaluation.
        decides_empty: As in `Compiler`.
    """

    def __init__(self, *nodes: Node | None, limit: int, context: Context, decides_empty: bool = False) -> None:
        super().__init__(context, decides_empty=decides_empty)
        self._limit = limit
        self.positions = position_names(*nodes)
        self._functions: list[RowFunction] = []  # the distinct stateful calls; a key's memory has one item for each
        self._index_of: dict[str, int] = {}  # the index in `_functions`, by `_accumulator_name`
        for node in walk(*nodes):
            if isinstance(node, RowFunction):
                name = _accumulator_name(node)
                if name not in self._index_of:
                    self._index_of[name] = len(self._functions)
                    self._functions.append(node)
        self._operands = [self._operand(function) for function in self._functions]
        windowed = [(index, node) for index, node in enumerate(self._functions) if isinstance(node, Aggregate)]
        self._all_windows = [(index, node.function, length_of(node.span)) for index, node in windowed if node.span]
        self._time_windows = [
            (index, node.function, node.span) for index, node in windowed if isinstance(node.span, int)
        ]
        """(index in a key's memory, function, length) of the time windows. `_all_windows` adds those by count."""
        self.longest_us = max((span_us for _, _, span_us in self._time_windows), default=0)
        self.is_unbounded = len(self._time_windows) < len(self._functions) or any(
            node.function == "increase" for _, node in windowed
        )
        """Whether a reading can affect results for ever, as with `last(x)`, rather than only during a time window."""
        self.is_stateful = bool(self._functions)
        self.told_names = tuple(one.name for one in walk(*nodes) if isinstance(one, LastTold))

    def _operand(self, function: RowFunction) -> Evaluator | None:
        if isinstance(function, Aggregate) and function.operand is not None:
            return self.compile(function.operand)
        if isinstance(function, HowMany) and function.condition is not None:
            return self.compile(function.condition)
        return None

    def without_lost_fixes(self, attributes: Attributes) -> Attributes:
        """Return the same object, or a copy with null for the pairs of coordinates that are no position."""
        for latitude, longitude in self.positions:
            if not geo.is_position(attributes.get(latitude), attributes.get(longitude)):
                attributes = {**attributes, latitude: None, longitude: None}
        return attributes

    def new(self) -> Memory:
        return [_new_accumulator(function) for function in self._functions]

    def inherit(self, memory: Memory, former: RowMemory, former_memory: Memory) -> None:
        """Take over a key's state of the functions that an earlier version of the rule had too."""
        for name in self._index_of.keys() & former._index_of.keys():
            memory[self._index_of[name]] = former_memory[former._index_of[name]]

    def add(self, memory: Memory, attributes: Attributes, at_us: int) -> None:
        """Update a key's windows, totals and last values with a reading. Raises RefusedError if `how_many` is full."""
        if self.positions:
            attributes = self.without_lost_fixes(attributes)
        for accumulator, function, operand in zip(memory, self._functions, self._operands, strict=True):
            if type(function) is Aggregate:
                value = accepted(function.function, 1 if operand is None else operand(attributes, memory))
                if value is not None:
                    self._aggregate(accumulator, function, value, at_us)
            elif type(accumulator) is NewestValue:
                assert isinstance(function, LastValue | LastTold)
                value = attributes.get(function.name)
                if value is not None:
                    accumulator.newest = value
            else:
                assert isinstance(function, HowMany)
                assert type(accumulator) is Members
                name = attributes.get(function.name)
                if name is not None:
                    accumulator.set(name, True if operand is None else operand(attributes, memory), self._limit)

    def _aggregate(self, accumulator: Accumulator, node: Aggregate, value: Any, at_us: int) -> None:
        if type(accumulator) is Increase:
            value = accumulator.step_to(value)
            accumulator = accumulator.steps
        if type(accumulator) is SlidingWindow:
            span = node.span
            if type(span) is int:
                accumulator.add(node.function, at_us, value, span, self._limit)
            else:
                assert type(span) is ReadingCount
                position = accumulator.next_position
                accumulator.add(node.function, position, value, span.count, self._limit)
                accumulator.expire(node.function, position - span.count)
        elif type(accumulator) is NewestValue:
            if node.function == "last" or accumulator.newest is None:
                accumulator.newest = value
        else:
            assert isinstance(accumulator, Tally | PreviousValue)
            accumulator.add(value)

    def expire(self, memory: Memory, at_us: int) -> None:
        """Evict expired values from the sliding windows. A value with timestamp t expires at t + span."""
        for index, function, span_us in self._time_windows:
            _window(memory[index]).expire(function, at_us - span_us)

    def next_us(self, memory: Memory) -> int:
        """Return the time at which the next value expires from a window, or NEVER if all windows are empty."""
        soonest = NEVER
        for index, _, span_us in self._time_windows:
            soonest = min(soonest, _window(memory[index]).oldest_us + span_us)
        return soonest

    def record_result(self, memory: Memory) -> None:
        """Save the key's latest values when the rule emits a result, for the rule function `told(x)` to return."""
        for accumulator in memory:
            if type(accumulator) is NewestValue:
                accumulator.told = accumulator.newest

    def size(self, memory: Memory) -> int:
        """Estimate the memory of a key's accumulators in bytes."""
        total = 64
        for accumulator in memory:
            total += accumulator.size
        return total

    def summarise(self, memory: Memory) -> bool:
        """Summarise a key's long windows to save memory, and return whether any window changed."""
        changed = False
        for index, function, length in self._all_windows:
            changed |= _window(memory[index]).summarise(function, length)
        return changed

    def retire(self, memory: Memory, name: str, value: Scalar) -> bool:
        """Remove a device from each `how_many` that counts the attribute `name`. Return whether one had counted it."""
        removed = False
        for accumulator, function in zip(memory, self._functions, strict=True):
            if isinstance(function, HowMany) and function.name == name:
                assert type(accumulator) is Members
                removed |= accumulator.remove(value)
        return removed

    # Compilation ---------------------------------------------------------------------------------------------------

    def _condition(self, node: ConditionNode) -> Evaluator:
        holds = super()._condition(node)
        if not (isinstance(node, Placed) and isinstance(node.predicate, GeoPredicate)):
            return holds
        latitude, longitude = node.predicate.latitude, node.predicate.longitude
        return lambda attributes, memory: (
            holds(attributes, memory) if geo.is_position(attributes.get(latitude), attributes.get(longitude)) else None
        )

    def _position(self, *end: ValueNode) -> Evaluator:
        """Compile one end of a distance. A point that the user gives may be 0, 0."""
        latitude, longitude = map(self._value, end)
        is_given = all(isinstance(one, Constant | ContextName) for one in end)

        def position(attributes: Attributes, memory: Memory) -> tuple[float, float] | None:
            pair = latitude(attributes, memory), longitude(attributes, memory)
            if is_given and all(type(one) in (int, float) for one in pair):
                return pair if geo.is_place(*pair) else None
            return pair if geo.is_position(*pair) else None

        return position

    def _rule_function(self, node: RuleFunction) -> Evaluator:
        if isinstance(node, Distance):
            return _distance(*(self._position(*end) for end in node.ends))
        if isinstance(node, InZone):
            return lambda attributes, memory: attributes.get(INSIDE)
        if isinstance(node, Selected):
            selected, holds = self._value(node.operand), self._condition(node.condition)
            return lambda attributes, memory: selected(attributes, memory) if holds(attributes, memory) else None
        assert isinstance(node, RowFunction)
        return self._row_function(node)

    def _row_function(self, node: RowFunction) -> Evaluator:
        index = self._index_of[_accumulator_name(node)]
        if isinstance(node, LastValue):
            return lambda attributes, memory: memory[index].newest  # type: ignore[union-attr]
        if isinstance(node, LastTold):
            return lambda attributes, memory: memory[index].told  # type: ignore[union-attr]
        if isinstance(node, HowMany):
            if node.condition is None:
                return lambda attributes, memory: len(memory[index].satisfied)  # type: ignore[union-attr]
            return lambda attributes, memory: memory[index].count  # type: ignore[union-attr]
        function = node.function
        if function == "previous":
            return lambda attributes, memory: memory[index].previous  # type: ignore[union-attr]
        if function == "increase":
            return lambda attributes, memory: memory[index].steps.result("sum")  # type: ignore[union-attr]
        if function == "count" and isinstance(node.span, ReadingCount):
            length = node.span.count  # a summarised window holds a few values too many
            return lambda attributes, memory: min(len(_window(memory[index])), length)
        if function in ("first", "last") and node.span is None:
            return lambda attributes, memory: memory[index].newest  # type: ignore[union-attr]
        return lambda attributes, memory: memory[index].result(function)  # type: ignore[union-attr]


def _accumulator_name(call: RowFunction) -> str:
    """`told(x)` shares the state of `last(x)`. The name is a repr, because the nodes `1` and `true` compare equal."""
    return repr(LastValue(call.name) if isinstance(call, LastTold) else call)


def _new_accumulator(function: RowFunction) -> Accumulator:
    if isinstance(function, LastValue | LastTold):
        return NewestValue()
    if isinstance(function, HowMany):
        return Members()
    if function.function == "previous":
        return PreviousValue()
    if function.function in ("first", "last") and function.span is None:
        return NewestValue()
    values = Tally() if function.span is None else SlidingWindow()
    return Increase(values) if function.function == "increase" else values


def _window(accumulator: Accumulator) -> SlidingWindow:
    window = accumulator.steps if type(accumulator) is Increase else accumulator
    assert type(window) is SlidingWindow
    return window


def accepted(function: str, value: Any) -> Any:
    """Convert a value to the input of an aggregate function. Return None if the function ignores the value."""
    if function == "count":
        return None if value is None else 1
    return value if type(value) is float or type(value) is int or function in ("first", "last", "previous") else None


def _distance(one_end: Evaluator, other_end: Evaluator) -> Evaluator:
    def distance(attributes: Attributes, memory: Memory) -> float | None:
        here, there = one_end(attributes, memory), other_end(attributes, memory)
        return geo.metres_between(*here, *there) if here and there else None

    return distance
