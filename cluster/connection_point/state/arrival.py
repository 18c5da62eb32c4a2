"""What the receiver holds for a session without a disk, while its residence is ARRIVING."""

from dataclasses import dataclass, field

from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.queue.guard import Guard
from cluster.connection_point.queue.marks import Base
from cluster.helpers.empty import NO_DICT
from cluster.messages.handover import MemoryCut


@dataclass(slots=True)
class Arrival:
    """The donor delivers most of the buffered notifications, so they must not meet the queue's limit or policies."""

    buffer: list[Chunk] | None = field(default_factory=list)
    """None once an SDK client buffers for itself."""
    count: int = 0
    size: int = 0  # in bytes
    is_doubtful: bool = False
    """Whether a recovery may have left a gap in the notifications of an SDK client's session."""
    base: Base = field(default_factory=lambda: NO_DICT)
    """The `SessionMarks.base` that came with the offer. It applies together with the cut."""
    cut: MemoryCut | None = None
    """An SDK client's cut, which waits for its MoveOver."""

    def keeps(self, chunk: Chunk) -> bool:
        """Buffer notifications, or return False if the client does that."""
        if self.buffer is not None:
            self.buffer.append(chunk)
            self.count += len(chunk)
            self.size += chunk.size
        return self.buffer is not None

    def release(self, guard: Guard | None) -> list[Chunk]:
        """Stop buffering, and return the buffered notifications. The permission may have changed meanwhile."""
        buffer, self.buffer = self.buffer or [], None
        return list(filter(len, buffer if guard is None else map(guard.admitted, filter(len, buffer))))
