"""Publishes computed rows back to the broker, so that a batch that is repeated after a crash is delivered once.

The broker accepts each (client ID, instance, sequence) once. The sequence is derived from the batch's number and
the row's position, so a repeated batch must have the same rows in the same order. All batches of a stream share one
instance, because the broker and its subscribers keep state for every instance.
"""

import hashlib
from collections.abc import Iterable
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from cluster.client import connect_sync
from cluster.client.credentials import from_environment
from cluster.wire.results import DERIVED_ATTRIBUTE

OUTAGE_S = 600.0
"""How long the broker may be unreachable by default."""
BATCH_SEQUENCES = 2**32
"""The sequence numbers that are reserved for each batch, so that no count of earlier rows has to be stored."""


def publish_rows(
    rows: Iterable[pa.RecordBatch], url: str, *, name: str, batch: str, number: int = 0, **connection: Any
) -> int:
    """Publish each row with its columns as attributes, and return the number of rows. Needs no Spark session.

    Args:
        name: The value of the attribute `kittiwake.result`, which keeps the rows out of all tables and analyses.
        batch: With `number`, identifies these rows permanently among all batches with this name.
        number: Counts the batches of a stream, which all have the same `batch`. The broker discards a lower number.
        connection: Arguments of `publish_table`. The `client_id` defaults to `spark-NAME`, after `USER/` with a login.

    Raises:
        RejectedError: A row is invalid, or the user may not publish it.
        KittiwakeError: The broker cannot be reached, or refuses the login.
    """
    batches = list(rows)
    client_id = f"spark-{name}"
    user, password = from_environment(connection.get("user"), connection.get("password"))
    if password and user != client_id:
        client_id = f"/{client_id}"  # a user owns only the IDs under the user's name, which the broker adds
    given: dict[str, Any] = {"client_id": client_id, "first_sequence": number * BATCH_SEQUENCES + 1, **connection}
    table = as_published(pa.Table.from_batches(batches) if batches else pa.table({}), name)
    return publish_table(table, url, instance=instance_of(name, batch), **given)


def publish_table(table: pa.Table, url: str, *, timeout_s: float = OUTAGE_S, **connection: Any) -> int:
    """Publish a table, and wait through each outage of up to `timeout_s`, before or after the first rows."""
    connection.setdefault("connect_timeout_s", timeout_s)
    with connect_sync(url, timeout_s=timeout_s, **connection) as client:
        return client.publish_many(table)


def instance_of(name: str, batch: str) -> int:
    """Return the publisher's instance for a batch or a stream."""
    return int.from_bytes(hashlib.sha256(f"{name}\0{batch}".encode()).digest()[:8]) >> 1


def as_published(rows: pa.Table | pa.RecordBatch, name: str | None) -> pa.Table:
    """Replace the infinities, which the SDK rejects, with null. With a name, also mark the rows as results."""
    names = rows.schema.names
    columns = [pc.if_else(pc.is_inf(one), None, one) if pa.types.is_floating(one.type) else one for one in rows.columns]
    table = pa.table(columns, names=names)
    if name is None:
        return table
    unmarked = table.select([place for place, one in enumerate(names) if one != DERIVED_ATTRIBUTE])
    return unmarked.append_column(DERIVED_ATTRIBUTE, pa.repeat(name, len(table)))
