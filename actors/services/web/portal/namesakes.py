"""Gives each customer's station its own name on the map, even if the customers use the same one.

The first device that is seen keeps the name, and its *namesakes* get a number, as in `fridge-1 (2)`. The console puts
the customer before every name instead. On the map, that would show the customers to the public, and would change the
names in addresses, in the choices of phones and in the stored history whenever the roles change.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final, NamedTuple

from cluster.payloads.device_messages import device_name

NAMES_MAX: Final = 400_000
"""Further devices keep their own names. The history has no room for them either."""


class Namesake(NamedTuple):
    name: str  # on the map
    station: str  # in its readings
    customer: str


class Namesakes:
    """The names of one permission's stations. Without `keys`, the attributes of a customer, none is changed."""

    def __init__(self, keys: tuple[str, ...] = (), stored: Iterable[Namesake] = ()) -> None:
        self.keys = keys
        self.by_name = {one.name: one for one in stored}
        self.unsaved: set[str] = set()
        """The names that the history has yet to store."""
        self._names = {(one.station, one.customer): one.name for one in self.by_name.values()}
        self._last_numbers: dict[str, int] = {}  # by station; they only shorten the search for a free name

    def customer_in(self, attributes: Mapping[str, Any]) -> str:
        return (device_name(attributes, self.keys, fallback=False) or "") if self.keys else ""

    def customer_of(self, name: str) -> str:
        return self.by_name[name].customer if name in self.by_name else ""

    def name_of(self, station: str, attributes: Mapping[str, Any]) -> str:
        """Return the name of a reading's station, and assign one if the device is new."""
        if not self.keys:
            return station
        device = station, self.customer_in(attributes)
        if (name := self._names.get(device)) is not None:
            return name
        if len(self._names) >= NAMES_MAX:
            return station
        name = station
        while name in self.by_name:
            number = self._last_numbers[station] = self._last_numbers.get(station, 1) + 1
            name = f"{station} ({number})"
        self._names[device], self.by_name[name] = name, Namesake(name, *device)
        self.unsaved.add(name)
        return name

    def name_in_result(self, station: str, result: Mapping[str, Any]) -> str:
        """Like `name_of`, for an alarm's result. One that lacks the customer is no evidence of a further device."""
        if self.customer_in(result):
            return self.name_of(station, result)
        return self._names.get((station, ""), station)

    def remove(self, names: Collection[str]) -> None:
        for name in names:
            if (one := self.by_name.pop(name, None)) is not None:
                del self._names[one.station, one.customer]
        self.unsaved.difference_update(names)
