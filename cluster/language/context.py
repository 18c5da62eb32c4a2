"""Context variables (`$name`): per-client values in a filter, such as the client's location or a threshold.

A *template* is a filter tree in which a `ContextName` can replace a value. It can be traversed and printed like any
tree. Before it is evaluated or normalised it must be *bound*, which substitutes each variable's value. A predicate with
an unset variable evaluates to unknown, like a predicate on an absent attribute.
"""

import re
from collections.abc import Iterator, Mapping
from types import MappingProxyType

import msgspec

from cluster.errors import FilterError
from cluster.language import tree
from cluster.language.terms import bound_term, tested_term
from cluster.language.tree import (
    EVERYTHING,
    And,
    IsNotTrue,
    Not,
    Or,
    Predicate,
    Scalar,
    Tree,
)
from cluster.language.values import plain_value
from cluster.language.variables import CONTEXT_NAME, bound_predicate, variables_of

Context = Mapping[str, Scalar]
NO_CONTEXT: Context = MappingProxyType({})
NEVER_TRUE = Not(EVERYTHING)

CONTEXT_BYTES = 2048
"""Maximum msgpack size of all a client's `$name` variables (its context). They are sent with every login and stored
with a durable session.
"""

_QUOTED_OR_NAME = re.compile(rf""""(?:[^"\\]++|\\.)*+"?|'[^']*+'?|`[^`]*+`?|\$({CONTEXT_NAME.pattern})""", re.DOTALL)


def names_in(text: str) -> list[str]:
    """Return the distinct context variable names (without `$`) in the text of a filter or rule."""
    return list(dict.fromkeys(filter(None, _QUOTED_OR_NAME.findall(text)))) if "$" in text else []


def changed_context(context: Context, changes: Mapping[str, object]) -> dict[str, Scalar]:
    """Return a copy of a client's `$name` variables with `changes` applied. A value of None removes the variable.

    Raises:
        FilterError: A name or value is invalid, or the context exceeds CONTEXT_BYTES.
    """
    result = dict(context)
    for name, value in changes.items():
        if not isinstance(name, str) or not CONTEXT_NAME.fullmatch(name):
            raise FilterError(f"{name!r:.40} is no context name: write ASCII letters, digits and _, without the $")
        if plain_value(value) is None:
            result.pop(name, None)
            continue
        try:
            result[name] = tree.literal(value)
        except FilterError as error:
            raise FilterError(f"${name:.40}: {error.reason}") from error
    size = len(msgspec.msgpack.encode(result))
    if size > CONTEXT_BYTES:
        raise FilterError(f"the context has {size} bytes, more than {CONTEXT_BYTES}", limit=CONTEXT_BYTES)
    return result


# Templates -----------------------------------------------------------------------------------------------------------


def names_of(predicate: Predicate) -> tuple[str, ...]:
    """Return the variables of a predicate, including those inside its term."""
    return (*names_in(tested_term(predicate)), *variables_of(predicate))


class OpenPredicate(msgspec.Struct, frozen=True):
    """A predicate that uses a client's `$name` variables, and how it affects the filter that contains it."""

    predicate: Predicate
    widens: bool
    """Whether loosening the predicate makes the whole filter match more. False if the predicate is negated."""
    unknown: Tree
    """The constant that replaces the predicate while a variable is unset: false, or true if it is negated."""

    def bound(self, context: Context) -> Tree:
        """Return this predicate with the client's variables substituted. Raises FilterError for an invalid value."""
        bind = bound_term if tested_term(self.predicate) else bound_predicate
        return bind(self.predicate, context) or self.unknown


def open_predicates(template: Tree, *, widens: bool = True, negated: bool = False) -> Iterator[OpenPredicate]:
    """Yield the predicates that use context variables, left to right. The keyword arguments are for recursion only."""
    if isinstance(template, And | Or):
        for operand in template.operands:
            yield from open_predicates(operand, widens=widens, negated=negated)
    elif isinstance(template, Not | IsNotTrue):
        # `is not true` treats unknown as false regardless of enclosing negations, so it resets `negated`.
        is_operand_negated = isinstance(template, Not) and not negated
        yield from open_predicates(template.operand, widens=not widens, negated=is_operand_negated)
    elif names_of(template):
        yield OpenPredicate(template, widens, EVERYTHING if negated else NEVER_TRUE)


def filled(template: Tree, parts: Iterator[Tree]) -> Tree:
    """Return the filter tree with each predicate that uses `$name` variables replaced by the next of `parts`."""
    if isinstance(template, And | Or):
        return type(template)(tuple([filled(operand, parts) for operand in template.operands]))
    if isinstance(template, Not | IsNotTrue):
        return type(template)(filled(template.operand, parts))
    return next(parts) if names_of(template) else template


def bound(template: Tree, context: Context) -> Tree:
    """Substitute a client's values for the `$name` variables in a filter tree. Raises FilterError."""
    return filled(template, (one.bound(context) for one in open_predicates(template)))


def widest(template: Tree) -> Tree:
    """Return a filter tree that matches everything that this one could match for any values of its `$names`."""
    return filled(template, (EVERYTHING if one.widens else NEVER_TRUE for one in open_predicates(template)))
