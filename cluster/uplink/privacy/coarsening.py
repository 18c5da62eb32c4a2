"""Rounds the places, numbers and times in a reading's attributes. Null stays null."""

import math
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from cluster.helpers.timestamps import unambiguous_seconds_at
from cluster.language.geo import is_place, is_position
from cluster.language.tree import INTEGER_HIGHEST, INTEGER_LOWEST
from cluster.rules.keys import GridCell
from cluster.uplink.privacy.names import Names
from cluster.uplink.privacy.settings import Coarsen

DEGREE_DIGITS = 5
"""Decimal places of a cell's centre, which give about a metre."""
CACHED_PLACES = 1024
"""Most sensors report the same position every time."""


class UndecidedError(ValueError):
    """A value does not have the form that a rule expects, so the rule cannot make it less precise."""


class Coarsener:
    """Applies one `coarsen` rule."""

    def __init__(self, rule: Coarsen) -> None:
        self._rule = rule
        self.names = rule.place or (rule.of if rule.number is None else (rule.number,))
        self._covers = Names(self.names).search
        self.is_place = rule.place is not None

    def coarsened(self, attributes: Mapping[str, Any], paths: Mapping[str, str]) -> dict[str, Any]:
        """Return the new values of the attributes that the rule covers. Raises UndecidedError."""
        rule = self._rule
        values = {name: one for name, one in attributes.items() if one is not None and self._covers(paths[name])}
        if rule.place is not None and rule.metres is not None:
            return _cell_centres(values, *rule.place, rule.metres)
        if rule.step is not None:
            return {name: _rounded(value, rule.step) for name, value in values.items()}
        return {name: interval_start_s(value, rule.interval_s) for name, value in values.items()}


def _cell_centres(values: Mapping[str, Any], lat_name: str, lon_name: str, metres: float) -> dict[str, Any]:
    centres = {}
    for name, latitude in values.items():
        if name == lat_name or name.endswith(f".{lat_name}"):
            other = name.removesuffix(lat_name) + lon_name
            longitude = values.get(other)
            if type(latitude) in (int, float) and type(longitude) in (int, float) and is_place(latitude, values[other]):
                centres[name], centres[other] = _cell_centre(latitude, values[other], metres)
    if len(centres) < len(values):  # a coordinate is invalid, or lacks its counterpart
        raise UndecidedError
    return centres


@lru_cache(CACHED_PLACES)
def _cell_centre(latitude: float, longitude: float, metres: float) -> tuple[float, float]:
    if not is_position(latitude, longitude):  # the centre of its cell would pass for a fix
        return 0, 0
    grid = GridCell("lat", "lon", metres)
    row = grid.row(latitude)
    south, west, north, east = grid.box(row, grid.column(row, longitude))
    return round((south + north) / 2, DEGREE_DIGITS), round((west + east) / 2, DEGREE_DIGITS)


def _rounded(value: Any, step: int | float) -> int | float:
    if type(value) not in (int, float) or not math.isfinite(steps := value / step):
        raise UndecidedError
    rounded: int | float = math.floor(steps + 0.5) * step
    if not math.isfinite(rounded):
        raise UndecidedError
    if type(rounded) is int and INTEGER_LOWEST <= rounded <= INTEGER_HIGHEST:
        return rounded
    return float(f"{rounded:.15g}")  # 3 * 0.1 is 0.3


def interval_start_s(timestamp: Any, interval_s: int) -> int:
    """Return the start of the interval that contains a timestamp, in Unix seconds. Raises UndecidedError."""
    time_s = unambiguous_seconds_at(timestamp)
    if time_s is None or not abs(time_s) < INTEGER_HIGHEST // 4:
        raise UndecidedError
    return int(time_s // interval_s) * interval_s
