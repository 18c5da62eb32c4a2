"""What a source announces that it may publish, and the test of whether a filter can match any of it.

An announcement is a filter that every reading of the source satisfies, with two additions that a filter could express
only at exponential size: a reading may omit the `optional` attributes, and a closed announcement rules out all
attributes that it does not name.

An *atom* is one test of a filter, and a *draft* holds the atoms of one `or` branch by attribute.

The overlap test errs in one direction only. If some announced reading matches the filter, the test says so.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from msgspec.structs import replace

from cluster.errors import FilterError
from cluster.language import tree
from cluster.language.combine import combine
from cluster.language.covering import attribute_of, by_attribute, implies, names_of
from cluster.language.holds import holds
from cluster.language.inputs import has_inputs, without_terms
from cluster.language.leaves import Draft
from cluster.language.normal import ABSENT, NULL, Conjunction, GeoAtom, Kinds, NormalForm, OneOf, Value

CONJUNCTIONS_MAX: Final = 16
"""The maximum number of alternatives (`or` branches) in an announcement."""
_KINDS: Final[dict[object, str]] = {float: "number", int: "number", str: "string", bool: "bool"}


class Announcement:
    """The set of readings that a source may publish.

    Args:
        form: A filter that each reading satisfies, apart from its tests of optional attributes that the reading omits.
        is_open: Whether a reading may also have attributes that `form` does not name.
    """

    __slots__ = ("_alternatives", "form", "is_open", "names", "optional")

    def __init__(self, form: NormalForm, optional: Iterable[str] = (), *, is_open: bool) -> None:
        self.form = form
        self.is_open = is_open
        self._alternatives = [by_attribute(conjunction) for conjunction in form]
        self.names = frozenset(name for conjunction in form for atom in conjunction for name in names_of(atom))
        self.optional = self.names.intersection(optional)

    def overlaps(self, conjunction: Conjunction) -> bool:
        """Return whether an announced reading can satisfy one `or` branch of a filter."""
        plain = without_terms(conjunction)
        if plain is not conjunction and not self.is_open and not has_inputs(self.names, conjunction):
            return False
        tests = by_attribute(plain)
        return any(self._intersect(draft, tests) is not None for draft in self._alternatives)

    def misfit(self, reading: Mapping[str, object]) -> str:
        """Return why a reading is not among the announced ones, or "" if it is."""
        if not self.is_open and (others := reading.keys() - self.names):
            return f"not announced: {', '.join(sorted(others))}"
        omitted = self.optional.difference(reading)
        first_failures = [
            next((atom for atom in conjunction if attribute_of(atom) not in omitted and not holds(atom, reading)), None)
            for conjunction in self.form
        ]
        if None in first_failures or first_failures[0] is None:
            return ""
        name = attribute_of(first_failures[0])
        return f"not as announced: {name} is {repr(reading[name])[:100] if name in reading else 'missing'}"

    def with_values(self, values: Mapping[str, Value]) -> Announcement:
        """Return the announcement of the same readings after these attributes have been overwritten."""
        fixed = [Kinds(name, NULL) if value is None else OneOf(name, (value,)) for name, value in values.items()]
        form = tuple((*without(conjunction, values), *fixed) for conjunction in self.form)
        return Announcement(form, self.optional.difference(values), is_open=self.is_open)

    def within(self, form: NormalForm) -> Announcement | None:
        """Narrow the announcement to the readings that match a filter. Return None if none does.

        If the result would have too many alternatives, the announcement is returned unchanged.
        """
        conjunctions: list[Conjunction] = []
        for tests in map(by_attribute, map(without_terms, form)):
            for draft in self._alternatives:
                if (both := self._intersect(draft, tests)) is not None:
                    conjunctions.append(tuple(atom for atoms in both.values() for atom in atoms))
            if len(conjunctions) > CONJUNCTIONS_MAX:
                return self
        return Announcement(tuple(conjunctions), self.optional, is_open=self.is_open) if conjunctions else None

    def _intersect(self, draft: Draft, tests: Draft) -> Draft | None:
        """Return the AND of one announced alternative and a filter's tests, or None if they contradict."""
        both = dict(draft)
        for name, atoms in tests.items():
            is_possible = self.is_open or name in self.names
            combined = combine(name, draft.get(name, ()) + atoms) if is_possible else None
            if combined is None:
                # No announced value passes these tests, so only a reading that omits the attribute can match.
                if (is_possible and name not in self.optional) or not all(holds(atom, {}) for atom in atoms):
                    return None
                combined = (Kinds(name, ABSENT),)
            for atom in atoms:  # an area tests two attributes, so it is compared with the whole alternative
                if isinstance(atom, GeoAtom) and implies(draft, replace(atom, negated=not atom.negated)):
                    return None
            both[name] = combined
        return both


def without(conjunction: Conjunction, names: Iterable[str]) -> Conjunction:
    """Drop a conjunction's tests of these attributes, which can only widen it."""
    dropped = frozenset(names)
    return tuple(atom for atom in conjunction if dropped.isdisjoint(names_of(atom)))


def is_varying(value: object) -> bool:
    """Return whether an argument of `Client.advertise` describes several values, and not a single fixed one."""
    return isinstance(value, tuple | list | set | frozenset | type)


def described(attributes: Mapping[str, object]) -> tree.Tree:
    """Return the filter for the arguments of `Client.advertise`. Raises FilterError."""
    tests: list[tree.Tree] = []
    for name, value in attributes.items():
        try:
            tests.append(_test(name, value))
        except FilterError as error:
            raise FilterError(f"announced attribute {name!r}: {error.reason}") from error
    return tree.all_of(tests)


def _test(name: str, value: object) -> tree.Tree:
    if isinstance(value, tuple):
        if len(value) != 2:
            raise FilterError("a tuple is a range, (low, high); write several values as a list")
        low, high = value
        if low is None:
            return tree.kind_test(name, "number") if high is None else tree.comparison(name, "<=", high)
        return tree.comparison(name, ">=", low) if high is None else tree.between(name, low, high)
    if isinstance(value, list | set | frozenset):
        return tree.member_of(name, value)
    if isinstance(value, type):
        if value not in _KINDS:
            raise FilterError(f"the type must be float, int, str or bool, not {value.__name__}")
        return tree.kind_test(name, _KINDS[value])
    return tree.kind_test(name, "null") if value is None else tree.comparison(name, "==", value)
