"""A bounded history of recent deliveries and drops, with which `kittiwake why` traces a notification.

The history keeps references to the notifications' columns, without payloads. Nothing is copied, searched or decoded
until an operator asks. All clients share the limits, so a busy connection point covers a shorter time.
"""

from collections import Counter, deque
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple

from cluster.connection_point.queue.outbox import Chunk
from cluster.messages import Run
from cluster.wire import columns

BYTES = 8 << 20
"""The memory limit for the history of sent notifications, and again for that of dropped ones.

It holds about 400,000 batched notifications, or 19,000 single ones.
"""
FRAMES = 4096
"""The number of accepted Publish frames, and of rejected publications, that the history keeps."""
CHUNK_BYTES = 420
"""The approximate memory overhead of a chunk in the history: nine objects and a tuple."""
RUN_BYTES = 200
"""The approximate memory overhead of each further run (batch from one publisher) in a history entry."""

Columns = tuple[list[tuple[str, int, int]], bytes, bytes, bytes, bytes]
"""The columns of a notification batch that the history keeps: `runs`, `run`, `sequence`, `matches`, `numbers`."""

type HistoryEntry = tuple[int, int, str, int, list[tuple[str, int, int]], bytes, bytes, bytes, bytes]
"""One batch of sent or dropped notifications in the history.

The fields are the session, the notifications sent to it so far (0 for a drop), the drop reason, the size, and the
columns. This is a plain tuple because a named tuple takes twice as long to create.
"""
_SIZE: Final = 3
_SEQUENCE: Final = 6


class RememberedNotification(NamedTuple):
    """A notification found in the history."""

    place: int
    """Its ordinal among the notifications sent to the session, from 1; 0 if it was dropped."""
    reason: str
    """Why the notification was dropped; empty if it was sent."""
    taken_us: int
    """When a connection point accepted the publication, in microseconds since 1970."""
    numbers: list[int]
    """The numbers of the subscriptions that it matched."""


class Recent:
    """One connection point's history of sent and dropped notifications, and of accepted and rejected publications."""

    def __init__(self, limit: int = BYTES) -> None:
        self._limit = limit
        self._sent: deque[HistoryEntry] = deque()
        self._sent_bytes = 0
        self._dropped: deque[HistoryEntry] = deque()
        self._dropped_bytes = 0
        self.accepted: deque[Run] = deque(maxlen=FRAMES)
        """The publication batches (runs) of the latest Publish frames. `PublicationIntake` appends them."""
        self._rejected: deque[tuple[str, int, str]] = deque(maxlen=FRAMES)

    def sent(self, session: int, before: int, chunks: list[Chunk]) -> None:
        """Add sent notifications to the history.

        `before` is the number of notifications that the client had been sent before these. This takes less than a
        microsecond per chunk, regardless of its size.
        """
        keep = self._sent.append
        for chunk in chunks:
            run, numbers = chunk.run, chunk.numbers
            before += len(run) >> 2  # the column has four bytes per notification
            size = CHUNK_BYTES + RUN_BYTES * (len(chunk.runs) - 1) + 4 * len(run) + len(numbers)
            self._sent_bytes += size
            keep((session, before, "", size, chunk.runs, run, chunk.sequence, chunk.matches, numbers))
        while self._sent_bytes > self._limit:
            self._sent_bytes -= self._sent.popleft()[_SIZE]

    def dropped(self, session: int, reason: str, chunk: Chunk) -> None:
        """Record dropped notifications with the reason."""
        size = CHUNK_BYTES + RUN_BYTES * (len(chunk.runs) - 1) + 4 * len(chunk.run) + len(chunk.numbers)
        self._dropped.append((session, 0, reason, size, *columns_of(chunk)))
        self._dropped_bytes += size
        while self._dropped_bytes > self._limit:
            self._dropped_bytes -= self._dropped.popleft()[_SIZE]

    def watcher(self, session: int) -> Watcher:
        """Return a callback for `DropLog.on_drop` that records the session's drops."""
        return Watcher(self, session)

    def rejected(self, publisher: str, rejected: list[tuple[int, str]]) -> None:
        """Record publications that the matchers have rejected, given as (sequence, reason)."""
        self._rejected.extend((publisher, sequence, reason) for sequence, reason in rejected[-FRAMES:])

    def find(self, session: int, publisher: str, sequence: int) -> RememberedNotification | None:
        """Return the session's newest notification of this publication, or None if the history has none."""
        needle = sequence.to_bytes(8, "little")
        for history in (self._sent, self._dropped):
            for entry in reversed(history):
                if entry[0] == session and needle in entry[_SEQUENCE]:
                    _, upto, reason, _, runs, run, sequences, matches, own_numbers = entry
                    found = look((runs, run, sequences, matches, own_numbers), publisher, sequence)
                    if found is not None:
                        row, taken_us, numbers = found
                        ordinal = 0 if reason else upto - (len(run) >> 2) + row + 1
                        return RememberedNotification(ordinal, reason, taken_us, numbers)
        return None

    def drops(self, session: int, number: int) -> dict[str, int]:
        """Return the number of a subscription's recently dropped notifications, by reason."""
        counts: Counter[str] = Counter()
        for owner, _, reason, _, _, _, _, _, numbers in self._dropped:
            if owner == session:
                counts[reason] += columns.unpack(columns.UINT32, numbers).count(number)
        return {reason: count for reason, count in sorted(counts.items()) if count}

    def taken_us(self, publisher: str, sequence: int) -> int | None:
        """Return when the publication was accepted here, in microseconds since 1970; None if not in the history."""
        for run in reversed(self.accepted):
            if run.publisher == publisher and run.first_sequence <= sequence <= run.last_sequence:
                return run.time_us
        return None

    def rejection(self, publisher: str, sequence: int) -> str | None:
        """Return why the publication was rejected, or None if the history has no rejection of it."""
        for name, rejected, reason in reversed(self._rejected):
            if rejected == sequence and name == publisher:
                return reason
        return None


@dataclass(frozen=True, slots=True)
class Watcher:
    """A callback that records one session's drops in the history."""

    recent: Recent
    session: int

    def __call__(self, reason: str, chunk: Chunk) -> None:
        self.recent.dropped(self.session, reason, chunk)


def columns_of(chunk: Chunk) -> Columns:
    """Return the columns of a chunk that the history searches."""
    return chunk.runs, chunk.run, chunk.sequence, chunk.matches, chunk.numbers


def look(kept: Columns, publisher: str, sequence: int) -> tuple[int, int, list[int]] | None:
    """Find a publication's last notification in the columns; return its index, timestamp and subscription numbers."""
    runs, run, sequences, matches, numbers = kept
    if sequence.to_bytes(8, "little") not in sequences:
        return None  # a cheap check that avoids unpacking the columns
    run_indexes = columns.unpack(columns.UINT32, run)
    row_sequences = columns.unpack(columns.UINT64, sequences)
    for row in range(len(row_sequences) - 1, -1, -1):
        if row_sequences[row] == sequence and runs[run_indexes[row]][0] == publisher:
            counts = columns.unpack(columns.UINT32, matches)
            begin = sum(islice(counts, row))
            row_numbers = columns.unpack(columns.UINT32, numbers)[begin : begin + counts[row]]
            return row, runs[run_indexes[row]][-1], list(row_numbers)
    return None
