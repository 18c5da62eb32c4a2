"""Loads and validates air-quality limit values from YAML. The default list is `configs/limits.yaml`.

A mean exceeds a limit only if it is strictly greater. The averaging periods follow Directive 2008/50/EC, annexes VII
and XI:

    hour          a clock hour in UTC
    eight_hours   the day's highest running eight-hour mean; each mean belongs to the day on which it ends
    day           a local calendar day
    year          a local calendar year
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

from msgspec import Meta

from cluster.config import Settings, read_lines, settings_from
from cluster.errors import ConfigError
from cluster.yaml_lines import Lines

Averaging = Literal["hour", "eight_hours", "day", "year"]
Share = Annotated[float, Meta(gt=0, le=1)]
Name = Annotated[str, Meta(min_length=1, max_length=100)]

ROOT = Path(__file__).parents[2]
DEFAULT_PATHS = (ROOT / "kittiwake" / "configs" / "limits.yaml", ROOT / "configs" / "limits.yaml")
"""Locations of the default limit values: in the installed package, and in a source checkout."""


class Coverage(Settings, frozen=True):
    """The minimum fraction of a period's hours that need data. A mean with less is omitted or marked incomplete."""

    eight_hours: Share = 0.75
    day: Share = 0.75
    year: Share = 0.9


class Limit(Settings, frozen=True):
    """An air-quality limit value for one quantity and averaging period."""

    name: Name
    """The unique name shown in tables and reports."""
    set: Name
    """The regulation or guideline that the limit belongs to, such as "EU 2008"."""
    quantity: Name
    averaging: Averaging
    value: Annotated[float, Meta(gt=0)]
    unit: Name
    """The unit of both `value` and the readings. Units are not converted."""
    allowed: Annotated[int, Meta(ge=0)] = 0
    """How often per calendar year the limit may be exceeded. For an eight-hour mean, this counts days."""
    consecutive: Annotated[int, Meta(ge=1, le=24)] = 1
    """The number of consecutive hours above the limit that count as one exceedance.

    It is 1 except for alert thresholds.
    """
    note: str = ""


class Limits(Settings, frozen=True):
    coverage: Coverage = Coverage()
    limits: tuple[Limit, ...] = ()


def limits_from(document: object, source: str, lines: Lines | None = None) -> Limits:
    """Validate a parsed YAML document of limit values. Raises ConfigError, which names the source and the key."""
    found = settings_from(document, Limits, source, lines)
    names: set[str] = set()
    for place, limit in enumerate(found.limits):
        where = f"{source}: limits[{place}]"
        if limit.name in names:
            raise ConfigError(f"{where}.name: {limit.name!r} is there twice")
        names.add(limit.name)
        if limit.consecutive > 1 and limit.averaging != "hour":
            raise ConfigError(f"{where}.consecutive: {limit.consecutive}, only hours can be asked for in a row")
        if limit.averaging == "year" and limit.allowed:
            raise ConfigError(f"{where}.allowed: {limit.allowed}, a year's mean is there once a year")
    if not found.limits:
        raise ConfigError(f"{source}: limits: none")
    return found


def load_limits(path: str | Path | None = None) -> Limits:
    """Load limit values from a YAML file, by default the bundled one. Raises ConfigError."""
    if path is None:
        path = next((each for each in DEFAULT_PATHS if each.is_file()), DEFAULT_PATHS[-1])
    lines = read_lines(path)
    return limits_from(lines.value, str(path), lines)
