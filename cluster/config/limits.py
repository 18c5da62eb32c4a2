"""Loads and validates limit values from YAML. The default list is `configs/limits.yaml`, for air quality.

A value exactly at a bound is within the limit. The means follow Directive 2008/50/EC, annexes VII and XI:

    reading       each single reading, without averaging
    hour          a clock hour in UTC
    eight_hours   the day's highest running eight-hour mean; each mean belongs to the day on which it ends
    day           a local calendar day
    year          a local calendar year
"""

import math
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Literal

from msgspec import Meta, field

from cluster.config.base import Settings
from cluster.config.documents import Places, problem_at, read_lines, settings_from
from cluster.errors import ConfigError
from cluster.helpers.installation import CONFIGS
from cluster.helpers.yaml_lines import Lines

Averaging = Literal["reading", "hour", "eight_hours", "day", "year"]
Share = Annotated[float, Meta(gt=0, le=1)]
Name = Annotated[str, Meta(min_length=1, max_length=100)]
Label = str | int | bool

DEFAULT_PATH = CONFIGS / "limits.yaml"
"""The file with the default limit values."""


class Coverage(Settings, frozen=True):
    """The minimum fraction of a period's hours that need data. A mean with less is omitted or marked incomplete."""

    eight_hours: Share = 0.75
    day: Share = 0.75
    year: Share = 0.9


class Limit(Settings, frozen=True):
    """An upper limit, a lower limit or a band for one quantity and averaging period."""

    name: Name
    """The unique name shown in tables and reports."""
    set: Name
    """The regulation or guideline that the limit belongs to, such as "EU 2008"."""
    quantity: Name
    averaging: Averaging
    value: float | None = None
    """The upper bound."""
    unit: Annotated[str, Meta(max_length=100)] = ""
    """The unit of both the bounds and the readings. Units are not converted."""
    allowed: Annotated[int, Meta(ge=0)] = 0
    """How often per calendar year the limit may be exceeded. For an eight-hour mean, this counts days."""
    consecutive: Annotated[int, Meta(ge=1, le=24)] = 1
    """The number of consecutive hours above the limit that count as one exceedance.

    It is 1 except for alert thresholds.
    """
    note: str = ""
    low: float | None = None
    """The lower bound."""
    where: dict[Name, Label | Annotated[list[Label], Meta(min_length=1)]] = field(default_factory=dict)
    """The group that the limit applies to: the value, or the possible values, of each of these attributes."""
    gap_minutes: Annotated[float, Meta(gt=0)] = 30
    """For single readings: a longer time between two readings counts as time without data."""

    @property
    def bounds(self) -> tuple[float | None, float | None]:
        """The lower and the upper bound."""
        return None if self.low is None else float(self.low), None if self.value is None else float(self.value)

    @property
    def group(self) -> dict[str, frozenset[str]]:
        """The values of `where` as text; see `label_of` in `cluster/readings/limits.py`."""
        listed = {name: values if isinstance(values, list) else [values] for name, values in self.where.items()}
        return {name: frozenset(_text_of(value) for value in values) for name, values in listed.items()}

    def excess(self, value: float) -> float:
        """Return how far a value is beyond the nearer bound. It is zero or negative within the limit."""
        return max(
            -math.inf if self.value is None else value - self.value, -math.inf if self.low is None else self.low - value
        )


class Limits(Settings, frozen=True):
    coverage: Coverage = Coverage()
    limits: tuple[Limit, ...] = ()

    def families(self) -> list[list[Limit]]:
        """Return the limits in lists of alternatives, of which the first that matches a reading applies to it.

        Limits with the same set, quantity, averaging and `consecutive` are alternatives if one of them has `where`. The
        one without `where` comes last. Every other limit is alone in its list.
        """
        keys = [(one.set, one.quantity, one.averaging, one.consecutive) for one in self.limits]
        grouped = {key for key, limit in zip(keys, self.limits, strict=True) if limit.where}
        found: dict[object, list[Limit]] = {}
        for key, limit in zip(keys, self.limits, strict=True):
            found.setdefault(key if key in grouped else limit.name, []).append(limit)
        return [sorted(family, key=lambda limit: not limit.where) for family in found.values()]


def _text_of(label: Label) -> str:
    return str(label).lower() if isinstance(label, bool) else str(label)


def limits_from(document: object, source: str, lines: Lines | None = None) -> Limits:
    """Validate a parsed YAML document of limit values. Raises ConfigError, which names the source, line and key."""
    found = settings_from(document, Limits, source, lines)
    for path, text in _contradictions(found):
        raise ConfigError(problem_at(source, lines, ("limits", *path), text))
    return found


def _contradictions(found: Limits) -> Iterator[tuple[Places, str]]:
    """Yield the path below `limits` and the message of each error that the types do not catch."""
    places: dict[str, int] = {}
    for place, limit in enumerate(found.limits):
        if places.setdefault(limit.name, place) != place:
            yield (place, "name"), f"{limit.name!r} is there twice"
        if limit.consecutive > 1 and limit.averaging != "hour":
            yield (place, "consecutive"), f"{limit.consecutive}, only hours can be asked for in a row"
        if limit.averaging == "year" and limit.allowed:
            yield (place, "allowed"), f"{limit.allowed}, a year's mean is there once a year"
        if limit.averaging == "reading" and limit.allowed:
            yield (place, "allowed"), f"{limit.allowed}, only means have a permitted number of exceedances"
        if limit.low is None and limit.value is None:
            yield (place,), "needs `value` (the upper bound), `low` (the lower bound) or both"
        for key, bound in (("low", limit.low), ("value", limit.value)):
            if bound is not None and not math.isfinite(bound):
                yield (place, key), f"{bound}, expected a finite number"
        if limit.low is not None and limit.value is not None and limit.low >= limit.value:
            yield (place, "low"), f"{limit.low:g} is not below the upper bound, value: {limit.value:g}"
    for family in found.families():
        if len(defaults := [limit.name for limit in family if not limit.where]) > 1:
            clash = f"{defaults[0]!r} and {defaults[1]!r} both apply outside the group of {family[0].name!r}"
            yield (places[defaults[1]],), f"{clash}; give one of them `where`, or another `set`"
    if not found.limits:
        yield (), "none"


def load_limits(path: str | Path | None = None) -> Limits:
    """Load limit values from a YAML file, by default the bundled one. Raises ConfigError."""
    lines = read_lines(DEFAULT_PATH if path is None else path)
    return limits_from(lines.value, lines.source, lines)
