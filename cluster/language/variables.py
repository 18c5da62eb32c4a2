"""Builds predicates in which context variables (`$name`) stand for values, and substitutes the values."""

import re
from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from msgspec.structs import astuple

from cluster.errors import FilterError
from cluster.language import tree
from cluster.language.tree import (
    Comparison,
    Membership,
    NearPoint,
    Predicate,
    Range,
    Scalar,
    StringMatch,
    WithinBox,
    WithinPolygon,
)

CONTEXT_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_CONSTRUCTORS: dict[type, Callable[..., Predicate]] = {
    Comparison: tree.comparison,
    Range: tree.between,
    Membership: tree.member_of,
    StringMatch: tree.string_match,
    tree.KindTest: tree.kind_test,
    tree.HasPosition: tree.has_position,
    WithinBox: tree.within,
    NearPoint: tree.near,
    WithinPolygon: tree.within_polygon,
}


class ContextName(msgspec.Struct, frozen=True):
    """A reference to a context variable, written `$name`."""

    name: str

    def __repr__(self) -> str:
        return f"${self.name}"


def predicate_of(kind: type[Predicate], *fields: Any) -> Predicate:
    """Build and validate a predicate whose values may be `$names`. Raises FilterError if it can never be valid."""
    values = fields[1] if kind is Membership else fields  # the fields of a Membership are (attribute, values)
    if ContextName not in map(type, values):
        return _CONSTRUCTORS[kind](*fields)
    # Validate the literal values by substituting valid placeholders for the variables.
    placeholders: tuple[object, ...] = ()
    if kind is WithinBox or kind is NearPoint:
        placeholders = (*fields[:2], -90, 0, 90, 0)  # valid as a box's edges, and as a circle's centre and radius
    elif kind is Range:
        known_bound = next((one for one in fields[1:] if not isinstance(one, ContextName)), 0)
        placeholders = (known_bound,) * len(fields)  # equal bounds always have the same type and a valid order
    if placeholders:
        _CONSTRUCTORS[kind](
            *(placeholders[at] if isinstance(one, ContextName) else one for at, one in enumerate(fields))
        )
    return kind(*fields)


def variables_of(predicate: Predicate) -> tuple[str, ...]:
    values = predicate.values if isinstance(predicate, Membership) else astuple(predicate)
    return tuple(one.name for one in values if isinstance(one, ContextName))


def bound_predicate(predicate: Predicate, context: Mapping[str, Scalar]) -> Predicate | None:
    """Substitute a client's `$name` variables into a predicate. Return None if a required one is unset.

    An `in` list skips unset variables, and gives None only if no value remains.

    Raises:
        FilterError: A value is invalid in its position, such as a string for a latitude.
    """
    written = predicate.values if isinstance(predicate, Membership) else astuple(predicate)
    values = [context.get(one.name) if isinstance(one, ContextName) else one for one in written]
    if isinstance(predicate, Membership):
        present = [one for one in values if one is not None]
        return tree.member_of(predicate.attribute, present) if present else None
    try:
        return None if None in values else _CONSTRUCTORS[type(predicate)](*values)
    except FilterError as error:
        given = ", ".join(f"${name} = {context[name]!r:.40}" for name in variables_of(predicate))
        raise FilterError(f"{error.reason} ({given})") from error
