"""Decides whether one user's expressions cost too much per publication, for subscriptions and for conditions.

Cost is counted in *steps*: an operand, operator or function is one, and takes about 0.4 µs in Python. Lists and strings
count with their greatest length, because a publisher chooses it. A limit on the actual cost would have to skip or end
a running alarm when a long reading arrives. There are two sums:

    computed_steps      the computations of filters (`language/computations.py`), which matchers share
    worst_case_steps    the searches of strings in those computations, and the rules with all that they evaluate

A rule runs only for the publications that match its filter. Filters that *select* different values of the same
attributes, such as `device == "a"` and `device == "b"`, never match together, so only the dearest selection counts.
"""

from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Mapping
from functools import lru_cache
from itertools import chain
from typing import NamedTuple, Protocol

from cluster.errors import FilterError
from cluster.language import tree
from cluster.language.computations import TERM_BYTES, steps_of, steps_of_node, steps_of_tree
from cluster.language.context import widest
from cluster.language.encoding import decode_normal
from cluster.language.expression import Lowered, Node, PresentValue, Tested, free_elements, walk
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.normal import NOTHING, AnyAtom, GeoAtom, Interval, NormalForm, OneOf, Pattern
from cluster.language.normalise import normal_form
from cluster.language.patterns import MATCHES, literal_pieces, passes
from cluster.language.terms import term_of
from cluster.language.text import template_of_text
from cluster.language.variables import variables_of
from cluster.rules.expression import Distance
from cluster.rules.parsed import ParsedRule
from cluster.rules.parser import parse_rule

BYTES_PER_STEP = 128
"""How much of a string is searched or converted in the time of one step."""
RULE_STEPS_MIN = 64
"""The cost of any rule, however simple: passing it a reading, and finding the state of the reading's key."""
RESTRICTED_STEPS = 50_000
"""The default of `worst_case_steps` for a user whose role restricts what it receives. Other users have no limit."""
_UNKNOWN_PATTERN_PASSES = 4  # for a pattern that comes from a `$name`
_SELECTIONS_MAX = 16
_SELECTING_TESTS_MAX = 4  # each can double the conjunctions

Selection = tuple[Hashable, Hashable]
"""The places, such as an attribute or its first ten characters, at which a filter requires a value; and the values."""
_ALL_READINGS: Selection = (), ()


class CostLimits(Protocol):
    """The part of `client_limits` that applies to costs."""

    @property
    def computed_steps(self) -> int: ...
    @property
    def worst_case_steps(self) -> int | None: ...
    @property
    def string_bytes(self) -> int: ...


class Cost(NamedTuple):
    """The cost of one subscription or condition."""

    computations: Mapping[str, int] = {}
    """The steps of each computation, by its name."""
    searches: Mapping[Hashable, int] = {}
    """The passes over a string of each term and of each pattern on a term. Matchers share them too."""
    rule_steps: int = 0
    rule_passes: int = 0
    selections: Collection[Selection] = ()
    """Each reading that reaches the rule has one of these."""


FREE = Cost()


def cost_of(form: bytes | None, rule: ParsedRule | None) -> Cost:
    """Return the cost of an encoded filter with its rule."""
    steps, rule_passes = _rule_cost(rule)
    if form is None or not (steps or rule_passes or form.find(TERM_BYTES) >= 0):
        return FREE
    conjunctions = decode_normal(form)
    if conjunctions == NOTHING:
        return FREE
    selections = _selections(conjunctions) if steps or rule_passes else ()
    return Cost(steps_of(form), _searches(chain(*conjunctions)), steps, rule_passes, selections)


@lru_cache(4096)
def cost_of_text(filter: str, rule: str) -> Cost:
    """Like `cost_of`, without normalising the whole filter, which can take 250 ms."""
    try:
        written = template_of_text(filter, WIDEST_LIMITS)
        steps, rule_passes = _rule_cost(parse_rule(rule, WIDEST_LIMITS) if rule else None)
    except FilterError:
        return FREE  # it never runs
    known = widest(written)
    on_terms = (one for one, _ in tree.walk(known) if tree.is_term(getattr(one, "attribute", "")))
    searches = _searches(atom for one in on_terms for atom in chain(*_normalised(one)))
    required = known.operands if isinstance(known, tree.And) else [known]
    tests = [one for one in required if isinstance(one, tree.StringMatch) or getattr(one, "operator", "") == "=="]
    selections = _selections(_normalised(tree.all_of(tests[:_SELECTING_TESTS_MAX]))) if steps or rule_passes else ()
    return Cost(steps_of_tree(written), searches, steps, rule_passes, selections)


def _normalised(node: tree.Tree) -> NormalForm:
    try:
        return normal_form(node)
    except FilterError:  # it can never be true
        return NOTHING


def _rule_cost(rule: ParsedRule | None) -> tuple[int, int]:
    if rule is None or rule.rule == "lifetime":
        return 0, 0
    nodes = rule.expressions
    free = 4 * sum(isinstance(one, Distance) for one in walk(*nodes))  # plain operands cost nothing
    return max(sum(map(steps_of_node, nodes)) - free, RULE_STEPS_MIN), sum(map(_passes, nodes))


def _passes(node: Node) -> int:
    total = 0
    for one in walk(node):
        if isinstance(one, Tested) and isinstance(test := one.predicate, tree.StringMatch):
            is_known = test.operator != "like" or not variables_of(test)
            total += passes(test.operator, test.text) if is_known else _UNKNOWN_PATTERN_PASSES
        total += isinstance(one, Lowered) and not free_elements(one)  # a list's steps cover its short strings
    return total


def _searches(atoms: Iterable[AnyAtom]) -> dict[Hashable, int]:
    found: dict[Hashable, int] = {}
    for atom in set(atoms):
        if isinstance(atom, GeoAtom) or not tree.is_term(atom.attribute):
            continue
        node = term_of(atom.attribute).node
        if isinstance(atom, Pattern):
            found[atom] = passes(atom.operator, atom.text)
        # `lower(name)` is free, because converting every attribute once reads no more than the publication.
        if not (isinstance(node, Lowered) and isinstance(node.operand, PresentValue)):
            found[atom.attribute] = _passes(node)
    return found


def _selections(form: NormalForm) -> set[Selection]:
    found = set(map(_selection, form))
    if _ALL_READINGS in found or len(found) > _SELECTIONS_MAX:
        return {_selection(set(form[0]).intersection(*form[1:]))}
    return found


def _selection(atoms: Iterable[AnyAtom]) -> Selection:
    values: dict[tuple[str, str], Hashable] = {}
    for atom in atoms:
        match atom:
            case OneOf(attribute, (value,), False):
                values[attribute, ""] = value
            case Interval(attribute, low, high) if low is not None and low == high:
                values[attribute, ""] = low
            case Pattern(attribute, "starts_with" | "ends_with" as operator, text, False):
                values[attribute, f"{operator} {len(text)}"] = text
            case Pattern(attribute, "like", text, False) if pieces := literal_pieces(text):
                values[attribute, f"like {len(pieces[0])} {len(pieces[-1])}"] = pieces[0], pieces[-1]
            case Pattern(attribute, operator, text, False) if operator == MATCHES:
                values[attribute, "/".join(one if one in ("+", "#") else "_" for one in text.split("/"))] = text
    places = tuple(sorted(values))
    return places, tuple(map(values.get, places))


class _SelectedRules:
    """The steps of the rules whose filters require values at the same places. A reading runs those of one value."""

    def __init__(self) -> None:
        self._steps: dict[Hashable, int] = {}  # by value
        self._totals: Counter[int] = Counter()  # how many values have each total; a fleet has few distinct ones

    def __bool__(self) -> bool:
        return bool(self._steps)

    @property
    def dearest(self) -> int:
        return max(self._totals)

    def add(self, values: Hashable, steps: int) -> None:
        if before := self._steps.pop(values, 0):
            self._totals[before] -= 1
            if not self._totals[before]:
                del self._totals[before]
        if total := before + steps:
            self._steps[values] = total
            self._totals[total] += 1


class CostAccount:
    """The total cost of one user's subscriptions, or of one user's conditions."""

    def __init__(self, limits: CostLimits) -> None:
        self._limits = limits
        self._pass_steps = -(-limits.string_bytes // BYTES_PER_STEP)
        self._uses: Counter[Hashable] = Counter()  # of each computation and search
        self._computed = self._searched = 0
        self._rules: dict[Hashable, _SelectedRules] = {}  # by the places of a Selection

    def count(self, cost: Cost, change: int) -> None:
        """Add (+1) or remove (-1) a cost."""
        self._computed += sum(steps * self._use(name, change) for name, steps in cost.computations.items())
        self._searched += sum(count * self._use(key, change) for key, count in cost.searches.items())
        steps = cost.rule_steps + cost.rule_passes * self._pass_steps
        for places, values in cost.selections:
            selected = self._rules.setdefault(places, _SelectedRules())
            selected.add(values, change * steps)
            if not selected:
                del self._rules[places]

    def _use(self, key: Hashable, change: int) -> int:
        """Count a use of shared work. Return +1 for the first use, -1 after the last, and otherwise 0."""
        before = self._uses.pop(key, 0)
        if before + change:
            self._uses[key] = before + change
        return bool(before + change) - bool(before)

    def _totals(self) -> tuple[int, int]:
        rules = sum(selected.dearest for selected in self._rules.values())
        return self._computed, self._searched * self._pass_steps + rules

    def refusal(self, changes: list[tuple[Cost, Cost]], subject: str, *, is_restricted: bool) -> tuple[str, int] | None:
        """Return why replacing these costs, each given as (former, new), exceeds a limit, and that limit; or None.

        A change that adds nothing is always accepted. `is_restricted` is whether the user receives less than all.
        """
        if all(new is FREE for _, new in changes):
            return None
        computed_before, worst_before = self._totals()
        self._replace(changes, 1)
        computed, worst = self._totals()
        self._replace(changes, -1)
        if computed > max(computed_before, limit := self._limits.computed_steps):
            return (
                f"the filters of this user's {subject} would take {computed:,} steps per publication, but "
                f"client_limits.computed_steps is {limit:,}: remove some, raise the limit, or share an expression by "
                "writing a - b > 2 instead of a > b + 2"
            ), limit
        most = self._limits.worst_case_steps
        if most is None and is_restricted:
            most = RESTRICTED_STEPS
        if most is not None and worst > max(worst_before, limit := most):
            return (
                f"the rules and text searches of this user's {subject} would take {worst:,} steps for the longest "
                f"lists and strings, but client_limits.worst_case_steps is {limit:,}: remove some, raise the limit, or "
                'let each rule\'s filter select its own readings, as in device == "a"; '
                "identical rules can use shared=True"
            ), limit
        return None

    def _replace(self, changes: list[tuple[Cost, Cost]], direction: int) -> None:
        for former, new in changes:
            self.count(new if direction > 0 else former, 1)
            self.count(former if direction > 0 else new, -1)
