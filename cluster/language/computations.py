"""Rewrites the terms of a filter as tests of derived attributes, which all subscriptions in a matcher share.

A *computation* derives such attributes from a publication. Most terms are their own computation. A term on a list
contains its constant, so the common ones are tested on a summary of the list instead:

    any(cells) < 3          lowest < 3
    all(cells) < 3          highest < 3 and uniform is number
    any(tags) == "a"        exists ='a'
    all(tags) != "a"        missing ='a' and uniform is string

`uniform` exists if the list is complete and its elements have one type. The matching index runs the computations, and
the connection point charges their steps to the subscriber.
"""

import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache, partial
from hashlib import blake2b
from itertools import chain, product
from typing import Any, NamedTuple, cast

from msgspec.structs import replace

from cluster.language.combine import Atoms, combine
from cluster.language.cut_lists import is_whole
from cluster.language.encoding import decode_normal
from cluster.language.expression import (
    Compared,
    Constant,
    Element,
    Node,
    PresentValue,
    Quantified,
    Tested,
    children,
    elements_of,
    rewritten,
    walk,
)
from cluster.language.normal import ABSENT, BOOL, NOTHING, NUMBER, AnyAtom, GeoAtom, Interval, Kinds, NormalForm, OneOf
from cluster.language.predicates import kind_of
from cluster.language.terms import Term, term_of
from cluster.language.tree import TERM, Membership, Tree, attributes_of, is_term

TERM_BYTES = TERM.encode()
"""Every encoded normal form with a term contains these bytes."""
LIST_STEPS = 64
"""How many elements a list is assumed to have when its cost is counted."""
_FULL_LIST_STEPS = 256  # replaces LIST_STEPS for an expression that a matcher interprets once per element

_NAME_CHARACTERS = 257  # more than a published name can have, so that no publisher can forge a derived attribute
_MEMBER_CHARACTERS_MAX = 256
_MEMBERS_MAX = 16  # values of an `in` test that are looked up in a summary
_EXPANDED_MAX = 64  # conjunctions that `any(tags) in (...)` may expand to
_NEGATED = {"<": ">=", "<=": ">", ">": "<=", ">=": "<", "==": "!=", "!=": "=="}
_ELEMENT = "\0each"

type _Summary = Callable[[list[Any]], dict[str, Any]]


class Computation(NamedTuple):
    name: str
    """Identifies the computation. The names of its derived attributes start with it."""
    derive: Callable[[Mapping[str, Any]], dict[str, Any]]
    """Returns the derived attributes of a publication, without the unknown ones."""
    node: Node
    steps: int
    """The cost per publication: the number of operands, operators and functions to evaluate."""
    needs: bytes
    """Nothing is derived from an encoded publication that lacks these bytes."""


def with_derived(form: NormalForm) -> tuple[NormalForm, dict[str, Computation]]:
    """Return an equivalent filter that tests derived attributes instead of terms, and its computations by name."""
    replacements = _replacements(form)
    conjunctions: list[Atoms] = []
    for atoms in form:
        plain, choices = [], []
        for atom in atoms:
            if found := replacements.get(atom):
                choices.append(found[1])
            else:
                plain.append(atom)
        combined = (_combined(tuple(chain(*chosen))) for chosen in product(*choices))
        conjunctions += [(*derived, *plain) for derived in combined if derived is not None]
    return tuple(conjunctions) or NOTHING, {one.name: one for one, _ in replacements.values()}


def steps_of(encoded: bytes | None) -> dict[str, int]:
    """Return the steps of each computation of an encoded filter, by name."""
    if encoded is None or encoded.find(TERM_BYTES) < 0:
        return {}
    return {one.name: one.steps for one, _ in _replacements(decode_normal(encoded)).values()}


def steps_of_tree(tree: Tree) -> dict[str, int]:
    """Like `steps_of`, without normalising. A term counts as its summary only if its negation has one too."""
    steps = {}
    for text in filter(is_term, attributes_of(tree)):
        found = _on_summary(text, True) and _on_summary(text, False)
        computation = found[0] if found else _of_term(text)
        steps[computation.name] = computation.steps
    return steps


def without_derived(atoms: Iterable[Any], names: set[str]) -> Atoms:
    """Return the atoms that need none of these computations."""
    return tuple(one for one in atoms if isinstance(one, GeoAtom) or one.attribute[:_NAME_CHARACTERS] not in names)


def _replacements(form: NormalForm) -> dict[AnyAtom, tuple[Computation, list[Atoms]]]:
    """Return for each atom on a term its computation, and the alternative tests that replace the atom."""
    replacements: dict[AnyAtom, tuple[Computation, list[Atoms]]] = {}
    conjunctions = len(form)
    for atom in dict.fromkeys(chain(*form)):
        if isinstance(atom, GeoAtom) or not is_term(atom.attribute):
            continue
        found = None
        if isinstance(atom, OneOf) and len(atom.values) == 1 and type(atom.values[0]) is bool:
            found = _on_summary(atom.attribute, atom.values[0] != atom.negated)
        if found is None or conjunctions * len(found[1]) > max(len(form), _EXPANDED_MAX):
            own = _of_term(atom.attribute)
            found = own, [(replace(atom, attribute=own.name),)]
        replacements[atom] = found
        conjunctions *= len(found[1])
    return replacements


def _combined(atoms: tuple[Any, ...]) -> Atoms | None:
    """Merge the atoms on each attribute, as the normal form requires. Return None if they contradict."""
    if len({atom.attribute for atom in atoms}) == len(atoms):
        return atoms
    by_name: defaultdict[str, Atoms] = defaultdict(tuple)
    for atom in atoms:
        by_name[atom.attribute] += (atom,)
    merged = [combine(name, own) for name, own in by_name.items()]
    return None if None in merged else tuple(atom for own in merged for atom in own or ())


def _computation(identity: str, node: Node, derive: Callable[..., dict[str, Any]]) -> Computation:
    name = sys.intern(blake2b(identity.encode(), digest_size=16).hexdigest().ljust(_NAME_CHARACTERS))
    nodes = list(walk(node))
    lists = [max(one.path.split("*"), key=len) for one in nodes if isinstance(one, Element)]
    needs = max(lists + [one.name for one in nodes if isinstance(one, PresentValue)], key=len, default="")
    steps = LIST_STEPS if isinstance(node, Element) else steps_of_node(node, per_element=bool(lists))
    return Computation(name, partial(derive, name), node, steps, needs.encode())


def steps_of_node(node: Node, *, per_element: bool = False) -> int:
    """Return the steps of interpreting an expression for the longest list."""
    per_element = per_element or isinstance(node, Quantified)
    listed = len(getattr(node.predicate, "values", ())) if isinstance(node, Tested) else 0
    own = _FULL_LIST_STEPS + listed * LIST_STEPS if per_element else 1 + listed
    return own + sum(steps_of_node(one, per_element=per_element) for one in children(node))


@lru_cache(1024)
def _of_term(text: str) -> Computation:
    term = term_of(text)

    def derive(name: str, attributes: Mapping[str, Any]) -> dict[str, Any]:
        return {} if (value := term.compute(attributes)) is None else {name: value}

    return _computation(text, term.node, derive)


@lru_cache(1024)
def _on_summary(text: str, truth: bool) -> tuple[Computation, list[Atoms]] | None:
    """Return a list's summary and the alternative tests of it that mean `term == truth`; None if there are none."""
    node = term_of(text).node
    values: tuple[Any, ...]
    match node:
        case Quantified(element, Compared(operator, operand, Constant(value))):
            values = (value,)
        case Quantified(element, Tested(operand, Membership(_, values))):
            operator = "=="
        case _:
            return None
    operator = operator if truth else _NEGATED[operator]
    of_all = (element.quantifier == "all") == truth  # a false `any` is a true `all` of the negation
    kind, *other_kinds = set(map(kind_of, values))
    choices: list[Atoms]
    if kind == NUMBER and operator[0] in "<>":
        summary, is_upper, is_open = _of_list(element.path, operand, _extremes), operator[0] == "<", "=" not in operator
        name = summary.name + ("highest" if is_upper == of_all else "lowest")
        bound = cast(float, values[0])
        low, high = (None, bound) if is_upper else (bound, None)
        choices = [(Interval(name, low, high, is_open and not is_upper, is_open and is_upper),)]
    elif operator == ("!=" if of_all else "==") and not other_kinds and all(map(_is_short, values)):
        summary = _of_list(element.path, operand, _members)
        tests = [Kinds(summary.name + member, ABSENT if of_all else BOOL) for member in _members(list(values))]
        if len(tests) > _MEMBERS_MAX:
            return None
        choices = [tuple(tests)] if of_all else [(test,) for test in tests]
    else:
        return None
    return summary, [(*choices[0], Kinds(summary.name + "uniform", kind))] if of_all else choices


def _of_list(path: str, operand: Node, summarise: _Summary) -> Computation:
    of_element = rewritten(operand, lambda one: PresentValue(_ELEMENT) if isinstance(one, Element) else one)
    term = None if isinstance(operand, Element) else Term(of_element)

    def derive(name: str, attributes: Mapping[str, Any]) -> dict[str, Any]:
        values = elements_of(path, attributes)
        if term is not None:
            inputs = {one: attributes.get(one) for one in term.names}
            values = [term.compute(inputs | {_ELEMENT: value}) for value in values]
        derived = {name + key: value for key, value in summarise(values).items()}
        if is_whole(path, attributes) and len(set(map(kind_of, values))) == 1:
            derived[name + "uniform"] = values[0]
        return derived

    return _computation(repr((summarise.__name__, path, of_element)), operand, derive)


def _extremes(values: list[Any]) -> dict[str, Any]:
    numbers = [value for value in values if type(value) is float or type(value) is int]
    return {"lowest": min(numbers), "highest": max(numbers)} if numbers else {}


def _members(values: list[Any]) -> dict[str, Any]:
    canonical = (int(one) if type(one) is float and one.is_integer() else one for one in values if _is_short(one))
    return {f"={one!r}": True for one in canonical}


def _is_short(value: object) -> bool:
    return not isinstance(value, str) or len(value) <= _MEMBER_CHARACTERS_MAX
