"""The SQLite file with the devices, topics and gateways of one permission. Times are Unix seconds, and all calls block.

Adding is idempotent, and does not depend on the order of the rows. The read position in the output is saved in the same
transaction. The file outlives the output's rows, so a device stays listed however long it has been silent, up to
`web.history.raw_days`.
"""

import contextlib
import re
import sqlite3
import threading
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import batched, starmap
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

import msgspec

from actors.services.web.console.devices.record import NAME_CHARACTERS, Device, Sighting
from actors.services.web.history.index import OutputPosition
from cluster.language.normal import Value
from cluster.messages.conditions import RetiredDevice
from cluster.messages.erasures import ErasureRequest
from cluster.payloads.device_messages import listed_name
from cluster.payloads.erasures import ErasedDevices
from cluster.payloads.sparkplug import edge_node_of

ROWS_MAX = {"device": 100_000, "topic": 300_000, "gateway": 10_000}
"""The capacity of each table. Beyond it, the rows that have been silent longest are deleted."""
PAGE_ROWS: Final = 50
BATCH_ROWS = 100
"""Sightings added at once. Holding thousands of decoded devices would start full garbage collections."""

Values = tuple[Value, ...]
Order = Literal["silent", "newest", "name"]
# In these conditions, the named parameters are the fields of a `Search`.
_SILENT: Final = """(due < :clock or device.name in (
    select key from json_each(:silences) join device as alarmed on alarmed.name = key where alarmed.seen <= value))"""
_ORDERS: Final = {
    "silent": f"not {_SILENT}, iif({_SILENT}, seen, 0), place",
    "newest": "seen desc, place",
    "name": "place",
}

# A device's `record` is its encoded `Device`. For queries, `seen` and `due` repeat its `seen_s` and `silent_from_s`,
# `words` is the text to search, and `place` is the name's sort key. A topic's name is stored with a final slash.
_SCHEMA: Final = """
pragma journal_mode = wal;
pragma synchronous = normal;
create table if not exists device (name text primary key, seen real, due real, words text, place text, record blob);
create table if not exists topic (name text, device text, seen real, primary key (name, device));
create table if not exists gateway (name text primary key, seen real);
create table if not exists coordinates (latitude text, longitude text);
create table if not exists upto (slot int primary key, next int, accepted_us int);
"""
_SEEN_AGAIN: Final = "on conflict do update set seen = max(seen, excluded.seen)"
_MATCH: Final = f"device.seen > max(:since, 0) and instr(words, :search) and (not :silent or {_SILENT})"
# "0" follows "/", so the range holds the topics below a level.
_BELOW: Final = (
    "topic.seen > :since and topic.name >= :topic and topic.name < substr(:topic, 1, length(:topic) - 1) || '0'"
)


class Search(NamedTuple):
    """Which devices to list, and the times that decide which are visible and which are silent."""

    since: float
    """Earlier readings are hidden from the visitor."""
    clock: float
    """The time up to which the output has been read. Only a device that was due before it is silent."""
    search: str = ""
    """A case-folded part of the device's name, last topic or publisher."""
    silent: bool = False
    topic: str = ""
    """A level of the topic tree with a slash at its end, or "" for the root."""
    ranks: str | None = None
    """A JSON object with a number for each of the only devices to list. The highest come first."""
    silences: str = "{}"
    """A JSON object with the time at which a `silent` alarm started, for each device that has one."""


class TopicLevel(NamedTuple):
    name: str
    total: int  # the number of devices that publish at or below it
    silent: int  # how many of those are silent
    seen_s: float


_DIGITS: Final = re.compile(r"[0-9]+")
_creating = threading.Lock()
"""SQLite does not wait for its own lock while it switches a new file to write-ahead logging."""
_encode, _decode = msgspec.msgpack.encode, msgspec.msgpack.Decoder(Device).decode


def _match(search: Search) -> str:
    return f"{_MATCH} and device.name in (select key from json_each(:ranks))" if search.ranks else _MATCH


def _name_by(keys: Sequence[str], device: Device) -> str:
    return listed_name(device.last_reading, keys, device.publisher)[:NAME_CHARACTERS]


def _row_of(device: Device, is_new: bool) -> tuple[object, ...]:
    words = f"{device.name}\n{device.topic}\n{device.publisher}".casefold()
    # With each number's length before it, truck-3 sorts before truck-29. An update keeps the stored key.
    sort_key = _DIGITS.sub(lambda digits: f"{len(digits[0]):03}{digits[0]}", device.name) if is_new else ""
    return device.name, device.seen_s, device.silent_from_s, words, sort_key, _encode(device)


@contextlib.contextmanager
def transaction(path: Path, *, writes: bool = False) -> Iterator[DeviceIndex]:
    """Open an index for one transaction, and create it if it is missing. Raises sqlite3.Error or OSError."""
    for folder in (path.parent.parent, path.parent):
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    with contextlib.closing(sqlite3.connect(path)) as database, database:
        with _creating:
            database.executescript(_SCHEMA)
        database.execute("begin immediate" if writes else "begin")
        yield DeviceIndex(database)


class DeviceIndex:
    def __init__(self, database: sqlite3.Connection) -> None:
        self.database = database
        self._execute, self._execute_many = database.execute, database.executemany

    def positions(self) -> dict[int, OutputPosition]:
        return {slot: OutputPosition(*rest) for slot, *rest in self._execute("select * from upto")}

    def use_coordinates(self, latitude: str, longitude: str) -> None:
        """Record which attributes are a position. If others were, discard the positions and read the output again."""
        if (former := self._execute("select * from coordinates").fetchone()) == (latitude, longitude):
            return
        self._execute("delete from coordinates")
        self._execute("insert into coordinates values (?, ?)", (latitude, longitude))
        if former is not None:
            self._save([(msgspec.structs.replace(one, fix=None), False) for one in self.devices() if one.fix])
            self._execute("delete from upto")

    def add(self, sightings: Iterable[Sighting]) -> None:
        nodes: dict[tuple[str, str], set[str]] = {}  # the Sparkplug edge nodes with news, and the names in their deaths
        for batch in map(list, batched(sightings, BATCH_ROWS)):
            self._add(batch)
            for one in batch:
                if node := edge_node_of(topic := one.topic):
                    nodes.setdefault(node, set()).update([one.device] if "/NDEATH/" in topic else ())
        for node, names in nodes.items():
            self._pass_on_death(*node, names)

    def inherit(self, former: DeviceIndex, former_keys: Sequence[str], keys: Sequence[str]) -> None:
        """Add what an index with other customers in its names knows. This one must have read all of the output.

        A former device is left out if the output shows that it stood for another customer's device too.
        """
        successors = defaultdict[str, set[str]](set)
        for one in self.devices():
            successors[_name_by(former_keys, one)].add(one.name)
        renamed: dict[str, str] = {}
        for old in sorted(former.devices(), key=lambda one: -one.seen_s):  # several may now have one name
            name = _name_by(keys, old)
            if successors[old.name] <= {name}:
                renamed[old.name], new = name, self.device(name)
                self._save([(new.completed_by(old) if new else msgspec.structs.replace(old, name=name), new is None)])
        topics = former.database.execute("select name, device, seen from topic")
        rows = ((topic, renamed[device], seen_s) for topic, device, seen_s in topics if device in renamed)
        self._execute_many(f"insert into topic values (?, ?, ?) {_SEEN_AGAIN}", rows)
        self.add_gateways(former.gateways().items())

    def _pass_on_death(self, group: str, node: str, names: set[str]) -> None:
        """Make an edge node's death cover its devices, because Sparkplug sends no DDEATH for them."""

        def publishing(*types: str) -> set[str]:
            statement = "select device from topic where name >= ?1 || '/' and name < ?1 || '0'"
            return {name for one in types for (name,) in self._execute(statement, (f"{group}/{one}/{node}",))}

        for edge in self._load(names | publishing("NBIRTH", "NDATA")):
            customer = edge.name[: edge.name.rfind(", ") + 1]  # the leading keys, as customers may use the same topics
            ended_s = edge.ended_s
            own = (one for one in publishing("DBIRTH", "DDATA") - {edge.name} if one.startswith(customer))
            outdated = [one for one in self._load(own) if one.node_ended_s != ended_s] if edge.deaths or ended_s else []
            self._save((msgspec.structs.replace(one, node_ended_s=ended_s), False) for one in outdated)

    def _load(self, names: Iterable[str]) -> list[Device]:
        rows = (self._execute("select record from device where name = ?", (name,)) for name in set(names))
        return [_decode(record) for found in rows for (record,) in found]

    def _save(self, devices: Iterable[tuple[Device, bool]]) -> None:
        """Write devices, each with whether it is new."""
        self._execute_many(
            "insert into device values (?1, ?2, ?3, ?4, ?5, ?6) on conflict do update set (seen, due, words, record) = "
            "(?2, ?3, ?4, ?6)",
            starmap(_row_of, devices),
        )

    def advance(self, slot: int, position: OutputPosition) -> None:
        self._execute("replace into upto values (?, ?, ?)", (slot, *position))

    def _add(self, sightings: list[Sighting]) -> None:
        devices = {one.name: one for one in self._load(sighting.device for sighting in sightings)}
        topics, gateways, stored = [], [], set(devices)
        for sighting in sightings:
            if sighting.device not in devices:
                devices[sighting.device] = Device(sighting.device)
            is_reading = devices[sighting.device].add(sighting)
            if is_reading and (topic := sighting.topic):
                topics.append((f"{topic}/", sighting.device, sighting.seen_s))
            if sighting.is_forwarded:
                gateways.append((sighting.publisher, sighting.seen_s))
        self._save((device, name not in stored) for name, device in devices.items())
        self._execute_many(f"insert into topic values (?, ?, ?) {_SEEN_AGAIN}", topics)
        self.add_gateways(gateways)

    def add_gateways(self, seen: Iterable[tuple[str, float]]) -> None:
        self._execute_many(f"insert into gateway values (?, ?) {_SEEN_AGAIN}", seen)

    def trim(self, before_s: float) -> None:
        """Delete what has been silent since a time, and what exceeds ROWS_MAX."""
        for table, capacity in ROWS_MAX.items():
            self._execute(f"delete from {table} where seen < ?", (before_s,))
            if (excess := self._count(table) - capacity) > 0:
                oldest = f"select rowid from {table} order by seen limit ?"
                self._execute(f"delete from {table} where rowid in ({oldest})", (excess,))

    def full_tables(self) -> list[str]:
        return [table for table, most in ROWS_MAX.items() if self._count(table) >= most]

    def device(self, name: str) -> Device | None:
        row = self._execute("select record from device where name = ? and seen", (name,)).fetchone()
        return None if row is None else _decode(row[0])

    def devices(self, most: int = -1) -> Iterator[Device]:
        return (_decode(one) for (one,) in self._execute("select record from device where seen limit ?", (most,)))

    def by_values(self, attributes: Sequence[str]) -> dict[Values, list[str]]:
        """Group all devices' names by their last values of some attributes. As in a rule, 17 is not "17"."""
        groups: dict[Values, list[str]] = {}
        for device in self.devices():
            groups.setdefault(tuple(map(device.known_values.get, attributes)), []).append(device.name)
        return groups

    def retire(self, retired: Sequence[RetiredDevice]) -> int:
        """Delete the devices that have sent no reading since they were retired, and return their number."""
        groups = {names: self.by_values(names) for names in {tuple(one.device) for one in retired}}
        found = [
            (name, at_s) for device, at_s in retired for name in groups[tuple(device)].get(tuple(device.values()), ())
        ]
        return self._execute_many("delete from device where name = ? and seen <= ?", found).rowcount

    def erase(self, keys: tuple[str, ...], request: ErasureRequest) -> int | None:
        """Delete a request's devices from an index whose names come from `keys`; see `apply_erasures`."""
        if request.keys == keys:
            names = [name[:NAME_CHARACTERS] for name in request.devices]
        else:
            erased = ErasedDevices([request])
            names = [one.name for one in self.devices() if erased.covers(one.known_values, one.publisher, 0)]
        chosen = (msgspec.json.encode(names).decode(),)
        self._execute("delete from topic where device in (select value from json_each(?))", chosen)
        if not self._execute("delete from device where name in (select value from json_each(?))", chosen).rowcount:
            return None
        return request.until_us if request.keys == keys else 0  # a listed device may stand for several

    def gateways(self) -> dict[str, float]:
        return dict(self._execute("select name, seen from gateway"))

    def counts(self, search: Search) -> tuple[int, int]:
        """Return the number of devices that a search finds, and how many of them are silent."""
        ((total, silent),) = self._select_matching(f"count(*), total({_SILENT})", search)
        return total, int(silent)

    def names(self, search: Search) -> set[str]:
        return {name for (name,) in self._select_matching("name", search)}

    def silent_among(self, devices: Iterable[Device], search: Search) -> set[str]:
        ranks = msgspec.json.encode({one.name: 0 for one in devices}).decode()
        return self.names(Search(search.since, search.clock, silent=True, ranks=ranks, silences=search.silences))

    def page(self, search: Search, order: Order, number: int) -> list[Device]:
        rest, first = f"order by {_ORDERS[order]}", number * PAGE_ROWS
        if search.ranks is None:
            rows = self._select_matching("name", search, f"{rest} limit {PAGE_ROWS} offset {first}")
        else:
            ranks, rows = msgspec.json.decode(search.ranks), self._select_matching("name", search, rest)
            rows = sorted(rows, key=lambda row: -ranks.get(row[0], 0))[first : first + PAGE_ROWS]
        return [one for (name,) in rows if (one := self.device(name))]

    def levels(self, search: Search) -> tuple[list[TopicLevel], int]:
        """Return a page of the levels directly below `search.topic`, and the number of further ones.

        Below `farm/`, the topic `farm/barn2/door/` has the `rest` `barn2/door/` and the `level` `barn2`. Levels with
        silent devices come first, and `barn2` comes before `barn10`.
        """
        below = _BELOW if search.topic else "topic.seen > :since"
        statement = f"""
            select substr(rest, 1, instr(rest, '/') - 1) as level, count(distinct device),
                count(distinct iif(is_silent, device, null)) as silent, max(seen), count(*) over ()
            from (select substr(topic.name, length(:topic) + 1) as rest, device, {_SILENT} as is_silent, topic.seen
                from topic join device on device.name = device where {below} and {_match(search)})
            where rest != '' group by level
            order by silent = 0, rtrim(level, '0123456789'), length(level), level limit {PAGE_ROWS}"""
        rows = self._execute(statement, search._asdict()).fetchall()
        level_count = max((count for *_, count in rows), default=0)  # `count(*) over ()` ignores the limit
        return [TopicLevel(*columns) for *columns, _ in rows], level_count - len(rows)

    def _select_matching(self, columns: str, search: Search, rest: str = "") -> list[Any]:
        below = f"and name in (select device from topic where {_BELOW})" if search.topic else ""
        statement = f"select {columns} from device where {_match(search)} {below} {rest}"
        return self._execute(statement, search._asdict()).fetchall()

    def _count(self, table: str) -> int:
        return int(self._execute(f"select count(*) from {table}").fetchone()[0])
