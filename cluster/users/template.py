"""Role filters in which the placeholder `{user}` is replaced by the user's name.

The name is substituted into the values of the parsed filter and never into its text, which prevents injection. The
placeholder is not allowed in `like`, where an `_` in a name would be a wildcard.
"""

from __future__ import annotations

from typing import Final, TypeVar

import msgspec

from cluster.errors import FilterError
from cluster.language.limits import DEFAULT_LIMITS
from cluster.language.normalise import normal_form
from cluster.language.text import tree_of_text
from cluster.language.tree import And, Comparison, IsNotTrue, Membership, Not, Or, Range, StringMatch, Tree, walk

USER: Final = "{user}"
ALL: Final = "all"
NONE: Final = "none"
CONJUNCTIONS: Final = 16
"""Maximum conjunctions (OR branches) in a role's filter. Combining it with a subscription multiplies their counts."""
_LIMITS: Final = msgspec.structs.replace(DEFAULT_LIMITS, conjunctions=CONJUNCTIONS)

T = TypeVar("T")


def tree_of(text: str) -> Tree | None:
    """Parse a role's filter, `all` or `none`. Return None for `none`. Raises FilterError."""
    word = text.strip().lower()
    if word == NONE:
        return None
    return tree_of_text("true" if word == ALL else text)


def check(text: str) -> None:
    """Raise FilterError if a role's filter is malformed, can never match, or is too large."""
    tree = tree_of(text)
    if tree is None:
        return
    for node, _ in walk(tree):
        if isinstance(node, StringMatch) and node.operator == "like" and USER in node.text:
            raise FilterError(f"{USER} cannot be used in like, where _ and % are wildcards; use == or starts_with")
        if isinstance(node, Range) and USER in (str(node.low) + str(node.high)):
            raise FilterError(f"{USER} cannot be used in between; use >= and <=")
    somebody = filled(tree, "somebody")
    try:
        normal_form(somebody, _LIMITS)
    except FilterError as error:
        if error.limit is not None or somebody == tree:
            raise
        # Otherwise the filter may still match for other user names.


def filled(tree: Tree, user: str) -> Tree:
    """Return the filter tree with `{user}` replaced by the user's name."""
    if isinstance(tree, And | Or):
        return type(tree)(tuple(filled(operand, user) for operand in tree.operands))
    if isinstance(tree, Not | IsNotTrue):
        return type(tree)(filled(tree.operand, user))
    if isinstance(tree, Comparison):
        return Comparison(tree.attribute, tree.operator, filled_value(tree.value, user))
    if isinstance(tree, Membership):
        return Membership(tree.attribute, tuple(filled_value(value, user) for value in tree.values))
    if isinstance(tree, StringMatch):
        return StringMatch(tree.attribute, tree.operator, filled_value(tree.text, user))
    return tree


def filled_value(value: T, user: str) -> T:
    return value.replace(USER, user) if isinstance(value, str) else value  # type: ignore[return-value]
