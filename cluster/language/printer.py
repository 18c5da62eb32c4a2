"""Formats a filter tree or an expression as canonical text, and a normal form as readable text.

Canonical text parses back to the same tree. It uses `==` and `!=`, lower-case keywords, no redundant parentheses, and
infix negation where possible (`a not in (1)`).
"""

from json.encoder import encode_basestring

from cluster.language import expression, normal
from cluster.language.expression import (
    TESTED,
    Absolute,
    AllOf,
    AnyOf,
    Arithmetic,
    Compared,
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
    RuleTest,
    Tested,
)
from cluster.language.lexer import KEYWORDS, PLAIN_NAME, PLAIN_PATH
from cluster.language.tree import (
    TERM,
    And,
    Comparison,
    CoordinatePredicate,
    HasPosition,
    IsNotTrue,
    KindTest,
    Membership,
    Not,
    Or,
    Range,
    Scalar,
    StringMatch,
    Tree,
    WithinBox,
    WithinPolygon,
    is_joined,
    is_term,
    takes_not,
)
from cluster.language.variables import ContextName

_JOIN, _COMPARE, _ADD, _MULTIPLY, _FACTOR = range(5)
"""Precedence levels, lowest first."""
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
    if type(tree) is Comparison or type(tree) is StringMatch:  # the usual nodes, and a failing `isinstance` is slow
        return _predicate(tree, "")
    if isinstance(tree, Or):
        return " or ".join(map(text_of, tree.operands))
    if isinstance(tree, And):
        return " and ".join(_in_parentheses_if(type(each) is Or, each) for each in tree.operands) or "true"
    if isinstance(tree, IsNotTrue):
        return f"({text_of(tree.operand)}) is not true"
    if isinstance(tree, Not):
        if takes_not(tree.operand):
            return _predicate(tree.operand, "not ")
        return "not " + _in_parentheses_if(is_joined(tree.operand), tree.operand)
    return _predicate(tree, "")


def name_text(name: str) -> str:
    """Format a term, or an attribute name in backticks if necessary, for filter text."""
    if PLAIN_NAME.fullmatch(name) and name.lower() not in KEYWORDS:
        return name
    return name.removeprefix(TERM) if is_term(name) else "`" + name.replace("`", "``") + "`"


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
    # A polygon comes last, so that it does not split its bounding box.
    ordered = (sorted(conjunction, key=lambda atom: isinstance(atom, normal.InPolygon)) for conjunction in form)
    return "\n".join(" and ".join(map(_atom_text, atoms)) or "(always)" for atoms in ordered)


def _in_parentheses_if(needed: bool, tree: Tree) -> str:
    return f"({text_of(tree)})" if needed else text_of(tree)


def _predicate(node: Tree, negation: str) -> str:
    if isinstance(node, Comparison):
        if type(node.value) is bool and is_term(node.attribute):  # the term is a whole comparison
            return ("" if node.value == (node.operator == "==") else "not ") + name_text(node.attribute)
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
    assert isinstance(node, CoordinatePredicate), node
    names = f"{name_text(node.latitude)}, {name_text(node.longitude)}"
    if isinstance(node, HasPosition):
        return f"has_position({names})"
    arguments: tuple[Scalar, ...]
    if isinstance(node, WithinBox):
        word, arguments = "within", (node.south, node.west, node.north, node.east)
    elif isinstance(node, WithinPolygon):
        word, arguments = "within", (node.area,)
    else:
        word, arguments = "near", (node.centre_latitude, node.centre_longitude, node.metres)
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
    name = f"({name_text(atom.attribute)})" if is_term(atom.attribute) else name_text(atom.attribute)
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


def expression_text(node: Node) -> str:
    return _text(node)[0]


def _text(node: Node) -> tuple[str, int]:
    if isinstance(node, Constant):
        return literal_text(node.value), _FACTOR
    if isinstance(node, ContextName):
        return literal_text(node), _FACTOR
    if isinstance(node, PresentValue):
        return name_text(node.name), _FACTOR
    if isinstance(node, Arithmetic):
        level = _ADD if node.operator in "+-" else _MULTIPLY
        # The parser stores -x as 0 - x. A constant is excluded, because `-5` would parse back as a single constant.
        if node.operator == "-" and node.left == Constant(0) and not isinstance(node.right, Constant):
            return "-" + _inside(node.right, _FACTOR), _FACTOR
        # Operators associate to the left, so a right operand of the same precedence needs parentheses: a - (b - c).
        return f"{_inside(node.left, level)} {node.operator} {_inside(node.right, level + 1)}", level
    if isinstance(node, Compared) and isinstance(node.left, RuleTest):
        return str(node.left), _COMPARE
    if isinstance(node, Compared):
        return f"{_inside(node.left, _ADD)} {node.operator} {_inside(node.right, _ADD)}", _COMPARE
    if isinstance(node, Tested):
        return f"{_inside(node.operand, _ADD)}{_tail(node, negated=False)}", _COMPARE
    if isinstance(node, Placed):
        return text_of(node.predicate), _COMPARE
    if isinstance(node, Negated):
        if isinstance(node.operand, Tested):
            return f"{_inside(node.operand.operand, _ADD)}{_tail(node.operand, negated=True)}", _COMPARE
        return f"not {_inside(node.operand, _COMPARE)}", _COMPARE
    if isinstance(node, AnyOf):
        return " or ".join(expression_text(one) for one in node.operands), _JOIN
    if isinstance(node, AllOf):
        # `or` and `and` share one precedence level here, so `_inside` would not add these parentheses.
        inside = [
            f"({expression_text(one)})" if isinstance(one, AnyOf) else expression_text(one) for one in node.operands
        ]
        return " and ".join(inside) or "true", _JOIN if inside else _COMPARE
    if isinstance(node, NotTrue):
        return f"({expression_text(node.operand)}) is not true", _COMPARE
    if isinstance(node, Quantified):
        return _text(node.condition)
    return _function(node), _FACTOR


def _function(node: Absolute | Lowered | Element | RuleFunction) -> str:
    if isinstance(node, Element):
        name = expression.list_name(node.path)
        return f"{node.quantifier}({name if PLAIN_PATH.fullmatch(name) else name_text(name)})"
    if isinstance(node, RuleFunction):
        return str(node)
    return f"{'abs' if isinstance(node, Absolute) else 'lower'}({expression_text(node.operand)})"


def _inside(node: Node, level: int) -> str:
    text, own = _text(node)
    return text if own >= level else f"({text})"


def _tail(node: Tested, *, negated: bool) -> str:
    """Format a predicate without the value that it tests, such as ` in (1, 2)`."""
    return text_of(Not(node.predicate) if negated else node.predicate).removeprefix(TESTED)
