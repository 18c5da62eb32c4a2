"""Works out from their filters which sinks receive a condition's alarms, and which conditions a sink expects."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache

from cluster.language.evaluate import evaluate
from cluster.language.filter import read_filter
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.text import tree_of_text
from cluster.language.tree import And, Comparison, Membership, Or, Tree, attributes_of
from cluster.messages import Definition
from cluster.rules.parser import parse_rule
from cluster.rules.subscription import read_subscription
from cluster.wire.results import CLIENT_EVENTS, NAME_ATTRIBUTE, SEVERITY_ATTRIBUTE

_NEVER, _MAYBE, _ALWAYS = range(3)


def sinks_of(definition: Definition, filters_by_sink_name: Mapping[str, str]) -> dict[str, bool]:
    """Return the sinks whose filter can select the condition's alarms, each with whether it selects all of them."""
    rule = parse_rule(definition.rule, WIDEST_LIMITS)
    known = {NAME_ATTRIBUTE: definition.name, SEVERITY_ATTRIBUTE: definition.severity}
    starts = [known | {"what": what} for what, part in (("entered", rule.when), ("silent", rule.silent)) if part]
    selects_all = {}
    for name, text in filters_by_sink_name.items():
        tree, has_rule = parse_sink_filter(text)
        # Only the alternatives that test the attribute `condition` receive results.
        alternatives = tree.operands if isinstance(tree, Or) else (tree,)
        tree = Or(tuple(one for one in alternatives if NAME_ATTRIBUTE in attributes_of(one)))
        chances = {_chance(tree, one) for one in starts or [known]}
        if chances != {_NEVER}:
            selects_all[name] = chances == {_ALWAYS} and not has_rule
    return selects_all


def expected_conditions(tree: Tree) -> set[str]:
    """Return the conditions that a filter selects by name. Those that it excludes need not exist."""
    if isinstance(tree, And | Or):
        return {name for one in tree.operands for name in expected_conditions(one)}
    if not isinstance(tree, Comparison | Membership) or tree.attribute != NAME_ATTRIBUTE:
        return set()
    values = tree.values if isinstance(tree, Membership) else (tree.value,) if tree.operator == "==" else ()
    return {one for one in values if isinstance(one, str)} - {CLIENT_EVENTS}


def sink_subscription(text: str) -> str:
    """Convert a sink's setting `filter`, in which `*` selects everything, to a subscription."""
    return re.sub(r"^\*(?=\s|$)", "true", text.strip())


@lru_cache(maxsize=256)
def parse_sink_filter(text: str) -> tuple[Tree, bool]:
    """Return the filter in a sink's setting `filter`, and whether a rule follows it."""
    written, rule = read_subscription(sink_subscription(text), WIDEST_LIMITS)
    return tree_of_text(read_filter(written, WIDEST_LIMITS).text, WIDEST_LIMITS), rule is not None


def _chance(tree: Tree, known: Mapping[str, str]) -> int:
    """Return whether a filter selects results of which only some attributes are known. "" is a missing attribute."""
    if isinstance(tree, And | Or):
        chances = [_chance(one, known) for one in tree.operands]
        return min(chances, default=_ALWAYS) if isinstance(tree, And) else max(chances, default=_NEVER)
    if not attributes_of(tree) <= known.keys():
        return _MAYBE
    return _ALWAYS if evaluate(tree, {name: value for name, value in known.items() if value}) else _NEVER
