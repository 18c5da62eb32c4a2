"""The reference evaluator for filter trees. Every other matcher is tested against it, so keep it simple.

It uses Kleene's three-valued logic: True, False, and None for unknown. A predicate is unknown if its attribute is
absent, null or of a different type than the predicate expects. `exists`, `missing` and `is ...` are never unknown.

Attribute values are bool, int, finite float, str or None; any other type is a type mismatch. int and float are compared
exactly, and bool is not a number.
"""

from collections.abc import Mapping

from cluster.language.predicates import is_inside, kind_of, truth_of
from cluster.language.terms import term_of, tested_term
from cluster.language.tree import (
    And,
    Comparison,
    IsNotTrue,
    Not,
    Or,
    Tree,
)

__all__ = ["evaluate", "is_inside", "kind_of"]


def evaluate(tree: Tree, attributes: Mapping[str, object]) -> bool | None:
    """Return whether the filter holds for the attributes: True, False, or None for unknown."""
    if type(tree) is Comparison and tree.attribute >= "\1":  # the usual predicate, and no term
        return truth_of(tree, attributes)
    if isinstance(tree, And):
        values = [evaluate(operand, attributes) for operand in tree.operands]
        return False if False in values else None if None in values else True
    if isinstance(tree, Or):
        values = [evaluate(operand, attributes) for operand in tree.operands]
        return True if True in values else None if None in values else False
    if isinstance(tree, Not):
        value = evaluate(tree.operand, attributes)
        return None if value is None else not value
    if isinstance(tree, IsNotTrue):
        return evaluate(tree.operand, attributes) is not True
    if term := tested_term(tree):
        value = term_of(term).compute(attributes)
        attributes = {} if value is None else {term: value}
    return truth_of(tree, attributes)
