"""Keeps the table `kittiwake_aggregates` in PostgreSQL equal to the pipeline's aggregates.

A *source* is one table of aggregates in the lake, and its *position* is the version up to which it has been copied.
One transaction locks a source's position, upserts the rows that changed after it, and stores the new position. A kill,
a lost reply, a second process and a restored database therefore all lead to the same rows.
"""

import hashlib
import logging

import psycopg
import pyarrow as pa
from deltalake import DeltaTable

from actors.broker.storage.postgres_connection import PrimaryConnection
from actors.services.pipeline.places import settings_of
from actors.services.sinks.files import url_of
from actors.services.sinks.postgres import TRANSACTION_SETTINGS, connection_parameters, describe_error
from cluster.config import Config
from cluster.errors import KittiwakeError
from cluster.output.disk import open_disk
from cluster.spark.pipeline.changes import Position, read_changes
from cluster.spark.storage import delta_location

_EXISTS = "SELECT to_regclass('kittiwake_aggregates') IS NOT NULL, to_regclass('kittiwake_positions') IS NOT NULL"
_CREATE = """
CREATE TABLE IF NOT EXISTS kittiwake_positions (
    source text PRIMARY KEY, location text NOT NULL DEFAULT '', table_id text NOT NULL DEFAULT '',
    generation text NOT NULL DEFAULT '', version bigint NOT NULL DEFAULT -1
);
CREATE TABLE IF NOT EXISTS kittiwake_aggregates (
    source text, key text NOT NULL, quantity text NOT NULL, start timestamptz, readings bigint NOT NULL,
    mean float8, min float8, max float8, sum float8, series bytea, first float8, last float8, increase float8,
    resets bigint, strays bigint, gap_s float8,
    PRIMARY KEY (source, start, series)
);
UPDATE kittiwake_positions SET generation = ''"""
"""`series` is a hash of the key and the quantity, which may be too long for an index or contain null characters."""
_MEASURES = {
    **dict.fromkeys(("mean", "min", "max", "sum", "first", "last", "increase"), "float8"),
    "resets": "bigint",
    "strays": "bigint",
    "gap_s": "float8",
}
"""The types of the columns. A table that an earlier release has created lacks the last ones."""
_EXTEND = "ALTER TABLE kittiwake_aggregates {additions}; UPDATE kittiwake_positions SET generation = ''"
_LOCK = """
INSERT INTO kittiwake_positions AS stored (source) VALUES (%s)
ON CONFLICT (source) DO UPDATE SET version = stored.version RETURNING location, table_id, generation, version"""
_UPSERT = """
INSERT INTO kittiwake_aggregates (source, key, quantity, start, readings, {names}, series)
SELECT %s, key, quantity, to_timestamp(start_s), readings, {names}, series
FROM unnest(%b::text[], %b::text[], %b::bigint[], %b::bigint[], {arrays} %b::bytea[])
    AS changed (key, quantity, start_s, readings, {names}, series)
ON CONFLICT (source, start, series) DO UPDATE SET readings = excluded.readings, {updates}"""
_SAMPLE = "SELECT * FROM kittiwake_aggregates WHERE source = %s ORDER BY start DESC LIMIT 1"
_DELETE = "DELETE FROM kittiwake_aggregates WHERE source = %s AND start BETWEEN to_timestamp(%s) AND to_timestamp(%s)"
_CLAIM = "UPDATE kittiwake_positions SET location = %s, table_id = %s WHERE source = %s"
_STORE = "UPDATE kittiwake_positions SET generation = %s, version = %s WHERE source = %s"

log = logging.getLogger("kittiwake")


class PostgresCopy:
    def __init__(self, config: Config) -> None:
        self._settings = settings_of(config)
        self._connection: PrimaryConnection | None = None
        self._may_alter = True

    def send(self, name: str, *, only_known: bool = False) -> None:
        """Bring the rows of the aggregates `name` up to date. Raises KittiwakeError, or an error of the storage.

        Args:
            only_known: Do nothing if the database has no such rows.
        """
        assert self._settings.postgres is not None
        try:
            if self._connection is None:
                parameters = connection_parameters(url_of(self._settings.postgres), "kittiwake-pipeline")
                self._connection = PrimaryConnection.open(parameters | {"prepare_threshold": None})
            with self._connection.transaction():
                self._copy(self._connection, name, only_known=only_known)
        except psycopg.Error as error:
            self.close()
            raise KittiwakeError(describe_error(error)) from None

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def _copy(self, connection: PrimaryConnection, name: str, *, only_known: bool) -> None:
        connection.execute(TRANSACTION_SETTINGS)
        if connection.execute(_EXISTS).fetchone() != (True, True):  # a user who may not create tables can still write
            connection.execute(_CREATE)
        measures = self._measures(connection)
        if only_known and not connection.execute(_SAMPLE, (name,)).fetchone():
            return
        ((location, stored_id, generation, version),) = connection.execute(_LOCK, (name,)).fetchall()
        # TRUNCATE leaves the position. After this query, it waits for the end of the transaction.
        since = Position(generation, version) if connection.execute(_SAMPLE, (name,)).fetchone() else None
        changes = read_changes(self._settings.to, name, since)
        if changes is None or changes.position == since:
            return
        if changes.is_whole:  # all rows, instead of those that changed after `since`
            # A rebuild keeps the ID. Another table, as after a restore or a lost disk, may have a far shorter history.
            current_id = table_id(self._settings.to, name)
            if stored_id and stored_id != current_id:
                raise KittiwakeError(
                    f"the database has {name} from another Delta table, in {location}; use another database, or to "
                    f"replace those rows, run DELETE FROM kittiwake_positions WHERE source = '{name}'"
                )
            connection.execute(_CLAIM, (self._settings.to.partition("?")[0], current_id, name))
            connection.execute("DELETE FROM kittiwake_aggregates WHERE source = %s", (name,))
        elif changes.replaced_us:
            connection.execute(_DELETE, (name, *(one / 10**6 for one in changes.replaced_us)))
        updates = ", ".join(f"{one} = excluded.{one}" for one in measures)
        arrays = "".join(f"%b::{_MEASURES[one]}[], " for one in measures)
        upsert = _UPSERT.format(names=", ".join(measures), arrays=arrays, updates=updates)
        for batch in changes.batches():
            connection.execute(upsert, (name, *_arrays(batch, measures)))
        connection.execute(_STORE, (changes.position.generation, changes.position.version, name))

    def _measures(self, connection: PrimaryConnection) -> tuple[str, ...]:
        """Add the columns that the table lacks, if this user may, and return those to fill."""
        present = {one.name for one in connection.execute(_SAMPLE, ("",)).description or ()}
        missing = [one for one in _MEASURES if one not in present]
        if missing and self._may_alter:
            extend = _EXTEND.format(additions=", ".join(f"ADD IF NOT EXISTS {one} {_MEASURES[one]}" for one in missing))
            try:
                with connection.transaction():
                    connection.execute(extend)
                missing = []
            except psycopg.errors.InsufficientPrivilege:
                self._may_alter = False
                log.warning("PostgreSQL gets no %s until the table's owner runs: %s", ", ".join(missing), extend)
        return tuple(one for one in _MEASURES if one not in missing)


def table_id(to: str, name: str) -> str:
    uri, options = delta_location(open_disk(to), name)
    return str(DeltaTable(uri, storage_options=options).metadata().id)


def _arrays(batch: pa.RecordBatch, measures: tuple[str, ...]) -> list[object]:
    keys, quantities = batch["key"].to_pylist(), batch["quantity"].to_pylist()
    pairs = zip(keys, quantities, strict=True)
    return [
        *([text.replace("\0", "\ufffd") for text in texts] for texts in (keys, quantities)),
        batch["start"].cast(pa.timestamp("s", "UTC")).cast(pa.int64()).to_pylist(),
        *(
            batch[one].to_pylist() if one in batch.schema.names else [None] * len(keys)
            for one in ("readings", *measures)
        ),
        [hashlib.sha256(f"{len(key)} {key}{quantity}".encode()).digest()[:16] for key, quantity in pairs],
    ]
