"""Builds the response of `GET /about`: the map's measured quantities (such as NO2), limits and background."""

import hashlib
import math
import zoneinfo
from collections.abc import Container, Iterator
from pathlib import Path
from typing import Any

import msgspec

from actors.services.web.portal.positions import POSITION
from actors.services.web.portal.quantities import Quantities
from actors.services.web.portal.query import Area, MapQuery
from actors.services.web.portal.stations import MapLimit
from cluster.config import SHIPPED_OUTLINES, WebSettings
from cluster.errors import ConfigError, FilterError
from cluster.helpers.text_files import read_text
from cluster.readings.limits import Limit, Limits, load_limits

OUTLINES = Path(__file__).with_name("page") / "outlines"
OUTLINE_BYTES_MAX = 8 << 20
HOURS = {"reading": 0, "hour": 1, "eight_hours": 8, "day": 24}
"""The averaging periods that the live map supports, in hours."""
USUAL_ORDER = ("no2", "o3", "pm10", "pm25")


class About:
    """The map's settings, with the limit and outline files loaded. Raises ConfigError if they are invalid."""

    def __init__(self, settings: WebSettings, run_id: str = "") -> None:
        self._settings, self._run_id = settings, run_id
        listed = load_limits(settings.limits)
        self._units = {limit.quantity: limit.unit for limit in listed.limits}
        usable = [limit for limit in listed.limits if limit.averaging in HOURS and limit.consecutive == 1]
        families = Limits(limits=tuple(usable)).families()
        self._families = sorted(families, key=lambda one: HOURS[one[0].averaging])
        self.limits = [MapLimit(HOURS[family[0].averaging], family) for family in self._families]
        limited = [limit.quantity for limit in usable] or list(self._units)
        usual = [name for name in USUAL_ORDER if name in limited]
        self.quantities = list(dict.fromkeys(settings.quantities or [*usual, *limited]))
        coverage = listed.coverage
        self.hours_needed = {1: 1, 8: math.ceil(8 * coverage.eight_hours), 24: math.ceil(24 * coverage.day)}
        """For each averaging period in hours, the minimum number of hours that must have data."""
        shipped = settings.outline is None or settings.outline in SHIPPED_OUTLINES
        self.outline = None if shipped else _read_outline(Path(str(settings.outline)))
        self._outline_urls = self._outlines()
        self._check_names()

    def families(self, groups: Container[str] | None) -> list[list[Limit]]:
        """Return the limits that a visitor can select; see `Limits.families`.

        Args:
            groups: The names of the limits with `where` that the visitor may know, or None for all.
        """
        known = (
            [one for one in family if groups is None or not one.where or one.name in groups]
            for family in self._families
        )
        return [family for family in known if family]

    def offered(self, own: Quantities | None) -> list[str]:
        """Return a visitor's quantities. Devices that measure no pollutant are not shown on a map of air quality."""
        if own is None or not (added := [*own.found, *[POSITION] * own.has_positions]):
            return self.quantities
        return added if own.finds and own.seen.isdisjoint(self.quantities) else [*self.quantities, *added]

    def document(self, groups: Container[str] | None, own: Quantities | None = None) -> bytes:
        """Return the JSON body of `GET /about`. It omits the group limits that are not in `groups`; None shows all."""
        settings, families = self._settings, self.families(groups)
        return msgspec.json.encode(
            {
                "run": self._run_id,
                "title": settings.title,
                "noun": settings.noun,
                "timezone": settings.readings.timezone,
                "tiles": settings.tiles,
                "credit": settings.credit,
                **({"push": True} if settings.push else {}),
                "outlines": self._outline_urls,
                "quantities": [
                    {
                        "name": name,
                        "unit": self._units.get(name, ""),
                        "limits": [_described(one) for one in families if one[0].quantity == name],
                    }
                    for name in self.offered(own)
                ],
            }
        )

    def _outlines(self) -> list[dict[str, Any]]:
        """Return the URLs of the geographic outlines that the map can draw as its background.

        The URLs are relative to the page's scripts. An outline with a `bbox` applies to the stations inside that box.
        """
        if self.outline is not None:
            return [{"url": f"../outline?{hashlib.sha256(self.outline).hexdigest()[:12]}"}]  # so a page sees a change
        if self._settings.outline is not None:
            return [{"url": f"outlines/{self._settings.outline}.json"}]
        names = [f"{name}.json" for name in SHIPPED_OUTLINES if self._settings.tiles is None]
        return [
            {"url": f"outlines/{name}", "bbox": msgspec.json.decode((OUTLINES / name).read_bytes())["bbox"]}
            for name in names
        ]

    def _check_names(self) -> None:
        names = self._settings.readings
        if names.timezone != "UTC" and names.timezone not in zoneinfo.available_timezones():
            raise ConfigError(f"web.readings.timezone: {names.timezone!r} is not a time zone, such as Europe/Madrid")
        try:
            for quantity in (names.station, *self.quantities):
                MapQuery(quantity, Area(0, 0, 0, 0)).filter(names.latitude, names.longitude)
        except FilterError as error:
            raise ConfigError(f"web.readings or web.quantities: {error}") from error


def _described(family: list[Limit]) -> dict[str, object]:
    """Describe a selectable limit. Its own bounds apply outside its groups, and may both be null."""
    last = family[-1]
    low, value = (None, None) if last.where else last.bounds
    groups = [{"name": one.name, "low": one.low, "value": one.value} for one in family if one.where]
    hours = HOURS[last.averaging]
    return {"name": last.name, "source": last.set, "low": low, "value": value, "hours": hours, "groups": groups}


def _read_outline(path: Path) -> bytes:
    """Read and minify a GeoJSON file. Raises ConfigError if the map could not draw it."""
    where = f"web.outline: {path}"
    try:
        if path.stat().st_size > OUTLINE_BYTES_MAX:
            raise ConfigError(f"{where}: larger than {OUTLINE_BYTES_MAX >> 20} MiB, and each visitor loads it")
        document = msgspec.json.decode(read_text(path))
        positions = list(_positions(document))
    except OSError as error:
        raise ConfigError(f"{where}: {error.strerror}") from error
    except (msgspec.DecodeError, RecursionError) as error:
        raise ConfigError(f"{where}: no GeoJSON: {error}") from error
    if not positions:
        raise ConfigError(f"{where}: no GeoJSON: it has no geometry with coordinates")
    for position in positions:
        if abs(position[0]) > 360 or abs(position[1]) > 90:
            raise ConfigError(f"{where}: {position} is not a longitude and latitude; convert the file to WGS 84")
    return msgspec.json.encode(document)


def _positions(node: object) -> Iterator[list[float]]:
    if isinstance(node, dict):
        for key in ("features", "geometry", "geometries", "coordinates"):
            yield from _positions(node.get(key))
    elif isinstance(node, list):
        if len(node) >= 2 and all(isinstance(part, int | float) for part in node):
            yield node
        else:
            for part in node:
                yield from _positions(part)
