"""Finds a reading that one filter matches and another does not, to show that the other does not cover it."""

from collections.abc import Iterator
from itertools import islice, product
from typing import Final

from cluster.language.combine import Atoms
from cluster.language.covering import remainders
from cluster.language.expression import Constant, is_path, walk
from cluster.language.holds import normal_matches, value_holds
from cluster.language.inputs import atom_inputs
from cluster.language.normal import GeoAtom, Interval, NormalForm, OneOf, Pattern, StringInterval
from cluster.language.terms import term_of
from cluster.language.tree import is_term

TRIES: Final = 200
"""How many remainders (possibly uncovered parts of the narrow filter) are examined, and how many readings in each."""
_ABSENT: Final = object()
_SHARES: Final = (0.5, 0.1, 0.9, 0.01, 0.99, 0.3, 0.7)
"""The positions inside a range that are tried. Those near the ends find the rim of a circle."""


def counterexample(wide: NormalForm, narrow: NormalForm) -> dict[str, object] | None:
    """Return a reading that `narrow` matches and `wide` does not, or None if none was found."""
    for rest in islice(remainders(wide, narrow), TRIES):
        choices = {name: _passing_values(atoms) for name, atoms in rest.items() if not is_term(name)}
        for term in filter(is_term, rest):
            guesses = _input_guesses(term, rest[term])
            for name in sorted(atom_inputs(*rest[term]) - rest.keys()):
                choices.setdefault(name.replace("*", "0") if is_path(name) else name, []).extend(guesses)
        for values in islice(product(*choices.values()), TRIES):
            reading = {name: value for name, value in zip(choices, values, strict=True) if value is not _ABSENT}
            if normal_matches(narrow, reading) and not normal_matches(wide, reading):
                return reading
    return None


def _input_guesses(term: str, atoms: Atoms) -> list[object]:
    """Return values to try for the attributes of an expression: its wanted result, and those near its constants."""
    constants = [node.value for node in walk(term_of(term).node) if isinstance(node, Constant)]
    near = [one + step for one in constants if not isinstance(one, str) for step in (-1, 1)]
    return [*_passing_values(atoms)[:1], 0, 1, *constants, *near]


def _passing_values(atoms: Atoms) -> list[object]:
    """Return values that pass one attribute's tests. Only a range gives several, as it may be part of a position."""
    tests = [atom for atom in atoms if not isinstance(atom, GeoAtom)]
    if all(value_holds(atom) for atom in tests) and len(tests) == len(atoms):
        return [_ABSENT]
    passing = [value for value in _guesses(atoms) if all(value_holds(atom, value) for atom in tests)]
    return passing[: len(_SHARES) if any(type(atom) is Interval for atom in atoms) else 1]


def _guesses(atoms: Atoms) -> Iterator[object]:
    for atom in atoms:
        if type(atom) is OneOf:
            yield from atom.values
        elif type(atom) is Interval:
            if atom.low is not None and atom.high is not None:
                inside = [atom.low + (atom.high - atom.low) * share for share in _SHARES]
                yield from (*(round(one, 6) for one in inside), inside[0])
            else:
                yield from (end + step for end in (atom.low, atom.high) if end is not None for step in (0, 1, -1, 0.5))
        elif type(atom) is StringInterval:
            yield from (f"{end}{more}" for end in (atom.low, atom.high) if end is not None for more in ("", "a"))
    texts = [atom.text for atom in atoms if type(atom) is Pattern and not atom.negated]
    yield from ("".join(texts), "".join(reversed(texts)), f"{''.join(texts)}~", f"~{''.join(texts)}") if texts else ()
    yield from (0, 1, 0.5, -1, "a", "", "~", True, False, None)
