"""What a rule needs from a reading: which attributes, of which types, and in which order of time."""

from collections.abc import Iterator, Mapping
from typing import Any

from cluster.language.compiler import is_empty_list
from cluster.language.context import Context
from cluster.language.expression import (
    AnyOf,
    Compared,
    Element,
    Lowered,
    Negated,
    Node,
    NotTrue,
    Placed,
    PresentValue,
    Tested,
    children,
    elements_of,
    is_path,
    walk,
)
from cluster.language.fitting import Fit, Seen, misfits_of, operand_kinds
from cluster.language.normal import ANY_KIND, BOOL, NUMBER, STRING
from cluster.language.tree import HasPosition, KindTest, Membership, attributes_of
from cluster.language.variables import ContextName
from cluster.payloads.device_messages import FALLBACKS
from cluster.rules.compiled import RowMemory
from cluster.rules.durations import SECOND
from cluster.rules.expression import Aggregate, HowMany, InZone, LastTold, LastValue, Selected, is_stateful
from cluster.rules.keys import AttributeKey, DeviceKey, GridCell
from cluster.rules.parsed import ParsedRule
from cluster.rules.skips import value_text
from cluster.rules.windows import NEVER

VALUE = BOOL | NUMBER | STRING  # the bitmask of all types except null
SKEW_US = 60 * SECOND
"""The clock difference that is tolerated between the devices of one key, and between a device and the broker."""

_KINDS: dict[type, int] = {bool: BOOL, int: NUMBER, float: NUMBER, str: STRING}
_UNORDERED = ("mean", "min", "max", "sum", "count")
"""The aggregates whose value does not depend on the order of their readings."""


def key_needs(parsed: ParsedRule) -> dict[str, int]:
    """Return the attributes that `per` needs, each with the bitmask of the types that it accepts."""
    needs: dict[str, int] = {}
    for part in () if parsed.per is None else parsed.per.parts:
        if isinstance(part, AttributeKey):
            needs[part.name] = VALUE
        elif isinstance(part, GridCell):
            needs |= {part.latitude: NUMBER, part.longitude: NUMBER}
        elif isinstance(part, DeviceKey):
            needs |= dict.fromkeys((*part.names, *FALLBACKS), ANY_KIND)  # any of them may be missing
    return needs


def value_needs(parsed: ParsedRule) -> dict[str, int]:
    """Return the attributes that the rule's expressions read, each with the bitmask of the types that they accept."""
    needs = {name: VALUE for name in (parsed.distinct, parsed.latest) if name is not None}
    for node in parsed.expressions:
        for name, kinds in _reads(node, NUMBER if node is parsed.by else VALUE):
            needs[name] = needs.get(name, 0) | kinds
    return needs


def _reads(node: Node, kinds: int) -> Iterator[tuple[str, int]]:
    """Yield the attributes that an expression reads. `kinds` are the types of value that its parent accepts."""
    match node:
        case PresentValue() | LastValue() | LastTold():
            yield node.name, kinds
            return
        case Element():
            yield node.path, kinds
        case InZone():
            yield from ((node.latitude, NUMBER), (node.longitude, NUMBER))
        case Placed(KindTest() as test):
            yield test.attribute, ANY_KIND if test.kind == "missing" else VALUE
        case Placed(HasPosition() as pair):  # it is false for a reading without numbers, which the rule thus uses
            yield from ((pair.latitude, ANY_KIND), (pair.longitude, ANY_KIND))
        case Placed():
            yield from ((name, NUMBER) for name in sorted(attributes_of(node.predicate)))
        case HowMany():
            yield node.name, VALUE
        case Compared("<" | "<=" | ">" | ">=") if operand_kinds(node) == VALUE:
            plain = PresentValue | LastValue | LastTold | ContextName | Element | Lowered
            kinds = VALUE if all(isinstance(one, plain) for one in children(node)) else NUMBER
        case Tested(_, KindTest() as test):
            kinds = {"number": NUMBER, "string": STRING, "bool": BOOL}.get(test.kind, ANY_KIND)
        case Tested(_, Membership()):  # its values may be `$names`
            kinds = VALUE
        case Aggregate():
            kinds = VALUE if node.function in ("count", "first", "last", "previous") else NUMBER
        # `x where c` yields x, so it passes on the types that its parent accepts.
        case Selected():
            pass
        case _:
            kinds = operand_kinds(node)
    for child in children(node):
        yield from _reads(child, kinds)


def unfit_name(needs: Mapping[str, int], attributes: Mapping[str, Any]) -> str | None:
    """Return the first needed attribute that a reading lacks or has with another type."""
    for name, kinds in needs.items():
        if kinds != ANY_KIND and not kinds & _KINDS.get(type(attributes.get(name)), 0):
            elements = elements_of(name, attributes) if is_path(name) else ()
            if not any(kinds & _KINDS.get(type(one), 0) for one in elements):
                return name
    return None


def fit_with_rule(fit: Fit, parsed: ParsedRule, seen: Seen) -> Fit:
    """Extend the check of a subscription's filter against observed readings to the attributes of its rule."""
    required = {name: kinds for name, kinds in key_needs(parsed).items() if kinds != ANY_KIND}
    required |= {} if parsed.at is None else {parsed.at: NUMBER | STRING}
    values = value_needs(parsed)
    misfits = misfits_of(values | required, seen)
    unfit = {one.attribute for one in misfits}
    # A rule with alternatives, such as `a or b` or several aggregates, still works if only some of its values fit.
    has_alternatives = parsed.rule in ("show", "every") or any(
        isinstance(node, AnyOf | NotTrue) for node in walk(*parsed.expressions)
    )
    has_value = parsed.rule == "every" or bool(values.keys() - unfit)  # batching needs no value
    is_usable = has_alternatives and has_value and unfit.isdisjoint(required)
    known = {one.attribute for one in fit.misfits}
    more = tuple(one for one in misfits if one.attribute not in known)
    return Fit(fit.possible and (not unfit or is_usable), fit.misfits + more, fit.readings)


class ValueCheck:
    """Detects the readings that have no value which a rule can use, such as "unavailable" in place of a number."""

    def __init__(self, parsed: ParsedRule, context: Context) -> None:
        nodes = parsed.expressions
        # Silence detection, batching and `count()` use every reading, whatever its values.
        uses_any = parsed.silent is not None or parsed.rule == "every"
        uses_any = uses_any or any(isinstance(node, Aggregate) and node.operand is None for node in walk(*nodes))
        self._needs = {} if uses_any else value_needs(parsed)
        self._needs_all = parsed.rule == "top"
        self._zone_test = parsed.zone_test
        self._lists = list(filter(is_path, self._needs)) if parsed.rule == "when" else []
        self._memory = RowMemory(*nodes, limit=1, context=context)
        is_memoryless = parsed.rule in ("when", "only") and not is_stateful(*nodes)
        self._conditions = [self._memory.compile(node) for node in nodes] if is_memoryless else []

    def unusable(self, attributes: Mapping[str, Any]) -> str | None:
        """Return the name of a missing or mistyped attribute if the reading is of no use to the rule, else None."""
        values = self._memory.without_lost_fixes(attributes) if self._memory.positions else attributes
        name = unfit_name(self._needs, values)
        if name is None or self._needs_all:
            return name
        if self._zone_test is not None and values.get(self._zone_test.latitude) is None:
            return self._zone_test.latitude
        if self._lists and any(is_empty_list(path, attributes) for path in self._lists):  # it may end the alarm
            return None
        if self._conditions:  # a stateless rule can use the reading unless all its conditions evaluate to unknown
            return name if all(condition(attributes, []) is None for condition in self._conditions) else None
        fits_none = all(unfit_name({other: kinds}, values) for other, kinds in self._needs.items())
        return name if fits_none else None

    def lacks_fix(self, attributes: Mapping[str, Any]) -> bool:
        """Return whether a pair of coordinates that the rule reads is no position."""
        return self._memory.without_lost_fixes(attributes) is not attributes

    def problem(self, name: str, attributes: Mapping[str, Any]) -> str:
        """Describe the attribute that `unusable` has returned."""
        for pair in self._memory.positions:
            if name in pair:
                return f"{' and '.join(value_text(one, attributes) for one in pair)}, which is no position"
        return f"{value_text(name, attributes)}, so the rule has no value to use"


def reach_us(parsed: ParsedRule) -> int:
    """Return how late an out-of-order reading may be and still be used by the rule.

    Lateness is measured from the key's newest reading. An old reading must not replace a newer state. But it still
    belongs in a total or in a window, and where a key combines several devices, an old reading may be the newest one of
    its device. NEVER means that there is no limit.
    """
    nodes = list(walk(*parsed.expressions))
    aggregates = [node for node in nodes if isinstance(node, Aggregate)]
    if parsed.rule in ("every", "at_most"):
        return NEVER
    if any(node.function not in _UNORDERED and not isinstance(node.operand, Selected) for node in aggregates):
        return 0
    if parsed.rule in ("top", "show") and parsed.latest is None:
        return parsed.within if isinstance(parsed.within, int) else NEVER
    if parsed.rule == "only" and not is_stateful(parsed.only):
        return NEVER
    reaches = [node.span if isinstance(node.span, int) else SKEW_US for node in aggregates]
    if _joins_devices(parsed):
        reaches.append(SKEW_US)
    return min(reaches, default=0)


def _joins_devices(parsed: ParsedRule) -> bool:
    """Return whether the rule combines the latest values of several devices, as `last(a) > last(b)` may."""
    nodes = list(walk(*parsed.expressions))
    joins = any(isinstance(node, LastValue) for node in nodes) and len(value_needs(parsed)) > 1
    return joins or parsed.latest is not None or any(isinstance(node, HowMany) for node in nodes)


def combines_devices(parsed: ParsedRule) -> bool:
    """Return whether the rule's text suggests that several devices send the readings of one key."""
    parts = () if parsed.per is None else parsed.per.parts
    if not parts or any(isinstance(part, GridCell) for part in parts):
        return True
    return _joins_devices(parsed) or any(isinstance(node, Selected) for node in walk(*parsed.expressions))


def alarms_on_absence(parsed: ParsedRule) -> bool:
    """Return whether the alarm can be triggered by too few readings, as in `count(x, 5m) < 3`."""

    def falls_without_readings(node: Node) -> bool:
        return any(
            isinstance(one, Aggregate) and one.function in ("count", "sum", "increase") and isinstance(one.span, int)
            for one in walk(node)
        )

    for node in walk(parsed.when):
        if isinstance(node, Negated | NotTrue | Tested) and falls_without_readings(node):
            return True
        if isinstance(node, Compared) and (
            (node.operator not in (">", ">=") and falls_without_readings(node.left))
            or (node.operator not in ("<", "<=") and falls_without_readings(node.right))
        ):
            return True
    return False
