"""Seeded generators of filters and publications: six workloads and three variants.

    opensense      four pollutants from 30 sensors in Zurich. A filter compares with a random reading's value, and
                   a fifth of the filters are time ranges (cupus-d451-2013, section 6).
    zgair          six quantities at 13,905 positions in Zagreb, with similar filters (cupus-mcs-2015, section 6.1)
    silbops        10 numeric and 10 string attributes, with 1 to 5 constraints per filter. Each publication has
                   about 10 attributes and at least one match (e-silbops-2017, section 6).
    sgim           1 to 5 ranges lo < x < hi on eight health attributes (sensor-cloud-2009, section 6)
    geofence       a gas, a threshold and a box whose side is 2 % of the city's, concentrated in the centre
    heavy          a comparison of each of 18 sensors with a value near the middle of its range. Half of the filters
                   pass any one comparison and few pass all, so an index can hardly narrow them down.
    sgim-outside   x < lo or x > hi on one health attribute (sensor-cloud-2009, section 5.1)
    sgim-pair      x < lo and y > hi on two related attributes (same section)
    geofence-even  geofence with uniformly distributed locations

The papers do not include their data, so free parameters are chosen to reproduce published match counts per publication:
opensense 930 of 10,000, zgair 1,350 of 20,000, and silbops 14, geofence 20 and sgim 9,650 of 100,000.
"""

import bisect
import itertools
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt

from cluster.language.normal import AnyAtom, Interval, NormalForm, OneOf, Pattern

Publication = dict[str, bool | int | float | str | None]
Condition = tuple[str, str, int | float | str, int | float | str]
"""One condition of a filter, as (attribute, operator, operand, second operand).

Besides the filter language's comparisons, the operator may be `between`, `inside` (operand < x < second) or `outside`
(x < operand or x > second).
"""
Conditions = list[Condition]

NAMES = ("opensense", "zgair", "silbops", "sgim", "geofence", "heavy", "sgim-outside", "sgim-pair", "geofence-even")


@dataclass
class Workload:
    """Filter texts and publications."""

    filters: list[str]
    publications: list[Publication]


@dataclass
class Source:
    """A lazily generated workload. Exhaust `conditions` before calling `publications`."""

    conditions: Iterator[Conditions]
    publications: Callable[[], list[Publication]]


def workload(name: str, subscriptions: int, publications: int, seed: int, distribution: str = "uniform") -> Workload:
    made = source(name, subscriptions, publications, seed, distribution)
    filters = [text(conditions) for conditions in made.conditions]
    return Workload(filters, made.publications())


def source(name: str, subscriptions: int, publications: int, seed: int, distribution: str = "uniform") -> Source:
    """Return a workload whose filters are tuples instead of text, which avoids parsing millions of filters.

    `distribution` is "uniform" or, for the sgim workloads, "zipf" (exponent 0.8). Raises ValueError for unknown names.
    """
    if name not in NAMES:
        raise ValueError(f"unknown workload {name!r}: one of {', '.join(NAMES)}")
    if distribution not in ("uniform", "zipf") or (distribution == "zipf" and not name.startswith("sgim")):
        raise ValueError(f"no distribution {distribution!r} for {name}")
    filters = random.Random(f"{name} {seed} filters")
    rest = random.Random(f"{name} {seed} publications")
    if name == "silbops":
        return _silbops(filters, rest, subscriptions, publications)
    if name == "heavy":
        return _heavy(HeavyFilters(subscriptions, seed), rest, publications)
    if name.startswith("sgim"):
        return _sgim(name, filters, rest, subscriptions, publications, distribution)
    if name.startswith("geofence"):
        return _geofence(filters, rest, subscriptions, publications, crowded=name == "geofence")
    data = _OPENSENSE if name == "opensense" else _ZGAIR
    return _readings(data, random.Random(f"{name} data"), filters, rest, subscriptions, publications)


DISTRICTS = 21
PERMISSIONS = ("ignored", "all", "some")


def permitted(made: Source, permission: str, seed: int) -> Source:
    """Extend a workload to simulate an access permission that restricts subscribers to one district.

    Each publication gets a district, and each filter gets the condition `district == 3`. With "all", every publication
    is in district 3; with "some", one in 21 is. With "ignored", filters are unchanged.
    """
    rng = random.Random(f"{seed} districts")

    def publications() -> list[Publication]:
        return [
            one | {"district": rng.randint(1, DISTRICTS) if permission == "some" else 3} for one in made.publications()
        ]

    if permission == "ignored":
        return Source(made.conditions, publications)
    return Source((sorted([*one, ("district", "==", 3, 0)]) for one in made.conditions), publications)


def text(conditions: Conditions) -> str:
    parts = []
    for attribute, operator, operand, second in conditions:
        shown = f'"{operand}"' if isinstance(operand, str) else repr(operand)
        if operator == "between":
            parts.append(f"{attribute} between {shown} and {second!r}")
        elif operator == "inside":
            parts.append(f"{attribute} > {shown} and {attribute} < {second!r}")
        elif operator == "outside":
            parts.append(f"({attribute} < {shown} or {attribute} > {second!r})")
        else:
            parts.append(f"{attribute} {operator} {shown}")
    return " and ".join(parts)


def form(conditions: Conditions) -> NormalForm:
    """Return the conditions as an OR of ANDs, the form in which matchers store a filter, without parsing any text."""
    return tuple(itertools.product(*map(_alternatives, conditions)))


def _alternatives(condition: Condition) -> tuple[AnyAtom, ...]:
    """Return the condition as a list of elementary predicates, of which at least one must hold."""
    attribute, operator, operand, second = condition
    if operator in ("==", "!="):
        return (OneOf(attribute, (operand,), operator == "!="),)
    if operator == "starts_with":
        assert isinstance(operand, str)
        return (Pattern(attribute, "starts_with", operand),)
    assert not isinstance(operand, str)
    assert not isinstance(second, str)
    if operator == "outside":
        return Interval(attribute, None, operand, False, True), Interval(attribute, second, None, True, False)
    if operator in ("between", "inside"):
        is_open = operator == "inside"
        return (Interval(attribute, operand, second, is_open, is_open),)
    if operator in ("<", "<="):
        return (Interval(attribute, None, operand, False, operator == "<"),)
    return (Interval(attribute, operand, None, operator == ">", False),)


# ---- opensense and zgair: a fixed set of readings ----


@dataclass(frozen=True)
class _Data:
    """Parameters of a sensor data set. `types` maps a quantity to (share, mean, standard deviation, decimals)."""

    types: dict[str, tuple[float, float, float, int]]
    readings: int
    sensors: int
    positions: int
    centre: tuple[float, float]
    begin_s: int
    spread_s: int
    range_share: float
    weights: list[float] = field(default_factory=list)


_OPENSENSE = _Data(
    types={
        "co": (0.25, 0.45, 0.2, 3),
        "no2": (0.25, 38.0, 16.0, 1),
        "o3": (0.25, 55.0, 22.0, 1),
        "ufp": (0.25, 17000.0, 8000.0, 0),
    },
    readings=4000,
    sensors=30,
    positions=400,
    centre=(47.3769, 8.5417),
    begin_s=1_364_774_400,
    spread_s=30 * 86_400,
    range_share=0.13,
)
_ZGAIR = _Data(
    types={
        "temperature": (0.2, 27.0, 4.0, 2),
        "pressure": (0.2, 1002.0, 5.0, 2),
        "humidity": (0.2, 52.0, 12.0, 2),
        "co": (0.2, 0.9, 0.4, 3),
        "no2": (0.09, 0.06, 0.03, 4),
        "so2": (0.11, 0.04, 0.02, 4),
    },
    readings=84_000,
    sensors=20,
    positions=13_905,
    centre=(45.815, 15.9819),
    begin_s=1_404_463_127,
    spread_s=533_491,
    range_share=0.1,
)


def _readings(
    data: _Data, fixed: random.Random, filters: random.Random, rest: random.Random, subscriptions: int, count: int
) -> Source:
    latitude, longitude = data.centre
    positions = [
        (round(fixed.gauss(latitude, 0.02), 6), round(fixed.gauss(longitude, 0.03), 6)) for _ in range(data.positions)
    ]
    kinds = list(data.types)
    shares = [data.types[kind][0] for kind in kinds]
    readings: list[Publication] = []
    for kind in fixed.choices(kinds, shares, k=data.readings):
        _, mean, deviation, digits = data.types[kind]
        place = fixed.choice(positions)
        value = round(abs(fixed.gauss(mean, deviation)), digits)
        readings.append(
            {
                "sensor": fixed.randrange(data.sensors),
                "time": data.begin_s + fixed.randrange(data.spread_s),
                "lat": place[0],
                "lon": place[1],
                "type": kind,
                "value": value,
            }
        )

    def conditions() -> Iterator[Conditions]:
        for _ in range(subscriptions):
            reading = filters.choice(readings)
            if filters.random() < 0.2:
                time = reading["time"]
                assert isinstance(time, int)
                half = int(filters.random() * data.range_share * data.spread_s / 2 * 2)
                yield [("time", "between", time - half // 2, time + half // 2 + 1)]
            else:
                kind, value = reading["type"], reading["value"]
                assert isinstance(kind, str)
                assert isinstance(value, float)
                operator = filters.choice(("<", "<=", "==", ">", ">="))
                yield [("type", "==", kind, ""), ("value", operator, value, 0)]

    return Source(conditions(), lambda: [dict(rest.choice(readings)) for _ in range(count)])


# ---- silbops ----

_STRING_VALUES = 1000
_NUMBERS_TO = 1000


def _word(attribute: int, value: int) -> str:
    """Return a string value: a three-letter prefix, shared by a tenth of the values, followed by digits."""
    return f"{'bcdfghklmn'[value % 10]}{'aeiou'[attribute % 5]}r{value:03d}"


def _silbops(filters: random.Random, rest: random.Random, subscriptions: int, count: int) -> Source:
    chosen = sorted(rest.randrange(max(1, subscriptions)) for _ in range(count))
    satisfied: list[Conditions] = []

    def condition(attribute: int, selective: bool) -> Condition:
        """Generate a random filter condition on an attribute.

        A selective condition matches about 0.1 % to 1 % of the values.
        """
        draw = filters.random()
        if attribute < 10:
            name = f"n{attribute}"
            value = filters.randrange(_NUMBERS_TO)
            if draw < 0.4:
                return name, "==", value, 0
            if draw < 0.7 or selective:
                low = round(filters.random() * _NUMBERS_TO, 2)
                return name, "between", low, round(low + 0.01 + 4 * filters.random(), 2)
            return name, filters.choice(("<", "<=", ">", ">=")), value, 0
        name = f"s{attribute - 10}"
        value = filters.randrange(_STRING_VALUES)
        word = _word(attribute, value)
        if draw < 0.7:
            return name, "==", word, ""
        if draw < 0.9 or selective:
            # Omit the last digit, so that the prefix matches at most ten values.
            return name, "starts_with", word[:-1], ""
        return name, "!=", word, ""

    def conditions() -> Iterator[Conditions]:
        place = 0
        for subscription in range(subscriptions):
            attributes = sorted(filters.sample(range(20), filters.randint(1, 5)))
            selective = filters.choice(attributes)
            made = [condition(attribute, attribute == selective) for attribute in attributes]
            while place < count and chosen[place] == subscription:
                satisfied.append(made)
                place += 1
            yield made

    def publications() -> list[Publication]:
        made = []
        for target in satisfied:
            publication: Publication = {}
            for name, operator, operand, second in target:
                publication[name] = _satisfying(rest, name, operator, operand, second)
            for attribute in rest.sample(range(20), rest.randint(8, 12)):
                name = f"n{attribute}" if attribute < 10 else f"s{attribute - 10}"
                if name not in publication and len(publication) < 12:
                    publication[name] = (
                        rest.randrange(_NUMBERS_TO)
                        if attribute < 10
                        else _word(attribute, rest.randrange(_STRING_VALUES))
                    )
            made.append(publication)
        rest.shuffle(made)
        return made

    return Source(conditions(), publications)


def _satisfying(
    rest: random.Random, name: str, operator: str, operand: int | float | str, second: int | float | str
) -> int | float | str:
    if isinstance(operand, str):
        if operator == "!=":
            return "none"
        return operand + "0" if operator == "starts_with" else operand
    assert not isinstance(second, str)
    if operator == "between":
        return operand + (second - operand) * rest.random()
    if operator in ("<", ">"):
        return operand - 1 if operator == "<" else operand + 1
    return operand


# ---- sgim ----

_HEALTH = (
    "blood_glucose",
    "body_temperature",
    "diastolic_pressure",
    "heart_rate",
    "oxygen_saturation",
    "respiration_rate",
    "skin_conductance",
    "systolic_pressure",
)
_PAIRS = (
    ("blood_glucose", "skin_conductance"),
    ("body_temperature", "heart_rate"),
    ("diastolic_pressure", "systolic_pressure"),
    ("oxygen_saturation", "respiration_rate"),
)
_LEVELS = 10_000


def _sgim(
    name: str, filters: random.Random, rest: random.Random, subscriptions: int, count: int, distribution: str
) -> Source:
    cumulated: list[float] = []
    if distribution == "zipf":
        cumulated = list(itertools.accumulate((level + 1) ** -0.8 for level in range(_LEVELS)))

    def draw(rng: random.Random) -> float:
        if cumulated:
            return bisect.bisect_left(cumulated, rng.random() * cumulated[-1]) / 100
        return round(rng.random() * 100, 4)

    def bounds() -> tuple[float, float]:
        low, high = sorted((draw(filters), draw(filters)))
        return low, low + 0.01 if low == high else high

    def conditions() -> Conditions:
        if name == "sgim-outside":
            return [(filters.choice(_HEALTH), "outside", *bounds())]
        if name == "sgim-pair":
            (first, second), (low, high) = filters.choice(_PAIRS), bounds()
            return [(first, "<", low, 0), (second, ">", high, 0)]
        attributes = sorted(filters.sample(_HEALTH, filters.randint(1, 5)))
        return [(attribute, "inside", *bounds()) for attribute in attributes]

    return Source(
        (conditions() for _ in range(subscriptions)),
        lambda: [{attribute: draw(rest) for attribute in _HEALTH} for _ in range(count)],
    )


# ---- geofence ----

_GASES = ("co", "no2", "o3", "pm10", "so2")
_SOUTH, _WEST, _SIDE_LATITUDE, _SIDE_LONGITUDE = 40.31, -3.83, 0.25, 0.33
_BOX = 0.02
_CROWDING = 0.126  # standard deviation of locations, as a fraction of the city's side; gives five times the density


def _geofence(filters: random.Random, rest: random.Random, subscriptions: int, count: int, *, crowded: bool) -> Source:
    def share(rng: random.Random) -> float:
        return min(max(rng.gauss(0.5, _CROWDING), 0.0), 1.0) if crowded else rng.random()

    def place(rng: random.Random) -> tuple[float, float]:
        return _SOUTH + _SIDE_LATITUDE * share(rng), _WEST + _SIDE_LONGITUDE * share(rng)

    def value(rng: random.Random) -> float:
        return round(min(rng.lognormvariate(3.5, 0.6), 500.0), 1)

    def conditions() -> Iterator[Conditions]:
        for _ in range(subscriptions):
            latitude, longitude = place(filters)
            half_latitude, half_longitude = _SIDE_LATITUDE * _BOX / 2, _SIDE_LONGITUDE * _BOX / 2
            yield [
                ("gas", "==", filters.choice(_GASES), ""),
                ("lat", "between", round(latitude - half_latitude, 6), round(latitude + half_latitude, 6)),
                ("lon", "between", round(longitude - half_longitude, 6), round(longitude + half_longitude, 6)),
                ("value", ">", value(filters), 0),
            ]

    def publications() -> list[Publication]:
        made: list[Publication] = []
        for index in range(count):
            latitude, longitude = place(rest)
            made.append(
                {
                    "sensor": rest.randrange(1000),
                    "time": 1_511_827_200 + index,
                    "gas": rest.choice(_GASES),
                    "lat": round(latitude, 6),
                    "lon": round(longitude, 6),
                    "value": value(rest),
                }
            )
        return made

    return Source(conditions(), publications)


# ---- heavy ----

HEAVY_SENSORS = [f"s{number}" for number in range(18)]
HEAVY_VALUES = 1000
"""A sensor's values are the integers below this."""
_AIMED_EVERY = 20  # one publication in this many is made to match a filter, since hardly any does by chance


class HeavyFilters:
    """The filters of the heavy workload."""

    def __init__(self, count: int, seed: int) -> None:
        rng = np.random.default_rng([2, seed])
        self.bounds = rng.integers(400, 600, (count, len(HEAVY_SENSORS)))
        self.signs = rng.choice([-1, 1], self.bounds.shape)
        """By filter and sensor: 1 if the value must be above the bound, and -1 if below."""

    def conditions(self) -> Iterator[Conditions]:
        for bounds, signs in zip(self.bounds, self.signs, strict=True):
            comparisons = zip(HEAVY_SENSORS, signs.tolist(), bounds.tolist(), strict=True)
            yield sorted((name, ">" if sign > 0 else "<", bound, 0) for name, sign, bound in comparisons)

    def texts(self) -> list[str]:
        return list(map(text, self.conditions()))

    def any_matches(self, values: npt.NDArray[np.int64]) -> bool:
        """Return whether any filter matches a reading with these values of HEAVY_SENSORS."""
        return bool(((values - self.bounds) * self.signs > 0).all(axis=1).any())


def _heavy(filters: HeavyFilters, rest: random.Random, count: int) -> Source:
    def publication(number: int) -> Publication:
        if number % _AIMED_EVERY or not len(filters.bounds):
            return {name: rest.randrange(HEAVY_VALUES) for name in HEAVY_SENSORS}
        row = rest.randrange(len(filters.bounds))
        comparisons = zip(HEAVY_SENSORS, filters.signs[row].tolist(), filters.bounds[row].tolist(), strict=True)
        return {name: bound + sign * rest.randrange(1, 400) for name, sign, bound in comparisons}

    return Source(filters.conditions(), lambda: list(map(publication, range(count))))
