"""Works out from their filters which sinks receive a condition's alarms, and which conditions a sink expects."""

import re
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache

from msgspec.structs import replace

from cluster.language.evaluate import evaluate
from cluster.language.filter import read_filter
from cluster.language.holds import normal_matches
from cluster.language.inputs import atom_inputs, tree_inputs
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.normal import AnyAtom
from cluster.language.normalise import normal_form
from cluster.language.text import tree_of_text
from cluster.language.tree import And, Comparison, Membership, Or, Tree
from cluster.messages import Definition
from cluster.rules.parser import parse_rule
from cluster.rules.subscription import read_subscription
from cluster.wire.results import (
    CLIENT_EVENTS,
    NAME_ATTRIBUTE,
    NOTE_ATTRIBUTE,
    SCOPE_ATTRIBUTE,
    SEVERITIES,
    SEVERITY_ATTRIBUTE,
    STATE_NOTICES,
)

_NEVER, _MAYBE, _ALWAYS = range(3)
_ALARM_TYPES = ("entered", "left", "silent", "back")
_OTHER_TYPES = ("reading", "urgent", "report", "full", "forgotten", "retired", *STATE_NOTICES)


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
        tree = Or(tuple(one for one in alternatives if NAME_ATTRIBUTE in tree_inputs(one)))
        chances = {_chance(tree, one) for one in starts or [known]}
        if chances != {_NEVER}:
            selects_all[name] = chances == {_ALWAYS} and not has_rule
    return selects_all


def sink_hints(text: str, definitions: Sequence[Definition]) -> list[str]:
    """Return a warning for each alternative of a sink's filter that misses the results that it seems to ask for."""
    alternatives = normal_form(parse_sink_filter(text)[0], WIDEST_LIMITS)
    hints = [next(_hints(one, definitions), "") for one in alternatives]
    for one in definitions:
        is_missed = not one.severity and _alarm_types(one) and not sinks_of(one, {"": text})
        if is_missed and sinks_of(replace(one, severity="warning"), {"": text}):
            hints.append(f"{one.name!r} is shown as a warning, but has no severity, so the filter misses its alarms")
    return [*dict.fromkeys(filter(None, hints))]


def _hints(atoms: Sequence[AnyAtom], definitions: Sequence[Definition]) -> Iterator[str]:
    def allows(name: str, *values: str) -> bool:  # "" is a missing attribute
        tests = tuple(one for one in atoms if atom_inputs(one) == {name})
        return any(normal_matches((tests,), {name: one} if one else {}) for one in values)

    def seeks(name: str, *values: str) -> bool:
        return allows(name, *values) and not allows(name, "", "any other value")

    if allows(NAME_ATTRIBUTE, ""):
        fields = SEVERITY_ATTRIBUTE, NOTE_ATTRIBUTE, SCOPE_ATTRIBUTE
        if seeks("what", *_ALARM_TYPES) or not all(allows(one, "") for one in fields):
            yield "only a filter that tests `condition` gets alarms; add `exists condition and` to each alternative"
        return
    if not allows(SEVERITY_ATTRIBUTE, "", *SEVERITIES):
        yield f"no result matches, because {SEVERITY_ATTRIBUTE} is one of {', '.join(SEVERITIES)}"
    if seeks("severity", *SEVERITIES):
        yield f"`severity` is an attribute of the reading; that of an alarm is `{SEVERITY_ATTRIBUTE}`"
    if not allows("what", *_ALARM_TYPES, *_OTHER_TYPES) and not seeks(NAME_ATTRIBUTE, CLIENT_EVENTS):
        yield f"no alarm matches, because its `what` is one of {', '.join(_ALARM_TYPES)}"
    named = [one for one in definitions if seeks(NAME_ATTRIBUTE, one.name)]
    names = ", ".join(repr(one.name) for one in named)
    if named and not allows(SEVERITY_ATTRIBUTE, *(one.severity for one in named)):
        yield f"the filter excludes the severity of {names}"
    types = [_alarm_types(one) for one in named]
    if named and all(one and not allows("what", *one, *_OTHER_TYPES) for one in types):
        yield f"the filter excludes every `what` of {names}"


def _alarm_types(definition: Definition) -> tuple[str, ...]:
    rule = parse_rule(definition.rule, WIDEST_LIMITS)
    return ("entered", "left") * bool(rule.when) + ("silent", "back") * bool(rule.silent)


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
    if not tree_inputs(tree) <= known.keys():
        return _MAYBE
    return _ALWAYS if evaluate(tree, {name: value for name, value in known.items() if value}) else _NEVER
