"""How far a durable session that has moved was offered each publisher's publications, here and at its former homes.

Every other session relies on what its connection point remembers of each publisher (`notification_intake.py`): whatever
has come to the connection point has come for all its sessions. That does not hold for a session that has moved. A
publication that was under way during the move may be sent again after a fault. Then either the former home has
received it, and this connection point has not; or this connection point has received it for its other sessions, and
this session's copy was lost with the former home. So the session keeps *marks* of its own: per publisher, the last
sequence that it was offered at any of its homes. Each mark is a row on disk.

All marks of a session are deleted at once, when nothing that was under way during the move can come again:
`durable.publisher_away_s` (an hour) after the latest of the move, the last recovery since, and the start of this
incarnation. From then on the session relies on its connection point's memory like all others. That is right, as
whatever can still come has come here first while the session was here, and is on disk with what the session got of it.

Why an hour is enough. Publications are sent again from two sides:

* A connection point sends what it has taken and has no acknowledgement for, only after a recovery. Without a fault an
  acknowledgement takes a moment, and a recovery starts the hour again.
* A publisher's program sends what was not acknowledged on its last connection, on the next one and before anything new;
  it tries to connect all the time.

So a publication from before the move can come after that hour only if it was not acknowledged in all that time: its
publisher was cut off (and goes on with the same instance), or a slice that died during the move could not be replaced,
or a slow subscriber with `block` held the publisher up and then a slice died. Such a publication is judged by what has
come here from its publisher. The session may get it twice without the flag, if it had it at its former home and nothing
later of that publisher came here. The session misses it, if its copy was lost during the move and something later came
here for other sessions. That is the price for not remembering every publisher for ever.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import numpy as np

from cluster.connection_point.delivery.queue.outbox import Chunk
from cluster.wire import columns
from cluster.wire.sequences import Watermarks

KEPT = 200_000
"""Publishers whose last sequence is remembered."""


class SessionMarks(Watermarks):
    """The marks of one session. since_ms: when the time after which they are deleted began; None until the next
    Tick."""

    def __init__(self, marks: Iterable[tuple[str, int, int]] = ()) -> None:
        super().__init__(KEPT)
        self.since_ms: int | None = None
        for publisher, instance, sequence in marks:
            self.raise_to((publisher, instance), sequence)

    def over(self, now_ms: int, away_ms: int) -> bool:
        """Tell whether the marks can no longer matter; the first call begins the time."""
        if self.since_ms is None:
            self.since_ms = now_ms
        return now_ms - self.since_ms > away_ms

    def new_of(self, chunk: Chunk, mark: Callable[[tuple[str, int], int], bool]) -> Chunk:
        """Return the notifications that are new. mark: notes a publication, and tells whether it is new."""
        kept: list[int] = []
        of_run = columns.unpack(columns.UINT32, chunk.run)
        for place, (run, sequence) in enumerate(
            zip(of_run, columns.unpack(columns.UINT64, chunk.sequence), strict=True)
        ):
            if mark(chunk.runs[run][:2], sequence):
                kept.append(place)
        return chunk if len(kept) == len(of_run) else chunk.select(np.array(kept, np.int64))
