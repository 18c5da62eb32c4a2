"""Describes a source to those who search for sources: what it announces, and the details that it reports."""

from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Final

import msgspec

from cluster.errors import FilterError
from cluster.language.covering import by_attribute, covers, implies, intersection, number_range
from cluster.language.denormalise import tree_of_normal
from cluster.language.inputs import has_inputs, terms_in
from cluster.language.leaves import Draft
from cluster.language.normal import ABSENT, Conjunction, GeoAtom, Kinds, NormalForm, OneOf
from cluster.language.printer import text_of
from cluster.language.tree import Scalar, is_term, literal

DETAILS_BYTES: Final = 512
"""Maximum encoded size of a source's details."""

_decode_details = msgspec.msgpack.Decoder(dict[str, Scalar]).decode


class SourceCard:
    """An announced source, as listed by `Client.sources`.

    Attributes:
        publisher: The client id of the source.
        number: Distinguishes the sources of one client.
        details: What the source has reported about itself with `Source.describe`, such as its battery level.
    """

    def __init__(self, publisher: str, number: int, form: NormalForm, details: bytes = b"") -> None:
        self.publisher = publisher
        self.number = number
        self.details: Mapping[str, Scalar] = details_of(details)
        self._form = form

    @property
    def announcement(self) -> str:
        """The filter that every reading of the source satisfies."""
        tree = tree_of_normal(self._form)
        return "true" if tree is None else text_of(tree)

    @cached_property
    def fixed(self) -> Mapping[str, Scalar]:
        """The attributes that have the same value in every reading of the source."""
        lists = ([atom for atom in conjunction if type(atom) is OneOf] for conjunction in self._form)
        first, *others = ({one.attribute: one.values[0] for one in atoms if _is_fixed(one)} for atoms in lists)
        return {name: value for name, value in first.items() if all(_is_same(one.get(name), value) for one in others)}

    def range(self, name: str) -> tuple[float, float] | None:
        """Return the lowest and highest announced value of an attribute, or None unless both are numbers."""
        ends = [end for known in self._known for end in number_range(known.get(name, ())) or (None,)]
        numbers = [end for end in ends if end is not None]
        return (min(numbers), max(numbers)) if len(numbers) == len(ends) else None

    @cached_property
    def _known(self) -> list[Draft]:
        """The tests of each announced `or` branch, by attribute. A detail replaces those of a varying attribute."""
        details: Draft = {name: (OneOf(name, (value,)),) for name, value in self.details.items()}
        details = {name: atoms for name, atoms in details.items() if name not in self.fixed}
        return [by_attribute(conjunction) | details for conjunction in self._form]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, SourceCard) and repr(self) == repr(other)  # repr, because 1 == True

    def __hash__(self) -> int:
        return hash((self.publisher, self.number))

    def __repr__(self) -> str:
        return f"SourceCard({self.publisher!r}, {self.number}, {self.announcement!r}, details={self.details!r})"


def without_details(card: SourceCard) -> SourceCard:
    """Return a card with only what the source has announced about its readings."""
    return SourceCard(card.publisher, card.number, card._form) if card.details else card


def could_match(card: SourceCard, form: NormalForm) -> bool:
    """Return whether a filter can be true for the announced attributes and the details. Others count as absent."""
    return any(_overlaps(known, conjunction) for known in card._known for conjunction in form)


def is_covered(announcement: NormalForm, permitted: NormalForm) -> bool:
    """Return whether a user who may receive `permitted` may receive everything that a source announces."""
    tested = {atom.attribute for atoms in permitted for atom in atoms if not isinstance(atom, GeoAtom)}
    tested = {name for name in tested if not is_term(name)}
    # An attribute that the permission tests, but that the source does not announce, counts as absent.
    closed = tuple(
        (*atoms, *(Kinds(name, ABSENT) for name in tested - by_attribute(atoms).keys())) for atoms in announcement
    )
    tests = tuple(atom for atoms in permitted for atom in atoms)
    return covers(permitted, tuple((*atoms, *_fixed_terms(by_attribute(atoms), tests)) for atoms in closed))


def encode_details(details: Mapping[str, object]) -> bytes:
    """Encode a source's details, omitting those that are None.

    Raises:
        FilterError: A value is not a number, a string or a bool.
        ValueError: The details are too large.
    """
    values = {str(name): literal(value) for name, value in details.items() if value is not None}
    encoded = msgspec.msgpack.encode(values) if values else b""
    if len(encoded) > DETAILS_BYTES:
        raise ValueError(f"the details have {len(encoded)} bytes, the limit is {DETAILS_BYTES}")
    return encoded


def details_of(encoded: bytes) -> dict[str, Scalar]:
    """Decode details that any client may have written. The SDK never sends invalid ones, which count as none."""
    try:
        return {name: literal(value) for name, value in _decode_details(encoded).items()} if encoded else {}
    except msgspec.DecodeError, ValueError, FilterError:
        return {}


def _is_fixed(atom: OneOf) -> bool:
    return len(atom.values) == 1 and not atom.negated


def _is_same(one: object, other: object) -> bool:
    return one == other and isinstance(one, bool) == isinstance(other, bool)  # in Python, 1 == True


def _fixed_terms(known: Draft, tests: Conjunction) -> Iterator[OneOf | Kinds]:
    """Yield the values of the tested expressions that read only fixed attributes."""
    for name, term in terms_in(*tests).items():
        atoms = (atom for one in term.names for atom in known.get(one, ()))
        values = {atom.attribute: atom.values[0] for atom in atoms if type(atom) is OneOf and _is_fixed(atom)}
        if not term.path and values.keys() == term.names:
            yield Kinds(name, ABSENT) if (value := term.compute(values)) is None else OneOf(name, (value,))


def _overlaps(known: Draft, conjunction: Conjunction) -> bool:
    if not has_inputs(known, conjunction):
        return False
    for atom in conjunction:
        if isinstance(atom, GeoAtom) and implies(known, msgspec.structs.replace(atom, negated=not atom.negated)):
            return False
    return intersection(known | by_attribute(tuple(_fixed_terms(known, conjunction))), conjunction) is not None
