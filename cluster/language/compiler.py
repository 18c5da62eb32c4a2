"""Compiles expressions to Python functions. This defines their meaning, in filters and in rules.

None means unknown. It results from an absent, null or mistyped attribute, a division by zero or an overflow.
"""

import operator
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any

import msgspec

from cluster.errors import FilterError
from cluster.helpers import fast_paths
from cluster.language import expression
from cluster.language.cut_lists import is_whole
from cluster.language.empties import EMPTY, LIST, empties_in
from cluster.language.expression import (
    TESTED,
    Absolute,
    AnyOf,
    Arithmetic,
    Compared,
    ConditionNode,
    Constant,
    Element,
    Lowered,
    Negated,
    Node,
    NotTrue,
    Placed,
    PresentValue,
    Quantified,
    RuleFunction,
    Tested,
    ValueNode,
)
from cluster.language.normal import BOOL, NUMBER, STRING
from cluster.language.predicates import COMPARE, kind_of, predicate_test
from cluster.language.tree import INTEGER_HIGHEST, INTEGER_LOWEST, Predicate, Scalar
from cluster.language.variables import ContextName, bound_predicate, variables_of

Attributes = Mapping[str, Any]
Memory = Any
"""What a rule keeps of a key's earlier readings. Only a RuleFunction reads it."""
type Evaluator = Callable[[Attributes, Memory], Any]

_ELEMENT = "\0element"  # the name under which a comparison sees a list's current element
_lower = lru_cache(64)(str.lower)  # `any(tags) == lower(text)` would otherwise convert the text for each element
_ARITHMETIC: dict[str, Callable[[Any, Any], Any]] = {
    "+": operator.add,
    "-": operator.sub,
    "*": operator.mul,
    "/": operator.truediv,
}


class Compiler:
    """Compiles expressions. The values of `$names` are looked up in `context` on every evaluation.

    With `decides_empty`, `any` is false and `all` is true for an empty list. Otherwise both are unknown.
    """

    def __init__(self, context: Mapping[str, Scalar], *, decides_empty: bool = False) -> None:
        self._context = context
        self._decides_empty = decides_empty

    def compile(self, node: Node) -> Evaluator:
        """Compile a node to a function that returns its value. A condition returns True, False or None (unknown)."""
        if isinstance(node, ConditionNode):
            return self._condition(node)
        return self._value(node)

    def _value(self, node: ValueNode) -> Evaluator:
        if isinstance(node, Constant):
            constant = node.value
            return lambda attributes, memory: constant
        if isinstance(node, PresentValue):
            name = node.name
            return lambda attributes, memory: attributes.get(name)
        if isinstance(node, ContextName):
            context = self._context
            return lambda attributes, memory: context.get(node.name)
        if isinstance(node, Arithmetic):
            return _arithmetic(_ARITHMETIC[node.operator], self._value(node.left), self._value(node.right))
        if isinstance(node, Absolute):
            operand = self._value(node.operand)

            def absolute(attributes: Attributes, memory: Memory) -> Any:
                value = operand(attributes, memory)
                return abs(value) if type(value) is int or type(value) is float else None

            return absolute
        if isinstance(node, Lowered):
            text, lower = self._value(node.operand), str.lower if expression.free_elements(node) else _lower
            return lambda attributes, memory: lower(one) if type(one := text(attributes, memory)) is str else None
        if isinstance(node, Element):
            return lambda attributes, memory: attributes[_ELEMENT]
        return self._rule_function(node)

    def _rule_function(self, node: RuleFunction) -> Evaluator:
        raise NotImplementedError

    def _condition(self, node: ConditionNode) -> Evaluator:
        if isinstance(node, Compared):
            return _compared(node, self._value(node.left), self._value(node.right))
        if isinstance(node, Quantified):
            return _quantified(node.element, self._condition(node.condition), self._decides_empty)
        if isinstance(node, Tested) and isinstance(node.operand, PresentValue | Element):
            name = _ELEMENT if isinstance(node.operand, Element) else node.operand.name
            # Test the attribute itself, not its value, so that `is null` can distinguish null from absent.
            return self._condition(Placed(msgspec.structs.replace(node.predicate, attribute=name)))
        if isinstance(node, Tested):
            operand, holds = self._value(node.operand), _predicate(node.predicate, self._context)

            def tested(attributes: Attributes, memory: Memory) -> bool | None:
                value = operand(attributes, memory)
                return holds({} if value is None else {TESTED: value})

            return tested
        if isinstance(node, Placed):
            placed = _predicate(node.predicate, self._context)
            return lambda attributes, memory: placed(attributes)
        if isinstance(node, Negated):
            negated = self._condition(node.operand)

            def negation(attributes: Attributes, memory: Memory) -> bool | None:
                value = negated(attributes, memory)
                return None if value is None else not value

            return negation
        if isinstance(node, NotTrue):
            inside = self._condition(node.operand)
            return lambda attributes, memory: inside(attributes, memory) is not True
        return _joined([self._condition(one) for one in node.operands], decisive=isinstance(node, AnyOf))


def _joined(operands: list[Evaluator], *, decisive: bool) -> Evaluator:
    """Compile a short-circuiting `or` if `decisive` is true, otherwise an `and`."""

    def joined(attributes: Attributes, memory: Memory) -> bool | None:
        result: bool | None = not decisive
        for operand in operands:
            value = operand(attributes, memory)
            if value is decisive:
                return bool(decisive)
            if value is None:
                result = None
        return result

    return joined


def _compared(node: Compared, left: Evaluator, right: Evaluator) -> Evaluator:
    compare = COMPARE[node.operator]
    if fast_paths.ENABLED and isinstance(node.left, PresentValue) and isinstance(node.right, Constant):
        # Fast path for the most common condition, an attribute compared with a number: three times faster.
        name, constant = node.left.name, node.right.value
        if type(constant) is int or type(constant) is float:

            def number(attributes: Attributes, memory: Memory) -> bool | None:
                value = attributes.get(name)
                return compare(value, constant) if type(value) is float or type(value) is int else None

            return number
    comparable = NUMBER | STRING | (BOOL if node.operator in ("==", "!=") else 0)

    def compared(attributes: Attributes, memory: Memory) -> bool | None:
        one, other = left(attributes, memory), right(attributes, memory)
        return compare(one, other) if kind_of(one) & kind_of(other) & comparable else None

    return compared


def _arithmetic(calculate: Callable[[Any, Any], Any], left: Evaluator, right: Evaluator) -> Evaluator:
    def arithmetic(attributes: Attributes, memory: Memory) -> Any:
        one, other = left(attributes, memory), right(attributes, memory)
        if (type(one) is not int and type(one) is not float) or (type(other) is not int and type(other) is not float):
            return None
        try:
            result = calculate(one, other)
        except ZeroDivisionError, OverflowError:
            return None
        if type(result) is int:
            return result if INTEGER_LOWEST <= result <= INTEGER_HIGHEST else float(result)
        return result if result - result == 0 else None  # infinity and NaN become unknown

    return arithmetic


def _predicate(predicate: Predicate, context: Mapping[str, Scalar]) -> Callable[[Attributes], bool | None]:
    """Compile a filter predicate. It evaluates to unknown while one of its `$names` is unset or invalid."""
    names = variables_of(predicate)
    if not names:
        return predicate_test(predicate)

    @lru_cache(1, typed=True)
    def bound_test(*_values: Scalar | None) -> Callable[[Attributes], bool | None]:
        try:
            bound = bound_predicate(predicate, context)
        except FilterError:
            bound = None
        return (lambda _: None) if bound is None else predicate_test(bound)

    return lambda attributes: bound_test(*map(context.get, names))(attributes)


def is_empty_list(path: str, attributes: Attributes) -> bool:
    """Return whether a reading shows that a path has no elements, because a list on the path is empty."""
    if EMPTY not in attributes or not is_whole(path, attributes) or expression.elements_of(path, attributes):
        return False
    levels = path.split(".")
    lists = [expression.path_pattern(".".join(levels[:at])) for at, level in enumerate(levels) if level == "*"]
    return any(kind == LIST and one.fullmatch(name) for name, kind in empties_in(attributes) for one in lists)


def _quantified(element: Element, condition: Evaluator, decides_empty: bool) -> Evaluator:
    path, decisive = element.path, element.quantifier == "any"

    def quantified(attributes: Attributes, memory: Memory) -> bool | None:
        elements = expression.elements_of(path, attributes)
        if not elements:
            return not decisive if decides_empty and is_empty_list(path, attributes) else None
        result = not decisive if is_whole(path, attributes) else None
        scope = dict(attributes)
        for value in elements:
            scope[_ELEMENT] = value
            truth: bool | None = condition(scope, memory)
            if truth is decisive:
                return decisive
            if truth is None:
                result = None
        return result

    return quantified
