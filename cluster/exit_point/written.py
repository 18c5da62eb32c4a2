"""Writes each matched publication to the matched output exactly once, even across crashes.

After a recovery, unacknowledged publications are released again, although an exit point may already have written them.
Between Recover and Resume, while nothing is being written, each exit point therefore reads every publisher's watermark
(`marks.py`). Publications up to the watermark are not written again.

With `ack="stored"`, a run's acknowledgement waits until its rows, if any, are on disk. Rows from before a recovery are
flushed before the watermarks are read.

With a store, a row that is not yet committed exists only in this process. Every acknowledgement then waits for its
rows, and so does the handover of publishers to other exit points.

Without a store, if the disk is full, publications are still delivered, but their rows are dropped and counted as lost.
Publishers that requested `stored` receive `overloaded` for them. The exception is a row that is *owed* to a durable
subscription with `since`, such as a sink's, because the output is its queue. That row waits in the writer, and its
acknowledgement waits here. With a store, no row is dropped: while the backlog is full, the acknowledgements of
committed rows are withheld. In both cases, publishers stop once their windows are full.
"""

from collections import deque
from collections.abc import Collection, Sequence
from operator import attrgetter

from cluster.exit_point.handover import Publisher, PublisherKey, Waiting
from cluster.exit_point.marks import Key, WrittenMarks
from cluster.exit_point.matched import HitColumns, hits_of, matched_places
from cluster.exit_point.originals import with_originals
from cluster.messages import (
    DISK_FULL,
    AppendOutput,
    DiscardOutputMarks,
    NotStored,
    Offsets,
    OutputState,
    Result,
    Run,
    Stored,
)
from cluster.messages.matched import Matched, MatchedRun

_key_of = attrgetter("publisher", "instance")


class Written:
    """Builds the records of the matched output, and tracks the acknowledgements that wait for a disk sync."""

    def __init__(self, *, has_store: bool = False) -> None:
        self.has_store = has_store
        self._marks = WrittenMarks()  # as of the last recovery, for publishers that have not passed them
        self._last_requested = 0  # the number of the last write that was requested
        self._last_synced = 0  # the number of the last write that is durable
        self.state = OutputState(rows=0, segments=0, bytes=0, errors=0, full=False, pending=0)
        # Both queues hold (number of the write, acknowledgement, sequence numbers to reject if the write fails).
        self._awaiting_sync: deque[tuple[int, Waiting, list[int]]] = deque()
        self._awaiting_space: deque[tuple[int, Waiting, list[int]]] = deque()  # owed rows; apart, so failures skip them
        self._queues_at: dict[int, frozenset[int]] = {}  # by connection point; see `set_queues`
        self._queues: frozenset[int] = frozenset()  # the union of those
        self.backlogs_at: dict[int, tuple[Offsets, ...]] = {}  # by connection point; see `NameClients.backlogs`
        self.counters = dict.fromkeys(("output_appended", "output_lost", "output_overloaded"), 0)

    def gauges(self, unstored_readings: int) -> dict[str, int]:
        state = self.state
        return self.counters | {
            "output_space_bytes": state.space_bytes,
            "output_stored_bytes": state.stored_bytes,
            DISK_FULL: int(bool(self._awaiting_space)),
            "output_unstored_runs": len(self._awaiting_sync) + len(self._awaiting_space) + unstored_readings,
            "output_rows": state.rows,
            "output_segments": state.segments,
            "output_bytes": state.bytes,
            "output_errors": state.errors,
            "output_disk_full": int(state.full),
            "output_pending_rows": state.pending,
            "output_pending_bytes": state.pending_bytes,
            "output_held_bytes": state.held_bytes,
            "output_storage_unavailable": int(state.is_unreachable),
        }

    @property
    def has_volatile_rows(self) -> bool:
        """Whether a crash of this process would lose rows that were appended."""
        return bool(self._awaiting_space) or (self.has_store and self._last_requested > self._last_synced)

    def set_queues(self, connection_point: int, queues: frozenset[int]) -> None:
        """Record which subscriptions of a connection point use the output as their queue."""
        self._queues_at[connection_point] = queues
        self._queues = frozenset().union(*self._queues_at.values())

    def learn(self, marks: WrittenMarks) -> None:
        """Adopt each publisher's last written sequence number, as read from the matched output after a crash."""
        self._marks = marks

    def discard(self, finished: list[Key]) -> DiscardOutputMarks:
        """Delete the watermarks of finished publishers, and return the instruction that deletes the stored ones."""
        for key in finished:
            self._marks.remove(key)
        return DiscardOutputMarks(finished)

    def reset(self) -> None:
        """Forget the publications that wait for a disk sync, which publishers retransmit after a recovery."""
        self._awaiting_sync.clear()
        self._awaiting_space.clear()

    def covered(self, run: Run) -> int:
        """Return the last sequence number that is on disk or acknowledged, for a publisher that is new here."""
        return max(self._marks.upto.get((run.publisher, run.instance), 0), run.settled)

    def undelivered(self, runs: Sequence[Run]) -> set[int]:
        """Return the batch positions of retransmitted publications that matched nothing the first time."""
        places: set[int] = set()
        first = 0
        for run in runs if self._marks.unmatched else ():
            unmatched = self._marks.unmatched.get((run.publisher, run.instance))
            if unmatched is not None:
                places.update(first + at for at in range(run.count) if run.first_sequence + at in unmatched)
            first += run.count
        return places

    def before_recovery(self, runs: Sequence[Run]) -> tuple[tuple[str, int, int], ...]:
        """Return (publisher, instance, last written sequence) for the runs that begin with rows already written."""
        upto = self._marks.upto
        marked = ((run, upto.get(_key_of(run), 0)) for run in runs) if upto else ()
        return tuple((run.publisher, run.instance, mark) for run, mark in marked if mark >= run.first_sequence)

    def append(
        self,
        epoch: int,
        runs: Sequence[Run],
        publishers: Sequence[Publisher],
        answers: Sequence[HitColumns],
        places: Collection[int],
        skips: Sequence[int],
    ) -> AppendOutput | None:
        """Return the instruction that appends a batch to the output, or None if all its rows are already written.

        Args:
            publishers: The publisher of each run.
            places: The batch positions of the publications to write, excluding duplicates. Must not be empty.
            skips: The number of leading duplicates in each run.
        """
        skips = list(skips)
        rows = len(places)
        if self._marks:
            rows -= self._skip_written(runs, places, skips)
            if not rows:
                return None
        matched_runs: list[MatchedRun] = []
        sync = self.has_store
        for run, publisher, skip in zip(runs, publishers, skips, strict=True):
            matched_runs.append(
                MatchedRun(
                    run.publisher,
                    run.instance,
                    run.first_sequence,
                    run.count,
                    skip,
                    run.time_us,
                    run.published_us,
                    publisher.covered + 1,  # `since`: the start of the unmatched gap before this run
                    run.settled,
                )
            )
            publisher.covered = max(publisher.covered, run.last_sequence)
            sync |= run.stored
        hits = with_originals(hits_of(answers), runs)
        return self._next_append(Matched(epoch, rows, matched_runs, hits), sync=sync)

    def takes_round(self, runs: Sequence[Run]) -> bool:
        """Return whether `append_round` can write these readings. It cannot if a publisher has a watermark."""
        return not self._marks or self._marks.upto.keys().isdisjoint(map(_key_of, runs))

    def append_round(self, runs: Sequence[Run], results: Sequence[Result]) -> AppendOutput | None:
        """Return the instruction that appends a round of device readings (`rounds.py`), if it has any rows."""
        hits = hits_of(results)
        if not hits:
            return None
        rows = len(hits[0].matched) // 4 if len(hits) == 1 else len(matched_places(hits))
        matched_runs = [
            MatchedRun(
                run.publisher, run.instance, run.first_sequence, 1, 0, run.time_us, run.published_us, 0, run.settled
            )
            for run in runs
        ]
        return self._next_append(Matched(results[0].epoch, rows, matched_runs, hits), sync=self.has_store)

    def _next_append(self, matched: Matched, *, sync: bool) -> AppendOutput:
        self._last_requested += 1
        self.counters["output_appended"] += matched.rows
        return AppendOutput(self._last_requested, matched, sync, self._queues)

    def _skip_written(self, runs: Sequence[Run], places: Collection[int], skips: list[int]) -> int:
        """Skip retransmitted publications that were already written to disk before a crash.

        Raises the per-run counts in `skips`, and returns the number of additional rows skipped.
        """
        rows = first = 0
        for at, run in enumerate(runs):
            key = (run.publisher, run.instance)
            mark = self._marks.upto.get(key, 0)
            if mark:
                before = min(mark - run.first_sequence + 1, run.count)
                if before > skips[at]:
                    rows += sum(first <= place < first + before for place in places)
                    skips[at] = before
                if run.last_sequence >= mark:
                    self._marks.remove(key)
            first += run.count
        return rows

    def wait(self, number: int, waiting: Waiting, sequences: list[int]) -> None:
        """Delay an acknowledgement until write `number` is on disk. If the write fails, `sequences` are rejected."""
        self._awaiting_sync.append((number, waiting, sequences))

    def wait_for_space(self, number: int, key: PublisherKey, publisher: Publisher, sequence: int) -> None:
        """Delay a publisher's acknowledgements from `sequence` on, until the owed rows of write `number` are stored."""
        if pending := next((one for one in publisher.pending if one.last >= sequence), None):
            pending.waits += 1
            self._awaiting_space.append((number, (key, publisher, pending), []))

    def stored(self, event: Stored) -> None:
        self._last_synced = event.upto

    def durable_upto(self, *, may_withhold: bool) -> int:
        """Return the last durable write's number, or with `may_withhold` 0 while the store's backlog is full."""
        return 0 if may_withhold and self.has_store and self.state.full else self._last_synced

    def take_stored(self, upto: int) -> list[Waiting]:
        """Remove and return the publications that wait for the writes up to this number."""
        done: list[Waiting] = []
        for waiting in (self._awaiting_sync, self._awaiting_space):
            while waiting and waiting[0][0] <= upto:
                done.append(waiting.popleft()[1])
        return done

    def take_failed(self, event: NotStored) -> list[Waiting]:
        """Remove and return the publications that were waiting for a failed write, and reject those not owed."""
        done: list[Waiting] = []
        self.counters["output_lost"] += event.rows
        kept: deque[tuple[int, Waiting, list[int]]] = deque()
        for number, waiting, sequences in self._awaiting_sync:
            if number == event.number:
                (name, instance, _), _, pending = waiting
                if (name, instance, pending.last) not in event.owed:  # the writer has kept the rows of owed runs
                    pending.rejected += [(sequence, event.reason) for sequence in sequences]
                    self.counters["output_overloaded"] += len(sequences)
                done.append(waiting)
            else:
                kept.append((number, waiting, sequences))
        self._awaiting_sync = kept
        return done
