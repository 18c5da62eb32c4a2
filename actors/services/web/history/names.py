"""Stores the names of `portal/namesakes.py`, so that each device keeps its name and its history. All calls block.

What was indexed before the customers were distinguished belongs to the first device of each name. If the output then
shows that a namesake had readings at that time too, the station's history is *mixed*. It is set aside under a name of
its own, and each device's history is built again from what the output still has.
"""

import time
from collections.abc import Collection, Iterable

import msgspec

from actors.services.web.history.index import HistoryIndex
from actors.services.web.portal.namesakes import Customer, Namesake


def shared_name(station: str) -> str:
    """Return the name under which a station's mixed history is kept."""
    return f"{station} (shared)"


class StoredNames:
    def __init__(self, index: HistoryIndex) -> None:
        self._index = index
        self._execute = index.database.execute

    @property
    def keys(self) -> tuple[str, ...]:
        """The attributes that name a customer at present."""
        row = self._execute("select keys from naming").fetchone()
        return () if row is None else msgspec.json.decode(row[0], type=tuple[str, ...])

    @property
    def mixed_until_us(self) -> int:
        """Readings that were accepted until this time may have been indexed under other keys."""
        row = self._execute("select mixed_until_us from naming").fetchone()
        return 0 if row is None else int(row[0])

    def load(self) -> list[Namesake]:
        if not self._execute("pragma table_info(namesake)").fetchall():  # not yet upgraded by `prepare`
            return []
        return _decoded(self._execute("select name, station, customer from namesake order by name"))

    def use_keys(self, keys: tuple[str, ...]) -> None:
        if keys == self.keys:
            return
        has_data = self._execute("select 1 from series union all select 1 from timeline limit 1").fetchone()
        mixed_until_us = time.time_ns() // 1000 if has_data else 0
        self._execute("delete from naming")
        self._execute("insert into naming values (?, ?)", (msgspec.json.encode(keys).decode(), mixed_until_us))

    def add(self, names: Iterable[Namesake]) -> None:
        rows = ((name, station, msgspec.json.encode(customer).decode()) for name, station, customer in names)
        self._index.database.executemany("replace into namesake values (?, ?, ?)", rows)

    def mark_mixed(self, stations: Collection[str]) -> None:
        self._index.database.executemany("insert or ignore into mixed values (?, false)", zip(stations))

    def set_mixed_aside(self) -> bool:
        """Move the mixed histories, and return whether there were any. The output must then be read again."""
        stations = [station for (station,) in self._execute("select station from mixed where not is_set_aside")]
        for station in stations:
            self._index.copy(station, shared_name(station))
        if stations:
            self._index.delete(stations)
            self._execute("update mixed set is_set_aside = true")
            self._execute("delete from upto")
        return bool(stations)

    def holding(self, station: str, customer: Customer) -> list[str]:
        """Return the names under which a device's readings may be stored. `customer` may be incomplete."""
        known = _decoded(self._execute("select name, station, customer from namesake where station = ?", (station,)))
        is_owned = self._execute("select 1 from namesake where name = ?", (station,)).fetchone()
        return [one.name for one in known if one.may_be(customer)] + ([] if is_owned else [station])

    def delete(self, names: Collection[str]) -> None:
        self._index.database.executemany("delete from namesake where name = ?", zip(names))


def _decoded(rows: Iterable[tuple[str, str, str]]) -> list[Namesake]:
    return [Namesake(name, station, msgspec.json.decode(customer)) for name, station, customer in rows]
