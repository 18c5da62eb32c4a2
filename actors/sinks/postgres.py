"""The PostgreSQL destination: each notification becomes one row, exactly once.

One transaction locks the session's row in the table `kittiwake_sinks`, skips the notifications up to the position that
is stored there, copies the others, and stores the new position. A redelivery, a commit whose reply was lost, and a
second process therefore write nothing twice, and the data table needs no unique index.

The row also has the latest acceptance time that was written. A later notification is never skipped, because a cluster
that is restored from a backup uses its positions again.

If PostgreSQL refuses a row, the batch is halved until that row is found. The latest rejections are stored with the
position, so that a notification still becomes a dead letter if the process dies right after the commit.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec
import psycopg
from psycopg import errors, sql
from psycopg.conninfo import conninfo_to_dict

from actors.sinks.consumer import ERROR_CHARACTERS, DeliveryError, Destination
from actors.sinks.files import url_of
from actors.sinks.messages import iso_time, values_of
from cluster.client import Notification
from cluster.config.sinks import PostgresSink
from cluster.errors import ConfigError
from cluster.timestamps import unambiguous_seconds_at

POSITIONS_TABLE = "kittiwake_sinks"
BUILT_IN_COLUMNS = {"time": "timestamptz", "publisher": "text", "sequence": "bigint"}
CONNECTION_DEFAULTS = {
    "application_name": "kittiwake-sink",
    "connect_timeout": 10,
    "keepalives_idle": 15,
    "keepalives_interval": 5,
    "tcp_user_timeout": 30_000,
}
ROW_ERRORS = (psycopg.DataError, psycopg.IntegrityError, errors.ProgramLimitExceeded, errors.RaiseException)
"""The errors that blame a row, so that a retry would fail too."""

_POSITIONS = """
CREATE TABLE IF NOT EXISTS {} (
    sink text, session text, position bigint NOT NULL DEFAULT 0, newest float8 NOT NULL DEFAULT 0,
    rejected text NOT NULL DEFAULT '{{}}', PRIMARY KEY (sink, session)
)"""
_SESSION_SETTINGS = """
SET timezone = 'UTC';
SET idle_in_transaction_session_timeout = '60s';
SELECT set_config('synchronous_commit', 'on', false) WHERE current_setting('synchronous_commit') = 'off'"""
"""A lost process must not hold the lock for long, and an acknowledged row must be on disk."""

_encode = msgspec.json.Encoder().encode

Connection = psycopg.AsyncConnection[tuple[Any, ...]]


class PostgresDestination(Destination):
    """The constructor raises ConfigError.

    Args:
        session: Identifies the durable session, whose positions start at 1.
        is_trial: Roll back every transaction.
    """

    batch_size = 4096

    def __init__(self, sink: str, settings: PostgresSink, session: str, *, is_trial: bool = False) -> None:
        try:
            self._parameters: dict[str, Any] = CONNECTION_DEFAULTS | conninfo_to_dict(url_of(settings))
        except psycopg.Error:  # its message can quote the password
            raise ConfigError("the URL is not of the form postgresql://USER[:PASSWORD]@HOST[:PORT]/DATABASE") from None
        self._key = sink, session
        self._is_trial = is_trial
        self._named = {name: _converter(kind) for name, kind in settings.columns.items()}
        self._built_in = [place for place, name in enumerate(BUILT_IN_COLUMNS) if name not in self._named]
        self._columns = {name: kind for name, kind in BUILT_IN_COLUMNS.items() if name not in self._named}
        self._columns |= settings.columns | {"attributes": "jsonb"}
        *schema, table = settings.table.split(".")
        self._table, self._positions = sql.Identifier(*schema, table), sql.Identifier(*schema, POSITIONS_TABLE)
        names = sql.SQL(", ").join(map(sql.Identifier, self._columns))
        self._copy = sql.SQL("COPY {} ({}) FROM STDIN").format(self._table, names)
        self._connection: Connection | None = None

    async def write(self, batch: Sequence[Notification]) -> Mapping[int, str]:
        try:
            is_new = self._connection is None
            if self._connection is None:
                self._connection = await Connection.connect(autocommit=True, **self._parameters)
                await self._connection.execute(_SESSION_SETTINGS)
            async with self._connection.transaction(force_rollback=self._is_trial):
                if is_new or self._is_trial:
                    await self._create_tables(self._connection)
                return await self._append(self._connection, batch)
        except psycopg.Error as error:
            await self.close()
            raise DeliveryError(_describe(error)) from error

    async def _create_tables(self, connection: Connection) -> None:
        """Create only what is missing, so that a user without the CREATE privilege can write to prepared tables."""

        async def columns_of(table: sql.Identifier) -> set[str]:
            query = "SELECT attname FROM pg_attribute WHERE attrelid = to_regclass(%s) AND NOT attisdropped"
            return {name for (name,) in await (await connection.execute(query, [table.as_string()])).fetchall()}

        if not await columns_of(self._positions):
            await connection.execute(sql.SQL(_POSITIONS).format(self._positions))
        present = await columns_of(self._table)
        if not present:
            await connection.execute(sql.SQL("CREATE TABLE IF NOT EXISTS {} ()").format(self._table))
        for name, kind in self._columns.items():
            if name not in present:
                statement = sql.SQL("ALTER TABLE {} ADD IF NOT EXISTS {} {}")
                await connection.execute(statement.format(self._table, sql.Identifier(name), sql.SQL(kind)))

    async def _append(self, connection: Connection, batch: Sequence[Notification]) -> dict[int, str]:
        positions = self._positions.as_string().replace("%", "%%")
        locked = await connection.execute(
            f"INSERT INTO {positions} AS stored (sink, session) VALUES (%s, %s) ON CONFLICT (sink, session) "
            "DO UPDATE SET position = stored.position RETURNING position, newest, rejected",
            self._key,
        )
        ((position, newest, encoded),) = await locked.fetchall()
        new = [one for one in batch if one.position > position or one.time > newest]
        rejected = msgspec.json.decode(encoded, type=dict[int, str])
        if new:
            rejected = {at: reason for at, reason in rejected.items() if at < new[0].position}
            await connection.execute("SET CONSTRAINTS ALL IMMEDIATE")
            await self._copy_rows(connection, new, rejected)
            # The broker redelivers at most one receive window, which is two batches.
            latest = dict(list(rejected.items())[-2 * self.batch_size :])
            newest = max(newest, *(one.time for one in new))
            await connection.execute(
                f"UPDATE {positions} SET position = %s, newest = %s, rejected = %s WHERE sink = %s AND session = %s",
                (new[-1].position, newest, _encode(latest).decode(), *self._key),
            )
        return {one.position: rejected[one.position] for one in batch if one.position in rejected} if rejected else {}

    async def _copy_rows(self, connection: Connection, batch: Sequence[Notification], rejected: dict[int, str]) -> None:
        """Copy the rows that PostgreSQL accepts, and add the others to `rejected`."""
        try:
            async with connection.transaction(), connection.cursor().copy(self._copy) as copy:
                for notification in batch:
                    await copy.write_row(self._row(notification))
        except ROW_ERRORS as error:
            if len(batch) == 1:
                rejected[batch[0].position] = _describe(error)
                return
            half = len(batch) // 2
            await self._copy_rows(connection, batch[:half], rejected)
            await self._copy_rows(connection, batch[half:], rejected)

    def _row(self, notification: Notification) -> list[Any]:
        if notification.number:
            rest, at = dict(values_of(notification)), notification.at
        else:
            rest, at = notification.attributes.copy(), notification.time
        row: list[Any] = [iso_time(at, "auto"), notification.publisher, notification.sequence]
        if len(self._built_in) < len(row):
            row = [row[place] for place in self._built_in]
        for name, convert in self._named.items():
            value = rest.pop(name, None)
            row.append(value if value is None else convert(value))
        row.append(_encode(rest).decode())
        return row

    async def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            await connection.close()


def _describe(error: psycopg.Error) -> str:
    return " ".join((error.diag.message_primary or str(error)).split())[:ERROR_CHARACTERS]


def _converter(sql_type: str) -> Callable[[Any], Any]:
    """Return the function that converts a value for a column. PostgreSQL parses the result, or refuses the row."""
    kind = sql_type.lower()
    if kind.startswith("timestamp"):
        return _as_timestamp
    if kind.startswith("json"):
        return lambda value: _encode(value).decode()
    if kind.startswith(("int", "bigint", "smallint")):
        return lambda value: int(value) if type(value) is float and value.is_integer() else value
    return lambda value: str(value).lower() if type(value) is bool else value


def _as_timestamp(value: Any) -> Any:
    if (unix_s := unambiguous_seconds_at(value)) is not None:
        return iso_time(unix_s, "auto")
    return f"not an unambiguous time: {value}"  # PostgreSQL refuses this, instead of guessing the month
