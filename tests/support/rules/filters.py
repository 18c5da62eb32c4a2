"""Generates random filters, values and attributes."""

import random
from collections.abc import Callable

from cluster.errors import FilterError
from cluster.language import tree as nodes
from cluster.language.filter import Filter
from cluster.language.normal import Interval, Kinds, NormalForm, OneOf, StringInterval
from cluster.language.tree import Tree

NUMBERS: list[int | float] = [
    *(-(2**63), -(2**53) - 1, -1, 0, 1, 2, 5, 2**53 - 1, 2**53, 2**53 + 1, 2**63 - 1, 2**63, 2**64 - 1),
    *(-0.0, 0.0, 1.0, 1.5, 2.0, 5.0, 2.0**53, 2.0**63, 2.0**64, 1e300, -1e300, 5e-324, 0.1),
]
FEW_NUMBERS: list[int | float] = [0, 1, 1.0, 2, 2.0]
STRINGS = [
    *("", "a", "ab", "abc", "b", "ba", "A", "%", "_", "\\", "a%b", "a_b", "a\\b", "'", '"', "`", "\n", "\x00"),
    *("é", "e\u0301", "\uffff", "\U0001f600", "\U0001f600a", "Pza. de España", "true", "1"),
]
PATTERNS = ["", "%", "_", "a", "a%", "%b", "%a%", "a_", "_b%", "%a_b%", "%%", "\\%", "a\\_%", "%\\\\%", "%a%b%", "__%"]
NAMES = ["a", "b", "c", "air.no2", "in", "a b", "`", "é", "number", "a..b", "1st"]
PLACES: list[tuple[float, float]] = [
    *((90, 0), (90, 50), (-90, 180), (0, 180), (0, -180), (0, 179.999), (0, -179.999), (40.4, -3.7), (89.9, -90)),
    *((91, 0), (0, 181), (0, -181), (-90.5, 190), (0, 0), (2**63, 0), (40, 2**64 - 1)),
]
KINDS_OF_MATCH = ("starts_with", "ends_with", "contains")


def random_value(rng: random.Random) -> bool | int | float | str:
    draw = rng.random()
    if draw < 0.2:
        return rng.random() < 0.5
    # Often draw from a small set, so that bounds coincide.
    if draw < 0.6:
        return rng.choice(FEW_NUMBERS if rng.random() < 0.5 else NUMBERS)
    return rng.choice(STRINGS[:5] if rng.random() < 0.5 else STRINGS)


def random_predicate(rng: random.Random) -> Tree:
    name = rng.choice(NAMES[:4] if rng.random() < 0.9 else NAMES)

    def compared() -> Tree:
        value = random_value(rng)
        return nodes.comparison(name, rng.choice(("==", "!=") if isinstance(value, bool) else nodes.COMPARISONS), value)

    def ranged() -> Tree:
        pool: list[int | float] | list[str] = NUMBERS if rng.random() < 0.6 else STRINGS
        low, high = sorted((rng.choice(pool), rng.choice(pool)))  # type: ignore[type-var]
        return nodes.between(name, low, high)

    def listed() -> Tree:
        return nodes.member_of(name, [random_value(rng) for _ in range(rng.randint(1, 5))])

    def matched() -> Tree:
        if rng.random() < 0.5:
            return nodes.string_match(name, "like", rng.choice(PATTERNS))
        return nodes.string_match(name, rng.choice(KINDS_OF_MATCH), rng.choice(STRINGS))

    def tested() -> Tree:
        return nodes.kind_test(name, rng.choice(nodes.KIND_TESTS))

    def boxed() -> Tree:
        south, north = sorted(rng.choice((-90, -10.5, 0, 40, 41, 89, 90)) for _ in range(2))
        west, east = (rng.choice((-180, -179, -3.7, 0, 50, 179, 180)) for _ in range(2))
        return nodes.within(name, rng.choice(NAMES[:3]), south, west, north, east)

    def circled() -> Tree:
        latitude, longitude = rng.choice(PLACES[:9])
        return nodes.near(name, rng.choice(NAMES[:3]), latitude, longitude, rng.choice((0, 1, 5000, 2e6, 1.2e7, 3e7)))

    makers: list[Callable[[], Tree]] = [compared, compared, compared, ranged, listed, matched, tested, boxed, circled]
    return rng.choice(makers)()


def random_tree(rng: random.Random, levels: int) -> Tree:
    if levels == 0 or rng.random() < 0.2:
        return random_predicate(rng)
    if rng.random() < 0.03:
        return nodes.EVERYTHING
    kind = rng.randrange(6)
    if kind == 0:
        return nodes.Not(random_tree(rng, levels - 1))
    if kind == 1:
        return nodes.IsNotTrue(random_tree(rng, levels - 1))
    join = nodes.all_of if kind % 2 else nodes.any_of
    return join([random_tree(rng, levels - 1) for _ in range(rng.randint(2, 3))])


def random_attributes(rng: random.Random) -> dict[str, object]:
    attributes: dict[str, object] = {}
    for name in NAMES:
        draw = rng.random()
        if draw < 0.75:
            attributes[name] = random_value(rng)
        elif draw < 0.85:
            attributes[name] = None
    if rng.random() < 0.4:
        first, second = rng.sample(NAMES[:4], 2)
        attributes[first], attributes[second] = rng.choice(PLACES)
    return attributes


def near_values(form: NormalForm, rng: random.Random) -> dict[str, object]:
    """Return attributes that lie on the bounds of one conjunction, where mistakes are likely."""
    attributes = random_attributes(rng)
    for atom in rng.choice(form):
        if isinstance(atom, OneOf):
            attributes[atom.attribute] = rng.choice(atom.values)
        elif isinstance(atom, Interval | StringInterval):
            bound = rng.choice([each for each in (atom.low, atom.high) if each is not None])
            attributes[atom.attribute] = bound
            if isinstance(bound, float) and rng.random() < 0.5 and bound.is_integer() and abs(bound) < 2**63:
                attributes[atom.attribute] = int(bound) + rng.choice((-1, 0, 1))
        elif isinstance(atom, Kinds) and atom.mask & 1:
            attributes.pop(atom.attribute, None)
    return attributes


def filters(seed: int, count: int, levels: int) -> list[Filter]:
    rng = random.Random(seed)
    found: list[Filter] = []
    for _ in range(count):
        try:
            found.append(Filter.from_tree(random_tree(rng, levels)))
        except FilterError as error:
            assert "never be true" in error.reason or error.limit, error  # noqa: PT017
    assert len(found) > count // 2
    return found
