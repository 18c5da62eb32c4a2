"""Removes the duplicates of a session without a disk, while it moves and for some time afterwards.

The old connection point is the *donor*, and the new one the *taker*. The taker's watermarks do not hold for the
session: it may have received a publication for other clients, while a recovery discarded the copy for the donor. The
session therefore has its own marks, as a durable one does (`durable/marks.py`).

The taker buffers the session's notifications until the donor has finished. The donor delivers most of them, so they
must not count against the queue's limit, or meet its policies.
"""

from __future__ import annotations

from collections.abc import Collection

import numpy as np

from cluster.connection_point.durable.marks import SessionMarks, matches_of
from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.queue.guard import Guard
from cluster.connection_point.state.session_rules import Retained, Sequences
from cluster.helpers.empty import NO_DICT, NO_SET
from cluster.messages.handover import SharedMatch


class Overlap:
    """The marks of a session at its donor or taker, and the taker's buffer."""

    def __init__(self) -> None:
        self.marks = SessionMarks()  # the last sequence that the session has received from each publisher
        self.buffer: list[Chunk] | None = None  # None unless the taker buffers
        self.buffered = self.buffered_bytes = 0
        self.earlier: Sequences = NO_DICT
        """The donor's watermarks from before the move. A recovery can still repeat those publications."""
        self.unsettled: Collection[Retained] = NO_SET
        """The donor's `SessionRules.unsettled`, which the marks do not cover."""

    def deduplicate(self, chunk: Chunk, shared: Collection[int]) -> Chunk:
        """Record the chunk's publications, and return those that the session has not received."""
        for publisher, instance, _ in chunk.runs if self.earlier else ():
            self.marks.raise_to((publisher, instance), self.earlier.get((publisher, instance), 0))
        return self._without_unsettled(self.marks.deduplicate(chunk, shared))

    def _without_unsettled(self, chunk: Chunk) -> Chunk:
        if not self.unsettled or not chunk.run:
            return chunk
        return chunk.with_hits(np.array([match not in self.unsettled for _, match in matches_of(chunk)]))

    def keeps(self, chunk: Chunk) -> bool:
        """Buffer notifications if the taker buffers, and return whether it does."""
        if self.buffer is not None:
            self.buffer.append(chunk)
            self.buffered += len(chunk)
            self.buffered_bytes += chunk.size
        return self.buffer is not None

    def take_over(self, marks: list[tuple[str, int, int]], given: list[SharedMatch], shared: Collection[int]) -> None:
        """Adopt the donor's marks, and remove what they cover from the buffer."""
        donor = SessionMarks(marks)
        donor.given = self.marks.given = set(given)
        for origin, upto in donor.items():
            self.marks.raise_to(origin, upto)
        if self.buffer is not None:
            self.buffer = [donor.deduplicate(chunk, shared) for chunk in self.buffer]

    def release(self, guard: Guard | None) -> list[Chunk]:
        """Stop buffering, and return the buffered notifications. The permission may have changed meanwhile."""
        buffer, self.buffer = self.buffer or [], None
        chunks = filter(len, map(self._without_unsettled, buffer))
        return list(chunks if guard is None else filter(len, map(guard.admitted, chunks)))
