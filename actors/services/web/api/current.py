"""Decides which devices match a filter now, for `/v1/latest?current=true`.

A device need not send everything in each reading: a van that reports only its battery is still where it was. Its state
is therefore its newest reading, with the newest value of each attribute that the filter tests.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from actors.services.web.api.forms import Reading
from actors.services.web.console.devices.record import Device, Stamp
from actors.services.web.portal.recency import DeviceClocks
from cluster.language.filter import Filter
from cluster.language.geo import is_position
from cluster.language.inputs import among, tree_inputs
from cluster.language.tree import CoordinatePredicate, walk
from cluster.readings.reading import ReadingColumns

type DeviceId = tuple[object, ...]


def device_of(attributes: Mapping[str, Any], per: str, customers: Sequence[str]) -> DeviceId | None:
    """Return what distinguishes a reading's device, or None if the reading lacks the attribute `per`."""
    if (name := attributes.get(per)) is None:
        return None
    return name, isinstance(name, bool), *map(attributes.get, customers)  # True and 1 are different devices


class DeviceStates:
    """Collects readings in any order. `per` names a device, and `customers` distinguish those of the same name."""

    def __init__(self, filter: Filter, per: str, customers: Sequence[str], names: ReadingColumns) -> None:
        self._filter, self._per, self._customers = filter, per, customers
        self._names, self._clocks = names, DeviceClocks(names)
        self._inputs = tree_inputs(filter.tree)
        pairs = {(one.latitude, one.longitude) for one, _ in walk(filter.tree) if isinstance(one, CoordinatePredicate)}
        if self._inputs & {names.latitude, names.longitude}:
            pairs.add((names.latitude, names.longitude))
        self._inputs = self._inputs.union(*pairs)
        self._parts: list[tuple[str, ...]] = [*sorted(pairs), *((one,) for one in self._inputs.difference(*pairs))]
        """The groups of attributes whose values must come from the same reading, such as a pair of coordinates."""
        self.devices: dict[DeviceId, dict[tuple[str, ...], tuple[Stamp, Reading]]] = {}
        """Each device's newest reading with each part. The part () stands for any reading."""

    def add(self, reading: Reading) -> None:
        if (device := device_of(reading.attributes, self._per, self._customers)) is None:
            return
        stamp = Stamp(self._clocks.taken_s(str(device), reading.attributes, reading.time), reading.time)
        known = self.devices.setdefault(device, {})
        for part in ((), *self._parts_in(reading)):
            if part not in known or stamp >= known[part][0]:
                known[part] = stamp, reading

    def newest(self, device: DeviceId) -> Reading:
        return self.devices[device][()][1]

    def update(self, record: Device, since_s: float) -> None:
        """Give a device that has been added the newer values of the console's record, which arrived after `since_s`."""
        known = self.devices.get(device_of(record.known_values, self._per, self._customers) or ())
        if known is None or record.source is None:
            return
        newest, publisher, sequence = record.source
        values: defaultdict[Stamp, dict[str, Any]] = defaultdict(dict)
        for name, (value, _) in record.values.items():
            values[record.stamp_of(name)][name] = value
        if fix := record.position(self._names):
            place = {self._names.latitude: fix.latitude, self._names.longitude: fix.longitude}
            values[Stamp(fix.time_s, fix.seen_s)] |= place
        for stamp, attributes in values.items():
            reading = Reading(publisher, sequence, stamp.seen_s, attributes, initial=True)
            parts = [(), *self._parts_in(reading)] if stamp == newest else self._parts_in(reading)
            for part in parts:
                if stamp.seen_s > since_s and (part not in known or stamp > known[part][0]):
                    known[part] = stamp, reading

    def _parts_in(self, reading: Reading) -> Iterable[tuple[str, ...]]:
        return (part for part in self._parts if _has(reading.attributes, part))

    def matching(self, device: DeviceId) -> Reading | None:
        """Return a device's newest reading with its latest values, or None if these values do not match the filter."""
        known, newest = self.devices[device], self.newest(device)
        state = dict(newest.attributes)
        for name in among(self._inputs, newest.attributes):
            del state[name]
        for part, (_, reading) in known.items():
            state |= {name: reading.attributes[name] for name in among(part, reading.attributes)}
        return msgspec.structs.replace(newest, attributes=state) if self._filter.evaluate(state) else None


def _has(attributes: Mapping[str, Any], part: tuple[str, ...]) -> bool:
    return is_position(*map(attributes.get, part)) if len(part) == 2 else bool(among(part, attributes))
