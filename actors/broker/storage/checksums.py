"""Row checksums for SQLite, which checks the structure of its pages but not their content.

Each row has a CRC-32 of its key and values. The table `totals` has the sum of each table's checksums, which reveals a
row that has vanished or returned. Temporary triggers keep the sums, so deletions cost no Python. `totals` also has the
file's identity and number of commits, for the comparison with its commit record.

A file with checksums is *sealed*. Earlier releases can still write to it, and leave the checksums stale. They also
create the index or table that sealing has renamed, so their use is recognised, and the file is sealed again. So is a
file without a commit record, because `kittiwake restore` of any release edits some rows.
"""

import functools
import sqlite3
import zlib
from collections import defaultdict
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any

import msgspec

from actors.broker.storage.commit_records import CommitRecord
from actors.broker.storage.database import WITH_LOG, is_damage, transaction, without_log
from cluster.helpers import fast_paths

ROWS_PER_STATEMENT = 64
SEALED_ROWS = 2000
"""Rows per transaction of `seal`, whose log would otherwise need as much space as the database."""
_EDITED_BY_RESTORE = ("sessions", "fold_records", "memory")  # tables whose checksums are stale after a restore

Row = tuple[Any, ...]
_encode = msgspec.msgpack.encode
_SCHEMA = "SELECT name, sql FROM sqlite_master WHERE name NOT LIKE 'sqlite%' ORDER BY name"


@dataclass(frozen=True, eq=False)
class Table:
    """A table, or some columns of one. A row lists the values of `key` and then those of `values`."""

    name: str
    key: tuple[str, ...]
    values: tuple[str, ...]
    is_part: bool = False
    """Whether `values` is one column that is updated on its own, in rows that another Table has inserted."""
    has_side_table: bool = False
    """Whether the checksums need a table of their own, because earlier releases insert without naming the columns."""
    is_summed: bool = True
    """False saves a trigger for each row, where a missing row loses nothing."""

    @property
    def columns(self) -> tuple[str, ...]:
        return self.key + self.values

    @property
    def crc_table(self) -> str:
        return f"{self.name}_checksums" if self.has_side_table else self.name

    @functools.cached_property
    def checksum(self) -> str:
        """The name of the checksums' column, and of their row in `totals`."""
        return f"{self.values[0] if self.is_part else self.name}_crc"

    @functools.cached_property
    def insert_one(self) -> str:
        return _insert_sql(self.name, self.key, (*self.values, self.checksum))

    @property
    def with_checksums(self) -> str:
        return f"{self.name} LEFT JOIN {self.crc_table} USING ({self.key[0]})" if self.has_side_table else self.name

    def summand(self, row: str = "") -> str:
        """Return the SQL for a row's term in its table's sum. In a trigger, `row` is "NEW." or "OLD."."""
        # With the first key column in the sum, a correct sum shows that an altered row still names its true owner.
        return f"ifnull({row}{self.checksum} + CAST({row}{self.key[0]} AS INTEGER) % 2147483647, 0)"


@dataclass
class Findings:
    reason: str = ""
    """The first sign of damage, or "" if the file is sound."""
    own_record: CommitRecord | None = None
    """The file's own identity and number of commits, if its checksums are in force."""
    altered: defaultdict[Table, list[Row]] = field(default_factory=lambda: defaultdict(list))
    """The keys of the rows that fail their check."""
    incomplete: set[Table] = field(default_factory=set)
    """The tables that may lack rows other than the altered ones."""
    is_behind: bool = False
    """Whether whole commits are lost."""

    def affects(self, table: Table) -> bool:
        return self.is_behind or table in self.incomplete or bool(self.altered[table])

    @property
    def has_loss(self) -> bool:
        return self.is_behind or bool(self.incomplete) or any(self.altered.values())


@dataclass(frozen=True)
class Layout:
    """One kind of database."""

    format: int
    script: str
    """SQL that sets the pragmas and creates any missing tables, as earlier releases do."""
    tables: Sequence[Table]
    marker: str
    """The index or table of `script` that a sealed file does not have."""
    renaming: Sequence[str]
    """The statements that replace `marker`."""
    repair: Callable[[sqlite3.Connection, Findings], str]
    """Makes the sound rows of a damaged file consistent, and returns what may be lost."""
    decoders: dict[Table, Callable[[Row], object]]
    """Decode a row, which is the only check of one without a checksum."""
    checked_on_read: Sequence[Table] = ()
    """The tables whose owner skips altered rows itself."""
    log: Table | None = None
    """A table that exists only between `begin_log` and `end_log`, with an integer key and one value."""

    def tables_with(self, names: Container[str]) -> Sequence[Table]:
        """Return the tables that `names` has. A file may lack the log, and the tables of later formats."""
        return [one for one in (*self.tables, self.log) if one is not None and one.name in names]


def checksum(row: Row) -> int:
    """Return the checksum of a row, whose values must have the types that SQLite returns: no bool, for example."""
    return zlib.crc32(_encode(row))


def put(database: sqlite3.Connection, table: Table, rows: Sequence[Row]) -> None:
    """Insert or replace rows, with their checksums."""
    if fast_paths.ENABLED and len(rows) == 1 and not (table.has_side_table or table.is_part):  # a single message
        database.execute(table.insert_one, (*rows[0], zlib.crc32(_encode(rows[0]))))
        return
    sums = zip(rows, map(zlib.crc32, map(_encode, rows)), strict=True)
    if table.has_side_table:
        _upsert(database, table.name, table.key, table.values, rows)
        _upsert(database, table.crc_table, table.key, (table.checksum,), [(row[0], crc) for row, crc in sums])
    elif table.is_part:
        database.executemany(_update_sql(table, *table.values, table.checksum), [(*row, crc) for row, crc in sums])
    else:
        _upsert(database, table.name, table.key, (*table.values, table.checksum), [(*row, crc) for row, crc in sums])


def put_unsealed(database: sqlite3.Connection, table: Table, rows: Sequence[Row]) -> None:
    """Insert or replace rows in a file that gets its checksums later."""
    if table.is_part:
        database.executemany(_update_sql(table, *table.values), rows)
    else:
        _upsert(database, table.name, table.key, table.values, rows)


def _upsert(database: sqlite3.Connection, name: str, key: Row, values: Row, rows: Sequence[Row]) -> None:
    """Write many rows with each statement, because `executemany` waits for the GIL after each row."""
    first = 0
    while first < len(rows):
        # Each row count needs its own prepared statement and sqlite3 caches 128, so high counts are powers of two.
        left = len(rows) - first
        count = left if left < 16 else min(ROWS_PER_STATEMENT, 1 << left.bit_length() - 1)
        database.execute(_insert_sql(name, key, values, count), list(chain.from_iterable(rows[first : first + count])))
        first += count


@functools.cache
def _insert_sql(name: str, key: Row, values: Row, count: int = 1) -> str:
    rows = ", ".join([f"({', '.join('?' * len(key + values))})"] * count)
    replace = ", ".join(f"{column} = excluded.{column}" for column in values)
    return (
        f"INSERT INTO {name} ({', '.join(key + values)}) VALUES {rows} "
        f"ON CONFLICT ({', '.join(key)}) DO UPDATE SET {replace}"
    )


def _update_sql(table: Table, *columns: str) -> str:
    terms, keys = [f"{one} = ?{number}" for number, one in enumerate(table.key + columns, 1)], len(table.key)
    return f"UPDATE {table.name} SET {', '.join(terms[keys:])} WHERE {' AND '.join(terms[:keys])}"


def schema_of(database: sqlite3.Connection) -> dict[str, str]:
    return dict(database.execute(_SCHEMA))


def seal(database: sqlite3.Connection, layout: Layout, record: CommitRecord) -> None:
    """Accept all rows as they are, and compute their checksums. `layout.script` must just have run."""
    with transaction(database):
        totals = record._asdict()
        for table in layout.tables_with(schema_of(database)):
            columns = {name: kind for _, name, kind, *_ in database.execute(f"PRAGMA table_info({table.name})")}
            store, key = _update_sql(table, table.checksum), table.key[0]
            if table.has_side_table:
                store = _insert_sql(table.crc_table, table.key, (table.checksum,))
                definition = f"({key} {columns[key]} PRIMARY KEY, {table.checksum} INTEGER) WITHOUT ROWID"
                database.execute(f"DROP TABLE IF EXISTS {table.crc_table}")
                database.execute(f"CREATE TABLE {table.crc_table} {definition}")
            elif table.checksum not in columns:
                database.execute(f"ALTER TABLE {table.name} ADD COLUMN {table.checksum} INTEGER")
            keys, width = ", ".join(table.key), len(table.key)
            query = f"SELECT {', '.join(table.columns)} FROM {table.name} {{}} ORDER BY {keys} LIMIT {SEALED_ROWS}"
            rows, later = database.execute(query.format("")), f"WHERE ({keys}) > ({', '.join('?' * width)})"
            while sums := [(*row[:width], checksum(row)) for row in rows]:  # the rows themselves may be gigabytes
                database.executemany(store, sums)
                if len(sums) == SEALED_ROWS:
                    database.executescript("PRAGMA wal_checkpoint(RESTART); BEGIN")  # a script commits first
                rows = database.execute(query.format(later), sums[-1][:width])
            [(total,)] = database.execute(f"SELECT sum({table.summand()}) FROM {table.crc_table}")
            totals[table.checksum] = total or 0
        for statement in layout.renaming:  # last, so that an interrupted sealing is repeated
            database.execute(statement)
        database.execute("CREATE TABLE IF NOT EXISTS totals (name TEXT PRIMARY KEY, total INTEGER) WITHOUT ROWID")
        totals["schema"] = checksum((record.identity, schema_of(database)))
        database.executemany("REPLACE INTO totals VALUES (?, ?)", totals.items())


def keep_totals(database: sqlite3.Connection, layout: Layout) -> None:
    """Make this connection's changes to a sealed file update its sums."""
    for table in layout.tables_with(schema_of(database)):
        if table.is_summed:
            _keep_total(database, table)


def _keep_total(database: sqlite3.Connection, table: Table) -> None:
    new, old, key, crc = table.summand("NEW."), table.summand("OLD."), table.key[0], table.checksum
    changes = {"INSERT": f"+ {new}", "DELETE": f"- {old}", f"UPDATE OF {crc}": f"+ {new} - {old}"}
    triggers = {
        f"{event} ON {table.crc_table}": f"UPDATE totals SET total = total {change} WHERE name = '{crc}'"
        for event, change in changes.items()
    }
    if table.has_side_table:
        triggers[f"DELETE ON {table.name}"] = f"DELETE FROM {table.crc_table} WHERE {key} = OLD.{key}"
    for number, (event, action) in enumerate(triggers.items()):
        database.execute(f"CREATE TEMP TRIGGER {crc}_{number} AFTER {event} BEGIN {action}; END")


def begin_log(database: sqlite3.Connection, layout: Layout) -> None:
    """Create the log's table, and make earlier releases refuse the file. Call it in a transaction."""
    log = layout.log
    assert log is not None
    columns = f"{log.key[0]} INTEGER PRIMARY KEY, {log.values[0]} BLOB NOT NULL, {log.checksum} INTEGER"
    database.execute(f"CREATE TABLE {log.name} ({columns})")
    database.execute(f"PRAGMA user_version = {layout.format + WITH_LOG}")
    if _accept_schema(database):
        database.execute("REPLACE INTO totals VALUES (?, 0)", (log.checksum,))
        _keep_total(database, log)


def end_log(database: sqlite3.Connection, layout: Layout) -> None:
    """Drop the log's table. The format stays, because a rollback's copy has an older one. Call it in a transaction."""
    log = layout.log
    assert log is not None
    database.execute(f"DROP TABLE IF EXISTS {log.name}")
    (version,) = database.execute("PRAGMA user_version").fetchone()
    database.execute(f"PRAGMA user_version = {without_log(version)}")
    if _accept_schema(database):
        database.execute("DELETE FROM totals WHERE name = ?", (log.checksum,))


def _accept_schema(database: sqlite3.Connection) -> bool:
    """Renew the checksum of the table definitions. Return False if the file has no checksums yet."""
    if "totals" not in (schema := schema_of(database)):
        return False
    [(identity,)] = database.execute("SELECT total FROM totals WHERE name = 'identity'")
    database.execute("REPLACE INTO totals VALUES ('schema', ?)", (checksum((identity, schema)),))
    return True


def examine(
    database: sqlite3.Connection, layout: Layout, record: CommitRecord | None, copy: sqlite3.Connection | None = None
) -> Findings:
    """Check a whole database, and insert its sound rows into `copy`. Raises sqlite3.Error only for other trouble.

    After SQLite's own check and the comparison with the commit record, the rows are checked as the file allows:

        a sealed file                      each row against its checksum, and each table against its sum
        a sound file without a record      it was restored from a backup: checksums, except in _EDITED_BY_RESTORE
        any other file (`is_doubtful`)     its checksums are missing or may be stale, so a row only has to decode

    A log is always checked as in a sealed file, because neither an earlier release nor a restore writes to it.
    """
    findings = Findings()

    def note(reason: str) -> None:
        findings.reason = findings.reason or reason

    def rows_of(query: str, *needed_for: Table) -> Iterator[Any]:
        try:
            yield from database.execute(query)
        except (sqlite3.Error, UnicodeDecodeError) as error:
            if not is_damage(error):
                raise
            note(str(error))
            findings.incomplete.update(needed_for)

    def scan(query: str, table: Table) -> Iterator[Any]:
        yield from rows_of(query, table)
        if copy is not None and table in findings.incomplete:  # a bad page ends a scan, so also come from the other end
            for order in ((f"{table.name}.rowid",), table.key):
                yield from rows_of(f"{query} ORDER BY {' DESC, '.join(order)} DESC")

    # Unlike quick_check, this compares the indexes with their tables.
    for (trouble,) in rows_of("PRAGMA integrity_check(1)"):
        note("" if trouble == "ok" else trouble.splitlines()[-1])
    if findings.reason:
        database.execute("PRAGMA writable_schema = ON")  # otherwise SQLite reads nothing from a truncated file
    schema = dict(rows_of(_SCHEMA, *layout.tables))
    totals = dict(rows_of("SELECT name, total FROM totals")) if "totals" in schema else {}
    is_sealed = record is not None and layout.marker not in schema and bool(record.position or "totals" in schema)
    # The identity and the number of commits according to the file itself, with 0 for a missing or altered value.
    in_file = CommitRecord(*(one if type(one) is int else 0 for one in map(totals.get, CommitRecord._fields)))
    findings.own_record = in_file if is_sealed else None
    if is_sealed and totals.get("schema") != checksum((in_file.identity, schema)):
        note("its table definitions are altered")
    elif record and record.position and in_file.identity not in (0, record.identity):
        return Findings("another database has taken its place", incomplete=set(layout.tables), is_behind=True)
    if record and in_file.position < record.position:
        note(f"it ends at commit {in_file.position:,} of {record.position:,}")
        findings.is_behind = True
    is_doubtful = bool(findings.reason) or layout.marker in schema or not totals
    if findings.reason and not is_sealed:
        findings.incomplete.update(layout.tables)
    tables = layout.tables
    if layout.log is not None and (layout.log.name in schema or layout.log.checksum in totals):
        tables = (*tables, layout.log)
        if copy is not None:
            begin_log(copy, layout)
    for table in tables:
        is_table_sealed = is_sealed or table is layout.log
        if table.name not in schema and not (is_table_sealed and table.checksum in totals):
            continue  # an earlier format
        has_checksums = is_table_sealed or (not is_doubtful and table.name not in _EDITED_BY_RESTORE)
        checksums = f"{table.checksum}, {table.summand()} FROM {table.with_checksums}"
        query = f"SELECT {', '.join(table.columns)}, {checksums if has_checksums else f'NULL, 0 FROM {table.name}'}"
        sql = _update_sql(table, *table.values) if table.is_part else _insert_sql(table.name, table.key, table.values)
        total, decode = 0, layout.decoders.get(table) if is_doubtful else None
        # The query appends two columns to each row: its checksum, and its term in the table's sum.
        for stored in scan(query, table):
            row, crc, total = stored[:-2], stored[-2], total + stored[-1]
            if table.is_part and crc is None and not row[-1]:
                continue  # never written
            expects_checksum = is_table_sealed or crc is not None
            is_sound = checksum(row) == crc if expects_checksum else _decodes(decode, row)
            if not is_sound:
                note(f"a row of the table {table.name} is altered")
                findings.altered[table].append(row[: len(table.key)])
            elif copy is not None:
                copy.execute(sql.replace(" ", " OR IGNORE ", 1), row)  # an unsealed row may break a constraint
        if is_table_sealed and table.is_summed and total != totals.get(table.checksum):
            note(f"rows of the table {table.name} are missing")
            findings.incomplete.add(table)
    return findings


def _decodes(decode: Callable[[Row], object] | None, row: Row) -> bool:
    try:
        if decode is not None:
            decode(row)
    except msgspec.DecodeError, ValueError, TypeError:
        return False
    return True
