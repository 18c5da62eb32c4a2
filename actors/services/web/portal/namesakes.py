"""Gives each customer's station its own name on the map, even if the customers use the same one.

The first device that is seen keeps the name, and its *namesakes* get a number, as in `fridge-1 (2)`. The console puts
the customer before every name instead. On the map, that would show the customers to the public, and would change the
names in addresses, in the choices of phones and in the stored history whenever the roles change.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final, NamedTuple

from cluster.payloads.device_messages import device_name
from cluster.wire.results import key_text

NAMES_MAX: Final = 400_000
"""The most device names that are tracked. Devices beyond this limit are not renamed, and have no history."""

type Customer = dict[str, str]
"""The values of the attributes that name a customer, with "" for a missing one."""


class Namesake(NamedTuple):
    name: str  # on the map
    station: str  # in its readings
    customer: Customer

    def may_be(self, customer: Customer) -> bool:
        """Return whether it may be this customer's device. The two may come from different roles."""
        return all(customer.get(key, value) == value for key, value in self.customer.items())


class Namesakes:
    """The names of one permission's stations. Without `keys`, the attributes of a customer, none is changed."""

    def __init__(self, keys: tuple[str, ...] = (), stored: Iterable[Namesake] = ()) -> None:
        self.keys = keys
        self.by_name = {one.name: one for one in stored}
        self.unsaved: set[str] = set()
        """The names that the history has yet to store."""
        self._names: dict[tuple[str, ...], str] = {}  # by the station and the customer's values
        self._former: dict[str, list[Namesake]] = {}
        """By station, the names that were assigned under other keys, and that no device has taken over yet."""
        self._last_numbers: dict[str, int] = {}  # by station; they only shorten the search for a free name
        for one in self.by_name.values():
            if tuple(one.customer) == keys:
                self._names[one.station, *one.customer.values()] = one.name
            else:
                self._former.setdefault(one.station, []).append(one)

    def customer_of(self, name: str) -> str:
        return key_text(self.by_name[name].customer.values()) if name in self.by_name else ""

    def name_of(self, station: str, attributes: Mapping[str, Any]) -> str:
        """Return the name of a reading's station, and assign one if the device is new."""
        if not self.keys:
            return station
        customer = self._customer_in(attributes)
        device = (station, *customer.values())
        if (name := self._names.get(device)) is None:
            if len(self._names) >= NAMES_MAX:
                return station
            name = self._names[device] = self._take_former(station, customer) or self._free_name(station)
            self.by_name[name] = Namesake(name, station, customer)
            self.unsaved.add(name)
        return name

    def name_in_result(self, station: str, result: Mapping[str, Any]) -> str:
        """Like `name_of`, for an alarm's result. One that lacks the customer is no evidence of a further device."""
        values = self._customer_in(result).values()
        return self.name_of(station, result) if any(values) else self._names.get((station, *values), station)

    def remove(self, names: Collection[str]) -> None:
        for name in names:
            if (one := self.by_name.pop(name, None)) is None:
                continue
            if one in self._former.get(one.station, ()):
                self._former[one.station].remove(one)
            else:
                del self._names[one.station, *one.customer.values()]
        self.unsaved.difference_update(names)

    def _customer_in(self, attributes: Mapping[str, Any]) -> Customer:
        return {key: device_name(attributes, (key,), fallback=False) or "" for key in self.keys}

    def _take_former(self, station: str, customer: Customer) -> str | None:
        for one in self._former.get(station, ()):
            if one.may_be(customer):
                self._former[station].remove(one)
                return one.name
        return None

    def _free_name(self, station: str) -> str:
        name = station
        while name in self.by_name:
            number = self._last_numbers[station] = self._last_numbers.get(station, 1) + 1
            name = f"{station} ({number})"
        return name
