"""Gives an MQTT subscriber with `since` the original of a stored split message, and hides it from all other readers.

The row of the first reading has the whole split message (`exit_point/originals.py`). That message replaces the row,
under the sequence number of its last reading, so the subscription's marks then skip the rows of the other readings.
"""

from collections.abc import Callable

from msgspec.structs import replace

from cluster.connection_point.queue.chunk import Chunk
from cluster.wire import columns
from cluster.wire.sequences import Watermarks
from cluster.wire.split import STORED_MARK, reading_count, take_stored_message


def with_originals(rows: Chunk, delivered: Watermarks, takes: Callable[[bytes], bool]) -> Chunk:
    """Remove the split messages from stored rows. Each one that the subscription `takes` replaces its row."""
    if STORED_MARK not in rows.payload:
        return rows
    sequences, payloads = list(columns.unpack(columns.UINT64, rows.sequence)), rows.payloads()
    for at, run in enumerate(columns.unpack(columns.UINT32, rows.run)):
        if STORED_MARK in payloads[at]:
            payloads[at], message = take_stored_message(payloads[at])
            if message and sequences[at] > delivered.upto(rows.runs[run][:2]) and takes(message):
                payloads[at] = message
                sequences[at] += reading_count(message) - 1
    lengths, sequence = columns.pack(columns.UINT32, map(len, payloads)), columns.pack(columns.UINT64, sequences)
    return replace(rows, sequence=sequence, lengths=lengths, payload=b"".join(payloads))
