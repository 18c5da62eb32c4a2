"""Where the device of an alarm is, as far as one visitor's map shows it.

A result repeats the attributes of a reading, so its position is visible if that reading's would be. The alarm's place
and a phone's circle both depend on that: a few circles would locate a device as well as its coordinates do.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import msgspec

from actors.services.web.history import History
from actors.services.web.portal.extraction import Extract
from actors.services.web.portal.positions import POSITION, position_in, shows_position
from actors.services.web.portal.series import Measurement, StationSeries
from actors.services.web.portal.stations import Stations
from actors.services.web.users import POLL_S
from cluster.payloads.device_messages import station_name
from cluster.wire.results import reserved_names


class Whereabouts:
    """Answers from a visitor's history, and from `city`, the stations of its live map by quantity.

    The methods also take `retained`, the station's retained readings that the visitor may receive, because the live map
    has those only while a page is open.
    """

    def __init__(self, history: History, city: Mapping[str, Stations]) -> None:
        self.history = history
        self._city = city

    async def station_of(self, result: Mapping[str, Any]) -> str | None:
        """Return the name on the visitor's map of the station in a result."""
        await self.history.load_names()
        extractor = self.history.extractor
        station = station_name(result.get(extractor.columns.station))
        return station and extractor.namesakes.name_in_result(station, result)

    async def shows(self, result: Mapping[str, Any], retained: Sequence[Extract] = ()) -> bool:
        """Return whether the visitor sees the position in a result that it may receive."""
        visitor, extractor, scope = self.history.visitor, self.history.extractor, self.history.position_scope
        reading = {name: value for name, value in result.items() if name not in reserved_names("")}
        station = await self.station_of(reading)
        if station is None or position_in(reading, extractor.columns) is None:
            return False  # no map has this position, whatever the scope
        if not visitor.is_logged_in:
            # A role may name a condition without receiving its readings. A login could read the result anyway.
            permission = await visitor.permission(POLL_S)
            if permission is None or not permission.admits(msgspec.msgpack.encode(reading)):
                return False
        has_quantity = extractor.has_quantity(reading)
        with_quantity = has_quantity and not extractor.has_text_position(reading)
        shows_if = partial(shows_position, scope, with_quantity=with_quantity)
        if shows_if(is_known=has_quantity):
            return True
        return shows_if(is_known=True) and await self._is_known(station, retained)

    async def marker(self, station: str, retained: Sequence[Extract]) -> tuple[float, float] | None:
        """Return the newest position of a station that the visitor sees, or None if there is none."""
        scope, is_known = self.history.position_scope, await self._is_known(station, retained)
        fixes: list[Measurement] = await self.history.fixes(station)
        fixes += [series.fix or series.newest for series in self._series_of(station)]
        fixes += [
            one.fix
            for one in retained
            if one.fix and shows_position(scope, with_quantity=one.source == "with_quantity", is_known=is_known)
        ]
        places = [
            (one.time_s, one.latitude, one.longitude)
            for one in fixes
            if one.latitude is not None and one.longitude is not None
        ]
        return max(places)[1:] if places else None

    async def _is_known(self, station: str, retained: Sequence[Extract]) -> bool:
        is_live = any(station in stations.series for quantity, stations in self._city.items() if quantity != POSITION)
        return is_live or any(one.measurements for one in retained) or await self.history.is_known(station)

    def _series_of(self, station: str) -> list[StationSeries]:
        return [stations.series[station] for stations in self._city.values() if station in stations.series]
