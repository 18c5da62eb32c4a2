"""The PostgreSQL destination: each notification becomes one row, exactly once.

One transaction locks the session's ledger, skips the notifications that it lists, and writes and records the others. A
redelivery, a commit whose reply was lost, and a second process therefore write nothing twice, and the data table needs
no unique index.

No state outlives a transaction on the server, so a pooler may give each transaction another connection.
"""

import asyncio
import contextlib
import logging
import re
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec
import psycopg
from psycopg import errors
from psycopg.conninfo import conninfo_to_dict

from actors.broker.storage.postgres_connection import check_replicated, hang_up
from actors.services.sinks.consumer import (
    ERROR_CHARACTERS,
    DeliveryError,
    Destination,
    SuspectError,
    UnclearError,
    UndeliverableError,
)
from actors.services.sinks.files import url_of
from actors.services.sinks.messages import iso_time, values_of
from actors.services.sinks.postgres_ledger import Connection, Ledger
from actors.services.sinks.postgres_table import Table, prepare_table
from cluster.client import Notification
from cluster.config.sinks import PostgresSink
from cluster.errors import ConfigError
from cluster.helpers.timestamps import unambiguous_seconds_at

if TYPE_CHECKING:
    from actors.services.sinks.postgres_overlap import Overlap

WRITE_S = 120.0
"""The time limit for a transaction. A suspended server still acknowledges keep-alives, also after a failover."""
PARTITION_S = 86_400.0
"""The age up to which a row waits for its partition."""
BUILT_IN_COLUMNS = {"time": "timestamptz", "publisher": "text", "sequence": "bigint"}
CONNECTION_DEFAULTS = {
    "target_session_attrs": "read-write",  # of several hosts, use the primary
    "connect_timeout": 10,
    "keepalives_idle": 15,
    "keepalives_interval": 5,
    "tcp_user_timeout": 30_000,
}
ROW_ERRORS = (psycopg.DataError, psycopg.IntegrityError, errors.ProgramLimitExceeded, errors.RaiseException)
"""The errors that blame a row, so that a retry would fail too."""
OUTAGE_CLASSES = ("08", "25", "28", "3D", "3F", "40", "42", "53", "55", "57", "58")
"""The SQLSTATE classes that never blame a row. A trigger can raise any other for a single row."""
NESTING_MAX = 32

TRANSACTION_SETTINGS = """
SET LOCAL timezone = 'UTC';
SET LOCAL idle_in_transaction_session_timeout = '60s';
SET LOCAL lock_timeout = '60s';
SET CONSTRAINTS ALL IMMEDIATE;
SELECT set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') = 'off'"""
"""An abandoned transaction must not hold or await the lock for long, and an acknowledged row must be on disk."""
_NULL_ESCAPE = re.compile(r"(\\\\)|\\u0000")

_encode = msgspec.json.Encoder().encode

log = logging.getLogger("kittiwake")


class PostgresDestination(Destination):
    """Writes the notifications of one durable session. A trial rolls them back. The constructor raises ConfigError."""

    batch_size = 4096

    def __init__(self, sink: str, settings: PostgresSink, session: str, *, is_trial: bool = False) -> None:
        self._parameters = connection_parameters(url_of(settings), "kittiwake-sink")
        self._sink, self._session, self._table_name = sink, session, settings.table
        self._is_trial = is_trial
        # A row has the built-in columns that `columns` does not redefine, then those that it names, then the other
        # attributes as JSON, and optionally the payload.
        self._named = {name: _converters(kind) for name, kind in settings.columns.items()}
        self._json_columns = {name for name, kind in settings.columns.items() if kind.lower().startswith("json")}
        self._fills_time = settings.columns.get("time", "").lower().startswith("timestamp")
        self._built_in = [place for place, name in enumerate(BUILT_IN_COLUMNS) if name not in self._named]
        self._columns = {name: kind for name, kind in BUILT_IN_COLUMNS.items() if name not in self._named}
        self._columns |= settings.columns | {"attributes": "jsonb"} | ({"payload": "bytea"} if settings.payload else {})
        self._has_payload = settings.payload
        self._connection: Connection | None = None
        self._table: Table | None = None
        self._notices: list[str | None] = []  # the server function behind each notice of this transaction
        self._overlap: Overlap | None = None
        self._has_warned = False
        self._committed = 0
        """The highest position that this process has seen committed."""

    def share(self, next_generation: int, skips_from: Callable[[], object], margin_s: float = 0) -> None:
        """Prepare for other queues of the sink; see `Overlap`."""
        from actors.services.sinks.postgres_overlap import Overlap  # loads numpy

        self._overlap = Overlap(self._sink, next_generation, skips_from, margin_s)

    async def write(self, batch: Sequence[Notification]) -> int:
        async with self._connected() as (connection, timer):
            await self._commit(connection, batch, timer)
        return len(batch)

    async def before_dead_letter(self, notification: Notification) -> None:
        if (overlap := self._overlap) and overlap.next_generation:
            async with self._connected() as (connection, _), connection.transaction():
                await overlap.record_dead_letter(connection, (await self._begin(connection)).ledger, notification)

    @contextlib.asynccontextmanager
    async def _connected(self) -> AsyncIterator[tuple[Connection, asyncio.TimerHandle]]:
        """Yield the connection, and the timer that closes it if the block hangs. Raises DeliveryError."""
        try:
            if self._connection is None:
                self._connection = await Connection.connect(autocommit=True, prepare_threshold=None, **self._parameters)
                self._connection.add_notice_handler(lambda notice: self._notices.append(notice.source_function))
            timer = asyncio.get_running_loop().call_later(WRITE_S, hang_up, self._connection)
            try:
                yield self._connection, timer
            finally:
                timer.cancel()
        except UndeliverableError, UnclearError:
            raise
        except (psycopg.Error, DeliveryError) as error:
            await self.close()
            raise error if isinstance(error, DeliveryError) else DeliveryError(describe_error(error)) from None

    async def _begin(self, connection: Connection) -> Table:
        await connection.execute(TRANSACTION_SETTINGS)
        if self._overlap:
            await self._overlap.lock(connection, is_first=self._table is None)
        return self._table or await prepare_table(connection, self._table_name, self._columns)

    async def _commit(self, connection: Connection, batch: Sequence[Notification], timer: asyncio.TimerHandle) -> None:
        self._notices.clear()
        async with connection.transaction(force_rollback=self._is_trial):
            table, overlap = await self._begin(connection), self._overlap
            if table.unfilled and not self._has_warned:
                self._has_warned, names = True, ", ".join(table.unfilled)
                log.warning("sink %s leaves these columns null, because `columns` omits them: %s", self._sink, names)
            ledger = Ledger(table.ledger, self._sink, self._session)
            position, new = await ledger.lock(connection, batch)
            if position < self._committed:  # a failover to a standby that was behind, or a restored database
                self.vanished += self._committed - position
                self._committed = position
            if rows := await overlap.unwritten(connection, table.ledger, new) if overlap else new:
                try:
                    await self._insert(connection, table, rows)
                except psycopg.Error as error:
                    # Our own timeout also closes the connection, so only an earlier break suggests a bad row.
                    has_broken = connection.broken and asyncio.get_running_loop().time() < timer.when()
                    raise self._error_class(error, table, rows, has_broken)(describe_error(error)) from error
                if overlap:
                    await overlap.record(connection, table.ledger, rows)
            if new:
                await ledger.record(connection, new)
        check_replicated(self._notices)
        if not self._is_trial:  # only now, because a rollback also removes the tables that the transaction created
            self._table, self._committed = table, max(position, batch[-1].position)

    async def _insert(self, connection: Connection, table: Table, batch: Sequence[Notification]) -> None:
        if table.needs_insert:  # as text, so that PostgreSQL parses the values as it does for COPY
            rows = [[None if value is None else str(value) for value in self._row(one)] for one in batch]
            await psycopg.AsyncRawCursor(connection).executemany(table.statement, rows)
            return
        async with connection.cursor().copy(table.statement) as copy:
            for notification in batch:
                await copy.write_row(self._row(notification))

    def _error_class(
        self, error: psycopg.Error, table: Table, batch: Sequence[Notification], has_broken: bool
    ) -> type[DeliveryError]:
        """Classify an error that occurred while rows were sent, on a connection that had just worked."""
        if error.diag.source_function == "ExecFindPartition":  # the table has no partition for a row
            # An operator will add the partition for the present, and all rows need it. Nobody adds one for an old row
            # or a device's wrong value, which must not hold up the others.
            is_by_own_time = table.partition_key == 'RANGE ("time")' and "time" not in self._named
            times = map(self.time_of, batch)
            is_present = all(abs(time.time() - at) < PARTITION_S for at in times)
            return DeliveryError if is_by_own_time and is_present else UndeliverableError
        if isinstance(error, ROW_ERRORS) or error.diag.source_function == "ExecWithCheckOptions":  # a row policy
            return UndeliverableError
        if not has_broken and error.sqlstate and not error.sqlstate.startswith(OUTAGE_CLASSES):
            return UnclearError
        return SuspectError if has_broken else DeliveryError

    def _row(self, notification: Notification) -> list[Any]:
        rest, timestamp = dict(values_of(notification)), iso_time(self.time_of(notification), "auto")
        if self._fills_time and rest.get("time") is None:
            rest["time"] = timestamp
        row: list[Any] = [timestamp, notification.publisher, notification.sequence]
        if len(self._built_in) < len(row):
            row = [row[place] for place in self._built_in]
        for name, converters in self._named.items():
            value: Any = rest.pop(name, None)
            if value is None and name in self._json_columns:
                value = _nested(_members(values_of(notification), f"{name}.")) or None
            kind = type(value)
            if kind is str and "\0" in value:
                value = value.replace("\0", "")
            row.append(converters[kind](value) if kind in converters else value)
        row.append(_as_json(rest))
        if self._has_payload:  # in the text form of bytea, which both COPY and INSERT take
            row.append(None if notification.content is None else f"\\x{notification.content.hex()}")
        return row

    async def close(self) -> None:
        connection, self._connection, self._table = self._connection, None, None
        if connection is not None:
            await connection.close()


def connection_parameters(url: str, application: str) -> dict[str, Any]:
    """Return the libpq parameters for a user's database. Raises ConfigError."""
    try:
        given = conninfo_to_dict(url)
    except psycopg.Error:  # its message can quote the password
        raise ConfigError("the URL is not of the form postgresql://USER[:PASSWORD]@HOST[:PORT]/DATABASE") from None
    # With this encoding the server converts, and refuses only the row that it cannot.
    return CONNECTION_DEFAULTS | {"application_name": application} | given | {"client_encoding": "UTF8"}


def describe_error(error: psycopg.Error) -> str:
    return " ".join((error.diag.message_primary or str(error)).split())[:ERROR_CHARACTERS]


def _converters(sql_type: str) -> dict[type, Callable[[Any], Any]]:
    """Return the conversions that a column needs, by type. PostgreSQL parses the result, or refuses the row."""
    kind = sql_type.lower()
    if kind.startswith(("timestamp", "json")):
        convert = _as_json if kind.startswith("json") else _as_timestamp
        return dict.fromkeys((str, int, float, bool, dict, list), convert)
    if kind.startswith(("int", "bigint", "smallint")):
        return {float: lambda value: int(value) if value.is_integer() else value}
    return {bool: lambda value: str(value).lower()}


def _members(values: Mapping[str, Any], prefix: str) -> dict[str, Any]:
    return {name.removeprefix(prefix): value for name, value in values.items() if name.startswith(prefix)}


def _nested(values: Mapping[str, Any], depth: int = 0) -> dict[str, Any] | list[Any]:
    """Rebuild the object or list that the broker has flattened into names such as `gusts.0.speed`."""
    members: dict[str, Any] = {}
    for name, value in values.items():
        first, dot, rest = name.partition(".")
        if dot and first not in values and depth < NESTING_MAX:  # beside `t`, `t.unit` keeps its name
            members.setdefault(first, {})[rest] = value
        else:
            members[name] = value
    members = {name: _nested(one, depth + 1) if type(one) is dict else one for name, one in members.items()}
    indexes = [str(index) for index in range(len(members))]
    return [members[index] for index in indexes] if members.keys() == set(indexes) else members


def _as_json(value: Any) -> str:
    """Encode a value without its null characters, which PostgreSQL cannot store."""
    text = _encode(value).decode()
    return _NULL_ESCAPE.sub(r"\1", text) if "\\u0000" in text else text


def _as_timestamp(value: Any) -> Any:
    if (unix_s := unambiguous_seconds_at(value)) is not None:
        return iso_time(unix_s, "auto")
    return f"not an unambiguous time: {value}"  # PostgreSQL refuses this, instead of guessing the month
