"""Decides which devices match a filter now, for `/v1/latest?current=true`.

A device need not send everything in each reading: a van that reports only its battery is still where it was. Its state
is therefore its newest reading, with the newest value of each attribute that the filter tests.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from actors.services.web.portal.positions import TrackerClocks, fix_time_s
from cluster.client import Notification
from cluster.language.filter import Filter
from cluster.language.geo import is_position
from cluster.language.inputs import among, tree_inputs
from cluster.language.tree import CoordinatePredicate, walk
from cluster.readings.reading import ReadingColumns


class _Newest(NamedTuple):
    order: tuple[float, float]  # the reading's time, and when it was accepted
    reading: Notification


class DeviceStates:
    """Collects readings in any order. `per` is the attribute that names a device."""

    def __init__(self, filter: Filter, per: str, names: ReadingColumns) -> None:
        self._filter, self._per, self._clocks = filter, per, TrackerClocks(names)
        self._inputs = tree_inputs(filter.tree)
        pairs = {(one.latitude, one.longitude) for one, _ in walk(filter.tree) if isinstance(one, CoordinatePredicate)}
        if self._inputs & {names.latitude, names.longitude}:
            pairs.add((names.latitude, names.longitude))
        self._inputs = self._inputs.union(*pairs)
        self._parts: list[tuple[str, ...]] = [*sorted(pairs), *((one,) for one in self._inputs.difference(*pairs))]
        """The groups of attributes whose values must come from the same reading, such as a pair of coordinates."""
        self.devices: dict[object, dict[tuple[str, ...], _Newest]] = {}
        """Each device's newest reading with each part. The part () stands for any reading."""

    def add(self, reading: Notification) -> None:
        attributes = reading.attributes
        if (name := attributes.get(self._per)) is None:
            return
        time_s = self._clocks.time_s(str(name), attributes, reading.time)
        new = _Newest((fix_time_s(time_s, reading.time), reading.time), reading)
        known = self.devices.setdefault((name, isinstance(name, bool)), {})  # True and 1 are different devices
        for part in ((), *(one for one in self._parts if _has(attributes, one))):
            if new.order >= known.get(part, new).order:
                known[part] = new

    def matching(self, device: object) -> tuple[Notification, dict[str, Any]] | None:
        """Return a device's newest reading and its latest values, or None if these values do not match the filter."""
        known = self.devices[device]
        newest = known[()].reading
        state = dict(newest.attributes)
        for name in among(self._inputs, newest.attributes):
            del state[name]
        for part, (_, reading) in known.items():
            state |= {name: reading.attributes[name] for name in among(part, reading.attributes)}
        return (newest, state) if self._filter.evaluate(state) else None


def _has(attributes: Mapping[str, Any], part: tuple[str, ...]) -> bool:
    return is_position(*map(attributes.get, part)) if len(part) == 2 else bool(among(part, attributes))
