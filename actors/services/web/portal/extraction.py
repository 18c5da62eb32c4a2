"""Extracts what the map shows from a publication. The live map and the history both use it, so that they agree."""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from actors.services.web.portal.namesakes import Namesakes
from actors.services.web.portal.positions import Source, position_in
from actors.services.web.portal.quantities import POLLUTANTS, Quantities
from actors.services.web.portal.recency import DeviceClocks
from actors.services.web.portal.series import Measurement
from cluster.language.geo import is_position
from cluster.language.normal import Value
from cluster.payloads.device_messages import READING, message_kind
from cluster.readings.limits import Limits, label_of
from cluster.readings.reading import Reading, ReadingColumns, readings_of, station_name

STATE_CHARACTERS = 64
"""A longer text state is shortened, and ends with an ellipsis."""


class Extract(NamedTuple):
    """What the map may show of one publication."""

    station: str
    measurements: dict[str, Measurement]  # by offered quantity
    fix: Measurement | None
    source: Source


class Extractor:
    def __init__(self, columns: ReadingColumns, quantities: Quantities, limits: Limits) -> None:
        self.columns = columns
        self._quantities = quantities
        self._clocks = DeviceClocks(columns)
        self.namesakes = Namesakes()
        names = (columns.station, columns.quantity, columns.time, columns.latitude, columns.longitude)
        self.states = quantities.configured.difference(names, (limit.quantity for limit in limits.limits))
        """The quantities that may be booleans or text. A quantity with a limit is always a number."""
        self.groups: dict[str, dict[str, dict[str, frozenset[str]]]] = {}
        """The attribute values that each limit with `where` asks for, by quantity and limit name."""
        for limit in limits.limits:
            if limit.where:
                self.groups.setdefault(limit.quantity, {})[limit.name] = limit.group

    def extract(self, attributes: Mapping[str, Value], accepted_s: float) -> Extract | None:
        """Return a publication's offered quantities and its position, or None if it is no reading of a station."""
        columns = self.columns
        if (station := station_name(attributes.get(columns.station))) is None or message_kind(attributes) != READING:
            return None
        station = self.namesakes.name_of(station, attributes)
        # The history has whole milliseconds, and must recognise the readings that came live.
        time_s = round(self._clocks.taken_s(station, attributes, accepted_s) * 1000) / 1000
        place = position_in(attributes, columns)
        fix = place and Measurement.of_fix(time_s, *place)
        is_numeric = self._has_numeric_position(attributes)
        latitude, longitude = place if place and is_numeric else (None, None)
        measurements = {}
        states = self._states_in(attributes)
        for _, quantity, value, *_ in self._readings_in(attributes, states, accepted_s):
            if self._quantities.finds and quantity not in self._quantities.seen:
                self._quantities.notice(quantity, attributes)
            if quantity in self._quantities:
                state = states.get(quantity)
                if isinstance(state, str) and len(state) > STATE_CHARACTERS:
                    state = f"{state[: STATE_CHARACTERS - 1]}…"
                groups = self._groups_of(quantity, attributes) if quantity in self.groups else ()
                measurements[quantity] = Measurement(time_s, value, latitude, longitude, state, groups)
        if not measurements and POLLUTANTS.isdisjoint(attributes):
            return Extract(station, measurements, fix, "alone")
        return Extract(station, measurements, fix, "with_quantity" if measurements and is_numeric else "other")

    def has_quantity(self, attributes: Mapping[str, Value]) -> bool:
        """Return whether there is an offered quantity among the attributes. Unlike `extract`, this finds no new one."""
        readings = self._readings_in(attributes, self._states_in(attributes), 0)
        return any(one.quantity in self._quantities for one in readings)

    def has_text_position(self, attributes: Mapping[str, Value]) -> bool:
        return position_in(attributes, self.columns) is not None and not self._has_numeric_position(attributes)

    def _has_numeric_position(self, attributes: Mapping[str, Value]) -> bool:
        return is_position(attributes.get(self.columns.latitude), attributes.get(self.columns.longitude))

    def _states_in(self, attributes: Mapping[str, Value]) -> dict[str, bool | str]:
        return {name: value for name in self.states if isinstance(value := attributes.get(name), bool | str)}

    def _readings_in(
        self, attributes: Mapping[str, Value], states: Collection[str], accepted_s: float
    ) -> list[Reading]:
        # With a number in their place, states are selected by the rules for readings.
        numbers = {**attributes, **dict.fromkeys(states, 0)} if states else attributes
        return readings_of(numbers, self.columns, accepted_s)

    def _groups_of(self, quantity: str, attributes: Mapping[str, Value]) -> tuple[str, ...]:
        return tuple(
            limit
            for limit, group in self.groups[quantity].items()
            if all(label_of(attributes.get(name)) in values for name, values in group.items())
        )
