"""`$names`: values that a filter takes from its client's context, such as the client's place or a limit.

A *template* is a tree in which a `ContextName` may stand in place of a value. It can be walked and printed like any
tree. To be evaluated or normalised it has to be *bound*: each name is replaced by its value. A predicate with a name
that has no value is unknown, as it is with an absent attribute.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType
from typing import Any

import msgspec
from msgspec.structs import astuple

from cluster.errors import FilterError
from cluster.language import tree
from cluster.language.tree import (
    EVERYTHING,
    And,
    Comparison,
    IsNotTrue,
    Membership,
    NearPoint,
    Not,
    Or,
    Predicate,
    Range,
    Scalar,
    StringMatch,
    Tree,
    WithinBox,
)

Context = Mapping[str, Scalar]
NO_CONTEXT: Context = MappingProxyType({})
NEVER_TRUE = Not(EVERYTHING)

CONTEXT_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
CONTEXT_BYTES = 2048
"""The size of a whole context as msgpack, at most. It is sent with each login and saved with a durable session."""

_QUOTED_OR_NAME = re.compile(rf""""(?:[^"\\]++|\\.)*+"?|'[^']*+'?|`[^`]*+`?|\$({CONTEXT_NAME.pattern})""", re.DOTALL)
_CHECKED: dict[type, Callable[..., Predicate]] = {
    Comparison: tree.comparison,
    Range: tree.between,
    Membership: tree.member_of,
    StringMatch: tree.string_match,
    WithinBox: tree.within,
    NearPoint: tree.near,
}


class ContextName(msgspec.Struct, frozen=True):
    """`$name`."""

    name: str

    def __repr__(self) -> str:
        return f"${self.name}"


def names_in(text: str) -> list[str]:
    """Return the `$names` in the text of a filter or rule, each once and without the dollar sign."""
    return list(dict.fromkeys(filter(None, _QUOTED_OR_NAME.findall(text)))) if "$" in text else []


def changed_context(context: Context, changes: Mapping[str, object]) -> dict[str, Scalar]:
    """Return the context with these values; None removes a name. Raises FilterError for a bad name, value or size."""
    result = dict(context)
    for name, value in changes.items():
        if not isinstance(name, str) or not CONTEXT_NAME.fullmatch(name):
            raise FilterError(f"{name!r:.40} is no context name: write ASCII letters, digits and _, without the $")
        if value is None:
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


# Predicates ----------------------------------------------------------------------------------------------------------


def predicate_of(kind: type[Predicate], *fields: Any) -> Predicate:
    """Return a checked predicate, whose values may be names. Raises FilterError if no context could make it valid."""
    if ContextName not in map(type, fields[1] if kind is Membership else fields):
        return _CHECKED[kind](*fields)
    # The values that are written out are checked with harmless ones in place of the names.
    harmless: tuple[object, ...] = ()
    if kind is WithinBox or kind is NearPoint:
        harmless = (*fields[:2], -90, 0, 90, 0)
    elif kind is Range:
        harmless = (next((one for one in fields[1:] if not isinstance(one, ContextName)), 0),) * 3
    if harmless:
        _CHECKED[kind](*(harmless[at] if isinstance(one, ContextName) else one for at, one in enumerate(fields)))
    return kind(*fields)


def names_of(predicate: Predicate) -> tuple[str, ...]:
    """Return the context names in a predicate."""
    values = predicate.values if isinstance(predicate, Membership) else astuple(predicate)
    return tuple(one.name for one in values if isinstance(one, ContextName))


def bound_predicate(predicate: Predicate, context: Context) -> Predicate | None:
    """Return the predicate with the context's values; None if one is missing. A list just leaves missing ones out.

    Raises: FilterError for a value that cannot stand there, such as a string for a latitude.
    """
    written = predicate.values if isinstance(predicate, Membership) else astuple(predicate)
    values = [context.get(one.name) if isinstance(one, ContextName) else one for one in written]
    if isinstance(predicate, Membership):
        present = [one for one in values if one is not None]
        return tree.member_of(predicate.attribute, present) if present else None
    try:
        return None if None in values else _CHECKED[type(predicate)](*values)
    except FilterError as error:
        given = ", ".join(f"${name} = {context[name]!r:.40}" for name in names_of(predicate))
        raise FilterError(f"{error.reason} ({given})") from error


# Templates -----------------------------------------------------------------------------------------------------------


class OpenPredicate(msgspec.Struct, frozen=True):
    """A predicate with names, and its part in its template.

    widens:  the filter matches more if this predicate is true of more; otherwise it matches less.
    unknown: the constant that has the same effect on what the filter matches as an unknown predicate here.
    """

    predicate: Predicate
    widens: bool
    unknown: Tree

    def bound(self, context: Context) -> Tree:
        """Return what stands in its place in this context. Raises FilterError."""
        return bound_predicate(self.predicate, context) or self.unknown


def open_predicates(template: Tree, *, widens: bool = True, negated: bool = False) -> Iterator[OpenPredicate]:
    """Yield the predicates that have names, from left to right. The keywords are for the recursion."""
    if isinstance(template, And | Or):
        for operand in template.operands:
            yield from open_predicates(operand, widens=widens, negated=negated)
    elif isinstance(template, Not | IsNotTrue):
        # `is not true` takes unknown for false, whatever stands around it.
        yield from open_predicates(
            template.operand, widens=not widens, negated=isinstance(template, Not) and not negated
        )
    elif names_of(template):
        yield OpenPredicate(template, widens, EVERYTHING if negated else NEVER_TRUE)


def filled(template: Tree, parts: Iterator[Tree]) -> Tree:
    """Return the template with these trees in place of its open predicates, from left to right."""
    if isinstance(template, And | Or):
        return type(template)(tuple([filled(operand, parts) for operand in template.operands]))
    if isinstance(template, Not | IsNotTrue):
        return type(template)(filled(template.operand, parts))
    return next(parts) if names_of(template) else template


def bound(template: Tree, context: Context) -> Tree:
    """Return a tree that is true of exactly what the template matches in this context. Raises FilterError."""
    return filled(template, (one.bound(context) for one in open_predicates(template)))


def widest(template: Tree) -> Tree:
    """Return a tree that is true of everything that the template matches in any context."""
    return filled(template, (EVERYTHING if one.widens else NEVER_TRUE for one in open_predicates(template)))
