"""A batch of one client's notifications in columnar form, which an outbox queues, splits, joins and sends."""

from collections.abc import Iterator

import msgspec
import numpy as np

from cluster.helpers import fast_paths
from cluster.wire import columns
from cluster.wire.columns import U32, UINT32, Column
from cluster.wire.frames import Facts, Notify

FEW_MATCHES = 32
"""Up to this many matches, a loop checks them faster than numpy does."""


class Chunk(msgspec.Struct, frozen=True, gc=False):
    """A batch of one client's notifications, in the column layout of the Notify frame.

    A chunk owns its bytes, so a slow client does not keep other clients' payloads in memory.
    """

    runs: list[tuple[str, int, int]]  # (publisher, instance, time accepted in µs) of each batch of publications
    run: bytes  # uint32 per notification: its index in `runs`
    sequence: bytes  # uint64 per notification: the publisher's sequence number
    lengths: bytes  # uint32 per notification: its bytes in `payload`
    matches: bytes  # uint32 per notification: how many items of `numbers` belong to it
    numbers: bytes  # uint32 per match (or hit): the number of the matching subscription
    payload: bytes  # the encoded publications, concatenated
    facts: list[Facts] = []
    """The details of each rule result; empty for ordinary notifications. A chunk never mixes the two kinds."""

    @property
    def size(self) -> int:
        """The bytes that the chunk counts against the queue's limit."""
        return len(self.payload) + 6 * len(self.run) + len(self.numbers)  # 24 bytes of overhead per notification

    def __len__(self) -> int:
        return len(self.run) >> 2

    def costs(self) -> Column:
        """Return each notification's contribution to `size`."""
        return columns.u32(self.lengths).astype(np.int64) + 24 + 4 * columns.u32(self.matches).astype(np.int64)

    def payloads(self) -> list[bytes]:
        return columns.cut(self.payload, columns.unpack(UINT32, self.lengths))

    def publications(self) -> Iterator[tuple[int, int, bytes]]:
        """Return each notification's index in `runs`, sequence number and payload."""
        runs, sequences = columns.unpack(UINT32, self.run), columns.unpack(columns.UINT64, self.sequence)
        return zip(runs, sequences, self.payloads(), strict=True)

    def frame(self) -> Notify:
        return Notify(
            self.runs, self.run, self.sequence, self.lengths, self.matches, self.numbers, self.payload, facts=self.facts
        )

    def select(self, chosen: Column) -> Chunk:
        """Return a chunk of the notifications at these indexes, which must be ascending."""
        lengths, matches = columns.u32(self.lengths), columns.u32(self.matches)
        places = columns.starts(matches)
        # Drop unused runs, or a client with a small window would receive all run names in every frame.
        used, run = np.unique(columns.u32(self.run)[chosen], return_inverse=True)
        return Chunk(
            [self.runs[place] for place in used.tolist()],
            run.astype(U32).tobytes(),
            columns.u64(self.sequence)[chosen].tobytes(),
            lengths[chosen].tobytes(),
            matches[chosen].tobytes(),
            columns.u32(self.numbers)[columns.ranges(places[chosen], matches[chosen])].tobytes(),
            columns.gather(self.payload, columns.starts(lengths), chosen),
            [self.facts[place] for place in chosen] if self.facts else self.facts,
        )

    def split(self, count: int) -> tuple[Chunk, Chunk]:
        """Return the first `count` notifications and the others. This is several times faster than `select`."""
        hits, size = (sum(memoryview(column).cast("I")[:count]) for column in (self.matches, self.lengths))
        return (
            self._slice(0, count, self.numbers[: 4 * hits], self.payload[:size]),
            self._slice(count, len(self), self.numbers[4 * hits :], self.payload[size:]),
        )

    def _slice(self, first: int, end: int, numbers: bytes, payload: bytes) -> Chunk:
        runs, part = self.runs, slice(4 * first, 4 * end)
        run = self.run[part]
        if len(runs) > 1:
            former = columns.unpack(UINT32, run)
            places = {place: new for new, place in enumerate(dict.fromkeys(former))}
            runs, run = [runs[place] for place in places], columns.pack(UINT32, map(places.__getitem__, former))
        sequence, facts = self.sequence[8 * first : 8 * end], self.facts[first:end]
        return Chunk(runs, run, sequence, self.lengths[part], self.matches[part], numbers, payload, facts)

    def only(self, live: Column) -> Chunk:
        """Remove the matches of closed subscriptions. `live` is a mask by subscription number."""
        has_few = fast_paths.ENABLED and len(self.numbers) <= 4 * FEW_MATCHES
        try:
            if has_few and all(map(live.item, memoryview(self.numbers).cast("I"))):
                return self  # all are live
            kept = live[columns.u32(self.numbers)]
        except IndexError:  # the mask does not cover a subscription that was closed before a restart or migration
            numbers = columns.u32(self.numbers)
            kept = live.take(numbers, mode="clip") & (numbers < len(live))
        return self.with_hits(kept)

    def with_hits(self, kept: Column) -> Chunk:
        """Keep only the matches that the mask selects, and drop notifications that have no match left."""
        if kept.all():
            return self
        begins = columns.starts(columns.u32(self.matches))[:-1]
        matches = np.add.reduceat(kept.astype(U32), begins, dtype=U32)
        left = msgspec.structs.replace(
            self, matches=matches.tobytes(), numbers=columns.u32(self.numbers)[kept].tobytes()
        )
        return left.select(np.flatnonzero(matches))

    def rows(self) -> Iterator[Chunk]:
        """Yield one chunk per notification.

        This uses plain Python, at 3 µs per notification, because `select` costs about 20 µs per call.
        """
        of_run = columns.unpack(UINT32, self.run)
        lengths, matches = columns.unpack(UINT32, self.lengths), columns.unpack(UINT32, self.matches)
        first = at = 0
        for place, (run, length, matched) in enumerate(zip(of_run, lengths, matches, strict=True)):
            last, end = first + 4 * matched, at + length
            yield Chunk(
                [self.runs[run]],
                bytes(4),
                self.sequence[8 * place : 8 * place + 8],
                self.lengths[4 * place : 4 * place + 4],
                self.matches[4 * place : 4 * place + 4],
                self.numbers[first:last],
                self.payload[at:end],
                self.facts[place : place + 1],
            )
            first, at = last, end


def joined(chunks: list[Chunk]) -> Chunk:
    """Concatenate batches of notifications, in order, into one batch."""
    if len(chunks) == 1:
        return chunks[0]
    places: dict[tuple[str, int, int], int] = {}
    run: list[bytes] = []
    for chunk in chunks:
        new_indexes = [places.setdefault(name, len(places)) for name in chunk.runs]
        if len(new_indexes) == 1:
            run.append(new_indexes[0].to_bytes(4, "little") * (len(chunk.run) >> 2))
        elif len(chunk) < 64:  # too few to be worth numpy's overhead
            run.append(columns.pack(UINT32, [new_indexes[place] for place in columns.unpack(UINT32, chunk.run)]))
        else:
            run.append(np.array(new_indexes, U32).take(columns.u32(chunk.run)).tobytes())
    return Chunk(
        list(places),
        b"".join(run),
        b"".join([chunk.sequence for chunk in chunks]),
        b"".join([chunk.lengths for chunk in chunks]),
        b"".join([chunk.matches for chunk in chunks]),
        b"".join([chunk.numbers for chunk in chunks]),
        b"".join([chunk.payload for chunk in chunks]),
        [facts for chunk in chunks for facts in chunk.facts],
    )
