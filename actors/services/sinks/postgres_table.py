"""Finds or creates the tables of a PostgreSQL sink, and determines how rows can be written to them."""

from collections.abc import Mapping
from typing import NamedTuple

from psycopg import errors, sql

from actors.services.sinks import postgres_ledger
from actors.services.sinks.consumer import DeliveryError
from actors.services.sinks.postgres_ledger import Connection

_COLUMNS = """
SELECT attname, atthasdef OR attidentity <> '' FROM pg_attribute
WHERE attrelid = to_regclass(%s) AND NOT attisdropped AND attnum > 0"""
_TRAITS = """
SELECT relkind = 'v' OR row_security_active(oid), pg_get_partkeydef(oid) FROM pg_class WHERE oid = to_regclass(%s)"""


class Table(NamedTuple):
    statement: sql.Composed
    """COPY, or the INSERT of one row."""
    needs_insert: bool
    """Whether PostgreSQL refuses COPY, as it does for views and under row-level security."""
    partition_key: str | None  # such as `RANGE ("time")`, or None if the table is not partitioned
    unfilled: list[str]
    """The columns that get neither a value nor a default."""
    ledger: sql.Identifier  # the table of `postgres_ledger.py`, in the same schema


async def prepare_table(connection: Connection, name: str, columns: Mapping[str, str]) -> Table:
    """Create only what is missing, so that a user without the CREATE privilege can write to prepared tables.

    PostgreSQL folds unquoted names to lower case. A name that does not exist as written therefore matches that form.

    Raises:
        DeliveryError: The user may not create something.
    """

    async def exists(*parts: str) -> bool:
        cursor = await connection.execute("SELECT to_regclass(%s)", [sql.Identifier(*parts).as_string()])
        return await cursor.fetchone() != (None,)

    async def create(what: str, statement: str, *parts: sql.Composable) -> None:
        try:
            await connection.execute(sql.SQL(statement).format(*parts))
        except errors.InsufficientPrivilege as error:
            reason = f"cannot create {what}: {error.diag.message_primary}; docs/reference/sinks-storing.md has the SQL"
            raise DeliveryError(reason) from error

    parts, folded = name.split("."), name.lower().split(".")
    if not await exists(*parts) and await exists(*folded):
        parts = folded
    table, ledger = sql.Identifier(*parts), sql.Identifier(*parts[:-1], postgres_ledger.TABLE)
    if not await exists(*parts[:-1], postgres_ledger.TABLE):
        await create(f"the table {postgres_ledger.TABLE}", postgres_ledger.DEFINITION, ledger)
    if is_new := not await exists(*parts):
        await create(f"the table {name}", "CREATE TABLE IF NOT EXISTS {} ()", table)
    defaults: dict[str, bool] = dict(await (await connection.execute(_COLUMNS, [table.as_string()])).fetchall())
    names: list[str] = []
    for column, kind in columns.items():
        if column not in defaults and column.lower() in defaults.keys() - {*columns, *names}:
            column = column.lower()
        if column not in defaults:
            what, statement = f"the column {column} {kind} in {name}", "ALTER TABLE {} ADD IF NOT EXISTS {} {}"
            await create(what, statement, table, sql.Identifier(column), sql.SQL(kind))
        names.append(column)
    if is_new and columns["time"].lower().startswith("timestamp"):  # every chart selects a range of times
        await create(f"an index on {name}", "CREATE INDEX ON {} (time)", table)
    ((needs_insert, partition_key),) = await (await connection.execute(_TRAITS, [table.as_string()])).fetchall()
    listed, values = sql.SQL(", ").join(map(sql.Identifier, names)), [f"${n + 1}" for n in range(len(names))]
    template = f"INSERT INTO {{}} ({{}}) VALUES ({', '.join(values)})" if needs_insert else "COPY {} ({}) FROM STDIN"
    unfilled = [column for column, has_default in defaults.items() if not has_default and column not in names]
    return Table(sql.SQL(template).format(table, listed), needs_insert, partition_key, unfilled, ledger)
