"""Removes the duplicates that arise while two connection points serve a moving MQTT client's clean session."""

from __future__ import annotations

from collections.abc import Collection

from cluster.connection_point.durable.marks import SessionMarks
from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.state.session_rules import Sequences
from cluster.helpers.empty import NO_DICT
from cluster.messages.handover import SharedMatch


class Overlap:
    """The old connection point (donor) records what it queues. The new one (taker) buffers, and later skips those."""

    def __init__(self, *, is_taker: bool) -> None:
        self.marks = SessionMarks()  # the last sequence that the session has received from each publisher
        self.buffer: list[Chunk] | None = [] if is_taker else None  # None unless the session awaits its socket
        self.buffered_bytes = 0
        self.earlier: Sequences = NO_DICT
        """The donor's watermarks from before the move. A recovery can still repeat those publications."""

    def admit(self, chunk: Chunk, shared: Collection[int]) -> Chunk:
        """Return the notifications to queue now."""
        if self.buffer is None:
            for publisher, instance, _ in chunk.runs:
                self.marks.raise_to((publisher, instance), self.earlier.get((publisher, instance), 0))
            return self.marks.deduplicate(chunk, shared)
        self.buffer.append(chunk)
        self.buffered_bytes += chunk.size
        return Chunk([], b"", b"", b"", b"", b"", b"")

    def take_over(
        self, marks: list[tuple[str, int, int]], given: list[SharedMatch], shared: Collection[int]
    ) -> list[Chunk]:
        """Stop buffering, and return the buffered notifications that are beyond the donor's marks."""
        buffer, self.buffer, self.marks = self.buffer or [], None, SessionMarks(marks)
        self.marks.given = set(given)
        return [self.admit(chunk, shared) for chunk in buffer]
