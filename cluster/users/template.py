"""Role filters with the placeholders `{user}` (the user name) and `{client}` (the client id without the user prefix).

Placeholders are substituted into the values of the parsed filter and never into its text, which prevents injection. In
a `like` pattern the substituted text is escaped. `{{}` stands for a literal opening brace.

A client chooses its own id. If the id is not a single topic level, each test that contains `{client}` counts against
the client, also under `not`, so an id such as `a/b` cannot reach into the topics of the client `a`.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final, TypeVar

import msgspec

from cluster.errors import FilterError
from cluster.language.limits import DEFAULT_LIMITS
from cluster.language.normalise import normal_form
from cluster.language.patterns import escape_like
from cluster.language.text import tree_of_text
from cluster.language.tree import (
    And,
    Comparison,
    IsNotTrue,
    KindTest,
    Membership,
    Not,
    Or,
    Range,
    StringMatch,
    Tree,
    walk,
)
from cluster.users.names import is_topic_level

USER: Final = "{user}"
CLIENT: Final = "{client}"
BRACE: Final = "{{}"
ALL: Final = "all"
NONE: Final = "none"
CONJUNCTIONS: Final = 16
"""The default maximum number of OR branches in a role's filter.

Combining the filter with a subscription's multiplies their numbers of branches.
"""
TEXT_LIMITS: Final = msgspec.structs.replace(DEFAULT_LIMITS, predicates=8192, list_values=4096, text_bytes=256 << 10)
"""Size limits for the text of a role's filter, which may list many more topics than a subscription."""
_PLACEHOLDER: Final = re.compile("|".join(map(re.escape, (USER, CLIENT, BRACE))))

T = TypeVar("T")


@lru_cache(maxsize=1024)
def tree_of(text: str) -> Tree | None:
    """Parse a role's filter, `all` or `none`. Return None for `none`. Raises FilterError."""
    word = text.strip().lower()
    if word == NONE:
        return None
    return tree_of_text("true" if word == ALL else text, TEXT_LIMITS)


def check(text: str, conjunctions: int = CONJUNCTIONS) -> None:
    """Raise FilterError if a role's filter is malformed, can never match, or is too large."""
    tree = tree_of(text)
    if tree is None:
        return
    for node, _ in walk(tree):
        if isinstance(node, Range) and (found := _PLACEHOLDER.search(f"{node.low} {node.high}")):
            raise FilterError(f"{found[0]} cannot be used in between; use >= and <=")
    somebody = filled(tree, "somebody", "something")
    try:
        normal_form(somebody, msgspec.structs.replace(DEFAULT_LIMITS, conjunctions=conjunctions))
    except FilterError as error:
        if error.limit is not None or somebody == tree:
            raise
        # Otherwise the filter may still match for other user names.


def quoted(text: str) -> str:
    """Escape literal text, so that no part of the text is read as a placeholder."""
    return text.replace("{", BRACE)


def uses_client(text: str) -> bool:
    """Return whether a role's filter has the placeholder `{client}`."""
    tree = tree_of(text)
    return tree is not None and any(_names_client(node) for node, _ in walk(tree))


def filled(tree: Tree, user: str, client: str = "", *, is_negated: bool = False) -> Tree:
    """Return the filter tree with its placeholders replaced."""
    if isinstance(tree, And | Or):
        return type(tree)(tuple(filled(operand, user, client, is_negated=is_negated) for operand in tree.operands))
    if isinstance(tree, Not | IsNotTrue):
        return type(tree)(filled(tree.operand, user, client, is_negated=not is_negated))
    if not isinstance(tree, Comparison | Membership | StringMatch):
        return tree
    if not is_topic_level(client) and _names_client(tree):
        either = KindTest(tree.attribute, "exists"), KindTest(tree.attribute, "missing")
        return Or(either) if is_negated else And(either)  # the constants true and false
    if isinstance(tree, Comparison):
        return Comparison(tree.attribute, tree.operator, filled_value(tree.value, user, client))
    if isinstance(tree, Membership):
        return Membership(tree.attribute, tuple(filled_value(value, user, client) for value in tree.values))
    if tree.operator == "like":
        user, client = escape_like(user), escape_like(client)
    return StringMatch(tree.attribute, tree.operator, filled_value(tree.text, user, client))


def filled_value(value: T, user: str, client: str = "") -> T:
    if not isinstance(value, str):
        return value
    texts = {USER: user, CLIENT: client, BRACE: "{"}
    return _PLACEHOLDER.sub(lambda found: texts[found[0]], value)  # type: ignore[return-value]


def _names_client(node: Tree) -> bool:
    values: tuple[object, ...] = ()
    if isinstance(node, Comparison):
        values = (node.value,)
    elif isinstance(node, Membership):
        values = node.values
    elif isinstance(node, StringMatch):
        values = (node.text,)
    return any(isinstance(value, str) and CLIENT in value for value in values)
