"""Decode and validate a Notify frame, which carries a batch of notifications as parallel arrays (columns)."""

import struct
from typing import NamedTuple

from cluster.errors import CodecError
from cluster.wire.frames import Notify

Run = tuple[str, int, int]
"""The header shared by consecutive publications: (publisher, instance, acceptance time in Unix microseconds)."""
Key = tuple[str, int, int]
"""The identity of a publication: (publisher, instance, sequence)."""


class ReceivedNotification(NamedTuple):
    """One notification from a Notify frame, with its payload still encoded."""

    run: Run
    sequence: int
    payload: bytes
    numbers: bytes
    """The matching subscription numbers, as a uint32 column."""
    counted: bool = True
    """Whether the notification counts against the current connection's receive window."""

    @property
    def key(self) -> Key:
        return (*self.run[:2], self.sequence)


def columns_of(
    frame: Notify,
) -> tuple[list[Run], tuple[int, ...], tuple[int, ...], tuple[int, ...]]:
    """Decode the per-notification metadata of a Notify frame.

    Returns four parallel sequences: publisher headers, sequence numbers, payload sizes and match counts.

    Raises:
        CodecError: The columns are inconsistent.
    """
    count = len(frame.run) // 4  # one uint32 per notification: its index in `frame.runs`
    try:
        runs = struct.unpack(f"<{count}I", frame.run)
        sequences = struct.unpack(f"<{count}Q", frame.sequence)
        lengths = struct.unpack(f"<{count}I", frame.lengths)
        matches = struct.unpack(f"<{count}I", frame.matches)
    except struct.error as error:
        raise CodecError(f"the columns of {count} notifications differ in length: {error}") from error
    if sum(lengths) != len(frame.payload) or 4 * sum(matches) != len(frame.numbers) or not all(matches):
        raise CodecError("the columns of the notifications do not fit their payload or their matches")
    if count and max(runs) >= len(frame.runs):
        raise CodecError("a notification names a run that is not in its frame")
    return [frame.runs[run] for run in runs], sequences, lengths, matches


def without(
    duplicates: set[int],
    of_run: list[Run],
    sequences: tuple[int, ...],
    lengths: tuple[int, ...],
    matches: tuple[int, ...],
    numbers: bytes,
    payload: bytes,
) -> tuple[list[Run], tuple[int, ...], tuple[int, ...], tuple[int, ...], bytes, bytes]:
    """Return a batch's parallel arrays (columns) without the notifications at the indices in `duplicates`."""
    kept = [index for index in range(len(of_run)) if index not in duplicates]
    payloads = []
    ids = []
    payload_start = numbers_start = 0
    for index, (length, match_count) in enumerate(zip(lengths, matches, strict=True)):
        if index not in duplicates:
            payloads.append(payload[payload_start : payload_start + length])
            ids.append(numbers[numbers_start : numbers_start + 4 * match_count])
        payload_start += length
        numbers_start += 4 * match_count
    return (
        [of_run[index] for index in kept],
        tuple(sequences[index] for index in kept),
        tuple(lengths[index] for index in kept),
        tuple(matches[index] for index in kept),
        b"".join(ids),
        b"".join(payloads),
    )


def split(frame: Notify) -> list[ReceivedNotification]:
    """Split a frame into individual notifications. Raises CodecError if its columns are inconsistent."""
    of_run, sequences, lengths, matches = columns_of(frame)
    result = []
    payload_start = numbers_start = 0
    for run, sequence, length, match_count in zip(of_run, sequences, lengths, matches, strict=True):
        payload = frame.payload[payload_start : payload_start + length]
        numbers = frame.numbers[numbers_start : numbers_start + 4 * match_count]
        result.append(ReceivedNotification(run, sequence, payload, numbers))
        payload_start += length
        numbers_start += 4 * match_count
    return result
