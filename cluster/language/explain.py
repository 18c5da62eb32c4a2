"""Explains why a filter does or does not match: the result of each node, and the values that each predicate saw.

Predicates are evaluated by `evaluate.py`; this module only combines their three-valued results. A negated predicate is
shown as one node.

An explanation also lists the smallest set of predicates whose results must change for the filter to match. That assumes
independent predicates: in `a > 5 and a > 3`, changing one may change the other.
"""

from collections.abc import Mapping
from fractions import Fraction
from typing import Any, NamedTuple

import msgspec

from cluster.language import geo, normal
from cluster.language.alike import difference
from cluster.language.cut_lists import CUT, WHOLE_LISTS
from cluster.language.evaluate import evaluate, kind_of
from cluster.language.expression import Element
from cluster.language.inputs import among, list_meant
from cluster.language.printer import expression_text, literal_text, name_text, text_of
from cluster.language.terms import term_of, tested_term
from cluster.language.tree import (
    EVERYTHING,
    And,
    Comparison,
    CoordinatePredicate,
    HasPosition,
    IsNotTrue,
    KindTest,
    Membership,
    NearPoint,
    Not,
    Or,
    Predicate,
    Range,
    Scalar,
    StringMatch,
    Tree,
    is_joined,
)

WORDS = {True: "true", False: "false", None: "unknown"}
_VALUES = {word: value for value, word in WORDS.items()}
SHOWN = 100  # longer texts are truncated to this many characters
_INPUTS_SHOWN = 4
_KIND_NAMES = {normal.BOOL: "bool", normal.NUMBER: "number", normal.STRING: "string"}
_VERBS = {"starts_with": "starts with", "ends_with": "ends with", "like": "is like"}


class Finding(NamedTuple):
    """Why a predicate was true, false or unknown for a publication. The fields are copied into an Explanation."""

    code: str
    detail: str
    off_by: float | None = None


class Explanation(msgspec.Struct, frozen=True):
    """The result of evaluating one node of a filter, with the results of its operands."""

    kind: str
    """One of "and", "or", "not", "is not true" and "predicate". A predicate has no operands."""
    value: bool | None
    """True, False, or None for unknown."""
    text: str
    """The node's canonical text."""
    position: int
    """The character offset of the node in the canonical text of the whole filter."""
    decided_by: tuple[int, ...] = ()
    """Indexes of the operands that determined this node's result: for `and` and `or`, those with the same result."""
    operands: tuple[Explanation, ...] = ()
    reason: str = ""
    """Why a predicate had its result; empty for other nodes.

    Unknown result: absent, null, other_type. Comparison or range: below, above, within, equal, different. `in`: listed,
    not_listed. String match: matched, not_matched. Type test: is_kind, is_other_kind. Geo: inside, outside, near, far,
    no_place (invalid coordinates). `has_position`: position, no_fix, no_place, absent, null, other_type. The filter
    `true`: always. A comparison between attributes, `any` or `all`: matched, not_matched. Unknown expression: absent,
    null, cut (an incomplete list), undefined (a wrong type, a division by zero or an overflow).
    """
    detail: str = ""
    """The reason as a readable phrase, including the attribute's value."""
    off_by: float | None = None
    """How far the value missed the predicate's bound, if finite: in the attribute's unit, or metres for `near`."""

    def to_change(self) -> tuple[Explanation, ...]:
        """Return the smallest set of predicates whose results must change for this node to be true."""
        return _to_change(self, (True,))

    def to_json(self) -> dict[str, Any]:
        """Return the explanation as a new JSON object, with `value` as "true", "false" or "unknown"."""
        document: dict[str, Any] = {"kind": self.kind, "value": WORDS[self.value], "text": self.text}
        document["position"] = self.position
        if self.operands:
            document["decided_by"] = list(self.decided_by)
            document["operands"] = [operand.to_json() for operand in self.operands]
        else:
            document |= {"reason": self.reason, "detail": self.detail}
            if self.off_by is not None:
                document["off_by"] = self.off_by
        return document

    @classmethod
    def from_json(cls, document: Mapping[str, Any]) -> Explanation:
        """Rebuild an explanation from the output of `to_json`."""
        fields = {**document, "value": _VALUES[document["value"]]}
        fields["decided_by"] = tuple(fields.get("decided_by", ()))
        fields["operands"] = tuple(map(cls.from_json, fields.get("operands", ())))
        return cls(**fields)

    def __str__(self) -> str:
        """Render one line per node, with `*` on the deciding operands, followed by the predicates that must change."""
        lines = _lines(self, "", "")
        if self.value is not True:
            changes = self.to_change()
            count = "1 predicate" if len(changes) == 1 else f"{len(changes)} predicates"
            lines.append(f"to match, {count} would need a different result:")
            lines += [f"  {_short(one.text)}" for one in changes]
        return "\n".join(lines)


def explain(tree: Tree, attributes: Mapping[str, object], position: int = 0) -> Explanation:
    """Evaluate a tree and explain each node's result. `position` is the tree's offset in the whole filter's text."""
    text = text_of(tree)
    if tree == EVERYTHING:
        return Explanation("predicate", True, text, position, reason="always", detail="every publication matches")
    inner = tree.operand if isinstance(tree, Not) else tree
    if isinstance(inner, Predicate):
        reason, detail, off_by = (_term_finding if tested_term(inner) else _finding)(inner, attributes)
        value = evaluate(tree, attributes)
        return Explanation("predicate", value, text, position, reason=reason, detail=detail, off_by=off_by)
    if isinstance(tree, Not):
        parentheses = is_joined(tree.operand)
        operand = explain(tree.operand, attributes, position + len("not ") + parentheses)
        value = None if operand.value is None else not operand.value
        return Explanation("not", value, text, position, decided_by=(0,), operands=(operand,))
    if isinstance(tree, IsNotTrue):
        operand = explain(tree.operand, attributes, position + len("("))
        return Explanation(
            "is not true", operand.value is not True, text, position, decided_by=(0,), operands=(operand,)
        )
    assert isinstance(tree, And | Or), tree
    kind, decisive = ("and", False) if isinstance(tree, And) else ("or", True)
    operands: list[Explanation] = []
    at = position
    for each in tree.operands:
        parentheses = isinstance(tree, And) and isinstance(each, Or)
        operand = explain(each, attributes, at + parentheses)
        operands.append(operand)
        at += len(operand.text) + 2 * parentheses + len(f" {kind} ")
    values = [operand.value for operand in operands]
    value = decisive if decisive in values else None if None in values else not decisive
    decided_by = tuple(index for index, result in enumerate(values) if result is value)
    return Explanation(kind, value, text, position, decided_by, tuple(operands))


def _to_change(node: Explanation, wanted: tuple[bool | None, ...]) -> tuple[Explanation, ...]:
    """Return the fewest predicates whose results must change for the node to evaluate to one of `wanted`.

    `wanted` contains either True or False, and optionally None for unknown.
    """
    if node.value in wanted:
        return ()
    if not node.operands:
        return (node,)
    if node.kind == "not":
        return _to_change(node.operands[0], tuple(None if one is None else not one for one in wanted))
    if node.kind == "is not true":
        return _to_change(node.operands[0], (False, None) if True in wanted else (True,))
    choices = [_to_change(operand, wanted) for operand in node.operands]
    if (node.kind == "and") is (True in wanted):  # a true `and` or a false `or` needs all operands; else one suffices
        return tuple(one for choice in choices for one in choice)
    return min(choices, key=len)


def _lines(node: Explanation, indent: str, mark: str) -> list[str]:
    described = _short(node.text) + f"  -- {_short(node.detail)}" if node.kind == "predicate" else node.kind
    lines = [f"{indent}{mark}{WORDS[node.value]:<8}{described}"]
    for index, operand in enumerate(node.operands):
        lines += _lines(operand, indent + "  ", "* " if index in node.decided_by else "  ")
    return lines


def _short(text: str) -> str:
    return text if len(text) <= SHOWN else text[: SHOWN - 3] + "..."


# Predicates --------------------------------------------------------------------------------------------------------


def _term_finding(node: Predicate, attributes: Mapping[str, object]) -> Finding:
    """Explain a test of an expression by the attributes that have decided it."""
    term = term_of(name := tested_term(node))
    value, shown = term.compute(attributes), sorted(term.names)
    for one in shown:
        if unknown := _unknown_finding(one, attributes, list(_KIND_NAMES)):
            return unknown
    if term.path:
        elements, others = among((term.path,), attributes), {one: attributes[one] for one in shown}
        if not elements:
            return Finding("absent", f"there is no list element {term.path}{_list_note(term.path, attributes)}")
        deciding = [one for one in elements if term.compute(others | {one: attributes[one]}) is value]
        if not deciding:
            cause = f"the publication has {CUT}" if CUT in attributes else f"{WHOLE_LISTS} does not name it"
            return Finding("cut", f"the list may have more elements, because {cause}")
        shown = deciding + shown
    inputs = ", ".join(_attribute_text(one, attributes) for one in shown[:_INPUTS_SHOWN])
    inputs += f" and {len(shown) - _INPUTS_SHOWN} more" * (len(shown) > _INPUTS_SHOWN)
    if value is None:
        return Finding("undefined", f"no result, because {inputs}")
    if term.is_condition:
        return Finding("matched" if value else "not_matched", inputs)
    found = _finding(node, {**attributes, name: value})
    return found._replace(detail=f"{found.detail} ({inputs})")


def _finding(node: Predicate, attributes: Mapping[str, object]) -> Finding:
    if isinstance(node, KindTest):
        is_kind = evaluate(node, attributes) is True
        return Finding("is_kind" if is_kind else "is_other_kind", _attribute_text(node.attribute, attributes))
    if isinstance(node, CoordinatePredicate):
        return _geo_finding(node, attributes)
    # The predicate's constants give the types that it accepts, and "" stands for a string pattern. Once other types
    # are ruled out, the comparisons below cannot raise.
    expected: tuple[Scalar, ...]
    if isinstance(node, Comparison):
        expected = (node.value,)
    elif isinstance(node, Range):
        expected = (node.low,)
    else:
        expected = node.values if isinstance(node, Membership) else ("",)
    unknown = _unknown_finding(node.attribute, attributes, sorted({kind_of(value) for value in expected}))
    if unknown is not None:
        return unknown
    value: Any = attributes[node.attribute]
    described = _attribute_text(node.attribute, attributes)
    if isinstance(node, Membership):
        listed = evaluate(node, attributes) is True
        words = "is" if listed else "is not"
        if not listed:
            described = _look_alike_note(node.attribute, value, node.values) + described
        return Finding("listed" if listed else "not_listed", f"{described}: {words} among the {len(node.values)}")
    if isinstance(node, StringMatch):
        matches = evaluate(node, attributes) is True
        if not matches and node.operator not in ("like", "matches"):
            # Look for look-alike characters in the part of the value that the operator compares.
            size = len(node.text)
            part = {"starts_with": value[:size], "ends_with": value[-size:]}.get(node.operator, value)
            described = _look_alike_note(node.attribute, part, (node.text,)) + described
        verb = _VERBS.get(node.operator, node.operator)
        words = f"it {verb} that" if matches else f"not what {node.operator} asks for"
        return Finding("matched" if matches else "not_matched", f"{described}: {words}")
    # A comparison is treated as a range of one value. The finding says where the value is, whatever the operator.
    low, high = (node.low, node.high) if isinstance(node, Range) else (node.value, node.value)
    described = _look_alike_note(node.attribute, value, (low, high)) + described
    if value < low:
        return _missed_bound("below", low, value, described)
    if value > high:
        return _missed_bound("above", high, value, described)
    if isinstance(node, Range):
        return Finding("within", f"{described}: within")
    return Finding("equal", f"{described}: equal")


def _look_alike_note(name: str, value: Scalar, asked: tuple[Scalar, ...]) -> str:
    """Explain that `value` only looks like one of the filter's values (`asked`), or return "" if it does not."""
    for one in asked:
        described = difference(value, one) if isinstance(value, str) and isinstance(one, str) else None
        if described is not None:
            return f"{name_text(name)} only looks the same, it has {described}: "
    return ""


def _missed_bound(code: str, bound: Scalar, value: Scalar, described: str) -> Finding:
    if isinstance(value, bool):
        return Finding("different", f"{described}: different")
    if isinstance(value, str) or isinstance(bound, str):
        return Finding(code, f"{described}: {'before' if code == 'below' else 'behind'} {literal_text(bound)}")
    try:
        # Subtract exactly: 2**53 + 1 and 2.0**53 differ, although their floating-point difference is 0.
        off_by = float(abs(Fraction(value) - Fraction(bound)))
    except OverflowError:
        return Finding(code, f"{described}: {code} {literal_text(bound)}")
    return Finding(code, f"{described}: {off_by:.6g} {code} {literal_text(bound)}", off_by)


def _geo_finding(node: CoordinatePredicate, attributes: Mapping[str, object]) -> Finding:
    for name in (node.latitude, node.longitude):
        unknown = _unknown_finding(name, attributes, [normal.NUMBER])
        if unknown is not None:
            return unknown
    latitude: Any = attributes[node.latitude]
    longitude: Any = attributes[node.longitude]
    place = f"({literal_text(latitude)}, {literal_text(longitude)})"
    if not geo.is_place(latitude, longitude):
        return Finding("no_place", f"{place} is not a valid latitude and longitude")
    holds = evaluate(node, attributes) is True
    if isinstance(node, HasPosition):
        return Finding("position", f"{place} is a position") if holds else Finding("no_fix", f"{place} is a lost fix")
    if not isinstance(node, NearPoint):
        return Finding("inside" if holds else "outside", f"{place} is {'inside' if holds else 'outside'}")
    metres = geo.metres_between(latitude, longitude, node.centre_latitude, node.centre_longitude)
    if holds:
        return Finding("near", f"{place} is {metres:,.6g} m away")
    off_by = metres - node.metres
    return Finding("far", f"{place} is {metres:,.6g} m away: {off_by:,.6g} m too far", off_by)


def _unknown_finding(name: str, attributes: Mapping[str, object], kinds: list[int]) -> Finding | None:
    """Explain why a predicate is unknown: its attribute is absent, null or of another type. Otherwise return None."""
    kind = kind_of(attributes[name]) if name in attributes else normal.ABSENT
    if kind in kinds:
        return None
    code = {normal.ABSENT: "absent", normal.NULL: "null"}.get(kind, "other_type")
    wanted = " or ".join(f"a {_KIND_NAMES[one]}" for one in kinds)
    return Finding(code, _attribute_text(name, attributes) + (f", not {wanted}" if code == "other_type" else ""))


def _list_note(name: str, attributes: Mapping[str, object]) -> str:
    path = list_meant(name, attributes)
    return path and f"; to test the list, write {expression_text(Element('any', path))}"


def _attribute_text(name: str, attributes: Mapping[str, object]) -> str:
    if name not in attributes:
        return f"{name_text(name)} is absent{_list_note(name, attributes)}"
    value = attributes[name]
    if value is None:
        return f"{name_text(name)} is null"
    kind = _KIND_NAMES.get(kind_of(value))
    if kind is None:
        return f"{name_text(name)} is of type {type(value).__name__}"
    assert isinstance(value, Scalar)
    return f"{name_text(name)} is the {kind} {_short(literal_text(value))}"
