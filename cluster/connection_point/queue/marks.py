"""Deduplicates publications for a session that has moved from one connection point (*home*) to another.

A session normally relies on the connection point's watermarks (`delivery/notification_intake.py`), because a
publication reaches all sessions of a connection point at once. That does not hold after a move. A publication that
was in flight during the move may be retransmitted after a failure. Either the former home received it and this
connection point did not, or this connection point received it for other sessions while this session's copy was lost
with the former home. The session therefore keeps its own *marks*: for each publisher, the last sequence that the
session received at any home. Each mark of a durable session is a row on disk.

All marks of a session are deleted together, `durable.publisher_away_s` (one hour) after the latest of the move, the
last recovery, and the start of this incarnation. The session then uses the connection point's watermarks again. Those
that may be ahead of it have been retired by then (`silent_publishers.py`), so it misses nothing.

An hour rarely causes a duplicate, because there are only two sources of retransmissions:

* A connection point retransmits unacknowledged publications only after a recovery. Without a failure they are
  acknowledged within moments, and a recovery restarts the hour.
* A publisher reconnects continuously, and retransmits its unacknowledged publications before any new ones.

A publication from before the move can therefore arrive later only if it stayed unacknowledged for the whole hour: its
publisher was cut off and kept its instance, a slice that died during the move could not be replaced, or a slow `block`
subscriber held up the publisher and then a slice died. The session may then receive an unflagged duplicate. This is
the price of not tracking every publisher forever.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping

import numpy as np

from cluster.connection_point.queue.chunk import Chunk
from cluster.helpers.empty import NO_DICT
from cluster.messages.handover import Mark, Match
from cluster.wire import columns
from cluster.wire.sequences import Watermarks

Base = Mapping[tuple[str, int], int]

PUBLISHERS_MAX = 200_000
"""The maximum number of publishers whose last sequence number a migrated session remembers."""


def matches_of(chunk: Chunk) -> Iterator[tuple[int, Match]]:
    """Yield each match as its publication's index and (subscription number, publisher, instance, sequence)."""
    numbers = iter(columns.unpack(columns.UINT32, chunk.numbers))
    runs, sequences = columns.unpack(columns.UINT32, chunk.run), columns.unpack(columns.UINT64, chunk.sequence)
    for at, count in enumerate(columns.unpack(columns.UINT32, chunk.matches)):
        for _ in range(count):
            yield at, (next(numbers), *chunk.runs[runs[at]][:2], sequences[at])


class SessionMarks(Watermarks):
    def __init__(self, marks: Iterable[Mark] = (), matches: Iterable[Match] = (), base: Base = NO_DICT) -> None:
        super().__init__(PUBLISHERS_MAX)
        self.since_ms: int | None = None
        """When the expiry period of these watermarks started; None until the next tick."""
        self.base = base
        """A snapshot of a connection point's watermarks below these marks, which many sessions share."""
        self.matches = set(matches)
        """Single notifications that the session has received, and that the marks do not cover.

        These are the matches of shared subscriptions during a move, and retained messages that were still in flight.
        """
        for publisher, instance, sequence in marks:
            self.raise_to((publisher, instance), sequence)

    def upto(self, key: tuple[str, int]) -> int:
        return max(super().upto(key), self.base.get(key, 0))

    def tick_expiry(self, now_ms: int, away_ms: int) -> bool:
        """Return whether these deduplication watermarks are older than `away_ms`. The first call starts the clock."""
        if self.since_ms is None:
            self.since_ms = now_ms
        return now_ms - self.since_ms > away_ms

    def deduplicate(self, chunk: Chunk, shared: Collection[int] = ()) -> Chunk:
        """Record the chunk's publications, and return those that are not duplicates.

        Marks do not apply to the `shared` subscriptions, which may inherit an older publication from a crashed member.
        """
        for publisher, instance, _ in chunk.runs if self.base else ():
            self.raise_to((publisher, instance), self.base.get((publisher, instance), 0))
        runs = map(chunk.runs.__getitem__, columns.unpack(columns.UINT32, chunk.run))
        duplicates = self.take(runs, columns.unpack(columns.UINT64, chunk.sequence))
        if self.matches or (duplicates and shared):
            hits = matches_of(chunk)
            kept = [match not in self.matches and (match[0] in shared or row not in duplicates) for row, match in hits]
            return chunk if all(kept) else chunk.with_hits(np.array(kept))
        return chunk.select(np.delete(np.arange(len(chunk)), sorted(duplicates))) if duplicates else chunk

    def covers(self, match: Match) -> bool:
        """Return whether the session has received this notification."""
        return match[3] <= self.upto(match[1:3]) or match in self.matches
