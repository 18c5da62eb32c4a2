"""Finds the device that the key of a rule stands for, and the attribute values that single out a device."""

import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from actors.services.web.console.devices.index import DeviceIndex, Values
from actors.services.web.console.devices.record import NAME_CHARACTERS, Device
from cluster.language.normal import Value
from cluster.messages.conditions import Device as Identity
from cluster.payloads.device_messages import OTHER_NAMES, device_name, station_name
from cluster.rules.keys import DeviceKey

REUSED_TIMES: Final = 50
"""A pass over the index is reused for this many times its duration, which bounds the cost of a large fleet."""

type Groupings = dict[tuple[str, ...], tuple[float, dict[Values, list[str]]]]
"""The results of `DeviceIndex.by_values`, each with the monotonic time at which it expires."""


class DeviceLookup:
    """Queries on an open index, whose devices are named by the attributes `keys`."""

    def __init__(self, index: DeviceIndex, keys: Sequence[str], groupings: Groupings) -> None:
        self._index, self._keys, self._groupings = index, keys, groupings
        for expired in [names for names, (until_s, _) in groupings.items() if until_s < time.monotonic()]:
            del groupings[expired]

    def _by_values(self, names: tuple[str, ...]) -> dict[Values, list[str]]:
        if names not in self._groupings:
            began_s, found = time.thread_time(), self._index.by_values(names)
            self._groupings[names] = time.monotonic() + REUSED_TIMES * (time.thread_time() - began_s), found
        _, groups = self._groupings[names]
        return groups

    def name_of(self, key: Mapping[str, Value]) -> str | None:
        """Return the name of the only device that can have these attribute values."""
        if all(name in key for name in self._keys) and (name := device_name(key, self._keys)):
            return name[:NAME_CHARACTERS]  # "" stands for an attribute that the device lacks
        found = self._by_values(tuple(key)).get(tuple(key.values()), []) if key else []
        return found[0] if len(found) == 1 else None

    def unique_key(self, device: Device, attributes: Iterable[str]) -> Identity | None:
        """Return those of the attributes that a device has, with their values, unless another device shares them."""
        known_values = device.known_values
        key = {name: value for name in attributes if (value := known_values.get(name)) is not None}
        return key if self.name_of(key) == device.name else None

    def identity(self, device: Device) -> Identity | None:
        """Return the values that name a device, with a further one if they would also select other devices."""
        named = [self._keys] if self._keys[-1] in device.values else []
        choices = named + [(*self._keys, one) for one in OTHER_NAMES if one in device.known_values]
        return next(filter(None, (self.unique_key(device, one) for one in choices)), None)

    def selector(self, device: Device) -> Identity:
        """Return the values that select a device's alarms, with "" for a customer that it lacks."""
        *customers, last = self._keys
        attributes = device.last_reading
        values = DeviceKey(tuple(customers), last).values(attributes, device.publisher)
        key = dict(zip(self._keys, values, strict=True))
        if station_name(own := attributes.get(last)) and own is not None:
            return key | {last: own}  # with its type, because 28 and "28" have different alarms
        return self.identity(device) or key  # only `per device(...)` knows a device that no attribute singles out
