"""The state of one subscription that reads the matched output, and its stored form.

Its position is a *cursor*, an offset in each exit point's log, and *marks*, the last sequence delivered of each
publisher. A *cut* is a set of offsets below which lies everything that was matched before it was requested. The states:

    waiting   no flag      It needs a cut.
    cutting   is_cutting   A cut is requested, and live notifications collect in `backlog`.
    reading   is_reading   It reads the logs up to the cut into `rows`, and delivers those.
    live      is_live      It delivers from `backlog`, and joins later cuts only to advance its cursor.

If `backlog` is discarded, the subscription finishes any reading and then waits again.

A durable session stores the position among the subscription's rule records, as a snapshot followed by the marks that
each write has changed. A new snapshot replaces them when they have grown to several times its size.
"""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Annotated, Any, NamedTuple

import msgspec

from cluster.connection_point.journal import Journal, SaveRule, Write
from cluster.connection_point.queue.chunk import Chunk
from cluster.language.replay_clauses import Past
from cluster.messages import Offsets, Stamp
from cluster.wire.frames import Done
from cluster.wire.sequences import Key, Watermarks

FORMAT = 1
"""The format of `SavedPosition`."""
RECORD_KEY = b"@"  # the key of the position among the rule records
MARKS_KEPT = 100_000
"""Maximum number of publishers whose last delivered sequence number a subscription tracks."""
SNAPSHOT_SLACK = 256
"""The position is rewritten once its changes list four times as many marks as it has, plus this number."""
NEVER_US = 1 << 56  # `Cursor.before_us` of a subscription without `before`

_Bounded = Annotated[int, msgspec.Meta(ge=0, le=NEVER_US)]


class Cursor(msgspec.Struct, frozen=True, array_like=True):
    """How far a subscription has read. Times are in microseconds since 1970."""

    cluster: str  # the id of the cluster whose logs `offsets` refers to
    since_us: _Bounded  # rows that were accepted earlier are skipped; 0 after the first cut
    before_us: _Bounded  # the subscription ends at this time
    time_us: _Bounded
    """Approximately when the rows at `offsets` were written."""
    offsets: Annotated[dict[_Bounded, _Bounded], msgspec.Meta(max_length=4096)] = {}  # by exit point's slot
    missing_us: _Bounded = 0
    """The end of the latest gap in the output that the subscription has skipped."""
    is_caught_up: bool = False
    """Whether the subscription has read up to its first cut, so that its past is over."""


class Checkpoint(NamedTuple):
    """A cursor that takes effect once the notifications before it have been delivered."""

    cursor: Cursor
    is_cut: bool  # whether the cursor is at a complete cut, and not just at the end of one read


class Buffer:
    """A queue of notifications and checkpoints, which knows its size."""

    def __init__(self) -> None:
        self.items: deque[Chunk | Checkpoint] = deque()
        self.count = self.size = 0

    def append(self, item: Chunk | Checkpoint) -> None:
        self.items.append(item)
        self._account(item, 1)

    def put_back(self, item: Chunk) -> None:
        self.items.appendleft(item)
        self._account(item, 1)

    def pop(self) -> Chunk | Checkpoint:
        item = self.items.popleft()
        self._account(item, -1)
        return item

    def _account(self, item: Chunk | Checkpoint, sign: int) -> None:
        count, size = (len(item), item.size) if isinstance(item, Chunk) else (1, 0)
        self.count += sign * count
        self.size += sign * size


class SavedPosition(msgspec.Struct, array_like=True):
    """A subscription's position, with all of its marks or only the changed ones."""

    cursor: Cursor
    marks: list[tuple[str, int, int]]
    """(publisher, instance, sequence). A sequence of 0 deletes the mark."""
    gaps: int
    failure: dict[str, Any] | None


@dataclass(slots=True, eq=False)
class Replay:
    """One subscription with `since` or `warm`."""

    number: int
    past: Past  # the parsed clause
    cursor: Cursor
    journal: Journal | None
    """None unless the session is durable."""
    session: int  # the session's number
    needs_all: bool
    """Whether the first read covers a time at which the subscription was not open, so that it needs `output.all`."""
    opened_ms: int
    reach_us: int
    """How far back the subscription began. A slow reader needs no longer permission than that."""
    marks: Watermarks = field(default_factory=lambda: Watermarks(MARKS_KEPT))
    finished_us: int = 0
    """The marks of the publishers that were announced as finished before this time have been deleted."""
    is_accepted: bool = False
    """Whether the first read has shown that the past is complete enough."""
    asked_on: int | None = None
    """The connection whose Subscribe frame is answered only once the subscription is accepted."""
    reply: Done | None = None
    """That answer, once the matchers have confirmed the subscription."""
    gaps: int = 0
    """The number of skipped gaps that have not been reported to the client."""
    gap_us: tuple[int, int] | None = None
    """The times between which the latest gap may have had rows."""
    failure: dict[str, Any] | None = None
    """The payload of the `ended` result, once the subscription has ended."""
    error: str = ""
    """Why the latest read has failed."""

    backlog: Buffer | None = None
    """The live notifications since the latest cut was requested; None if some of them were discarded."""
    is_live: bool = False  # whether it delivers from `backlog`, and not from `rows`
    is_cutting: bool = False  # whether it takes part in the pending cut
    cut_ms: int = 0
    """When the subscription last took part in a cut."""
    target: Offsets | None = None  # the cut up to which the subscription is reading
    until: Stamp | None = None  # the cut's stamp, until the first read has lowered `target` to it
    target_us: int | None = 0  # when that cut was requested; None if it is partial, and so does not allow going live
    read_cursor: Cursor | None = None
    """Where the next read starts, which is ahead of `cursor` by `rows`; None once the reads have reached `target`."""
    next_read_ms: int | None = 0
    """The earliest time for the next read; None while a read is in flight."""
    rows: Buffer = field(default_factory=Buffer)
    """What has been read and not yet delivered."""
    outages: dict[int, int] | None = None
    """The restarts of the cluster that the rule has yet to pass, oldest first, each with the time of the stop."""

    _unsaved_marks: dict[Key, None] = field(default_factory=dict)  # the publishers whose marks are not saved yet
    _stored_records: int = 0  # including the snapshot; 0 makes the next write a snapshot
    _written_since_snapshot: int = 0  # counts both records and marks

    @property
    def is_behind(self) -> bool:
        """Whether earlier publications remain to be delivered, so that a rule's timers must wait."""
        return not self.is_live or self.backlog is None or bool(self.backlog.items)

    @property
    def is_reading(self) -> bool:
        return self.target is not None

    def start_reading(self, cut: Offsets, until: Stamp | None, cut_us: int | None) -> None:
        self.target, self.until, self.target_us, self.read_cursor = cut, until, cut_us, self.cursor

    def interrupt(self) -> None:
        """Discard the live notifications. The subscription will read them from the output instead."""
        if self.is_live:
            self.is_live = self.is_cutting = False
        self.backlog = None

    # Persistence ------------------------------------------------------------------------------------------------------

    def save(self, chunk: Chunk | None = None) -> None:
        """Write the position with the journal's current batch, including the marks of the publishers in `chunk`."""
        if self.journal is not None and self.is_accepted:
            if chunk is not None:
                self._unsaved_marks.update({run[:2]: None for run in chunk.runs})
            self.journal.changed(self)

    def discard_marks(self, finished: Iterable[Key]) -> None:
        """Delete the marks of these publishers. The next `save` stores the change."""
        for key in finished:
            if self.marks.discard(key) and self.journal is not None:
                self._unsaved_marks[key] = None

    def save_again(self) -> None:
        """Write the whole position, because the subscription's records were deleted or are elsewhere."""
        self._stored_records = 0
        self.save()

    def erase(self) -> None:
        """Release the buffers, and delete the stored position, because the subscription is closed."""
        self.interrupt()
        self.rows, self.failure = Buffer(), {}  # any `failure` but None means that it has ended
        journal, self.journal = self.journal, None
        if journal is not None and self.is_accepted:
            journal.gone(self)
            journal.write(SaveRule(self.session, self.number, [RECORD_KEY], []))

    def position(self) -> SavedPosition:
        marks = [(*key, sequence) for key, sequence in self.marks.items()]
        return SavedPosition(self.cursor, marks, self.gaps, self.failure)

    def resume(self, saved: SavedPosition) -> None:
        """Apply a stored position, or a later change to it."""
        self.cursor, self.gaps, self.failure, self.is_accepted = saved.cursor, saved.gaps, saved.failure, True
        for publisher, instance, sequence in saved.marks:
            if sequence:
                self.marks.raise_to((publisher, instance), sequence)
            else:
                self.marks.discard((publisher, instance))

    def gather(self) -> tuple[list[Write], None]:
        changed, self._unsaved_marks = self._unsaved_marks, {}
        self._written_since_snapshot += 1 + len(changed)
        if self._stored_records and self._written_since_snapshot <= 4 * len(self.marks) + SNAPSHOT_SLACK:
            marks = [(*key, self.marks.upto(key)) for key in changed]
            removed, saved = [], SavedPosition(self.cursor, marks, self.gaps, self.failure)
        else:
            self._stored_records = self._written_since_snapshot = 0
            removed, saved = [RECORD_KEY], self.position()
        record = RECORD_KEY, self._stored_records, msgspec.msgpack.encode(saved)
        self._stored_records += 1
        return [SaveRule(self.session, self.number, removed, [record])], None

    def on_disk(self, receipt: None) -> None:
        """Do nothing, because the session's queue holds the notifications back until they are on disk."""


class FinishedLog:
    """The publishers that were announced as finished, until every subscription has read past the announcement.

    All publications of such a publisher are below any later cut. A subscription that has delivered its backlog up to
    that cut cannot receive them again.
    """

    def __init__(self) -> None:
        self._entries: deque[tuple[int, Key]] = deque(maxlen=MARKS_KEPT)

    def add(self, finished: Iterable[Key], now_us: int, replays: Iterable[Replay]) -> None:
        """Record an announcement, and delete the entries that none of the subscriptions needs."""
        self._entries += ((now_us, key) for key in finished)
        needed_us = min((one.finished_us for one in replays if one.failure is None), default=NEVER_US)
        while self._entries and self._entries[0][0] < needed_us:
            self._entries.popleft()

    def apply(self, replay: Replay, cut_us: int) -> None:
        """Delete the marks that a subscription no longer needs, now that it has reached the cut of `cut_us`."""
        recent = takewhile(lambda entry: entry[0] >= replay.finished_us, reversed(self._entries))
        replay.discard_marks(key for time_us, key in recent if time_us < cut_us)
        replay.finished_us = cut_us
