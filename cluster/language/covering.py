"""Decides whether one filter covers another: whether it matches every reading that the other matches.

A covers B if nothing is left of B after subtracting each conjunction of A. The answer "yes" is always right. "No" means
"not shown": the test knows only the contradictions that `combine.py` finds, simple relations between string patterns,
and circles that contain a circle or a box. It also gives up after a fixed amount of work.
For example, `x < 5 or x > 3` covers `x > 0`: subtracting `x < 5` leaves `x >= 5`, which implies `x > 3`.

A `Draft` is a conjunction whose tests (atoms, `normal.py`) are grouped by attribute.

Source: CUPUS, OpenIoT deliverable D4.5.1, section 4.4.1.
"""

from collections.abc import Iterable, Iterator
from itertools import product
from typing import Final

from msgspec.structs import replace

from cluster.language.combine import Atoms, combine
from cluster.language.geo import is_place, metres_between
from cluster.language.holds import holds, kinds_of, value_holds
from cluster.language.leaves import Draft
from cluster.language.normal import (
    ANY_KIND,
    NUMBER,
    STRING,
    AnyAtom,
    Conjunction,
    GeoAtom,
    Interval,
    Kinds,
    Near,
    NormalForm,
    OneOf,
    Pattern,
    StringInterval,
)

STEPS_MAX: Final = 20_000
"""How many pairs of conjunctions `covers` compares before it gives up."""
ROOTS_MAX: Final = 32
_MARGIN_METRES: Final = 1.0
"""Exceeds the rounding error of a distance."""


def covers(wide: NormalForm, narrow: NormalForm) -> bool:
    """Return True if `wide` matches every reading that `narrow` matches, and False if not or if that is not known."""
    return next(remainders(wide, narrow), None) is None


def remainders(wide: NormalForm, narrow: NormalForm) -> Iterator[Draft]:
    """Yield parts of `narrow` that are not shown to be inside `wide`. Yields nothing if `wide` covers `narrow`."""
    steps = STEPS_MAX
    pending = [(by_attribute(conjunction), wide) for conjunction in narrow]  # (a part, what may still cover it)
    while pending:
        rest, candidates = pending.pop()
        steps -= 1 + len(candidates)
        if steps < 0:
            yield rest
            return
        if any(implies_all(rest, candidate) for candidate in candidates):
            continue
        overlapping = tuple(candidate for candidate in candidates if intersection(rest, candidate) is not None)
        if overlapping:
            pending.extend((piece, overlapping[1:]) for piece in _difference(rest, overlapping[0]))
        else:
            yield rest


def roots(conjunctions: Iterable[Conjunction]) -> list[Conjunction]:
    """Drop each conjunction that another one covers, which leaves the roots of the covering forest.

    Once there are more than ROOTS_MAX roots, the remaining conjunctions are all kept, so that the time is linear.
    """
    kept: list[tuple[Conjunction, Draft]] = []
    for conjunction in conjunctions:
        known = by_attribute(conjunction)
        if len(kept) > ROOTS_MAX:
            kept.append((conjunction, known))
        elif not any(implies_all(known, other) for other, _ in kept):
            kept = [(other, draft) for other, draft in kept if not implies_all(draft, conjunction)]
            kept.append((conjunction, known))
    return [conjunction for conjunction, _ in kept]


def attribute_of(atom: AnyAtom) -> str:
    """Return the attribute that an atom tests. A circle or polygon is filed under its latitude."""
    return atom.latitude if isinstance(atom, GeoAtom) else atom.attribute


def names_of(atom: AnyAtom) -> tuple[str, ...]:
    """Return all attributes that an atom tests."""
    return (atom.latitude, atom.longitude) if isinstance(atom, GeoAtom) else (atom.attribute,)


def by_attribute(conjunction: Conjunction) -> Draft:
    grouped: Draft = {}
    for atom in conjunction:
        name = attribute_of(atom)
        grouped[name] = (*grouped.get(name, ()), atom)
    return grouped


def intersection(known: Draft, conjunction: Conjunction) -> Draft | None:
    """Return the AND of two conjunctions, or None if they contradict each other."""
    both = dict(known)
    for name, atoms in by_attribute(conjunction).items():
        combined = combine(name, both[name] + atoms) if name in both else atoms
        if combined is None:
            return None
        both[name] = combined
    return both


def implies_all(known: Draft, conjunction: Conjunction) -> bool:
    """Return whether every reading that satisfies `known` is shown to satisfy the conjunction."""
    return all(implies(known, atom) for atom in conjunction)


def implies(known: Draft, atom: AnyAtom) -> bool:
    """Return whether every reading that satisfies `known` is shown to pass one test."""
    if isinstance(atom, GeoAtom):
        return _implies_position(known, atom)
    atoms = known.get(atom.attribute)
    if not atoms:
        return False
    first = atoms[0]
    if type(first) is OneOf and not first.negated:
        return all(value_holds(atom, value) for value in first.values)
    if type(first) is Interval and type(atom) is Interval and len(atoms) == 1:
        return _contains(atom, first)
    if type(atom) is Pattern and any(_pattern_implies(one, atom) for one in atoms if type(one) is Pattern):
        return True
    # In general, a test is implied if every way to fail it contradicts what is known.
    return all(combine(atom.attribute, (*atoms, other)) is None for other in _complement(atom))


def number_range(atoms: Atoms) -> tuple[float | None, float | None] | None:
    """Return the lowest and highest number that one attribute's atoms allow, where None is unbounded.

    Returns None unless the atoms are an interval or a list of numbers.
    """
    for atom in atoms:
        if type(atom) is Interval:
            return atom.low, atom.high
        if type(atom) is OneOf and not atom.negated and kinds_of(atom.values) == NUMBER:
            numbers = [value for value in atom.values if not isinstance(value, str)]
            return min(numbers), max(numbers)
    return None


def _difference(known: Draft, conjunction: Conjunction) -> list[Draft]:
    """Return disjoint conjunctions that together match what satisfies `known` but not the conjunction."""
    pieces: list[Draft | None] = []
    inside: Draft | None = known
    for atom in conjunction:
        if inside is not None and not implies(inside, atom):
            pieces += [intersection(inside, (other,)) for other in _complement(atom)]
            inside = intersection(inside, (atom,))
    return [piece for piece in pieces if piece is not None]


def _complement(atom: AnyAtom) -> list[AnyAtom]:
    """Return atoms of which one holds exactly when the given atom does not."""
    if isinstance(atom, GeoAtom):
        untyped = [Kinds(name, ANY_KIND & ~NUMBER) for name in (atom.latitude, atom.longitude)]
        return [*untyped, replace(atom, negated=not atom.negated)]
    name = atom.attribute
    if isinstance(atom, Kinds):
        return [Kinds(name, ANY_KIND & ~atom.mask)]
    if isinstance(atom, OneOf | Pattern):
        kinds = kinds_of(atom.values) if isinstance(atom, OneOf) else STRING
        return [Kinds(name, ANY_KIND & ~kinds), replace(atom, negated=not atom.negated)]
    others: list[AnyAtom] = [Kinds(name, ANY_KIND & ~(STRING if isinstance(atom, StringInterval) else NUMBER))]
    if atom.low is not None:
        others.append(replace(atom, low=None, low_open=False, high=atom.low, high_open=not atom.low_open))
    if atom.high is not None:
        others.append(replace(atom, low=atom.high, low_open=not atom.high_open, high=None, high_open=False))
    return others


def _contains(outer: Interval, inner: Interval) -> bool:
    if outer.low is not None and (inner.low is None or (inner.low, inner.low_open) < (outer.low, outer.low_open)):
        return False
    return outer.high is None or (
        inner.high is not None and (inner.high, not inner.high_open) <= (outer.high, not outer.high_open)
    )


def _pattern_implies(known: Pattern, other: Pattern) -> bool:
    if known.negated != other.negated or not {"like", "matches"}.isdisjoint((known.operator, other.operator)):
        return False
    narrow, wide = (other, known) if known.negated else (known, other)
    return wide.operator in (narrow.operator, "contains") and value_holds(replace(wide, negated=False), narrow.text)


def _implies_position(known: Draft, atom: GeoAtom) -> bool:
    atoms = known.get(atom.latitude, ())
    if atom in atoms:
        return True
    latitudes, longitudes = number_range(atoms), number_range(known.get(atom.longitude, ()))
    if latitudes is None or longitudes is None or atom.latitude == atom.longitude:
        return False
    corners = [(lat, lon) for lat, lon in product(latitudes, longitudes) if lat is not None and lon is not None]
    # The position is a single point, so any shape can simply be evaluated there.
    if len(corners) == 4 and len(set(corners)) == 1:
        return holds(atom, dict(zip((atom.latitude, atom.longitude), corners[0], strict=True)))
    if type(atom) is not Near or atom.negated:
        return False
    # From here on the atom is a circle, which must contain a known circle or the known box. The margin keeps rounding
    # errors from giving a wrong "yes". Concentric circles need none, because only their radii are compared.
    centre, reach = (atom.centre_latitude, atom.centre_longitude), atom.metres - _MARGIN_METRES
    for circle in atoms:
        if type(circle) is Near and not circle.negated and circle.longitude == atom.longitude:
            distance = metres_between(circle.centre_latitude, circle.centre_longitude, *centre)
            if distance + circle.metres <= (reach if distance else atom.metres):
                return True
    # The farthest point of a box is one of its corners, if the box is within 90 degrees of the centre's meridian.
    return len(corners) == 4 and all(
        is_place(lat, lon) and abs(lon - atom.centre_longitude) < 90 and metres_between(lat, lon, *centre) <= reach
        for lat, lon in corners
    )
