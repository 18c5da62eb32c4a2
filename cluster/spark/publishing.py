"""Publishes computed rows back to the broker, so that a batch that is repeated after a crash is delivered once.

The broker accepts each (client ID, instance, sequence) once. The sequence is derived from the batch's number and
the row's position, so a repeated batch must have the same rows in the same order. All batches of a stream share one
instance, because the broker and its subscribers keep state for every instance.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterable, Iterator
from typing import Any

import pyarrow as pa

from cluster.client.blocking import connect_sync
from cluster.wire.results import DERIVED_ATTRIBUTE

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
        connection: Arguments of `connect_sync`. The `client_id` defaults to `spark-NAME`.

    Raises:
        RejectedError: A row is invalid, or the user may not publish it.
        KittiwakeError: The broker cannot be reached, or refuses the login.
    """
    given: dict[str, Any] = {"client_id": f"spark-{name}", "first_sequence": number * BATCH_SEQUENCES + 1, **connection}
    with connect_sync(url, instance=instance_of(name, batch), **given) as client:
        return client.publish_many(publications(rows, name))


def instance_of(name: str, batch: str) -> int:
    """Return the publisher's instance for a batch or a stream."""
    return int.from_bytes(hashlib.sha256(f"{name}\0{batch}".encode()).digest()[:8]) >> 1


def publications(rows: Iterable[pa.RecordBatch], name: str) -> Iterator[dict[str, Any]]:
    """Yield the rows as marked results. NaN and the infinities, which the SDK rejects, become null."""
    for batch in rows:
        for row in batch.to_pylist():
            yield {column: _attribute(value) for column, value in row.items()} | {DERIVED_ATTRIBUTE: name}


def _attribute(value: object) -> object:
    return None if isinstance(value, float) and not math.isfinite(value) else value
