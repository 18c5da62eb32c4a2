"""Simplifies the ANDed tests (atoms) that a filter makes on one attribute, and detects contradictions.

The atoms are reduced to a mask of possible types, one numeric interval, one string interval, a set of excluded values
and a set of allowed values. If there are allowed values, each is tested against the other constraints, which are then
dropped. A filter is rejected as never true only for contradictions found here. Between string patterns, only simple
ones are found, such as `starts_with "a"` and `starts_with "b"`.
"""

from msgspec.structs import replace

from cluster.language.holds import kinds_of, value_holds
from cluster.language.normal import (
    ANY_KIND,
    BOOL,
    NUMBER,
    STRING,
    AnyAtom,
    GeoAtom,
    Interval,
    Kinds,
    OneOf,
    Pattern,
    StringInterval,
)

Atoms = tuple[AnyAtom, ...]
type _Value = bool | int | float | str
_RANK = {bool: 0, int: 1, float: 1, str: 2}


def combine(attribute: str, atoms: Atoms) -> Atoms | None:
    """Simplify ANDed tests (atoms) on one attribute to a minimal equivalent. Return None if they contradict.

    The result has at most one Kinds, Interval, StringInterval, OneOf and negated OneOf, in that order. Patterns follow,
    and then the circles and polygons that use this attribute as their latitude.
    """
    # Every test is true only for values of its own types, even if it is negated: `x != 5` requires a number. So each
    # atom narrows the mask, and an empty mask is a contradiction.
    mask = ANY_KIND
    interval: Interval | None = None
    strings: StringInterval | None = None
    allowed: list[OneOf] = []
    excluded: list[_Value] = []
    patterns: dict[Pattern, None] = {}
    shapes: dict[GeoAtom, None] = {}
    for atom in atoms:
        if isinstance(atom, Interval):
            mask &= NUMBER
            interval = atom if interval is None else _intersection(interval, atom)
        elif isinstance(atom, StringInterval):
            mask &= STRING
            strings = atom if strings is None else _intersection(strings, atom)
        elif isinstance(atom, Kinds):
            mask &= atom.mask
        elif isinstance(atom, OneOf):
            mask &= kinds_of(atom.values)
            if atom.negated:
                excluded.extend(atom.values)
            else:
                allowed.append(atom)
        elif isinstance(atom, Pattern):
            mask &= STRING
            patterns[atom] = None
        else:
            mask &= NUMBER
            shapes[atom] = None
    if any(replace(one, negated=not one.negated) in shapes for one in shapes):
        return None
    if mask == 0 or _contradict(patterns):
        return None
    # With a list of allowed values, every other test can be decided for each value now. Only shapes remain, because
    # they also depend on the longitude.
    if allowed:
        # Intersect sets first: comparing two long lists value by value would take quadratic time.
        common = set.intersection(*({_identity(value) for value in each.values} for each in allowed))
        common.difference_update(map(_identity, excluded))
        others = [atom for atom in atoms if isinstance(atom, Kinds | Interval | StringInterval | Pattern)]
        values = tuple(
            value
            for value in allowed[0].values
            if _identity(value) in common
            and kinds_of((value,)) & mask
            and all(value_holds(atom, value) for atom in others)
        )
        return (OneOf(attribute, values), *shapes) if values else None
    for bounds in (interval, strings):
        if bounds is not None and bounds.low is not None and bounds.high is not None:
            point = _point(bounds)
            if point is False:
                return None
            # An interval of one value is an equality. The recursion takes the branch above, and ends there.
            if point:
                return combine(attribute, (OneOf(attribute, (bounds.low,)), *atoms))
    # An excluded value is redundant if the other tests already rule it out.
    kept = _distinct(
        value
        for value in excluded
        if kinds_of((value,)) & mask
        and (interval is None or value_holds(interval, value))
        and (strings is None or value_holds(strings, value))
        and all(value_holds(pattern, value) for pattern in patterns)
    )
    # There are only two booleans. Excluding both excludes the type, and excluding one is an equality with the other if
    # no other type is possible.
    if mask & BOOL and True in (flags := [value for value in kept if isinstance(value, bool)]):
        if len(flags) == 2:
            mask &= ~BOOL
            kept = tuple(value for value in kept if not isinstance(value, bool))
            if mask == 0:
                return None
        elif mask == BOOL:
            return (OneOf(attribute, (False,)), *shapes)
    elif mask == BOOL and kept:
        return (OneOf(attribute, (True,)), *shapes)
    return _written(attribute, mask, interval, strings, kept, tuple(patterns), tuple(shapes))


def member(attribute: str, values: tuple[_Value, ...], *, negated: bool) -> OneOf:
    return OneOf(attribute, _distinct(values), negated)


def _written(
    attribute: str,
    mask: int,
    interval: Interval | None,
    strings: StringInterval | None,
    excluded: tuple[_Value, ...],
    patterns: tuple[Pattern, ...],
    shapes: tuple[GeoAtom, ...],
) -> Atoms:
    """Convert an attribute's merged constraints back to a tuple of tests.

    A type test is added only if no other test implies it.
    """
    atoms: list[AnyAtom] = []
    if interval is not None:
        atoms.append(interval)
    if strings is not None:
        atoms.append(strings)
    if excluded:
        atoms.append(OneOf(attribute, excluded, negated=True))
    if patterns:
        ordered: list[Pattern] = sorted(patterns, key=lambda one: (one.operator, one.text, one.negated))
        atoms.extend(ordered)
    if not atoms and not shapes and mask != ANY_KIND:
        atoms.append(Kinds(attribute, mask))
    return (*atoms, *shapes)


def _intersection[AnyInterval: (Interval, StringInterval)](one: AnyInterval, other: AnyInterval) -> AnyInterval:
    low, low_open = one.low, one.low_open
    if other.low is not None:
        if low is None or other.low > low:
            low, low_open = other.low, other.low_open
        elif other.low == low:
            low_open = low_open or other.low_open
    high, high_open = one.high, one.high_open
    if other.high is not None:
        if high is None or other.high < high:
            high, high_open = other.high, other.high_open
        elif other.high == high:
            high_open = high_open or other.high_open
    return type(one)(one.attribute, low, high, low_open, high_open)


def _point(bounds: Interval | StringInterval) -> bool | None:
    """Return True if the interval contains exactly one value, False if it is empty, and None otherwise."""
    if bounds.low == bounds.high:
        return not (bounds.low_open or bounds.high_open)
    return False if bounds.low > bounds.high else None  # type: ignore[operator]


def _contradict(patterns: dict[Pattern, None]) -> bool:
    """Return whether two patterns obviously conflict: a pattern and its negation, or two prefixes or suffixes."""
    if len(patterns) < 2:
        return False
    for pattern in patterns:
        if pattern.negated and Pattern(pattern.attribute, pattern.operator, pattern.text) in patterns:
            return True
    for operator, fits in (("starts_with", str.startswith), ("ends_with", str.endswith)):
        texts = [each.text for each in patterns if each.operator == operator and not each.negated]
        longest = max(texts, key=len, default="")
        if not all(fits(longest, text) for text in texts):
            return True
    return False


def _distinct(values: object) -> tuple[_Value, ...]:
    """Sort values by type and value, and remove duplicates. True and 1 count as different."""
    seen: dict[tuple[int, _Value], _Value] = {}
    for value in values:  # type: ignore[attr-defined]
        seen.setdefault(_identity(value), value)
    return tuple(seen[key] for key in sorted(seen))


def _identity(value: _Value) -> tuple[int, _Value]:
    """Return a sort key that distinguishes True from 1, which Python considers equal."""
    return _RANK[type(value)], value
