"""Checks a filter against the attribute names and types of observed readings, to catch typos and type errors.

    seen = Seen()
    for attributes in readings:
        seen.add(attributes)
    fit = fit_of(parse("n02 > 40"), seen)
    fit.possible   False
    str(fit)       "of 410 readings none has n02. Did you mean no2?"

Values are ignored: `no2 > 4000` fits as long as `no2` is a number. A filter does not fit if it needs an attribute that
no reading has, or a type that the attribute never had. The check uses the normal form: a conjunction fits if each of
its atoms accepts an observed type.

`Seen` tracks at most MAX_NAMES names. After it overflows, no attribute is reported as missing.
"""

import difflib
import heapq
import unicodedata
from collections.abc import Iterable, Iterator, Mapping
from functools import cache, lru_cache
from itertools import pairwise
from typing import NamedTuple

import msgspec

from cluster.language.covering import names_of
from cluster.language.expression import (
    Compared,
    Constant,
    Element,
    Lowered,
    Node,
    PresentValue,
    Tested,
    children,
    is_path,
    walk,
)
from cluster.language.filter import Filter
from cluster.language.holds import kinds_of
from cluster.language.inputs import among, list_meant, required
from cluster.language.normal import (
    ABSENT,
    ANY_KIND,
    BOOL,
    NULL,
    NUMBER,
    STRING,
    AnyAtom,
    GeoAtom,
    Interval,
    Kinds,
    NormalForm,
    OneOf,
)
from cluster.language.printer import expression_text, name_text
from cluster.language.terms import term_of
from cluster.language.tree import KindTest, Membership, Range, StringMatch, is_term

MAX_NAMES = 1000
COMPARED = 8
"""Number of known names, the most similar first, that are compared in detail with a misspelt name."""
MAX_MISFITS = 3
"""Maximum number of mismatched attributes reported for one filter."""

KINDS = (NULL, BOOL, NUMBER, STRING)
"""The value types, in the order in which `Seen.names` lists an attribute's counts."""
_KIND_INDEX: dict[type, int] = {type(None): 0, bool: 1, int: 2, float: 2, str: 3}
_WORDS = {NULL: "null", BOOL: "true or false", NUMBER: "a number", STRING: "text"}
_ALIKE = str.maketrans({"0": "o", "1": "l", "i": "l", "|": "l", "5": "s", "-": None, "_": None, ".": None, " ": None})
"""Maps commonly confused characters to one form, and removes separators."""


class Seen(msgspec.Struct, array_like=True):
    """Counts of the attribute names and types observed in a sample of readings."""

    readings: int = 0
    names: dict[str, list[int]] = {}
    """For each attribute, the number of readings in which it was null, a bool, a number and a string."""
    more: bool = False
    """Whether some attribute names went uncounted, because MAX_NAMES were already tracked."""

    def add(self, attributes: Mapping[str, object]) -> None:
        """Count one reading. A value of an unsupported type counts as absent."""
        self.readings += 1
        names = self.names
        for name, value in attributes.items():
            index = _KIND_INDEX.get(type(value))
            if index is None:
                continue
            counts = names.get(name)
            if counts is None:
                if len(names) >= MAX_NAMES:
                    self.more = True
                    continue
                counts = names[name] = [0, 0, 0, 0]
            counts[index] += 1

    def join(self, other: Seen) -> None:
        self.readings += other.readings
        self.more = self.more or other.more
        for name, theirs in other.names.items():
            counts = self.names.get(name)
            if counts is not None:
                self.names[name] = [mine + more for mine, more in zip(counts, theirs, strict=True)]
            elif len(self.names) < MAX_NAMES:
                self.names[name] = list(theirs)
            else:
                self.more = True

    def counts(self, name: str) -> list[int]:
        """Return an attribute's counts by type. A list's path, such as `cells.*`, has the highest of its elements."""
        if not is_path(name):
            return self.names.get(name, [0, 0, 0, 0])
        names = among((name,), self.names)
        return [max((self.names[one][index] for one in names), default=0) for index in range(len(KINDS))]

    def kinds(self, name: str) -> int:
        """Return the mask of types observed for an attribute, including ABSENT. An untracked name may have any type."""
        counts = self.counts(name)
        if not any(counts):
            return ANY_KIND if self.more else ABSENT
        mask = ABSENT if sum(counts) < self.readings else 0
        for kind, count in zip(KINDS, counts, strict=True):
            if count:
                mask |= kind
        return mask


class Misfit(msgspec.Struct, frozen=True):
    """An attribute that never appeared with the type that the filter requires."""

    attribute: str
    readings: int
    """Number of readings examined."""
    having: int
    """Number of readings that had the attribute."""
    found: tuple[str, ...] = ()
    """Names of the observed types; empty if the attribute never appeared."""
    wanted: tuple[str, ...] = ()
    """Names of the types that the filter accepts; empty if it requires the attribute to be absent."""
    alike: str = ""
    """A similar observed attribute name to suggest, the path of a list such as `tags.*`, or ""."""

    def __str__(self) -> str:
        name, count = _visible(self.attribute), f"{self.readings:,}"
        if not self.having:
            subject = f"of {count} readings none has" if self.readings > 1 else "the only reading has no"
            described = f"{subject} {name}"
            if is_path(self.alike):
                return f"{described}. To test the list, write {expression_text(Element('any', self.alike))}"
            return f"{described}. Did you mean {_visible(self.alike)}?" if self.alike else described
        if not self.wanted:
            return f"all of {count} readings have {name}, and the filter asks for those without it"
        where = f"all of {count} readings" if self.having == self.readings else f"all {self.having:,} readings with it"
        return f"{name} is {' or '.join(self.found)} in {where}, and the filter asks for {' or '.join(self.wanted)}"


def _visible(name: str) -> str:
    """Format a name, with the code of each character that cannot be seen, such as a no-break space."""
    return "".join(one if one.isprintable() else f"<U+{ord(one):04X}>" for one in name_text(name))


class Fit(NamedTuple):
    """The result of checking a filter against observed attribute names and types."""

    possible: bool
    """Whether readings with the observed attributes could match the filter."""
    misfits: tuple[Misfit, ...]
    """The mismatched attributes. If `possible` is true, they affect only some alternatives of the filter."""
    readings: int = 0
    """Number of readings examined."""

    def __str__(self) -> str:
        return "\n".join(map(str, self.misfits))


def fit_of(filter: Filter | NormalForm, seen: Seen) -> Fit:
    """Check whether readings like those in `seen` can match the filter. With no readings, every filter fits."""
    form = filter.normal_form if isinstance(filter, Filter) else filter
    if not seen.readings:
        return Fit(True, ())
    accepted_types: dict[str, int] = {}
    failing: list[dict[str, int]] = []
    possible, kinds = False, cache(seen.kinds)
    for conjunction in form:
        fails: dict[str, int] = {}
        for atom in conjunction:
            for name, mask in _needs(atom):
                accepted_types[name] = accepted_types.get(name, 0) | mask
                if not mask & kinds(name):
                    fails[name] = mask
        possible = possible or not fails
        failing.append(fails)
    unfit = {name: mask for name, mask in accepted_types.items() if not mask & seen.kinds(name)}
    if not unfit and not possible:
        # Each attribute fits some conjunction, but no conjunction fits as a whole. Report the closest one.
        unfit = min(failing, key=len)
    reported = sorted(unfit.items(), key=lambda one: one[0] in seen.names)[:MAX_MISFITS]  # unknown names first
    return Fit(possible, tuple(_misfit(name, mask, seen) for name, mask in reported), seen.readings)


def misfits_of(needs: Mapping[str, int], seen: Seen) -> tuple[Misfit, ...]:
    """Return the attributes that were never observed with a required type.

    `needs` maps each attribute to the bitmask of its accepted types. With no readings, every attribute fits.
    """
    unfit = [name for name, mask in needs.items() if seen.readings and not mask & seen.kinds(name)]
    return tuple(_misfit(name, needs[name], seen) for name in unfit[:MAX_MISFITS])


def _misfit(name: str, mask: int, seen: Seen) -> Misfit:
    counts = seen.counts(name)
    found = tuple(_WORDS[kind] for kind, count in zip(KINDS, counts, strict=True) if count)
    wanted = tuple(_WORDS[kind] for kind in KINDS if kind & mask)
    fitting = [other for other in seen.names if seen.kinds(other) & mask & ~ABSENT]
    alike = "" if found else list_meant(name, seen.names) or name_like(name, fitting) or name_like(name, seen.names)
    return Misfit(name, seen.readings, min(sum(counts), seen.readings), found, wanted, alike)


def _needs(atom: AnyAtom) -> Iterator[tuple[str, int]]:
    """Yield each attribute that an atom reads, with the types that can satisfy it."""
    for name in names_of(atom):
        if not is_term(name):
            yield name, _mask(atom)
        else:
            yield from ((one, mask if required(atom) else ANY_KIND) for one, mask in _operands(term_of(name).node))


def _operands(root: Node) -> Iterator[tuple[str, int]]:
    for node in walk(root):
        for child in children(node):
            match child:
                case PresentValue(name) | Element(_, name):
                    yield name, operand_kinds(node)


def operand_kinds(node: Node) -> int:
    """Return the types of operand for which an operator, function or test has a result."""
    match node:
        case Lowered() | Tested(_, StringMatch()):
            return STRING
        case Compared(_, Constant(value)) | Compared(_, _, Constant(value)):
            return kinds_of((value,))
        case Tested(_, Range(_, int() | float() | str() as low)):  # not a `$name`
            return kinds_of((low,))
        case Tested(_, Membership(_, values)):
            return kinds_of(values)
        case Tested(_, KindTest()):
            return ANY_KIND & ~ABSENT
    return BOOL | NUMBER | STRING if isinstance(node, Compared | Tested) else NUMBER


def _mask(atom: AnyAtom) -> int:
    """Return the bitmask of value types that can satisfy one attribute test (atom) of a filter."""
    if isinstance(atom, Kinds):
        return atom.mask
    if isinstance(atom, OneOf):
        return kinds_of(atom.values)
    return NUMBER if isinstance(atom, Interval | GeoAtom) else STRING


def name_like(name: str, names: Iterable[str]) -> str:
    """Suggest a correction for a misspelt name from `names`, or return "" if none is similar.

    Look-alikes (`n02`, `NO2` or `no_2` for `no2`) are preferred over fuzzy matches.
    """
    known = {other: _skeleton(other) for other in names if other != name}
    own = _skeleton(name)
    for other, skeleton in known.items():
        if skeleton == own:
            return other
    skeletons = {skeleton: other for other, skeleton in known.items()}
    # difflib takes up to 1 ms per pair and blocks the connection point, so shortlist candidates by shared bigrams.
    pieces = _ngrams(own)
    promising = heapq.nlargest(COMPARED, skeletons, lambda one: len(pieces & _ngrams(one)) / (len(own) + len(one) + 1))
    near = difflib.get_close_matches(own, promising, n=1, cutoff=0.75)
    return skeletons[near[0]] if near else ""


@lru_cache(2 * MAX_NAMES)
def _ngrams(skeleton: str) -> frozenset[str]:
    """Return the set of a name's characters and bigrams."""
    return frozenset((*skeleton, *map("".join, pairwise(skeleton))))


@lru_cache(2 * MAX_NAMES)
def _skeleton(name: str) -> str:
    """Return a name without case, accents, separators and the differences between look-alike characters."""
    plain = unicodedata.normalize("NFKD", name).casefold()
    return "".join(one for one in plain if not unicodedata.combining(one)).translate(_ALIKE)
