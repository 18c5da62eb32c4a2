"""The history of values that have no mean: boolean and text states, positions, and the groups of limits.

Every report is stored, and marked if it differs from the one before it. Queries read only the marked reports, so a door
that is reported every second costs as much to show as its changes. Reports may be added in any order, and repeatedly.
"""

import contextlib
import sqlite3
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import groupby
from typing import Any, Final, Literal, NamedTuple, get_args

import msgspec

from actors.services.web.history.journal import RUN_ROWS, Journal, Row
from actors.services.web.history.parts import new_id
from cluster.language.geo import is_position

TIMELINES_MAX = 400_000
"""Maximum number of timelines. Reports for further ones are skipped."""
LATEST_MS: Final = 1 << 62

SCHEMA: Final = """
create table if not exists timeline (
    id integer primary key, kind text, quantity text, station text, unique (kind, quantity, station));
create table if not exists report (
    timeline int, time int, value text, changed int, primary key (timeline, time)) without rowid;
create index if not exists change on report (timeline, time, value) where changed;
"""

# Flips each wrong `changed` flag of timeline ?1, from time ?2 up to the first report after time ?3. A flag is wrong
# if it equals "the value repeats the previous one". Adding B between A and B flags the new B, and clears the old.
_CORRECT_CHANGED_FLAGS: Final = """
update main.report set changed = not changed
where timeline = ?1 and time >= ?2
and time <= coalesce((select min(time) from main.report where timeline = ?1 and time > ?3), ?3)
and changed = (value is (
    select value from main.report as earlier where timeline = ?1 and earlier.time < report.time
    order by time desc limit 1))
"""

Kind = Literal["state", "position", "groups"]


class Timeline(NamedTuple):
    """The key of a timeline. For a position, `quantity` names the kind of reading; see `tracks.py`."""

    kind: Kind
    quantity: str
    station: str


class Report(NamedTuple):
    time_ms: int
    value: Any


class Selection(NamedTuple):
    """The reports of a timeline for which an SQL condition on the table `report` holds, or all of them."""

    key: Timeline
    condition: str = ""


class Timelines:
    """Queries and updates on the timelines of an open index. A range excludes `after_ms` and includes `until_ms`."""

    def __init__(self, database: sqlite3.Connection, journal: Journal) -> None:
        self._database = database
        self._journal = journal
        self._sources: list[str] | None = None  # the `quantities` of positions, once they have been needed

    def add(self, reports: Mapping[Timeline, Mapping[int, object]], keep_ms: int) -> int:
        """Add values by timeline and time, and return how many were skipped because of TIMELINES_MAX.

        Reports expire `keep_ms` before the added ones. Only the changes of a state are kept for ever.
        """
        left_out = 0
        journalled: dict[int, list[Row]] = {}
        for key, values in reports.items():
            if (number := self._stored_id(key) or self._new_timeline(key)) is None:
                left_out += len(values)
                continue
            texts = [(time_ms, msgspec.json.encode(value).decode()) for time_ms, value in values.items()]
            if self._journal.accepts(len(texts)):
                journalled[number] = [(*one, None, None) for one in texts]
                continue
            related = self._merge_related(key, number)
            with self._adding(key.kind, number, related, values, keep_ms):
                rows = [(number, *one) for one in texts]
                self._database.executemany("replace into main.report values (?, ?, ?, 0)", rows)
        self._journal.append("new_report", journalled, keep_ms)
        return left_out

    def merge(self) -> None:
        """Move all reports from the journal to the sorted table."""
        for number in self._journal.owners("new_report"):
            key = self._database.execute("select kind, quantity, station from timeline where id = ?", (number,))
            self._merge_related(Timeline(*key.fetchone()), number)

    def _merge_related(self, key: Timeline, number: int) -> set[int]:
        """Merge the journal's reports of a timeline, and of those that expire with it. Return the ids of all these."""
        related = {number}
        if key.kind == "position":  # a station's other timelines of positions may never get another report
            self._sources = self._sources or self.quantities("position")
            related.update(filter(None, (self._stored_id(key._replace(quantity=one)) for one in self._sources)))
        for run in self._journal.take("new_report", related):
            with self._adding(key.kind, run.owner, related, run.times_ms, run.keep_ms):
                statement = f"replace into main.report select owner, time, value, 0 from {RUN_ROWS} order by rowid"
                self._database.execute(statement, run._asdict())
        return related

    @contextlib.contextmanager
    def _adding(
        self, kind: Kind, number: int, related: Iterable[int], times_ms: Collection[int], keep_ms: int
    ) -> Iterator[None]:
        """Correct the flags and delete what has expired, after the caller has inserted reports with these times."""
        execute = self._database.execute
        (newest,) = execute("select max(time) from main.report where timeline = ?", (number,)).fetchone()
        yield
        first, last = min(times_ms), max(times_ms)
        execute(_CORRECT_CHANGED_FLAGS, (number, first, last))
        expired = "delete from main.report where timeline = ? and time <= ?"
        if kind == "state":
            # Earlier additions have already thinned the time before this range.
            start = min(first, first if newest is None else newest) - keep_ms
            execute(f"{expired} and time >= ? and not changed", (number, float(last - keep_ms), float(start)))
        else:
            for one in related:
                execute(expired, (one, float(last - keep_ms)))

    def remove(self, key: Timeline, times_ms: Collection[int]) -> None:
        """Delete a timeline's reports with these times, if it has any."""
        if (number := self._stored_id(key)) is not None:
            self._journal.remove("new_report", number, times_ms)
            statement = "delete from report where timeline = ? and time = ?"
            if self._database.executemany(statement, [(number, time_ms) for time_ms in times_ms]).rowcount:
                self._database.execute(_CORRECT_CHANGED_FLAGS, (number, min(times_ms), max(times_ms)))

    def copy(self, source: str, target: str) -> None:
        """Add the timelines of one station to those of another."""
        execute = self._database.execute
        for key in (Timeline(kind, one, source) for kind in get_args(Kind) for one in self.quantities(kind)):
            if (old := self.id_of(key)) is None:
                continue
            copy = key._replace(station=target)
            if (new := self.id_of(copy) or self._new_timeline(copy)) is not None:
                execute("replace into report select ?, time, value, changed from report where timeline = ?", (new, old))
                execute(_CORRECT_CHANGED_FLAGS, (new, -LATEST_MS, LATEST_MS))

    def _new_timeline(self, key: Timeline) -> int | None:
        if (number := new_id(self._database, "timeline", key.station, TIMELINES_MAX)) is not None:
            self._database.execute("insert into timeline values (?, ?, ?, ?)", (number, *key))
            self._sources = None
        return number

    def quantities(self, kind: Kind) -> list[str]:
        return distinct_quantities(self._database, f"timeline where kind = '{kind}' and")

    def stations(self, kind: Kind, quantity: str, most: int = -1) -> list[str]:
        statement = "select station from timeline where kind = ? and quantity = ? and id > 0 limit ?"
        return [station for (station,) in self._database.execute(statement, (kind, quantity, most))]

    def newest(self, key: Timeline, count: int = 1, until_ms: int = LATEST_MS) -> list[Report]:
        """Return the last reports up to a time, oldest first."""
        return self._reports("time <= ? order by time desc limit ?", key, until_ms, count)[::-1]

    def newest_of(self, selections: Iterable[Selection], count: int, until_ms: int = LATEST_MS) -> list[Report]:
        """Merge timelines, and return the last reports up to a time, oldest first. The last timeline wins a tie."""
        last = "time <= ? order by time desc limit ?"
        by_time = {
            report.time_ms: report
            for key, condition in selections
            for report in self._reports(f"{condition or 'true'} and {last}", key, until_ms, count)
        }
        return sorted(by_time.values())[-count:]

    def changes(self, key: Timeline, after_ms: int, until_ms: int, most: int) -> list[Report]:
        """Return the last changes in a range, oldest first. The first entry may be the value at its start."""
        newest_changes = "changed and time > ? and time <= ? order by time desc limit ?"
        found = self._reports(newest_changes, key, after_ms, until_ms, most)
        if len(found) < most:
            earlier = [Report(after_ms, value) for _, value in self.newest(key, 1, after_ms)]
            # The change to the first visible value may have expired, or be older than the visitor may see.
            first = earlier or self._reports("time > ? and time <= ? order by time limit 1", key, after_ms, until_ms)
            found += [report for report in first if report not in found[-1:]]
        return found[::-1]

    def sample(self, selections: Iterable[Selection], after_ms: int, until_ms: int, most: int) -> list[Report]:
        """Merge timelines, and return the changes in a range. More than about `most` are thinned evenly."""
        in_range = "time > ? and time <= ?"
        used = [one for one in selections if self._reports(f"{in_range} limit 1", one.key, after_ms, until_ms)]
        if not used:
            return []
        # A value that repeats in its own timeline may differ from the one in between in another.
        unconditional = "changed" if len(used) == 1 else "true"
        parts = [
            f"select time, value from report where timeline = {self.id_of(key)} and time > ?1 and time <= ?2 "
            f"and {condition or unconditional}"
            for key, condition in used
        ]
        rows = self._database.execute(f"{' union all '.join(parts)} order by time", (after_ms, until_ms))
        changes = [next(same) for _, same in groupby(rows, lambda row: row[1])]
        return _decoded(changes[: -1 : len(changes) // most + 1] + changes[-1:])

    def id_of(self, key: Timeline) -> int | None:
        """Return the id of a timeline, for reading it. This merges its reports from the journal."""
        if (number := self._stored_id(key)) is not None and self._journal.may_have("new_report", number):
            self._merge_related(key, number)
        return number

    def _stored_id(self, key: Timeline) -> int | None:
        statement = "select id from timeline where kind = ? and quantity = ? and station = ?"
        row = self._database.execute(statement, key).fetchone()
        return None if row is None else int(row[0])

    def _reports(self, condition: str, key: Timeline, *parameters: int) -> list[Report]:
        statement = f"select time, value from report where timeline = ? and {condition}"
        return _decoded(self._database.execute(statement, (self.id_of(key), *parameters)))


def delete_lost_fixes(database: sqlite3.Connection) -> None:
    """Delete the stored pairs that are no position, such as those near 0, 0. This reads all positions."""
    database.create_function("is_position", 1, lambda value: is_position(*msgspec.json.decode(value)))
    for (number,) in database.execute("select id from timeline where kind = 'position'").fetchall():
        if database.execute("delete from report where timeline = ? and not is_position(value)", (number,)).rowcount:
            database.execute(_CORRECT_CHANGED_FLAGS, (number, -LATEST_MS, LATEST_MS))


def distinct_quantities(database: sqlite3.Connection, source: str) -> list[str]:
    """Return the values of the column `quantity`, with one index search each. `select distinct` reads every station.

    Args:
        source: A table and the beginning of a `where` clause.
    """
    found: list[str] = []
    (name,) = database.execute(f"select min(quantity) from {source} quantity >= ''").fetchone()
    while name is not None:
        found.append(name)
        (name,) = database.execute(f"select min(quantity) from {source} quantity > ?", (name,)).fetchone()
    return found


def _decoded(rows: Iterable[tuple[int, str]]) -> list[Report]:
    return [Report(time_ms, msgspec.json.decode(value)) for time_ms, value in rows]
