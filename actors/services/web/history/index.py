"""The SQLite file of the stations' past readings. Times are Unix milliseconds, and all calls block.

Adding is idempotent: a reading replaces any with the same station, quantity and time, and its hour is aggregated again.
The read position in the output is saved in the same transaction. Neither a crash nor a second replay of the same file
loses or duplicates readings.

New values wait in the journal (`journal.py`). Looking up the id of a series merges its values, so the methods that take
an id see all of them. A merge names the schema `main`, because views may shadow the tables (`_hide_before`).
"""

import contextlib
import json
import sqlite3
import threading
import weakref
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Final, NamedTuple

from actors.services.web.history import journal, timelines
from actors.services.web.history.journal import RUN_ROWS, Journal, Row
from actors.services.web.history.parts import new_id
from cluster.errors import newer_format
from cluster.helpers.files import exists
from cluster.readings.reading import Reading

HISTORY_FOLDER = "history"
FORMAT: Final = 3
"""The file format version (SQLite's user_version). Earlier formats lack the journal, the owners and the names."""
TIMELINES_FORMAT: Final = 2
"""The first format with the tables of `timelines`."""
LOST_FIXES_FORMAT: Final = 2
"""The format whose timelines may have lost fixes as positions."""
HOUR_MS: Final = 3_600_000
DAY_MS: Final = 24 * HOUR_MS
SERIES_MAX = 200_000
"""Maximum number of (station, quantity) pairs. Readings of further pairs are skipped."""
CACHE_PAGES: Final = 8_192
"""The most pages that a transaction holds in memory. Beyond them, even a query writes what it has merged to the log."""

_locks: weakref.WeakValueDictionary[Path, threading.Lock] = weakref.WeakValueDictionary()
"""Threads wait here for a file's write lock, because SQLite would poll for it, and give up after a few seconds."""
_finding_lock = threading.Lock()

_SCHEMA: Final = f"""
pragma journal_mode = wal;
begin;
create table if not exists series (
    id integer primary key, quantity text, station text, lat real, lon real, unique (quantity, station));
create table if not exists reading (series int, time int, value real, primary key (series, time)) without rowid;
create table if not exists hour (
    series int, time int, n int, low real, sum real, high real, primary key (series, time)) without rowid;
create table if not exists upto (slot int primary key, next int, accepted_us int);
create table if not exists quantity (name text primary key);
create table if not exists owner (station text, device text, primary key (station, device)) without rowid;
create table if not exists owner_key (name text);
create table if not exists namesake (name text primary key, station text, customer text);
create index if not exists namesakes on namesake (station);
create table if not exists naming (keys text, mixed_until_us int);
create table if not exists mixed (station text primary key, is_set_aside int);
{timelines.SCHEMA}
{journal.SCHEMA}
pragma user_version = {FORMAT};
commit;
"""

# If an hour's raw readings have expired, a few late readings must not overwrite its aggregate.
_SUM_UP_HOUR: Final = f"""
insert into main.hour select ?1, ?2, count(*), min(value), total(value), max(value)
from main.reading where series = ?1 and time > ?2 - {HOUR_MS} and time <= ?2
on conflict (series, time) do update set n = excluded.n, low = excluded.low, sum = excluded.sum, high = excluded.high
where excluded.n >= hour.n
"""

_SET_PLACE: Final = "update series set lat = ?, lon = ? where id = ?"

# These add the series ?1 to the series ?2.
_COPY_SERIES: Final = (
    "replace into reading select ?2, time, value from reading where series = ?1",
    """
    insert into hour select ?2, time, n, low, sum, high from hour where series = ?1
    on conflict (series, time) do update
    set n = n + excluded.n, low = min(low, excluded.low), sum = sum + excluded.sum, high = max(high, excluded.high)
    """,
    """
    update series set lat = old.lat, lon = old.lon from series as old
    where series.id = ?2 and old.id = ?1 and old.lat is not null
    """,
)


class OutputPosition(NamedTuple):
    """How far one exit point's log has been indexed."""

    next: int  # the next offset to read
    accepted_us: int  # the newest time in the segments last read, which reveals a log that was deleted and recreated


class Point(NamedTuple):
    """A single reading, or the mean, minimum and maximum over a period that ends at `time_ms`."""

    time_ms: int
    value: float
    low: float
    high: float


@dataclass(slots=True)
class NewReadings:
    """Readings of one station and quantity to add to the index. `values` is keyed by time in milliseconds."""

    place: tuple[float | None, float | None] = (None, None)
    values: dict[int, float] = field(default_factory=dict)


def hour_end(time_ms: int) -> int:
    """Return the end of the hour that contains this time. Exactly 14:00 belongs to the hour ending at 14:00."""
    return -(-time_ms // HOUR_MS) * HOUR_MS


def prepare(path: Path, quantities: Collection[str]) -> None:
    """Create or upgrade the index file, and record which measured quantities it covers.

    If a quantity is new or the file had no timelines, the read positions are reset, so that the log is indexed again.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with _lock_of(path), contextlib.closing(_create(path)) as database, database:
        found = _check_format(database, path)
        if found == LOST_FIXES_FORMAT:
            timelines.delete_lost_fixes(database)
        if found < TIMELINES_FORMAT and database.execute("pragma table_info(upto)").fetchall():
            database.execute("delete from upto")
        database.executescript(_SCHEMA)
        if set(quantities) - {name for (name,) in database.execute("select name from quantity")}:
            database.execute("delete from upto")
        database.execute("delete from quantity")
        database.executemany("insert into quantity values (?)", zip(quantities))


def _create(path: Path) -> sqlite3.Connection:
    for suffix in () if exists(path) else ("-wal", "-shm"):  # a `Keeper` may still have those of a former file open
        Path(f"{path}{suffix}").unlink(missing_ok=True)
    return sqlite3.connect(path)


def connect(path: Path, timeout_s: float = 5.0) -> sqlite3.Connection:
    """Open an index file that exists. Raises sqlite3.Error."""
    return sqlite3.connect(f"{path.absolute().as_uri()}?mode=rw", timeout=timeout_s, uri=True)


@contextlib.contextmanager
def transaction(path: Path, *, writes: bool = False, after_ms: int | None = None) -> Iterator[HistoryIndex]:
    """Open a prepared index file for one transaction. With `after_ms`, it has no earlier data. Raises sqlite3.Error."""
    with contextlib.ExitStack() as stack:
        database = stack.enter_context(contextlib.closing(connect(path)))
        database.execute("pragma synchronous = normal")
        database.execute(f"pragma cache_size = {CACHE_PAGES}")
        if not writes:
            database.execute("pragma temp_store = memory")
        database.execute("begin")
        if writes or journal.has_values(database):
            database.rollback()
            stack.enter_context(_lock_of(path))
            database.execute("begin immediate")
        stack.callback(database.rollback)  # undoes what a query has merged, or a failed change
        if _check_format(database, path) < TIMELINES_FORMAT:  # not yet upgraded by `prepare`
            for table in timelines.SCHEMA.split(";")[:2]:  # empty stand-ins for its two tables, without the index
                database.execute(table.replace("create table", "create temp table"))
        if after_ms is not None:
            _hide_before(database, after_ms)
        yield HistoryIndex(database, Journal(database, is_committed=writes), after_ms)
        if writes:
            database.commit()
            database.execute("pragma main.wal_checkpoint(truncate)")  # the log must not keep what has been erased


def _lock_of(path: Path) -> threading.Lock:
    with _finding_lock:
        return _locks.setdefault(path, threading.Lock())


def _hide_before(database: sqlite3.Connection, after_ms: int) -> None:
    """Restrict all queries of a connection to later data, by temporary views that shadow the tables."""
    edge_ms = hour_end(after_ms)  # this hour is only partly visible, so it is aggregated again from its readings
    database.execute(f"create temp view reading as select * from main.reading where time > {after_ms:d}")
    database.execute(f"create temp view if not exists report as select * from main.report where time > {after_ms:d}")
    database.execute(
        f"create temp view hour as select * from main.hour where time > {edge_ms:d} union all "
        f"select series, {edge_ms:d}, count(*), min(value), total(value), max(value) from main.reading "
        f"where time > {after_ms:d} and time <= {edge_ms:d} group by series"
    )


def _check_format(database: sqlite3.Connection, path: Path) -> int:
    (found,) = database.execute("pragma user_version").fetchone()
    if found > FORMAT:
        raise sqlite3.Error(f"{path}: {newer_format(found, FORMAT)}")
    return int(found)


class HistoryIndex:
    """Queries and updates on an open index. A time range excludes `after_ms` and includes `until_ms`."""

    def __init__(self, database: sqlite3.Connection, journal: Journal, after_ms: int | None = None) -> None:
        self.timelines = timelines.Timelines(database, journal)
        self.journal = journal
        self.database = database
        self._after_ms = after_ms
        self._execute = database.execute
        self._execute_many = database.executemany

    def hides(self, time_ms: int) -> bool:
        """Return whether this time is earlier than the visitor may see."""
        return self._after_ms is not None and time_ms <= self._after_ms

    def positions(self) -> dict[int, OutputPosition]:
        return {slot: OutputPosition(*rest) for slot, *rest in self._execute("select * from upto")}

    def indexed_s(self) -> float:
        """Return when the last indexed reading was accepted, in Unix seconds."""
        return (self._integer("select max(accepted_us) from upto") or 0) / 1e6

    def quantities(self) -> list[str]:
        """Return the quantities that have readings, in the order of their first."""
        statement = "select quantity from series where id > 0 group by 1 order by min(id)"
        return [name for (name,) in self._execute(statement)]

    def advance(self, slot: int, position: OutputPosition) -> None:
        """Save the read position in one exit point's log, after all readings before it have been added."""
        # Only a merge deletes what has expired, and a small fleet may need months to fill the journal.
        if 0 < self.indexed_s() * 1000 // DAY_MS < position.accepted_us // 1000 // DAY_MS:
            self.merge()
        self._execute("replace into upto values (?, ?, ?)", (slot, *position))

    def add(self, readings: Mapping[tuple[str, str], NewReadings], raw_days: int) -> int:
        """Add readings by station and quantity, and return how many were skipped because of SERIES_MAX.

        Raw readings more than `raw_days` older than the added ones in their series are deleted. The wall clock is not
        used, because a replay of an earlier year would then expire immediately.
        """
        left_out, keep_ms = 0, raw_days * DAY_MS
        journalled: dict[int, list[Row]] = {}
        for (station, quantity), new in readings.items():
            series = self.series_id(station, quantity) or self._new_series(station, quantity)
            if series is None:
                left_out += len(new.values)
            elif self.journal.accepts(len(new.values)):
                journalled[series] = [(*one, *new.place) for one in new.values.items()]
                if None not in new.place:  # for `located_series`
                    self._execute(f"{_SET_PLACE} and lat is null", (*new.place, series))
            else:
                self.merge_series([series])
                if None not in new.place:
                    self._execute(_SET_PLACE, (*new.place, series))
                rows = [(series, *one) for one in new.values.items()]
                self._execute_many("replace into main.reading values (?, ?, ?)", rows)
                self._sum_up_and_expire(series, new.values, keep_ms)
        self.journal.append("new_reading", journalled, keep_ms)
        return left_out

    def merge(self) -> None:
        """Merge the whole journal. Later additions in this transaction bypass it."""
        self.journal.close()
        self.merge_series(self.journal.owners("new_reading"))
        self.timelines.merge()
        self.journal.clear()

    def merge_series(self, ids: Iterable[int]) -> None:
        """Move the readings of some series from the journal to the sorted tables."""
        for series in ids:
            for run in self.journal.take("new_reading", [series]):
                rows = run._asdict()
                self._execute(
                    f"replace into main.reading select owner, time, value from {RUN_ROWS} order by rowid", rows
                )
                last_place = f"select lat, lon from {RUN_ROWS} and lat is not null order by rowid desc limit 1"
                if place := self._execute(last_place, rows).fetchone():
                    self._execute(_SET_PLACE, (*place, series))
                self._sum_up_and_expire(series, run.times_ms, run.keep_ms)

    def _sum_up_and_expire(self, series: int, added_ms: Iterable[int], keep_ms: int) -> None:
        hours = sorted(set(map(hour_end, added_ms)))
        self._execute_many(_SUM_UP_HOUR, [(series, hour) for hour in hours])
        self._execute("delete from main.reading where series = ? and time <= ?", (series, float(hours[-1] - keep_ms)))

    def delete(self, stations: Collection[str]) -> bool:
        """Delete all that is stored of some stations, and return whether there was anything."""
        chosen, names = "where station in (select value from json_each(?))", (json.dumps(list(stations)),)
        for table, owner in (("reading", "series"), ("hour", "series"), ("report", "timeline")):
            self._execute(f"delete from {table} where {owner} in (select id from {owner} {chosen})", names)
        for table, owner in (("new_reading", "series"), ("new_report", "timeline")):
            self._execute(f"delete from {table} where owner in (select id from {owner} {chosen})", names)
        return sum(self._execute(f"delete from {one} {chosen}", names).rowcount for one in ("series", "timeline")) > 0

    def copy(self, source: str, target: str) -> None:
        """Add all that is stored of one station to another."""
        for quantity in self._quantities:
            if (old := self.series(source, quantity)) is None:
                continue
            if (new := self.series(target, quantity) or self._new_series(target, quantity)) is not None:
                self._copy_series(old, new)
        self.timelines.copy(source, target)

    def _copy_series(self, old: int, new: int) -> None:
        times = "select time from reading where series = ? intersect select time from reading where series = ?"
        replaced_hours = {hour_end(time_ms) for (time_ms,) in self._execute(times, (old, new))}
        for statement in _COPY_SERIES:
            self._execute(statement, (old, new))
        for hour in replaced_hours:  # the sum of the two aggregates includes the readings that were replaced
            self._execute("delete from hour where series = ? and time = ?", (new, hour))
            self._execute(_SUM_UP_HOUR, (new, hour))

    def _new_series(self, station: str, quantity: str) -> int | None:
        if (series := new_id(self.database, "series", station, SERIES_MAX)) is not None:
            self._execute("insert into series (id, station, quantity) values (?, ?, ?)", (series, station, quantity))
        return series

    def series(self, station: str, quantity: str) -> int | None:
        """Return the id of a series, for reading it."""
        if (series := self.series_id(station, quantity)) is not None:
            self.merge_series([series])
        return series

    def series_id(self, station: str, quantity: str) -> int | None:
        """Like `series`, but leave its new readings in the journal."""
        return self._integer("select id from series where station = ? and quantity = ?", station, quantity)

    def located_series(self, station: str) -> dict[str, int]:
        """Return the series of a station in which any reading has had a position, by quantity; see `series_id`."""
        marks = ",".join("?" * len(self._quantities))
        statement = f"select quantity, id from series where quantity in ({marks}) and station = ? and lat is not null"
        return dict(self._execute(statement, (*self._quantities, station)).fetchall())

    @cached_property
    def _quantities(self) -> list[str]:
        return timelines.distinct_quantities(self.database, "series where")

    def newest_ms(self, series: int) -> int:
        return self._integer("select max(time) from reading where series = ?", series) or 0

    def last_times(self, series: int | None, count: int, until_ms: int) -> list[int]:
        statement = "select time from reading where series = ? and time <= ? order by time desc limit ?"
        return [time_ms for (time_ms,) in self._execute(statement, (series, until_ms, count))]

    def value_at(self, series: int, time_ms: int) -> float | None:
        """Return the value of the last reading up to a time."""
        statement = "select value from reading where series = ? and time <= ? order by time desc limit 1"
        row = self._execute(statement, (series, time_ms)).fetchone()
        return None if row is None else float(row[0])

    def has_all_readings(self, series: int, after_ms: int, until_ms: int, most: int) -> bool:
        """Return whether all raw readings of a time range are still stored, and are no more than `most`."""
        span = (series, after_ms // HOUR_MS * HOUR_MS, hour_end(until_ms))
        within = "where series = ? and time > ? and time <= ?"
        count = self._integer(f"select sum(n) from hour {within}", *span) or 0
        return count <= most and count == self._integer(f"select count(*) from reading {within}", *span)

    def readings(self, series: int, after_ms: int, until_ms: int) -> list[Point]:
        """Return the raw readings in a time range, oldest first."""
        return self._points("time, value, value, value from reading", series, after_ms, until_ms)

    def hours(self, series: int, after_ms: int, until_ms: int) -> list[Point]:
        """Return the hourly aggregates that end within a time range, oldest first."""
        return self._points("time, sum / n, low, high from hour", series, after_ms, until_ms)

    def period(self, series: int, after_ms: int, until_ms: int) -> Point | None:
        """Return the extremes and the mean of the hourly means of the hours that end in a range, if it has any."""
        statement = "select avg(sum / n), min(low), max(high) from hour where series = ? and time > ? and time <= ?"
        mean, low, high = self._execute(statement, (series, after_ms, until_ms)).fetchone()
        return None if mean is None else Point(until_ms, mean, low, high)

    def recent(self, quantity: str, span_ms: int, most: int) -> list[Reading]:
        """Return each station's readings in the `span_ms` before its newest one, oldest first.

        For a station with more than `most` such readings, return the means of its completed hours and its newest
        reading.
        """
        found = []
        chosen = "from series where quantity = ? and id > 0"
        self.merge_series([series for (series,) in self._execute(f"select id {chosen}", (quantity,))])
        stations = self._execute(f"select id, station, lat, lon {chosen}", (quantity,))
        for series, station, latitude, longitude in stations.fetchall():
            # The series' place has no time, so it may be older than the visitor may see.
            place = (latitude, longitude) if self._after_ms is None else (None, None)
            newest = self.newest_ms(series)
            after = newest - span_ms
            if self.has_all_readings(series, after, newest, most):
                points = self.readings(series, after, newest)
            else:
                points = self.hours(series, after, newest - 1) + self.readings(series, newest - 1, newest)
            found += [Reading(station, quantity, one.value, one.time_ms / 1000, *place) for one in points]
        return found

    def _points(self, source: str, *span: int) -> list[Point]:
        statement = f"select {source} where series = ? and time > ? and time <= ? order by time"
        return list(map(Point._make, self._execute(statement, span)))

    def _integer(self, statement: str, *parameters: object) -> int | None:
        row = self._execute(statement, parameters).fetchone()
        return None if row is None or row[0] is None else int(row[0])
