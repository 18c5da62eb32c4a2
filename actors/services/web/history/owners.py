"""Records which devices a station's history comes from, so that one of them can be erased without the others.

The history is stored by station, but with several keys, such as `[station, sensor]`, devices can share a station. Its
hourly aggregates then mix their readings. So each *owner* of a shared station also has a hidden *part*, which is stored
like a station and has only that device's readings. An erasure assembles the station again from the remaining parts.

A station with one owner needs no part. What was indexed under other keys has the owner UNKNOWN, which has no part and
may be any device. All calls block.
"""

from collections.abc import Collection, Mapping
from typing import Final

import msgspec

from actors.services.web.history.index import HistoryIndex
from actors.services.web.history.parts import part_name

UNKNOWN: Final = ""


class Owners:
    """The owners of the stations in an index that is open for writing."""

    def __init__(self, index: HistoryIndex) -> None:
        self._index = index
        self._execute = index.database.execute

    @property
    def keys(self) -> tuple[str, ...]:
        """The attributes that name the owners. Without any, no owners are recorded."""
        return tuple(name for (name,) in self._execute("select name from owner_key order by rowid"))

    def use_keys(self, keys: tuple[str, ...]) -> None:
        """Name the owners by these attributes from now on. A change discards the recorded owners."""
        if keys == self.keys:
            return
        self._index.delete([part_name(*owner) for owner in self._execute("select station, device from owner")])
        self._execute("delete from owner")
        self._execute("delete from owner_key")
        self._index.database.executemany("insert into owner_key values (?)", zip(keys))
        if keys:
            stations = "select station from series union select station from timeline"
            self._execute(f"insert into owner select station, ? from ({stations})", (UNKNOWN,))

    def record(self, devices_by_station: Mapping[str, Collection[str]]) -> set[str]:
        """Record the devices whose readings are about to be added, and return the parts that need not be stored."""
        needless = set()
        for station, devices in devices_by_station.items():
            known = self._of(station)
            new = set(devices) - known
            if new and len(known) == 1 and UNKNOWN not in known:  # the station becomes shared
                self._index.copy(station, part_name(station, *known))
            self._index.database.executemany("insert into owner values (?, ?)", [(station, one) for one in new])
            if len(known | new) == 1:
                needless.add(part_name(station, *devices))
        return needless

    def erase(self, stations: Collection[str], devices: Collection[str], keys: tuple[str, ...]) -> bool:
        """Delete devices, which `keys` name and which may be in these stations. Return whether there was anything."""
        is_traceable, suspects = keys == self.keys, {*devices, UNKNOWN}
        if is_traceable:
            statement = "select station from owner where device in (select value from json_each(?))"
            owned = self._execute(statement, (msgspec.json.encode(devices).decode(),))
            stations = [*stations, *(station for (station,) in owned)]
        deleted: list[str] = []
        remaining: dict[str, set[str]] = {}
        for station in set(stations):
            owners = self._of(station)
            erased = owners & suspects if is_traceable else owners
            if erased or not is_traceable:
                self._index.database.executemany(
                    "delete from owner where station = ? and device = ?", [(station, one) for one in erased]
                )
                deleted += [station, *(part_name(station, one) for one in erased)]
                remaining[station] = owners - erased
        had_any = self._index.delete(deleted)
        self._assemble(remaining)
        return had_any

    def _assemble(self, owners_by_station: Mapping[str, Collection[str]]) -> None:
        for station, owners in owners_by_station.items():
            for device in sorted(owners):
                self._index.copy(part_name(station, device), station)
        unshared = [part_name(station, *owners) for station, owners in owners_by_station.items() if len(owners) == 1]
        self._index.delete(unshared)

    def _of(self, station: str) -> set[str]:
        return {device for (device,) in self._execute("select device from owner where station = ?", (station,))}
