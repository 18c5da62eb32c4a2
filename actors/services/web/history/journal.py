"""Holds new values in the order of their arrival, until enough of them share a page of the index. All calls block.

The index is sorted by series, so that adding one value to each series rewrites several pages for each value. The
journal only appends. It is part of the index file, and is committed with the read position, so the output may delete
the rows at once. When the journal is full, and once a day, all of its values are *merged* into the sorted tables.

A query never reads the journal itself. Each series or timeline that it looks up is merged first, in a transaction that
is then rolled back. So a query gets the same answer before and after a merge, and writes nothing.
"""

import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, Literal, NamedTuple, get_args

VALUES_MAX = 450_000
"""The capacity of the journal: about an hour of 200 devices that send six values every ten seconds."""
BATCHES_MAX = 1_500
SEARCHES_MAX = 2_000_000
"""Finding a series takes one search in each batch. These limit the searches for one series, and for all of them."""
BULK_VALUES = 50_000
"""A batch of this size bypasses the journal, which it would soon fill."""
BULK_SERIES_VALUES: Final = 32
"""This many values of one series bypass it too, because each query of that series would have to merge them."""
_HOUR_MS: Final = 3_600_000
_OWNERS: Final = 1 << 20
"""More than the magnitude of any id of a series or timeline."""
_BATCH_IDS: Final = 2 * _OWNERS * BULK_SERIES_VALUES

# `owner` is the id of a series or of a timeline. See `_first_id` for `id`.
SCHEMA: Final = """
create table if not exists batch (number integer primary key, size int, keep_ms int);
create table if not exists new_reading (id integer primary key, owner int, time int, value real, lat real, lon real);
create table if not exists new_report (id integer primary key, owner int, time int, value text, lat real, lon real);
"""
RUN_ROWS: Final = "temp.taken where owner = :owner and batch between :first_batch and :last_batch"
"""The rows of a `Run`, whose fields are the parameters. Their `rowid` ascends in the order of arrival."""

Table = Literal["new_reading", "new_report"]
type Row = tuple[int, object, float | None, float | None]
"""A time, a value, and the coordinates that a series has from then on, if any."""


class Run(NamedTuple):
    """Values of one series or timeline that can be merged in one step."""

    owner: int
    first_batch: int
    last_batch: int
    times_ms: list[int]
    keep_ms: int  # how long before these values the earlier ones expire


def has_values(database: sqlite3.Connection) -> bool:
    """Return whether an index has a journal, and the journal is not empty."""
    has_table = database.execute("pragma table_info(batch)").fetchall()
    return bool(has_table and database.execute("select 1 from batch limit 1").fetchall())


class Journal:
    """The journal during one transaction.

    Args:
        is_committed: Whether the transaction will be committed. Otherwise merged values need not be deleted.
    """

    def __init__(self, database: sqlite3.Connection, *, is_committed: bool) -> None:
        self._database = database
        self._execute = database.execute
        self._is_empty = not has_values(database)
        self._deletes_taken = is_committed
        self._is_closed = False  # whether the transaction merges everything, and appends no more
        self._batch = 0  # the number of the last batch that the transaction has begun
        self._lacking: set[Table] = set()  # the tables to which that batch has not been appended yet
        self._taken: set[tuple[Table, int]] = set()  # the owners that have nothing left to merge

    def has_capacity(self, size: int) -> bool:
        """Return whether `size` more values fit. If not, the caller merges the journal into the sorted tables."""
        batches, values = self._execute("select count(*), total(size) from batch").fetchone()
        last_ids = (self._execute(f"select max(id) from {one}").fetchone()[0] for one in ("series", "timeline"))
        searches = batches * sum(filter(None, last_ids))
        return size < BULK_VALUES and values + size <= VALUES_MAX and batches < BATCHES_MAX and searches < SEARCHES_MAX

    def accepts(self, count: int) -> bool:
        """Return whether this many values of one series or timeline belong in the journal."""
        return not self._is_closed and count < BULK_SERIES_VALUES

    def append(self, table: Table, rows_by_owner: Mapping[int, Sequence[Row]], keep_ms: int) -> None:
        """Append values that the journal `accepts`. A call for each of the two tables makes one batch."""
        if not rows_by_owner:
            return
        if table not in self._lacking:
            self._batch = self._execute("insert into batch values (null, 0, ?)", (keep_ms,)).lastrowid or 0
            self._lacking = set(get_args(Table))
        self._lacking.remove(table)
        rows = [
            (row_id, owner, *row)
            for owner in sorted(rows_by_owner)  # SQLite fills its pages completely if the ids ascend
            for row_id, row in enumerate(rows_by_owner[owner], self._batch * _BATCH_IDS + _first_id(owner))
        ]
        self._database.executemany(f"insert into {table} values (?, ?, ?, ?, ?, ?)", rows)
        self._execute("update batch set size = size + ? where number = ?", (len(rows), self._batch))
        self._is_empty = False
        self._taken.difference_update((table, owner) for owner in rows_by_owner)

    def remove(self, table: Table, owner: int, times_ms: Iterable[int]) -> None:
        if not self._is_empty:
            chosen = f"select id from {_rows_of(table)} where time in ({','.join(map(str, times_ms))})"
            self._execute(f"delete from {table} where id in ({chosen})", {"first_id": _first_id(owner)})

    def may_have(self, table: Table, owner: int) -> bool:
        return not self._is_empty and (table, owner) not in self._taken

    def take(self, table: Table, owners: Iterable[int]) -> Iterator[Run]:
        """Yield the values of some owners, which the caller must merge in this order. Calls must not be nested."""
        if not (wanted := [one for one in owners if self.may_have(table, one)]):
            return
        self._taken.update((table, one) for one in wanted)
        self._execute("create temp table if not exists taken (batch, owner, time, value, lat, lon)")
        self._execute("delete from temp.taken")
        first_ids = [{"first_id": _first_id(one)} for one in wanted]
        copy = f"insert into temp.taken select number, owner, time, value, lat, lon from {_rows_of(table)}"
        if not self._database.executemany(f"{copy} order by number", first_ids).rowcount:
            return
        if self._deletes_taken:
            delete = f"delete from {table} where id in (select id from {_rows_of(table)})"
            self._database.executemany(delete, first_ids)
        (keep_ms,) = self._execute("select keep_ms from batch order by number desc limit 1").fetchone()
        (span_ms,) = self._execute("select max(time) - min(time) from temp.taken").fetchone()
        # If one of these values can make another expire, the result depends on the order of their batches.
        steps = "owner" if span_ms < keep_ms - _HOUR_MS else "batch, owner"
        runs = f"select owner, min(batch), max(batch), group_concat(time) from temp.taken group by {steps}"
        for owner, first_batch, last_batch, times in self._execute(f"{runs} order by {steps}").fetchall():
            yield Run(owner, first_batch, last_batch, list(map(int, times.split(","))), keep_ms)

    def close(self) -> None:
        """Begin a merge of everything. The caller takes the values of all `owners`, and then calls `clear`."""
        self._is_closed, self._deletes_taken = True, False

    def owners(self, table: Table) -> list[int]:
        return [owner for (owner,) in self._execute(f"select distinct owner from {table} order by owner")]

    def clear(self) -> None:
        for table in () if self._is_empty else ("new_reading", "new_report", "batch"):
            self._execute(f"delete from {table}")
        self._is_empty = True


def _first_id(owner: int) -> int:
    """Return where an owner's ids begin among those of a batch. So the table is its own index by batch and owner."""
    return (owner + _OWNERS) * BULK_SERIES_VALUES


def _rows_of(table: Table) -> str:
    """Return the rows of the owner with the parameter `first_id`, which takes one search in each batch."""
    first = f"number * {_BATCH_IDS} + :first_id"
    return f"batch cross join {table} on id >= {first} and id < {first} + {BULK_SERIES_VALUES}"
