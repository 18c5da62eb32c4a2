"""Converts write-ahead records to Arrow tables.

This runs in a thread of the exit point's process and decodes every publication's attributes. It calls `yield_gil` about
every millisecond, so that it does not stall the exit point's state machine.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

import pyarrow as pa

from cluster.exit_point.matched import rows_of, stored_attributes
from cluster.messages.ids import SESSION_BITS, SESSION_MASK
from cluster.output.rows import Row, RowColumns
from cluster.output.write_ahead import Rows

YIELD_US = 1000
ROW_US = 10
SUBSCRIPTIONS_PER_US = 20
"""The estimated number of subscription ids that are converted to Arrow per microsecond.

The conversion releases the GIL every YIELD_US microseconds. It estimates the elapsed time from this rate and from
ROW_US, the time per row.
"""
PIECE_ROWS = 500
PIECE_SUBSCRIPTIONS = 1 << 17
PIECE_BYTES = 4 << 20
"""The maximum size of the rows converted to Arrow in one call.

With PIECE_ROWS and PIECE_SUBSCRIPTIONS, it ensures that a call holds the GIL for only 1 to 2 ms.
"""


def client_name(client: int, names: Mapping[int, str]) -> str:
    """Return a client's id, or the placeholder `?SLOT.SESSION` if it is no longer known.

    The placeholder cannot be distinguished from a real client id that starts with `?`.
    """
    name = names.get(client)
    return f"?{client >> SESSION_BITS}.{client & SESSION_MASK}" if name is None else name


def table_of_rows(
    slot: int, records: Iterable[Rows], names: Mapping[int, str], yield_gil: Callable[[], None] = lambda: None
) -> pa.Table:
    """Convert an exit point's write-ahead records, in order, to an Arrow table with the output schema."""
    pieces: list[pa.Table] = []
    columns = RowColumns(slot)
    left_us = YIELD_US
    size = 0
    for record in records:
        offset, released_us, matched = record.offset, record.released_us, record.matched
        epoch = matched.epoch
        for place, row in enumerate(rows_of(matched)):
            run = row.run
            clients = row.clients
            subscriptions = row.subscriptions()
            columns.add(
                Row(
                    offset + place,
                    epoch,
                    run.publisher,
                    run.instance,
                    row.sequence,
                    run.published_us or None,
                    run.time_us,
                    released_us,
                    stored_attributes(row.payload),
                    subscriptions,
                    sorted({client_name(client, names) for client in clients})
                    if len(clients) != 1
                    else [client_name(next(iter(clients)), names)],
                )
            )
            left_us -= ROW_US + len(subscriptions) // SUBSCRIPTIONS_PER_US
            size += len(row.payload)
            if len(columns) == PIECE_ROWS or columns.subscriptions >= PIECE_SUBSCRIPTIONS or size >= PIECE_BYTES:
                yield_gil()
                pieces.append(columns.table())
                columns = RowColumns(slot)
                left_us = size = 0
            if left_us <= 0:
                left_us = YIELD_US
                yield_gil()
    pieces.append(columns.table())
    # Readers expect a single chunk. pyarrow releases the GIL while combining.
    return pa.concat_tables(pieces).combine_chunks()
