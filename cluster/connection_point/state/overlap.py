"""Removes the duplicates of a session without a disk, while it moves and for some time afterwards.

The old connection point is the *donor*, and the new one the *taker*. The taker's watermarks do not hold for the
session: it may have received a publication for other clients, while a recovery discarded the copy for the donor. The
session therefore has its own marks, as a durable one does (`durable/marks.py`).
"""

from __future__ import annotations

from collections.abc import Collection

from cluster.connection_point.durable.marks import SessionMarks
from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.state.session_rules import Sequences
from cluster.helpers.empty import NO_DICT
from cluster.messages.handover import SharedMatch


class Overlap:
    """The marks of a session at its donor or taker, and the notifications that wait for an MQTT client's socket."""

    def __init__(self) -> None:
        self.marks = SessionMarks()  # the last sequence that the session has received from each publisher
        self.buffer: list[Chunk] | None = None  # None unless the session awaits its socket
        self.buffered_bytes = 0
        self.earlier: Sequences = NO_DICT
        """The donor's watermarks from before the move. A recovery can still repeat those publications."""

    def deduplicate(self, chunk: Chunk, shared: Collection[int]) -> Chunk:
        """Record the chunk's publications, and return those that the session has not received."""
        for publisher, instance, _ in chunk.runs if self.earlier else ():
            self.marks.raise_to((publisher, instance), self.earlier.get((publisher, instance), 0))
        return self.marks.deduplicate(chunk, shared)

    def keeps(self, chunk: Chunk) -> bool:
        """Buffer notifications if the session awaits its socket, and return whether it does."""
        if self.buffer is not None:
            self.buffer.append(chunk)
            self.buffered_bytes += chunk.size
        return self.buffer is not None

    def take_over(
        self, marks: list[tuple[str, int, int]], given: list[SharedMatch], shared: Collection[int]
    ) -> list[Chunk]:
        """Stop buffering, and return the buffered notifications that are beyond the donor's marks."""
        buffer, self.buffer, donor = self.buffer or [], None, SessionMarks(marks)
        donor.given = self.marks.given = set(given)
        for origin, upto in donor.items():
            self.marks.raise_to(origin, upto)
        return [donor.deduplicate(chunk, shared) for chunk in buffer]
