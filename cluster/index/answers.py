"""Converts a batch's hits to the result columns that a matcher sends to exit points."""

import struct
from collections.abc import Sequence

from cluster.index import kernels
from cluster.index.batch import DecodedBatch
from cluster.index.hits import Hits
from cluster.index.memory import Memory, ReusableBuffer

HEAD = 5
"""Size of a result's header in 64-bit words (`answering.HEAD_BYTES`)."""

Columns = tuple[bytes, bytes, bytes, bytes, bytes, bytes, bytes]
"""The binary columns of the Result message, which carries matches to an exit point, in field order."""

NOTHING: Columns = (b"", b"", b"", b"", b"", b"", b"")


def answer(
    batch: DecodedBatch,
    hits: Hits,
    ranges: Sequence[int],
    bits: int,
    send_all: bool = False,
    buffer: ReusableBuffer | None = None,
) -> tuple[int, Columns]:
    """Encode the matches in these ranges of a batch. Return the count of matching publications, and the columns.

    Takes about a nanosecond per hit and a few per publication.

    Args:
        ranges: Flattened (start, stop) pairs of publication indexes, ascending and disjoint.
        bits: Number of low bits of a subscription id that are local to its client.
        send_all: Whether to include well-formed publications without hits.
        buffer: Reusable working memory.
    """
    run_count = hits.run_count
    if not run_count and not send_all:
        return 0, NOTHING
    count, payload = batch.count, batch.payload
    publications_max = count if send_all else min(count, run_count)
    size = len(payload)
    # `kernel/answering.py` describes the columns. Two 32-bit values fit into a word.
    words = HEAD + run_count + (3 * publications_max + run_count + hits.count + 1) // 2 + size // 8 + 1
    memory = Memory(words) if buffer is None else buffer.take(words)
    request = struct.pack(f"<{3 + len(ranges)}q", send_all, (1 << bits) - 1, len(ranges) // 2, *ranges)
    kernels.answer(payload, batch.lengths, batch.at, hits.head(), request, memory.at)
    matched, written, clients, numbers, payload_bytes = memory.words[:HEAD].tolist()
    if not written:
        return 0, NOTHING
    output = memory.octets
    at_clients = 8 * HEAD
    at_publications = at_clients + 8 * run_count
    at_notifications = at_publications + 4 * publications_max
    at_lengths = at_notifications + 4 * publications_max
    at_matches = at_lengths + 4 * publications_max
    at_numbers = at_matches + 4 * run_count
    at_payload = at_numbers + 4 * hits.count
    return matched, (
        output[at_publications : at_publications + 4 * written].tobytes(),
        output[at_notifications : at_notifications + 4 * written].tobytes(),
        output[at_clients : at_clients + 8 * clients].tobytes(),
        output[at_matches : at_matches + 4 * clients].tobytes(),
        output[at_numbers : at_numbers + 4 * numbers].tobytes(),
        output[at_lengths : at_lengths + 4 * written].tobytes(),
        # The kernel skips the copy if the result contains the whole payload.
        payload if payload_bytes == size else output[at_payload : at_payload + payload_bytes].tobytes(),
    )
