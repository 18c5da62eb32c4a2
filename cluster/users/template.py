"""Role filters with placeholders: `{user}` (the user name), `{user.NAME}` (an attribute of the user) and `{client}`
(the client id without the user prefix).

Placeholders are substituted into the values of the parsed filter and never into its text, which prevents injection. In
a `like` pattern the substituted text is escaped. `{{}` stands for a literal opening brace.

A client chooses its own id. If the id is not a single topic level, each test that contains `{client}` counts against
the client, also under `not`, so an id such as `a/b` cannot reach into the topics of the client `a`. Likewise, a test
counts against a user who lacks an attribute that the test refers to, or whose values would put a wildcard into a
`matches` pattern.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Final

import msgspec

from cluster.errors import FilterError
from cluster.language.expression import TESTED, Compared, Constant, Tested, ValueNode, compared, with_test
from cluster.language.inputs import tree_inputs
from cluster.language.limits import DEFAULT_LIMITS, WIDEST_LIMITS
from cluster.language.normal import NormalForm
from cluster.language.normalise import normal_form
from cluster.language.patterns import MATCHES, escape_like
from cluster.language.printer import text_of
from cluster.language.terms import condition_of, tested_term, tree_of_condition
from cluster.language.text import tree_of_text
from cluster.language.tree import (
    And,
    Comparison,
    IsNotTrue,
    KindTest,
    Membership,
    Not,
    Or,
    Predicate,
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
OWN_TOPICS: Final = f'topic starts_with "{USER}/" or missing topic'
"""The publish filter of a gateway."""
CONJUNCTIONS: Final = 16
"""The default maximum number of OR branches in a role's filter.

Combining the filter with a subscription's multiplies their numbers of branches.
"""
TEXT_LIMITS: Final = msgspec.structs.replace(DEFAULT_LIMITS, predicates=8192, list_values=4096, text_bytes=256 << 10)
"""Size limits for the text of a role's filter, which may list many more topics than a subscription."""
ATTRIBUTE_NAME: Final = re.compile(r"\w[\w-]{0,63}")
_PLACEHOLDER: Final = re.compile(
    "|".join([*map(re.escape, (USER, CLIENT, BRACE)), rf"\{{user\.({ATTRIBUTE_NAME.pattern})\}}"])
)
_STRING: Final = re.compile(r"""(\blower\s*\([\s(]*)?("(?:[^"\\]|\\.)*"|(?:'[^']*')+|`[^`]*`)""", re.IGNORECASE)

AttributeValue = str | int | float
Attributes = Mapping[str, AttributeValue]
NO_ATTRIBUTES: Final[Attributes] = {}
EVERYWHERE: Final[NormalForm] = ((),)
"""The normal form of `all`."""


@lru_cache(maxsize=1024)
def tree_of(text: str) -> Tree | None:
    """Parse a role's filter, `all` or `none`. Return None for `none`. Raises FilterError."""
    word = text.strip().lower()
    if word == NONE:
        return None
    return tree_of_text("true" if word == ALL else text, TEXT_LIMITS)


def form_of(text: str) -> NormalForm:
    """Return the normal form of a filter without placeholders, `all` or `none`. Raises FilterError."""
    if text == NONE:
        return ()
    # Filled-in values can make the text longer than TEXT_LIMITS allow.
    return normal_form(tree_of_text("true" if text == ALL else text, WIDEST_LIMITS), DEFAULT_LIMITS)


def check(text: str, conjunctions: int = CONJUNCTIONS) -> None:
    """Raise FilterError if a role's filter is malformed, can never match, or is too large."""
    tree = tree_of(text)
    if tree is None:
        return
    for lowers, string in _STRING.findall(text):
        if lowers and (found := _PLACEHOLDER.search(string)):
            raise FilterError(f"{found[0]} cannot be used in lower(), which is computed before it is filled in")
    for node in _tests_in(tree):
        if isinstance(node, Range) and (found := _PLACEHOLDER.search(f"{node.low} {node.high}")):
            raise FilterError(f"{found[0]} cannot be used in between; use >= and <=")
    somebody = filled(tree, "somebody", "something", {name: f"some {name}" for name in unfilled(text)})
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
    return any(CLIENT in one for one in strings_in(text))


def strings_in(text: str) -> list[str]:
    """Return the string values of a role's filter, which may contain placeholders."""
    tree = tree_of(text)
    return [] if tree is None else [one for node in _tests_in(tree) for one in _strings_of(node)]


def attributes_in(values: Iterable[object]) -> set[str]:
    """Return the names of the user attributes that the strings among these values refer to."""
    return {name for one in values if isinstance(one, str) for name in _PLACEHOLDER.findall(one) if name}


def unfilled(text: str) -> Attributes:
    """Return attributes whose values are their own placeholders, for examining a role's filter without a user."""
    return {name: f"{{user.{name}}}" for name in attributes_in(strings_in(text))}


def filter_of_user(text: str, user: str, client: str, attributes: Attributes) -> tuple[Tree | None, NormalForm, str]:
    """Fill in the placeholders of a role's filter for one user, and return (tree, normal form, text).

    The tree is None if the filter can never match.
    """
    template = tree_of(text)
    if template is None:
        return None, (), NONE
    tree = filled(template, user, client, attributes)
    try:
        form = normal_form(tree, DEFAULT_LIMITS)
    except FilterError:
        return None, (), NONE  # the filter can never match for this user name
    return tree, form, ALL if form == EVERYWHERE else text_of(tree)


def filled(
    tree: Tree, user: str, client: str = "", attributes: Attributes = NO_ATTRIBUTES, *, is_negated: bool = False
) -> Tree:
    """Return the filter tree with its placeholders replaced."""
    if isinstance(tree, (And, Or)):  # faster than a union, which is built in each call
        return type(tree)(tuple(filled(one, user, client, attributes, is_negated=is_negated) for one in tree.operands))
    if isinstance(tree, (Not, IsNotTrue)):
        return type(tree)(filled(tree.operand, user, client, attributes, is_negated=not is_negated))
    if not isinstance(tree, (Comparison, Membership, StringMatch)):
        return tree
    test, operand = _unwrapped(tree)
    if operand is not None:
        # Users' values must not be substituted into the term's name, which is filter text.
        test = filled(test, user, client, attributes)
        with suppress(FilterError):  # the user's value has a type that the expression cannot have
            if isinstance(test, Comparison):
                return tree_of_condition(compared(test.operator, operand, Constant(test.value)))
            if isinstance(test, Predicate):
                return tree_of_condition(with_test(operand, test))
        return _against(min(tree_inputs(tree)), is_negated)
    needs_client, needed = _needs(tree)
    if (needs_client and not is_topic_level(client)) or not needed <= attributes.keys():
        return _against(tree.attribute, is_negated)
    if isinstance(tree, Comparison):
        return Comparison(tree.attribute, tree.operator, filled_value(tree.value, user, client, attributes))
    if isinstance(tree, Membership):
        return Membership(tree.attribute, tuple(filled_value(one, user, client, attributes) for one in tree.values))
    escape = escape_like if tree.operator == "like" else str
    text = _filled_text(tree.text, user, client, attributes, escape)
    if tree.operator == MATCHES and (not text or any(text.count(sign) > tree.text.count(sign) for sign in "+#")):
        return _against(tree.attribute, is_negated)
    return StringMatch(tree.attribute, tree.operator, text)


@lru_cache(maxsize=8192)
def _needs(test: Tree) -> tuple[bool, frozenset[str]]:
    """Return whether a test has the placeholder `{client}`, and the user attributes that it refers to."""
    strings = _strings_of(test)
    return any(CLIENT in one for one in strings), frozenset(attributes_in(strings))


def _unwrapped(node: Tree) -> tuple[Tree, ValueNode | None]:
    """Split a predicate such as `any(owners) == "{user}"` into its test of constants and the tested expression."""
    if isinstance(node, Predicate) and tested_term(node):
        match condition_of(node):
            case Compared(operator, operand, Constant(value)):
                return Comparison(TESTED, operator, value), operand
            case Tested(operand, predicate):
                return predicate, operand
    return node, None


def _tests_in(tree: Tree) -> list[Tree]:
    return [_unwrapped(node)[0] for node, _ in walk(tree)]


def _against(attribute: str, is_negated: bool) -> Tree:
    """Return the constant that makes a test count against the user: false, or true under `not`."""
    either = KindTest(attribute, "exists"), KindTest(attribute, "missing")
    return Or(either) if is_negated else And(either)


def filled_value[T](value: T, user: str, client: str, attributes: Attributes) -> T | AttributeValue:
    """Replace the placeholders in a value. A string that is only an attribute's placeholder may become a number."""
    if not isinstance(value, str):
        return value
    whole = _PLACEHOLDER.fullmatch(value)
    return attributes[whole[1]] if whole and whole[1] else _filled_text(value, user, client, attributes, str)


def _filled_text(text: str, user: str, client: str, attributes: Attributes, escape: Callable[[str], str]) -> str:
    texts = {USER: user, CLIENT: client, BRACE: "{"}
    return _PLACEHOLDER.sub(lambda found: escape(str(attributes[found[1]]) if found[1] else texts[found[0]]), text)


def _strings_of(node: Tree) -> list[str]:
    values: tuple[object, ...] = ()
    if isinstance(node, Comparison):
        values = (node.value,)
    elif isinstance(node, Membership):
        values = node.values
    elif isinstance(node, StringMatch):
        values = (node.text,)
    return [value for value in values if isinstance(value, str)]
