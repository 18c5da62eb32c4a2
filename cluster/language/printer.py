"""Formats a filter tree as canonical text, and a normal form as readable text.

Canonical text parses back to the same tree. It uses `==` and `!=`, lower-case keywords, no redundant parentheses, and
infix negation where possible (`a not in (1)`).
"""

from __future__ import annotations

from json.encoder import encode_basestring

from cluster.language import normal
from cluster.language.context import ContextName
from cluster.language.lexer import KEYWORDS, PLAIN_NAME
from cluster.language.tree import (
    And,
    Comparison,
    IsNotTrue,
    KindTest,
    Membership,
    NearPoint,
    Not,
    Or,
    Range,
    Scalar,
    StringMatch,
    Tree,
    WithinBox,
    WithinPolygon,
    is_joined,
    takes_not,
)

_AREA_SHOWN = 80
_KIND_WORDS = (
    (normal.ABSENT, "absent"),
    (normal.NULL, "null"),
    (normal.BOOL, "a bool"),
    (normal.NUMBER, "a number"),
    (normal.STRING, "a string"),
)


def text_of(tree: Tree) -> str:
    """Return the canonical text of a tree. This is the inverse of `tree_of_text`."""
    if isinstance(tree, Or):
        return " or ".join(map(text_of, tree.operands))
    if isinstance(tree, And):
        return " and ".join(_in_parentheses_if(isinstance(each, Or), each) for each in tree.operands) or "true"
    if isinstance(tree, IsNotTrue):
        return f"({text_of(tree.operand)}) is not true"
    if isinstance(tree, Not):
        if takes_not(tree.operand):
            return _predicate(tree.operand, "not ")
        return "not " + _in_parentheses_if(is_joined(tree.operand), tree.operand)
    return _predicate(tree, "")


def name_text(name: str) -> str:
    """Format an attribute name for filter text, in backticks if necessary."""
    if PLAIN_NAME.fullmatch(name) and name.lower() not in KEYWORDS:
        return name
    return "`" + name.replace("`", "``") + "`"


def literal_text(value: Scalar | ContextName) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, str):
        if "\\" in value and value.isprintable():
            return "'" + value.replace("'", "''") + "'"
        return encode_basestring(value)
    return repr(value)


def normal_form_text(form: normal.NormalForm) -> str:
    """Format a normal form for display, one conjunction per line. The result is not valid filter text."""
    return "\n".join(" and ".join(map(_atom_text, conjunction)) or "(always)" for conjunction in form)


def _in_parentheses_if(needed: bool, tree: Tree) -> str:
    return f"({text_of(tree)})" if needed else text_of(tree)


def _predicate(node: Tree, negation: str) -> str:
    if isinstance(node, Comparison):
        return f"{name_text(node.attribute)} {node.operator} {literal_text(node.value)}"
    if isinstance(node, Range):
        low, high = literal_text(node.low), literal_text(node.high)
        return f"{name_text(node.attribute)} {negation}between {low} and {high}"
    if isinstance(node, Membership):
        values = ", ".join(map(literal_text, node.values))
        return f"{name_text(node.attribute)} {negation}in ({values})"
    if isinstance(node, StringMatch):
        return f"{name_text(node.attribute)} {negation}{node.operator} {literal_text(node.text)}"
    if isinstance(node, KindTest):
        if node.kind in ("exists", "missing"):
            return f"{node.kind} {name_text(node.attribute)}"
        return f"{name_text(node.attribute)} is {negation}{node.kind}"
    arguments: tuple[Scalar, ...]
    if isinstance(node, WithinBox):
        word, arguments = "within", (node.south, node.west, node.north, node.east)
    elif isinstance(node, WithinPolygon):
        word, arguments = "within", (node.area,)
    else:
        assert isinstance(node, NearPoint), node
        word, arguments = "near", (node.centre_latitude, node.centre_longitude, node.metres)
    names = f"{name_text(node.latitude)}, {name_text(node.longitude)}"
    return f"{word}({names}, {', '.join(map(literal_text, arguments))})"


def _atom_text(atom: normal.AnyAtom) -> str:
    if isinstance(atom, normal.Near):
        word = "not near" if atom.negated else "near"
        place = f"{atom.centre_latitude!r}, {atom.centre_longitude!r}, {atom.metres!r}"
        return f"{word}({name_text(atom.latitude)}, {name_text(atom.longitude)}, {place})"
    if isinstance(atom, normal.InPolygon):
        word = "not within" if atom.negated else "within"
        area = atom.area if len(atom.area) <= _AREA_SHOWN else atom.area[:_AREA_SHOWN] + "..."
        return f"{word}({name_text(atom.latitude)}, {name_text(atom.longitude)}, {area})"
    name = name_text(atom.attribute)
    negation = "not " if isinstance(atom, normal.OneOf | normal.Pattern) and atom.negated else ""
    if isinstance(atom, normal.Kinds):
        return f"{name} is {' or '.join(word for bit, word in _KIND_WORDS if atom.mask & bit)}"
    if isinstance(atom, normal.OneOf):
        if len(atom.values) == 1:
            return f"{name} {'!=' if negation else '=='} {literal_text(atom.values[0])}"
        return f"{name} {negation}in ({', '.join(map(literal_text, atom.values))})"
    if isinstance(atom, normal.Pattern):
        return f"{name} {negation}{atom.operator} {literal_text(atom.text)}"
    low = "" if atom.low is None else f"{name} {'>' if atom.low_open else '>='} {literal_text(atom.low)}"
    high = "" if atom.high is None else f"{name} {'<' if atom.high_open else '<='} {literal_text(atom.high)}"
    return " and ".join(filter(None, (low, high)))
