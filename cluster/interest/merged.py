"""Merges the filters that want a source's readings into one small filter, for an edge or a link.

The merged filter matches every announced reading that any of the filters matches. Conjunctions that another one covers
are dropped. If the rest exceeds the limits below, similar conjunctions are replaced by their *hull*, one conjunction
that covers them all. The source then sends more than is wanted, and never less. For example, the hull of
`no2 > 40 and zone == 1` and `no2 > 60` is `no2 >= 40`.

A conjunction is one `or` branch of a filter, an *atom* is one of its tests, and a *draft* is its atoms by attribute.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import filterfalse
from typing import Final

from cluster.language.combine import Atoms, member
from cluster.language.covering import by_attribute, implies, intersection, number_range, roots
from cluster.language.denormalise import tree_of_normal
from cluster.language.inputs import without_terms
from cluster.language.leaves import Draft
from cluster.language.limits import DEFAULT_LIMITS
from cluster.language.normal import AnyAtom, Conjunction, Interval, NormalForm, OneOf, Pattern
from cluster.language.printer import text_of
from cluster.language.topics import is_topic_test
from cluster.language.tree import measure

EVERYTHING: Final[NormalForm] = ((),)
CONJUNCTIONS_MAX: Final = 16
TEXT_BYTES_MAX: Final = 2048
PREDICATES_MAX: Final = DEFAULT_LIMITS.predicates - 8
"""Leaves some predicates for the receiver, which adds its own before it subscribes with the merged filter."""
INPUT_MAX: Final = 5_000
"""More conjunctions than this give EVERYTHING, because merging them would stall the connection point."""
_EXACT_MAX: Final = 256
"""More conjunctions than this are first reduced to hulls, which is cheaper than comparing each with others."""


def merged_filter(announcement: NormalForm, forms: Iterable[NormalForm]) -> NormalForm:
    """Return one small filter that matches each reading that satisfies the announcement and any of the filters.

    The result omits the tests that the announcement implies, so it is meaningful only for announced readings. It is
    empty if no filter can match, and EVERYTHING if all readings are wanted. Its text fits the default filter limits.
    """
    # Expressions and `matches` tests cannot be merged into a range or a prefix, so they are left out, which widens the
    # filter. The other tests of a topic pattern select nearly the same topics as its `matches` test.
    conjunctions = [tuple(filterfalse(is_topic_test, without_terms(one))) for form in forms for one in form]
    if len(conjunctions) > INPUT_MAX or not all(conjunctions):
        return EVERYTHING
    if len(conjunctions) > _EXACT_MAX:
        *_, groups = _groupings(conjunctions, 2 * CONJUNCTIONS_MAX)
        conjunctions = list(map(_hull, groups))
    announced = list(map(by_attribute, announcement))
    # Keep the conjunctions that an announced reading can match, without the tests that all such readings pass.
    relevant = roots(
        tuple(atom for atom in conjunction if not all(implies(branch, atom) for branch in announced))
        for conjunction in conjunctions
        if any(intersection(branch, conjunction) is not None for branch in announced)
    )
    if _fits(relevant):
        return _sorted(relevant)
    for groups in reversed(list(_groupings(relevant, CONJUNCTIONS_MAX))):
        hulls = roots(map(_hull, groups))
        if _fits(hulls):
            return _sorted(hulls)
    # Even a single hull is too large, so drop its longest tests.
    atoms = sorted(hulls[0], key=lambda atom: len(repr(atom)))
    while not _fits([tuple(atoms)]):
        atoms.pop()
    return (tuple(atom for atom in hulls[0] if atom in atoms),)


def _sorted(conjunctions: list[Conjunction]) -> NormalForm:
    """Order the conjunctions, so that the same filters in another order do not look like a change."""
    return tuple(sorted(conjunctions, key=repr))


def _fits(conjunctions: list[Conjunction]) -> bool:
    if len(conjunctions) > CONJUNCTIONS_MAX:
        return False
    lists = (atom.values for conjunction in conjunctions for atom in conjunction if type(atom) is OneOf)
    if any(len(values) > DEFAULT_LIMITS.list_values for values in lists):
        return False
    tree = tree_of_normal(tuple(conjunctions)) if conjunctions else None
    return tree is None or (measure(tree)[0] <= PREDICATES_MAX and len(text_of(tree).encode()) <= TEXT_BYTES_MAX)


def _groupings(conjunctions: list[Conjunction], count: int) -> Iterator[list[list[Draft]]]:
    """Yield partitions of the conjunctions into 1, 2, ... `count` groups of similar ones.

    Each step halves the group that is spread widest, as a k-d tree does. Conjunctions that test different attributes
    are separated first, because a hull loses each attribute that one of its members does not test.
    """
    drafts = list(map(by_attribute, conjunctions))
    positions = _positions(drafts)

    def widest(members: list[int]) -> tuple[float, list[int], list[int]]:
        """Return the group's largest spread in one attribute, and the two halves along that attribute."""
        columns: dict[str, list[float]] = {}
        for index in members:
            for name, position in positions[index].items():
                columns.setdefault(name, []).append(position)
        # Positions differ by at most 1, so a spread above 2 gives priority to an attribute that only some members test.
        spreads = {
            name: 2 + len(column) / len(members) if len(column) < len(members) else max(column) - min(column)
            for name, column in columns.items()
        }
        if not any(spreads.values()):
            return 0, members, []
        name = max(sorted(spreads), key=spreads.__getitem__)
        # -1 stands for "not tested", so a cut there separates the members that test the attribute from the rest.
        cut = -1 if spreads[name] > 1 else min(columns[name]) + spreads[name] / 2
        halves: tuple[list[int], list[int]] = [], []
        for index in members:
            halves[positions[index].get(name, -1) > cut].append(index)
        return spreads[name] if all(halves) else 0, *halves

    groups = [widest(list(range(len(drafts))))]
    while True:
        yield [[drafts[index] for index in lower + upper] for _, lower, upper in groups]
        groups.sort(key=lambda group: group[0])
        spread, lower, upper = groups[-1]
        if len(groups) == count or not spread:
            return
        groups.pop()
        groups += [widest(lower), widest(upper)]


def _positions(drafts: list[Draft]) -> list[dict[str, float]]:
    """Give each conjunction a position from 0 to 1 on each attribute that it tests. Similar tests are close."""
    positions: list[dict[str, float]] = [{} for _ in drafts]
    columns: dict[str, dict[int, Atoms]] = {}
    for index, draft in enumerate(drafts):
        for name, atoms in draft.items():
            columns.setdefault(name, {})[index] = atoms
    for name, column in columns.items():
        ranges = [bounds for atoms in column.values() if (bounds := number_range(atoms))]
        if len(ranges) == len(column):
            # Half of each range's midpoint, or of its only bound. Halving keeps the span below from overflowing.
            numbers = [sum(end / 4 for end in ends if end is not None) * (1 + (None in ends)) for ends in ranges]
        else:
            texts = list(map(repr, column.values()))
            ranks = {text: rank for rank, text in enumerate(sorted(set(texts)))}
            numbers = [ranks[text] for text in texts]
        lowest = min(numbers)
        span = max(numbers) - lowest or 1
        for index, number in zip(column, numbers, strict=True):
            positions[index][name] = (number - lowest) / span
    return positions


def _hull(drafts: Sequence[Draft]) -> Conjunction:
    """Return a conjunction that each of the given ones implies."""
    names = sorted(set(drafts[0]).intersection(*drafts))
    return tuple(atom for name in names for atom in _attribute_hull(name, [draft[name] for draft in drafts]))


def _attribute_hull(name: str, tests: list[Atoms]) -> Sequence[AnyAtom]:
    # `tests` holds each conjunction's atoms on this attribute. The hulls are tried from the tightest to the loosest:
    # the union of the listed values, one interval, a common prefix, and the atoms that all conjunctions imply.
    lists = [atoms[0].values for atoms in tests if type(atoms[0]) is OneOf and not atoms[0].negated]
    if len(lists) == len(tests):
        union = member(name, tuple(value for values in lists for value in values), negated=False)
        if len(union.values) <= DEFAULT_LIMITS.list_values and len(repr(union.values)) <= TEXT_BYTES_MAX * 3 // 4:
            return (union,)
    # A single conjunction is its own hull, and only has to become smaller. Dropping an atom widens it.
    elif len(tests) == 1:
        return [atom for atom in tests[0] if len(repr(atom)) <= TEXT_BYTES_MAX // 2]
    ranges = [found for atoms in tests if (found := number_range(atoms))]
    if len(ranges) == len(tests):
        lows = [low for low, _ in ranges if low is not None]
        highs = [high for _, high in ranges if high is not None]
        # One unbounded range leaves that side unbounded. The bounds are closed, which at worst adds the end points.
        low, high = min(lows) if len(lows) == len(tests) else None, max(highs) if len(highs) == len(tests) else None
        return () if low is None and high is None else (Interval(name, low, high, False, False),)
    prefix = _common_prefix([_prefix(atoms) for atoms in tests])
    if prefix:
        return (Pattern(name, "starts_with", prefix),)
    return [atom for atom in tests[0] if all(implies({name: atoms}, atom) for atoms in tests)]


def _prefix(atoms: Atoms) -> str:
    """Return a text that every value that passes the tests starts with."""
    for atom in atoms:
        if type(atom) is OneOf and not atom.negated:
            return _common_prefix([value if isinstance(value, str) else "" for value in atom.values])
        if type(atom) is Pattern and atom.operator == "starts_with" and not atom.negated:
            return atom.text
    return ""


def _common_prefix(texts: list[str]) -> str:
    first, last = min(texts), max(texts)
    return first[: next((index for index, char in enumerate(first) if char != last[index]), len(first))]
