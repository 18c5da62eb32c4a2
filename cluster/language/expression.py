"""The syntax tree of the expressions that filters and rules share, and the validating constructors of its nodes.

`compiler.py` evaluates the nodes, and `printer.py` formats them. A filter keeps them as terms (`terms.py`).
"""

import re
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from typing import Any

import msgspec
from msgspec.structs import astuple

from cluster.errors import FilterError
from cluster.language import tree
from cluster.language.tree import Predicate, Scalar
from cluster.language.variables import ContextName

SIGNS = ("+", "-", "*", "/")
QUANTIFIERS = ("any", "all")
FUNCTIONS = ("abs", "lower", *QUANTIFIERS)
FLIPPED = {"<": ">", "<=": ">=", ">": "<", ">=": "<=", "==": "==", "!=": "!="}
"""The operator that gives the same result when the sides are swapped."""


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


class Lowered(msgspec.Struct, frozen=True):
    operand: ValueNode


class Element(msgspec.Struct, frozen=True):
    """`any(path)` or `all(path)`: each element of a list in turn, for the enclosing Quantified."""

    quantifier: str
    path: str
    """The name of the elements, with `*` for each index: `cells.*` or `rxInfo.*.rssi`."""


class RuleFunction(msgspec.Struct, frozen=True):
    """The base of the values that only rules have (`rules/expression.py`). `str` gives their canonical text."""


class RuleTest(RuleFunction, frozen=True):
    """A rule function that is a condition. Its node is compared with `true`, which its text leaves out."""


class Quantified(msgspec.Struct, frozen=True):
    """The three-valued OR (`any`) or AND (`all`) of a comparison over the values of the one Element in it."""

    element: Element
    condition: Compared | Tested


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
    """A `within`, `near`, `has_position`, `exists` or `missing` predicate on the current reading."""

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

ValueNode = Constant | ContextName | PresentValue | Arithmetic | Absolute | Lowered | Element | RuleFunction
ConditionNode = Compared | Tested | Quantified | Placed | Negated | AllOf | AnyOf | NotTrue
Node = ValueNode | ConditionNode


def children(node: Node) -> tuple[Node, ...]:
    if isinstance(node, AllOf | AnyOf):
        return node.operands
    if isinstance(node, Quantified):
        return (node.condition,)
    return tuple([field for field in astuple(node) if isinstance(field, Node)])


def walk(*nodes: Node | None) -> Iterator[Node]:
    """Yield all nodes of the expressions in pre-order."""
    waiting = [node for node in reversed(nodes) if node is not None]
    while waiting:
        node = waiting.pop()
        yield node
        waiting.extend(reversed(children(node)))


def rewritten(node: Node, change: Callable[[Any], Node]) -> Any:
    """Return a copy of a value or comparison in which `change` has replaced each node, from the leaves up."""
    if isinstance(node, RuleFunction):
        return node
    fields: list[Any] = [rewritten(one, change) if isinstance(one, Node) else one for one in astuple(node)]
    return change(type(node)(*fields))


def operations(node: Node) -> int:
    """Return the number of arithmetic operators and functions."""
    return sum(isinstance(one, Arithmetic | Absolute | Lowered | Element) for one in walk(node))


def numeric(node: ValueNode) -> ValueNode:
    """Validate an operand of arithmetic."""
    if isinstance(node, Lowered) or (isinstance(node, Constant) and isinstance(node.value, str | bool)):
        raise FilterError("arithmetic needs numbers")
    return node


def called(function: str, operand: ValueNode) -> ValueNode:
    """Build a call of one of FUNCTIONS."""
    if function not in QUANTIFIERS:
        return Absolute(operand) if function == "abs" else Lowered(operand)
    if not isinstance(operand, PresentValue):
        raise FilterError(f"{function} needs the name of a list")
    return Element(function, operand.name if is_path(operand.name) else f"{operand.name}.*")


def compared(operator: str, left: ValueNode, right: ValueNode) -> Compared | Tested | Quantified:
    for side in (left, right):
        if isinstance(side, Constant):
            tree.comparison(TESTED, operator, side.value)  # rejects `<` on a bool
    return _quantified(Compared(operator, left, right))


def with_test(operand: ValueNode, predicate: Predicate, *, negated: bool = False) -> ConditionNode:
    """Build a test. Its `not` applies to each element: `any(a) not in (1)` becomes `not all(a) in (1)`."""
    elements = free_elements(operand)
    if elements and isinstance(predicate, tree.KindTest) and not isinstance(operand, Element):
        raise FilterError("'is' tests the elements themselves, as in any(cells) is null")
    if elements and negated:
        dual = Element("all" if elements[0].quantifier == "any" else "any", elements[0].path)
        operand = rewritten(operand, lambda one: dual if isinstance(one, Element) else one)
    found = _quantified(Tested(operand, predicate))
    return Negated(found) if negated else found


def _quantified(condition: Compared | Tested) -> Compared | Tested | Quantified:
    elements = free_elements(condition)
    if len(elements) > 1:
        raise FilterError("a comparison can have only one any() or all()")
    return Quantified(elements[0], condition) if elements else condition


def free_elements(node: Node) -> list[Element]:
    """Return the uses of `any` and `all` that no Quantified encloses."""
    found, waiting = [], [node]
    while waiting:
        node = waiting.pop()
        if isinstance(node, Element):
            found.append(node)
        elif not isinstance(node, Quantified):
            waiting += children(node)
    return found


def is_path(name: str) -> bool:
    return "*" in name and "*" in name.split(".")


def list_name(path: str) -> str:
    """Return the shortest argument of `any` or `all` that means this path."""
    short = path.removesuffix(".*")
    return short if short and not is_path(short) else path


@lru_cache(1024)
def path_pattern(path: str) -> re.Pattern[str]:
    """Return the pattern that fully matches the names of a list's elements."""
    return re.compile(r"\.".join("[0-9]+" if part == "*" else re.escape(part) for part in path.split(".")))


def elements_of(path: str, attributes: Mapping[str, Any]) -> list[Any]:
    """Return the values of the attributes whose names match a path."""
    return [attributes[name] for name in filter(path_pattern(path).fullmatch, attributes)]
