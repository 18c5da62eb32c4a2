"""Finds valid filters and rules that can never work, such as `topic == "air/#"` or `when temp - last(temp) > 5`.

The broker accepts them, and the hints are warnings. The analysis of rules is incomplete but never wrong. It writes
each comparison as a linear combination, and uses what is known about functions that include the current reading:
`last(x)` equals x, `max(x)` is at least x, and `min(x)` is at most x.
"""

import difflib
import math
import re
from collections.abc import Collection, Iterator
from fractions import Fraction
from itertools import combinations

from cluster.errors import FilterError
from cluster.language import tree
from cluster.language.context import names_in, widest
from cluster.language.expression import (
    FLIPPED,
    Absolute,
    AllOf,
    AnyOf,
    Arithmetic,
    Compared,
    ConditionNode,
    Constant,
    Lowered,
    Negated,
    Node,
    NotTrue,
    Placed,
    PresentValue,
    Quantified,
    RuleFunction,
    Tested,
    ValueNode,
    children,
    walk,
)
from cluster.language.filter import read_filter
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.normalise import normal_form
from cluster.language.patterns import MATCHES, topic_pattern_fault
from cluster.language.printer import expression_text, literal_text, name_text, text_of
from cluster.language.terms import condition_of, term_of, tested_term, tree_of_condition
from cluster.language.text import template_of_text
from cluster.language.tree import Comparison, Membership, StringMatch, Tree
from cluster.language.zones import split_zones
from cluster.rules.expression import Aggregate, HowMany, LastTold, LastValue, position_names
from cluster.rules.parsed import ParsedRule
from cluster.rules.subscription import read_subscription
from cluster.wire.results import NAME_ATTRIBUTE

Linear = dict[ValueNode | None, Fraction]
"""The nonzero coefficients of a linear combination, by term. For example, `2*x - 5` is {x: 2, None: -5}."""
_SWAPPED = re.compile(r"(.*[._])?(lon|long|lng|longitude) (.*[._])?(lat|latitude)", re.IGNORECASE)


def subscription_hints(text: str, conditions: Collection[str] | None = None) -> list[str]:
    """Return the warnings about a valid subscription. `conditions` names the defined conditions, if known."""
    written, rule = read_subscription(split_zones(text)[0], WIDEST_LIMITS)
    filter = filter_tree(written)
    hints = filter_hints(filter, conditions)
    tests: list[Node | None] = [
        condition_of(node) for node, _ in tree.walk(filter) if isinstance(node, tree.Predicate) and tested_term(node)
    ]
    if rule is not None:
        tests += (rule.when, rule.until, rule.only, rule.urgent)
    hints += (hint for test in tests if test is not None for node in walk(test) if (hint := _computation_hint(node)))
    hints += (
        f"the latitude comes first: write {name_text(second)}, {name_text(first)}"
        for first, second in _coordinate_names(filter, rule)
        if _SWAPPED.fullmatch(f"{first} {second}")
    )
    conjunctions: list[list[Node]] = [
        [term_of(name).node for one in node.operands if isinstance(one, tree.Predicate) and (name := tested_term(one))]
        for node, _ in tree.walk(filter)
        if isinstance(node, tree.And)
    ]
    conjunctions += ([*one.operands] for test in tests if test for one in walk(test) if isinstance(one, AllOf))
    hints += (hint for one in conjunctions if (hint := _elements_hint(one)))
    if rule is not None and (hint := never_true(rule) or _stuck_alarm(widest(filter), rule)):
        hints.append(hint)
    return hints


def _coordinate_names(filter: Tree, rule: ParsedRule | None) -> list[tuple[str, str]]:
    """Return the pairs of attributes that a filter or its rule uses as a latitude and a longitude."""
    expressions = rule.expressions if rule else ()
    nodes = [node for node, _ in tree.walk(filter)]
    nodes += (node.predicate for node in walk(*expressions) if isinstance(node, Placed))
    pairs = [(node.latitude, node.longitude) for node in nodes if isinstance(node, tree.CoordinatePredicate)]
    return list(dict.fromkeys(pairs + position_names(*expressions)))


def _elements_hint(operands: list[Node]) -> str:
    """Return a hint if a conjunction tests two fields of a list's objects with `any`. Otherwise ""."""
    paths = {one.element.path for one in operands if isinstance(one, Quantified) and one.element.quantifier == "any"}
    for first, second in combinations(sorted(paths), 2):
        if first.partition("*")[0] == second.partition("*")[0]:
            return f"any({first}) and any({second}) can be true for different elements of the list"
    return ""


def _computation_hint(node: Node) -> str:
    """Return a hint if a node divides by zero, or looks for capitals in the result of `lower`. Otherwise ""."""
    sought: tuple[object, ...] = ()
    match node:
        case Arithmetic("/", _, Constant(0)):
            return f"{expression_text(node)} divides by zero, so it is always unknown"
        case Compared("==" | "!=", Lowered(), Constant(value)):
            sought = (value,)
        case Tested(Lowered(), Comparison(_, "==" | "!=", value) | StringMatch(_, _, value)):
            sought = (value,)
        case Tested(Lowered(), Membership(_, values)):
            sought = values
    for text in sought:
        if isinstance(text, str) and text != text.lower():
            return f"lower() gives no capitals; write {literal_text(text.lower())} for {literal_text(text)}"
    return ""


def filter_tree(text: str) -> Tree:
    """Parse a valid filter, which may be JSON or have `$names`."""
    return read_filter(text, WIDEST_LIMITS).tree if text.startswith("{") else template_of_text(text, WIDEST_LIMITS)


def filter_hints(filter: Tree, conditions: Collection[str] | None = None) -> list[str]:
    """Return the warnings about topic wildcards outside `matches`, and about conditions that do not exist."""
    hints = [
        f"{text_of(node)} takes + and # literally; for a pattern, write: topic matches {literal_text(text)}"
        for node, text in sought_texts(filter, "topic")
        if not {"+", "#"}.isdisjoint(text.split("/")) and not topic_pattern_fault(text)
    ]
    for node, name in sought_texts(filter, NAME_ATTRIBUTE):
        if conditions is not None and not (isinstance(node, StringMatch) or name in conditions or name[:1] == "$"):
            near = "".join(f" (did you mean {one!r}?)" for one in difflib.get_close_matches(name, conditions, 1))
            hints.append(f"no condition {name!r} is defined{near}, so the filter gets none of its results")
    return hints


def sought_texts(filter: Tree, attribute: str, *, with_patterns: bool = False) -> Iterator[tuple[Tree, str]]:
    """Yield each predicate that looks for a text in an attribute, with that text. `with_patterns` adds `matches`."""
    for node, _ in tree.walk(filter):
        if isinstance(node, Comparison) and node.operator in ("==", "!="):
            values: tuple[object, ...] = (node.value,)
        elif isinstance(node, Membership):
            values = node.values
        elif isinstance(node, StringMatch) and (with_patterns or node.operator != MATCHES):
            values = (node.text,)
        else:
            continue
        if node.attribute == attribute:
            yield from ((node, one) for one in values if isinstance(one, str))


def _stuck_alarm(filter: Tree, parsed: ParsedRule) -> str:
    """Return a hint if an alarm can never start or never end. Otherwise ""."""
    if parsed.when is None:
        return ""
    when = expression_text(parsed.when)
    if not _admits(filter, parsed.when, True):
        return f"the alarm can never start: the filter admits no reading for which {when} is true"
    end, outcome = (parsed.when, False) if parsed.until is None else (parsed.until, True)
    if end != AllOf(()) and not _admits(filter, end, outcome):  # an empty AllOf is the literal `true`
        return (
            f"the alarm can never end: the filter admits no reading for which {expression_text(end)} is "
            f"{str(outcome).lower()}; the filter must also match normal readings"
        )
    return ""


def rule_hint(parsed: ParsedRule | None) -> str:
    """Return a warning that needs no analysis of the filter, and so is quick enough for an event loop, or ""."""
    return "" if parsed is None else never_true(parsed)


def _needs_told(node: Node) -> bool:
    """Return whether an expression cannot be true while `told` is unknown."""
    if isinstance(node, AllOf | AnyOf):
        return (any if isinstance(node, AllOf) else all)(map(_needs_told, node.operands))
    if isinstance(node, Negated):
        return isinstance(node.operand, Compared | Tested) and _needs_told(node.operand)
    is_test = isinstance(node, Compared) or (isinstance(node, Tested) and not isinstance(node.predicate, tree.KindTest))
    return is_test and any(isinstance(one, LastTold) for one in walk(node))


def _admits(filter: Tree, node: ConditionNode, outcome: bool) -> bool:
    """Return False if an expression is shown not to have this outcome for any reading that matches the filter."""
    try:
        normal_form(tree.all_of([filter, _readings_with(node, outcome)]))
    except FilterError as error:
        return error.limit is not None  # exceeding a limit proves nothing; any other error is a contradiction
    return True


def _readings_with(node: ConditionNode, outcome: bool) -> Tree:
    """Return a filter that matches at least the readings for which an expression can have this outcome."""
    if isinstance(node, AllOf | AnyOf):
        join = tree.all_of if isinstance(node, AllOf) == outcome else tree.any_of
        return join([_readings_with(one, outcome) for one in node.operands])
    if isinstance(node, Negated) or (isinstance(node, NotTrue) and not outcome):
        return _readings_with(node.operand, not outcome)
    # Earlier readings and the values of `$names` are not known here.
    if (
        isinstance(node, NotTrue)
        or any(isinstance(one, RuleFunction) for one in walk(node))
        or names_in(expression_text(node))
    ):
        return tree.EVERYTHING
    try:
        predicate = node.predicate if isinstance(node, Placed) else tree_of_condition(node)
    except FilterError:  # only a rule accepts it, as with `1 < 2`
        return tree.EVERYTHING
    return predicate if outcome else tree.Not(predicate)


def never_true(parsed: ParsedRule) -> str:
    """Return a hint if one of a rule's expressions, or one alternative of it, can never be true. Otherwise ""."""
    for condition in (parsed.when, parsed.until, parsed.only, parsed.urgent):
        if condition is not None and (hint := _never_true_hint(condition)):
            return hint
    if parsed.when is not None and _needs_told(parsed.when):
        when = expression_text(parsed.when)
        return f"{when} is never true: told() has no value before the alarm's first result; use previous(), or `only`"
    return ""


def _never_true_hint(node: ConditionNode) -> str:
    if isinstance(node, AllOf | AnyOf):
        hint = next(filter(None, map(_never_true_hint, node.operands)), "")
        if not hint and isinstance(node, AllOf) and _contradicts(node):
            return f"{expression_text(node)} is never true: its comparisons contradict each other"
        return hint
    if not isinstance(node, Compared) or _is_possible(node):
        return ""
    hint = f"{expression_text(node)} is never true"
    for one in walk(node):
        if (name := _tracked_attribute(one)) in _current_names(node):
            assert isinstance(one, LastValue | Aggregate)
            advice = f"includes the current reading; previous({name_text(name)}) is the value before it"
            return f"{hint}: {expression_text(one)} {advice}"
    return hint


def _tracked_attribute(node: object) -> str:
    """Return the attribute of `last(x)`, `min(x)` or `max(x)`, with or without a window; "" for any other node."""
    if isinstance(node, LastValue):
        return node.name
    if isinstance(node, Aggregate) and node.function in ("last", "min", "max"):
        return node.operand.name if isinstance(node.operand, PresentValue) else ""
    return ""


def _current_names(node: Node) -> set[str]:
    """Return the attributes of the current reading without which a comparison evaluates to unknown."""
    if isinstance(node, PresentValue):
        return {node.name}
    if isinstance(node, Compared | Arithmetic | Absolute):
        return {name for child in children(node) for name in _current_names(child)}
    return set()


def _difference(node: Compared) -> Linear:
    return _linear(Arithmetic("-", node.left, node.right), _current_names(node))


def _linear(node: ValueNode, current: set[str]) -> Linear:
    if isinstance(node, Constant) and isinstance(node.value, int | float) and not isinstance(node.value, bool):
        return _add_scaled({}, {None: Fraction(1)}, Fraction(node.value))
    # `last(x)`, `min(x)` and `max(x)` include the current x only if the reading has one. That is certain for the names
    # in `current`, without which the comparison is unknown.
    if (name := _tracked_attribute(node)) in current:
        if isinstance(node, Aggregate) and node.function != "last":
            # The term `node` now stands for the distance from the current value to the extreme, which is not negative.
            return {PresentValue(name): Fraction(1), node: Fraction(1 if node.function == "max" else -1)}
        return {PresentValue(name): Fraction(1)}
    # An empty combination is zero, and so is its absolute value.
    if isinstance(node, Absolute) and not _linear(node.operand, current):
        return {}
    if isinstance(node, Arithmetic):
        left, right = _linear(node.left, current), _linear(node.right, current)
        if node.operator in "+-":
            return _add_scaled(left, right, Fraction(1 if node.operator == "+" else -1))
        # 0 / x is 0, and x / x is 1. The case x = 0 can be ignored, because it makes the comparison unknown.
        if node.operator == "/" and (not left or left == right):
            return {None: Fraction(1)} if left else {}
        if right.keys() == {None}:
            return _add_scaled({}, left, right[None] if node.operator == "*" else 1 / right[None])
        if node.operator == "*" and left.keys() <= {None}:
            return _add_scaled({}, right, left.get(None, Fraction(0)))
    # Anything that is not linear becomes a term of its own, which can still cancel against an identical one.
    return {node: Fraction(1)}


def _add_scaled(one: Linear, other: Linear, factor: Fraction) -> Linear:
    total = {term: one.get(term, 0) + factor * other.get(term, 0) for term in one | other}
    return {term: coefficient for term, coefficient in total.items() if coefficient}


def _is_possible(node: Compared) -> bool:
    if isinstance(node.left, Constant) and isinstance(node.right, Constant):
        return True  # no reader expects such a comparison to depend on the readings
    # Compute the range of `left - right`, and check whether some value in it satisfies the comparison with 0.
    terms, current = _difference(node), _current_names(node)
    lowest: Fraction | float = terms.pop(None, Fraction(0))
    highest = lowest
    for term, coefficient in terms.items():
        is_count = isinstance(term, HowMany) or (isinstance(term, Aggregate) and term.function in ("count", "increase"))
        may_be_negative = not (is_count or isinstance(term, Absolute) or _tracked_attribute(term) in current)
        if coefficient > 0 or may_be_negative:
            highest = math.inf
        if coefficient < 0 or may_be_negative:
            lowest = -math.inf
    return {
        ">": highest > 0,
        ">=": highest >= 0,
        "<": lowest < 0,
        "<=": lowest <= 0,
        "==": lowest <= 0 <= highest,
        "!=": not lowest == highest == 0,
    }[node.operator]


def _contradicts(node: AllOf) -> bool:
    """Return whether a conjunction bounds one value from above and below so that no number fits."""
    lower: dict[ValueNode, tuple[float, bool]] = {}  # the bound, and whether it is strict
    upper: dict[ValueNode, tuple[float, bool]] = {}  # the negated bound, and whether it is strict
    for one in node.operands:
        if not isinstance(one, Compared):
            continue
        term, operator, bound = one.left, one.operator, one.right
        if isinstance(term, Constant):
            term, operator, bound = bound, FLIPPED[operator], term
        if not isinstance(bound, Constant) or isinstance(bound.value, str | bool):
            continue
        if operator in (">", ">=", "=="):
            lower[term] = max(lower.get(term, (-math.inf, False)), (bound.value, operator == ">"))
        if operator in ("<", "<=", "=="):
            upper[term] = max(upper.get(term, (-math.inf, False)), (-bound.value, operator == "<"))
    for term in lower.keys() & upper:
        (low, is_low_strict), (negated_high, is_high_strict) = lower[term], upper[term]
        if low > -negated_high or (low == -negated_high and (is_low_strict or is_high_strict)):
            return True
    return False
