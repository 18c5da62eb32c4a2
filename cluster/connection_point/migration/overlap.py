"""Removes the duplicates that arise while two connection points serve a moving MQTT client's clean session."""

from __future__ import annotations

from cluster.connection_point.delivery.queue.chunk import Chunk
from cluster.connection_point.durable.marks import SessionMarks


class Overlap:
    """The giver records what it has queued since the move began. The taker buffers, and later skips those."""

    def __init__(self, *, is_taker: bool) -> None:
        self.marks = SessionMarks()
        self.buffer: list[Chunk] | None = [] if is_taker else None
        self.buffered_bytes = 0

    def admit(self, chunk: Chunk) -> Chunk:
        """Return the notifications to queue now."""
        if self.buffer is None:
            return self.marks.new_of(chunk)
        self.buffer.append(chunk)
        self.buffered_bytes += chunk.size
        return Chunk([], b"", b"", b"", b"", b"", b"")

    def take_over(self, marks: list[tuple[str, int, int]]) -> list[Chunk]:
        """Stop buffering, and return the buffered notifications that are beyond the giver's marks."""
        buffer, self.buffer, self.marks = self.buffer or [], None, SessionMarks(marks)
        return list(map(self.marks.new_of, buffer))
