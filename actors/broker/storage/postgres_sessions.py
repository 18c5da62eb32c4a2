"""A connection point's sessions, retained messages and dead letters in PostgreSQL.

The tables are those of `session_tables.py`, with the slot as an additional first key column. Every transaction is
fenced by the slot's owner row, whose rank is the incarnation. The coordinator saves its incarnation counter before it
starts a process, so ranks rise across restarts of the cluster and when a slot is used again.

A statement takes one array for each column, so its text does not depend on the number of rows. Text is stored as UTF-8
in `bytea` columns, because PostgreSQL's `text` cannot hold NUL.

All slots share the table of the log (`session_log.py`). While it has rows, the store's format is raised by WITH_LOG.
"""

import functools
import logging
import threading
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import accumulate
from typing import Any

import msgspec

from actors.broker.storage.checksums import Row, Table
from actors.broker.storage.database import WITH_LOG, Fenced, StoreError
from actors.broker.storage.dead_letter_limit import Excess
from actors.broker.storage.postgres import Ownership, Postgres, Statement
from actors.broker.storage.segment_conversion import conversion_steps
from actors.broker.storage.session_log import Commit, SessionLog, replay
from actors.broker.storage.session_tables import (
    DELIVERIES,
    FOLD_RECORDS,
    LOG,
    ORDERED,
    REPLACING,
    TABLES,
    TOOK,
    TOOK_KEPT,
    Condition,
    TableChanges,
    recover,
)
from cluster.config import Config
from cluster.connection_point.journal import Recovered, Write
from cluster.wire.dead_letters import AFTER_CLIENT_ID

STATEMENT_BYTES = 64 << 20
"""The size above which a statement's rows are split over several statements. PostgreSQL's limit is 1 GB."""
ROW_BYTES = 384
"""Replaces `session_log.ROW_BYTES`, because a row takes half as long again as in SQLite."""
CLOSE_S = 5.0
"""How long `close` waits for the server to empty the log. A hung server must not keep a process from stopping."""

_RESOURCE = "the sessions of connection point"
_DEAD_LETTERS = Table("dead_letters", ("upto",), ("line",))
"""`upto` is the total size of the slot's dead letters up to the end of the line, like an offset in a file."""
_LETTER_HEADS = """
SELECT upto, substr(line, 1, position(%s IN line)), length(line) + 1 FROM dead_letters WHERE slot = %s ORDER BY upto"""
"""Selects each dead letter's `head_of` and size."""
_DELETE_LETTERS = "DELETE FROM dead_letters WHERE slot = %s AND upto = ANY(%s::bigint[])"

_TEXT = {"publisher", "filter", "policy"}
_BYTES = {"state", "deliveries", "instance", "normal_form", "entries", "block", "key", "record", "payload", "line"}

# Queue rows are deleted soon after they are written, so vacuum runs at every opportunity, whatever the table's size.
_EAGER = (
    "autovacuum_vacuum_scale_factor = 0",
    "autovacuum_vacuum_threshold = 1000",
    "autovacuum_vacuum_cost_delay = 0",
)
_QUEUE = ", ".join(f"{prefix}{setting}" for prefix in ("", "toast.") for setting in _EAGER)
_REWRITTEN = f"fillfactor = 50, {_QUEUE}"  # the free space lets an update leave the index untouched

# CREATE INDEX and ALTER TABLE would lock out the other slots' writers even if they had nothing to do, hence the IF.
SCHEMA = f"""
DO $$ BEGIN IF to_regclass('sessions') IS NULL THEN
CREATE TABLE sessions (
    slot integer, session bigint, state bytea NOT NULL, deliveries bytea, PRIMARY KEY (slot, session)
) WITH ({_REWRITTEN});
CREATE TABLE marks (
    slot integer, session bigint, publisher bytea, instance bytea, sequence bigint NOT NULL,
    PRIMARY KEY (slot, session, publisher, instance));
CREATE TABLE subscriptions (
    slot integer, session bigint, number bigint, filter bytea NOT NULL, policy bytea NOT NULL,
    normal_form bytea NOT NULL, PRIMARY KEY (slot, session, number));
CREATE TABLE segments (
    slot integer, session bigint, last bigint, first bigint NOT NULL, entries bytea NOT NULL,
    PRIMARY KEY (slot, session, last)
) WITH ({_QUEUE});
ALTER TABLE segments ALTER entries SET STORAGE EXTERNAL;
CREATE TABLE fold_records (
    slot integer NOT NULL, session bigint NOT NULL, number bigint NOT NULL, key bytea NOT NULL, part bigint NOT NULL,
    record bytea NOT NULL
) WITH ({_REWRITTEN});
CREATE UNIQUE INDEX fold_records_key ON fold_records (slot, session, number, sha256(key), part);
ALTER TABLE fold_records REPLICA IDENTITY FULL;
CREATE TABLE listening (slot integer, id bigint, until_us bigint NOT NULL, PRIMARY KEY (slot, id));
CREATE TABLE took (
    slot integer, publisher bytea, instance bytea, sequence bigint NOT NULL, used bigint NOT NULL,
    PRIMARY KEY (slot, publisher, instance)
) WITH ({_REWRITTEN});
CREATE TABLE valid (
    slot integer, publisher bytea, instance bytea, sequence bigint, time_us bigint NOT NULL, until_us bigint,
    settled boolean NOT NULL, payload bytea NOT NULL, PRIMARY KEY (slot, publisher, instance, sequence)
) WITH ({_QUEUE});
CREATE TABLE replacing (
    slot integer, publisher bytea, instance bytea, sequence bigint, key bytea NOT NULL, version bigint NOT NULL,
    PRIMARY KEY (slot, publisher, instance, sequence)
) WITH ({_QUEUE});
CREATE TABLE withdrawals (
    slot integer, publisher bytea, instance bytea, sequence bigint, used bigint NOT NULL,
    PRIMARY KEY (slot, publisher, instance, sequence)
) WITH ({_QUEUE});
CREATE TABLE dead_letters (slot integer, upto bigint, line bytea NOT NULL, PRIMARY KEY (slot, upto));
END IF;
IF to_regclass('births') IS NULL THEN
CREATE TABLE births (slot integer, key bytea, record bytea NOT NULL, PRIMARY KEY (slot, key));
END IF;
IF to_regclass('messages') IS NULL THEN
CREATE TABLE messages (slot integer, first bigint, block bytea NOT NULL, PRIMARY KEY (slot, first)) WITH ({_QUEUE});
ALTER TABLE messages ALTER block SET STORAGE EXTERNAL;
END IF;
IF to_regclass('offsets') IS NULL THEN
CREATE TABLE offsets (
    slot integer, session bigint, upto bigint NOT NULL, PRIMARY KEY (slot, session)
) WITH ({_REWRITTEN});
END IF; END $$;
"""
LOG_SCHEMA = f"""
DO $$ BEGIN IF to_regclass('{LOG.name}') IS NULL THEN
CREATE TABLE {LOG.name} (
    slot integer, number bigint, record bytea NOT NULL, PRIMARY KEY (slot, number)
) WITH ({_QUEUE});
ALTER TABLE {LOG.name} ALTER record SET STORAGE EXTERNAL;
END IF; END $$;
"""
"""Separate from SCHEMA, because it belongs to no format: earlier releases can use a store in which it is empty."""

# A transaction that begins or ends a slot's log finishes with these. The lock has a statement of its own, so that the
# update sees the records of the slots that held the lock before.
_SHOW_LOGS: tuple[Statement, ...] = (
    ("SELECT FROM format FOR UPDATE", ()),
    (f"UPDATE format SET version = mod(version, {WITH_LOG}) + {WITH_LOG} * EXISTS (SELECT FROM {LOG.name})::int", ()),
)

# Rule state is orphaned by a crash while its subscription was closing.
_DELETE_ORPHANS = """
DELETE FROM fold_records WHERE slot = %s AND NOT EXISTS (SELECT FROM subscriptions AS held
    WHERE (held.slot, held.session, held.number) = (fold_records.slot, fold_records.session, fold_records.number))
"""

log = logging.getLogger("kittiwake")


class PostgresSessions:
    """The rows of one slot. `read` makes this process their owner, and must be called before `write`.

    After StoreUnavailable, the caller must repeat the same call. Both methods raise Fenced once a later incarnation has
    called `read`.
    """

    is_remote = True

    def __init__(self, config: Config, slot: int, incarnation: int) -> None:
        self._postgres = Postgres(config)
        self._ownership = Ownership(self._postgres, f"{_RESOURCE} {slot}", incarnation)
        self._slot = slot
        self._letters_limit = config.durable.dead_letter_bytes
        self._letters_end = 0
        self._used: dict[Table, int] = {}  # for each table of ORDERED, the serial number of its latest row
        self._log = SessionLog()

    def read(self) -> Recovered:
        self._postgres.create(SCHEMA + LOG_SCHEMA)
        self._ownership.acquire()
        self._used = {table: self._max_of(table, "used") for table in ORDERED}
        self._letters_end = self._max_of(_DEAD_LETTERS, "upto")
        records = sorted(self._rows(LOG))
        commit = replay_slot(self._postgres, self._slot, records) if records else Commit(())
        # One transaction, because a repeated `read` must not use the batch number for other statements.
        self._commit(commit, is_opening=True)
        try:
            # If a repeated `read` finds its batch number used, the log is empty by then, and nothing is skipped.
            for writes in conversion_steps(self._select):
                self._commit(Commit(writes))
            recovered = recover(self._rows)
        except msgspec.DecodeError as error:
            raise _damaged(self._postgres, self._slot, error) from error
        except KeyError as error:
            reason = f"slot {self._slot} has rows of a missing session {error}"
            raise StoreError(f"{self._postgres.name}: {reason}") from None
        segments = ((one.session, last, len(data)) for one in recovered.sessions for _, last, data in one.segments)
        self._log = SessionLog(segments, (one.first for one in recovered.blocks), ROW_BYTES)
        return recovered

    def write(self, writes: Sequence[Write]) -> None:
        self._log.write(writes, self._commit)

    def _commit(self, commit: Commit, *, is_opening: bool = False) -> None:
        changes = TableChanges(commit.writes, self._used)
        statements: list[Statement] = []
        for table, condition, rows in changes.deletions():
            columns = [column for column, _ in condition]
            statements += self._statements(_delete_sql(table, condition), table, columns, rows)
        for table, rows in changes.rows.items():
            statements += self._statements(_upsert_sql(table), table, table.columns, rows)
        if is_opening or changes.used[TOOK] // TOOK_KEPT > self._used[TOOK] // TOOK_KEPT:  # once per TOOK_KEPT updates
            statements.append(self._delete_old_publishers(changes.used[TOOK]))
        if is_opening:
            statements.append((_DELETE_ORPHANS, (self._slot,)))
        upto, excess = self._letters_end, None
        if letters := changes.dead_letters:
            _, *ends = accumulate((len(line) + 1 for line in letters), initial=upto)
            rows, upto = list(zip(ends, letters, strict=True)), ends[-1]
            limit = self._letters_limit
            if (upto - 1) // limit > max(self._letters_end - 1, 0) // limit:  # as often as a file is rotated
                stored = self._postgres.run((_LETTER_HEADS, (AFTER_CLIENT_ID, self._slot)))
                excess = Excess([(head, size) for _, head, size in stored], limit)
                statements.append((_DELETE_LETTERS, (self._slot, [stored[at][0] for at in sorted(excess.indexes)])))
            statements += self._statements(_upsert_sql(_DEAD_LETTERS), _DEAD_LETTERS, _DEAD_LETTERS.columns, rows)
        self._ownership.write(*statements, *self._log_statements(commit))
        self._used, self._letters_end = changes.used, upto
        if excess is not None:
            excess.log_deletion()

    def _log_statements(self, commit: Commit) -> Iterator[Statement]:
        if commit.ends_log:
            yield f"DELETE FROM {LOG.name} WHERE slot = %s", (self._slot,)
        if commit.obsolete:
            yield f"DELETE FROM {LOG.name} WHERE slot = %s AND number <= %s", (self._slot, commit.obsolete)
        if commit.record:
            yield f"INSERT INTO {LOG.name} VALUES (%s, %s, %b)", (self._slot, *commit.record)
        if commit.ends_log or (commit.record and self._log.is_empty):
            yield from _SHOW_LOGS

    def close(self) -> None:
        """Empty the log if the server answers in time, and disconnect."""
        if self._log.is_empty:
            self._postgres.close()
            return
        thread = threading.Thread(target=self._empty_log_and_close, name="session log", daemon=True)
        thread.start()
        thread.join(CLOSE_S)

    def _empty_log_and_close(self) -> None:
        emptied, self._log = self._log, SessionLog()
        with closing(self._postgres):
            try:
                emptied.empty(self._commit)
            except Fenced:
                pass  # the successor has replayed it
            except StoreError as error:
                log.warning("the next start will replay the log of slot %d: %s", self._slot, error)

    def _statements(self, sql: str, table: Table, columns: Sequence[str], rows: list[Row]) -> list[Statement]:
        arrays = [_array(table, *column) for column in zip(columns, zip(*rows, strict=True), strict=True)]
        size = sum(len(array) if isinstance(array, str) else sum(map(len, filter(None, array))) for array in arrays)
        if size <= STATEMENT_BYTES or len(rows) == 1:
            return [(sql, (*arrays, self._slot))]
        halves = rows[: len(rows) // 2], rows[len(rows) // 2 :]
        return [statement for half in halves for statement in self._statements(sql, table, columns, half)]

    def _delete_old_publishers(self, used: int) -> Statement:
        return "DELETE FROM took WHERE slot = %s AND used <= %s", (self._slot, used - TOOK_KEPT)

    def _max_of(self, table: Table, column: str) -> int:
        select = f"SELECT coalesce(max({column}), 0) FROM {table.name} WHERE slot = %s"
        return int(self._postgres.run((select, (self._slot,)))[0][0])

    def _select(self, table: Table, columns: str, condition: str) -> list[Row]:
        select = f"SELECT {columns} FROM {table.name} WHERE slot = %s AND {condition}"
        return self._postgres.run((select, (self._slot,)))

    def _rows(self, table: Table) -> list[Row]:
        rows = self._select(table, ", ".join(table.columns), "true")
        texts = [is_text(table, column) for column in table.columns]
        if not any(texts):
            return rows
        return [tuple(one.decode() if text else one for one, text in zip(row, texts, strict=True)) for row in rows]


class SlotOwner:
    """Checks a slot's owner over a connection of its own, so that the check never waits for a write."""

    def __init__(self, config: Config, slot: int, incarnation: int) -> None:
        self._postgres = Postgres(config)
        self._resource = f"{_RESOURCE} {slot}"
        self._incarnation = incarnation

    def check(self) -> None:
        """Raise Fenced if another incarnation owns the slot, and StoreUnavailable if the store does not answer."""
        ranks = self._postgres.run(("SELECT rank FROM owners WHERE resource = %s", (self._resource,)))
        if ranks != [(self._incarnation,)]:
            raise Fenced(f"{self._postgres.name}: another process has taken over {self._resource}")

    def close(self) -> None:
        self._postgres.close()


def replay_slot(postgres: Postgres, slot: int, records: Sequence[Row]) -> Commit:
    """Return the commit that replays a slot's log, given as ordered rows. Raises StoreError if the log is damaged."""
    try:
        if records[-1][0] - records[0][0] >= len(records):
            raise ValueError("a record of the log is missing")
        return replay(record for _, record in records)
    except ValueError as error:
        raise _damaged(postgres, slot, error) from error


def _damaged(postgres: Postgres, slot: int, error: Exception) -> StoreError:
    return StoreError(f"{postgres.name}: slot {slot} is damaged ({error}); restore a backup")


def delete_sessions(config: Config) -> None:
    """Delete the sessions of all slots, but not their dead letters.

    The owner rows are deleted too, because a new cluster counts its incarnations from 1 again.
    """
    tables = sorted({table.name for table in (*TABLES, LOG)})
    with closing(Postgres(config)) as postgres:
        postgres.create(SCHEMA + LOG_SCHEMA)
        postgres.run(
            ("DELETE FROM owners WHERE starts_with(resource, %s)", (_RESOURCE,)),
            (f"TRUNCATE {', '.join(tables)}", ()),
            *_SHOW_LOGS,
        )


def read_dead_letters(config: Config, slot: int | None = None) -> list[bytes]:
    with closing(Postgres(config)) as postgres:
        if postgres.run(("SELECT to_regclass('dead_letters')", ()))[0][0] is None:
            return []
        select = "SELECT line FROM dead_letters WHERE slot = coalesce(%s::integer, slot) ORDER BY slot, upto"
        return [line for (line,) in postgres.run((select, (slot,)))]


def is_text(table: Table, column: str) -> bool:
    """Return whether a `bytea` column holds text."""
    return column in _TEXT or (table is REPLACING and column == "key")


def _sql_type(column: str) -> str:
    return "bytea" if column in _TEXT | _BYTES else "boolean" if column == "settled" else "bigint"


def _array(table: Table, column: str, values: tuple[Any, ...]) -> list[bytes] | str:
    """Return a column's values as a parameter. Numbers become an array literal, which psycopg need not inspect."""
    if is_text(table, column):
        return [text.encode() for text in values]
    if column in _BYTES:
        return list(values)
    return f"{{{','.join(map(str, values))}}}".replace("None", "NULL")


def _with_given_sql(columns: Sequence[str]) -> str:
    """Return a WITH clause that turns the array parameters into the rows of `given`."""
    arrays = ", ".join(f"%{'b' if _sql_type(column) == 'bytea' else 's'}::{_sql_type(column)}[]" for column in columns)
    return f"WITH given ({', '.join(columns)}) AS (SELECT * FROM unnest({arrays}))"


def _indexed(table: Table, column: str, qualifier: str = "") -> str:
    """Return the expression that is indexed for a key column. A rule's key can be too long for an index entry."""
    return f"sha256({qualifier}key)" if table is FOLD_RECORDS and column == "key" else qualifier + column


def _from_matching_sql(table: Table, condition: Condition) -> str:
    """Return a FROM clause that pairs each row of `given` with the matching rows of the slot, named `found`.

    OFFSET forces one index lookup for each given row. A join that was planned while the table was nearly empty would
    scan all the slot's rows instead.
    """
    comparisons = " AND ".join(
        f"{_indexed(table, column)} {operator} {_indexed(table, column, 'given.')}" for column, operator in condition
    )
    return f"given, LATERAL (SELECT ctid FROM {table.name} WHERE slot = %s AND {comparisons} OFFSET 0) AS found"


@functools.cache
def _delete_sql(table: Table, condition: Condition) -> str:
    given = _with_given_sql([column for column, _ in condition])
    row_ids = f"SELECT found.ctid FROM {_from_matching_sql(table, condition)}"
    return f"{given} DELETE FROM {table.name} WHERE ctid = ANY (ARRAY({row_ids}))"


@functools.cache
def _upsert_sql(table: Table) -> str:
    given, columns = _with_given_sql(table.columns), ", ".join(table.columns)
    if table is DELIVERIES:  # as an upsert of existing rows, for the same reason as in `_from_matching_sql`
        rows = "SELECT found.slot, session, deliveries, ''::bytea FROM given, LATERAL (SELECT slot FROM sessions"
        insert = f"(slot, {columns}, state) {rows} WHERE slot = %s AND session = given.session OFFSET 0) AS found"
    else:
        insert = f"(slot, {columns}) SELECT %s, * FROM given"
    key = ", ".join(_indexed(table, column) for column in table.key)
    replace = ", ".join(f"{column} = excluded.{column}" for column in table.values)
    return f"{given} INSERT INTO {table.name} {insert} ON CONFLICT (slot, {key}) DO UPDATE SET {replace}"
