"""The SQLite file with the devices, topics and gateways of one permission. Times are Unix seconds, and all calls block.

Adding is idempotent, and does not depend on the order of the rows. The read position in the output is saved in the same
transaction. The file outlives the output's rows, so a device stays listed however long it has been silent, up to
`web.history.raw_days`.
"""

import contextlib
import math
import re
import sqlite3
import threading
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import batched, pairwise, starmap
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

import msgspec

from actors.services.web.coverage import OLD_S_MIN
from actors.services.web.history.index import OutputPosition
from actors.services.web.portal.positions import position_in
from actors.services.web.portal.series import HOUR_S
from cluster.language.geo import is_position
from cluster.language.normal import Value
from cluster.messages.conditions import RetiredDevice
from cluster.messages.erasures import ErasureRequest
from cluster.payloads.erasures import ErasedDevices
from cluster.payloads.sparkplug import BIRTH_NUMBER, edge_node_of
from cluster.payloads.unread import KEPT_BYTES
from cluster.readings.reading import ReadingColumns
from cluster.wire.content import CONTENT, about_of, take_content
from cluster.wire.origin import ORIGIN_CLUSTER
from cluster.wire.reserved import INTERNAL
from cluster.wire.results import HIDDEN

ROWS_MAX = {"device": 100_000, "topic": 300_000, "gateway": 10_000}
"""The capacity of each table. Beyond it, the rows that have been silent longest are deleted."""
VALUES_MAX = 200
"""Maximum number of a device's attributes. Those that it has sent most recently are kept."""
NAME_CHARACTERS: Final = 256
"""Longer names, topics and texts are shortened."""
BEAT_S, BEATS = 10, 9
"""A device's interval comes from the last BEATS periods of BEAT_S in which it published, so a burst counts once."""
DEATHS_KEPT: Final = 8
PAGE_ROWS: Final = 50
BATCH_ROWS = 100
"""Sightings added at once. Holding thousands of decoded devices would start full garbage collections."""
AVAILABILITY: Final = ("will", "offline", "online")
"""The kinds of message that change a device's state, although they are no readings."""
PUBLISHER: Final = "publisher()"
"""The publisher's name in the key of a rule."""

Values = tuple[Value, ...]
Order = Literal["silent", "newest", "name"]
_ORDERS: Final = {
    "silent": "due >= :clock, iif(due < :clock, seen, 0), place",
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
create table if not exists upto (slot int primary key, next int, accepted_us int);
"""
_SEEN_AGAIN: Final = "on conflict do update set seen = max(seen, excluded.seen)"
# In these two conditions, the named parameters are the fields of a `Search`.
_MATCH: Final = "device.seen > max(:since, 0) and instr(words, :search) and (not :silent or due < :clock)"
# "0" follows "/", so the range holds the topics below a level.
_BELOW: Final = (
    "topic.seen > :since and topic.name >= :topic and topic.name < substr(:topic, 1, length(:topic) - 1) || '0'"
)


class Fix(NamedTuple):
    """A device's position. Of two, the greater is the newer."""

    time_s: float
    seen_s: float  # when its reading arrived
    latitude: float
    longitude: float


class Sighting(NamedTuple):
    """A row of the output, with the last periods of BEAT_S in which its device has published."""

    device: str
    publisher: str
    seen_s: float
    attributes: dict[str, Value]
    content: str | None  # the attribute CONTENT, which encodes the original MQTT message
    beats: list[int]
    fix: Fix | None = None


class Device(msgspec.Struct, array_like=True):
    """What is known of a device. Apart from `values`, `beats` and `fix`, the fields describe its last reading."""

    name: str
    seen_s: float = 0.0  # 0 while only its availability is known; such a device is not listed
    publisher: str = ""
    is_forwarded: bool = False
    """Whether the publisher is a gateway."""
    topic: str = ""
    names: list[str] = []  # the names of its attributes
    payload: bytes | None = None
    """The first KEPT_BYTES of the original payload, if the output has it."""
    payload_bytes: int = 0
    values: dict[str, tuple[Value, float]] = {}
    """The last value of each attribute, and when it arrived."""
    has_more_values: bool = False  # whether VALUES_MAX has displaced any
    beats: list[int] = []  # the last periods with a reading, each as Unix time // BEAT_S
    online_s: float = 0.0
    offline_s: float = 0.0
    """When it was last announced to be online, and offline."""
    birth: tuple[float, int] | None = None
    """The time and the `bdSeq` of a Sparkplug edge node's last birth."""
    deaths: list[tuple[float, int]] = []  # the same for its last deaths, which may be read before their births
    node_ended_s: float = 0.0  # for a Sparkplug device, the `ended_s` of its edge node
    fix: Fix | None = None

    @property
    def ended_s(self) -> float:
        """When it last went offline. After a birth, a death with another `bdSeq` is an earlier connection's will."""
        born_s, current = self.birth or (math.inf, None)
        deaths = (at_s for at_s, number in self.deaths if number == current or at_s < born_s)
        return max(self.offline_s, self.node_ended_s, *deaths)

    @property
    def is_offline(self) -> bool:
        return (ended_s := self.ended_s) >= self.seen_s and ended_s > self.online_s

    @property
    def known_values(self) -> dict[str, Value]:
        """The last value of each attribute, from whichever reading had it, and the publisher."""
        return {name: value for name, (value, _) in self.values.items()} | {PUBLISHER: self.publisher}

    def position(self, columns: ReadingColumns) -> Fix | None:
        """Return its newest position. A record of an earlier release has only the coordinates that arrived last."""
        pair = [self.values.get(name, (None, 0.0)) for name in (columns.latitude, columns.longitude)]
        is_whole = self.fix is None and pair[0][1] == pair[1][1]
        place = position_in(self.known_values, columns) if is_whole else None
        fix = Fix(pair[0][1], pair[0][1], *place) if place else self.fix
        return fix if fix and is_position(fix.latitude, fix.longitude) else None  # it may have stored a lost fix

    @property
    def last_reading(self) -> dict[str, Value]:
        """Only the attributes of the newest reading."""
        return {name: self.values[name][0] for name in self.names if name in self.values}

    @property
    def interval_s(self) -> int | None:
        """The usual time between readings: the longest recent gap but one, which may have been an outage."""
        gaps = sorted(later - earlier for earlier, later in pairwise(self.beats))
        return BEAT_S * gaps[-2 if len(gaps) > 2 else -1] if gaps else None

    @property
    def silent_from_s(self) -> float:
        """When the device becomes silent. The map draws a hollow marker after as many intervals."""
        return 0 if self.is_offline else self.seen_s + max(2 * (self.interval_s or HOUR_S), OLD_S_MIN)

    def add(self, row: Sighting) -> bool:
        """Add a sighting, and return whether it is a reading."""
        about = about_of({CONTENT: row.content}) if row.content else None
        number = row.attributes.get(BIRTH_NUMBER)
        numbered = (row.seen_s, number) if type(number) is int and edge_node_of(_topic_of(row)) else None
        if about is None or about.kind not in AVAILABILITY:
            self._add_reading(row)
            if numbered:
                self.birth = max(self.birth or numbered, numbered)
            for name, value in about.names.items() if about else ():
                self.values.setdefault(name, (value, row.seen_s))
            return True
        if about.kind == "online":
            self.online_s = max(self.online_s, row.seen_s)
        elif numbered:
            self.deaths = sorted({*self.deaths, numbered})[-DEATHS_KEPT:]
        else:
            self.offline_s = max(self.offline_s, row.seen_s)
        return False

    def _arrival_s(self, name: str) -> float:
        _, arrived_s = self.values[name]
        return arrived_s

    def _add_reading(self, row: Sighting) -> None:
        self.beats = sorted({*self.beats, *row.beats})[-BEATS:]
        if row.fix:
            self.fix = max(self.fix or row.fix, row.fix)
        names, values, seen_s = _shown_names(tuple(row.attributes)), self.values, row.seen_s
        for name in names:
            if seen_s >= self.seen_s or name not in values or self._arrival_s(name) <= seen_s:
                value = row.attributes[name]
                is_long = type(value) is str and len(value) > NAME_CHARACTERS
                values[name] = f"{value:.{NAME_CHARACTERS}}…" if is_long else value, seen_s
        if len(self.values) > VALUES_MAX:
            newest_first = sorted(values, key=self._arrival_s, reverse=True)
            self.values = {name: values[name] for name in newest_first[:VALUES_MAX]}
            self.has_more_values = True
        if row.seen_s >= self.seen_s:
            # A long content continues in other attributes.
            content = take_content(row.attributes | {CONTENT: row.content}) if row.content else None
            self.payload = None if content is None else content.payload[:KEPT_BYTES]
            self.payload_bytes = 0 if content is None else len(content.payload)
            self.seen_s, self.publisher, self.is_forwarded = row.seen_s, row.publisher, _is_forwarded(row)
            self.topic, self.names = _topic_of(row), [name for name in names if name in self.values]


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


def _row_of(device: Device, is_new: bool) -> tuple[object, ...]:
    words = f"{device.name}\n{device.topic}\n{device.publisher}".casefold()
    # With each number's length before it, truck-3 sorts before truck-29. An update keeps the stored key.
    sort_key = _DIGITS.sub(lambda digits: f"{len(digits[0]):03}{digits[0]}", device.name) if is_new else ""
    return device.name, device.seen_s, device.silent_from_s, words, sort_key, _encode(device)


@lru_cache(maxsize=64)  # a fleet has few kinds of reading
def _shown_names(names: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(name for name in names if name not in INTERNAL and not name.startswith(HIDDEN))


def _topic_of(sighting: Sighting) -> str:
    topic = sighting.attributes.get("topic")
    return topic[:NAME_CHARACTERS] if isinstance(topic, str) else ""


def _is_forwarded(sighting: Sighting) -> bool:
    # A link between clusters passes `edge.publisher` on, but is no gateway itself.
    return "edge.publisher" in sighting.attributes and ORIGIN_CLUSTER not in sighting.attributes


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

    def add(self, sightings: Iterable[Sighting]) -> None:
        nodes: dict[tuple[str, str], set[str]] = {}  # the Sparkplug edge nodes with news, and the names in their deaths
        for batch in map(list, batched(sightings, BATCH_ROWS)):
            self._add(batch)
            for one in batch:
                if node := edge_node_of(topic := _topic_of(one)):
                    nodes.setdefault(node, set()).update([one.device] if "/NDEATH/" in topic else ())
        for node, names in nodes.items():
            self._pass_on_death(*node, names)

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
            if is_reading and (topic := _topic_of(sighting)):
                topics.append((f"{topic}/", sighting.device, sighting.seen_s))
            if _is_forwarded(sighting):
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
        ((total, silent),) = self._select_matching("count(*), total(due < :clock)", search)
        return total, int(silent)

    def names(self, search: Search) -> set[str]:
        return {name for (name,) in self._select_matching("name", search)}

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
                count(distinct iif(due < :clock, device, null)) as silent, max(seen), count(*) over ()
            from (select substr(topic.name, length(:topic) + 1) as rest, device, due, topic.seen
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
