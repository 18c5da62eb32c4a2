"""Computes the windows that a round changes. The driver runs this for all keys, or each executor for a range of keys.

Readings that follow the last one of their window are joined to it, without reading its other rows. Any other change
*recomputes* the affected keys' windows from their rows: a late, repeated or corrected reading, an erasure, a change by
another program, a rebuild and new settings.

Aggregates can outlive their rows. Windows before the *border* may have lost rows to the retention, so recomputing never
replaces their values.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from cluster.spark.pipeline import files
from cluster.spark.pipeline.arrays import Integers, is_in, run_lengths, run_starts
from cluster.spark.pipeline.columns import START
from cluster.spark.pipeline.draft import Draft, Target
from cluster.spark.pipeline.files import DataFile
from cluster.spark.pipeline.periods import BEGIN_US, END_US, MINUTE_US, Grid
from cluster.spark.pipeline.scanning import Scanner, Source
from cluster.spark.pipeline.series import Keys
from cluster.spark.pipeline.state import Change
from cluster.spark.pipeline.stored import is_older
from cluster.spark.pipeline.windows import NONE, Readings, Windows, absorbed, joined, summarise, union, window_ids

Range = tuple[int, int]
"""An inclusive range of moments (`periods.py`)."""


class Job(NamedTuple):
    """The windows of one table of aggregates that a round of the pipeline must compute."""

    source: Source
    target: Target
    grid: Grid
    batch: int
    """The last batch of rows that the target includes."""
    kept_from: int
    """Earlier windows have expired."""
    border: int
    """Earlier windows may have lost rows to the retention, so they are not recomputed."""
    changes: Sequence[Change] = ()
    """The windows of these keys and moments are recomputed."""
    stale: Sequence[Range] = ()
    """All windows in these ranges are recomputed too, until about `rows_max` rows have been read."""
    rows_max: int = 0


class Outcome(NamedTuple):
    added: list[DataFile]
    removed: list[DataFile]
    replaced: list[Range]
    """See `Draft.replaced`."""
    stale: list[Range]
    """The ranges that are left for the next round."""
    ignored: int
    """The number of readings that repeat a window whose rows have expired."""


class Computation:
    """Performs a job for some keys."""

    def __init__(self, job: Job, keys: Keys, report_progress: Callable[[], None] = lambda: None) -> None:
        self._job, self._keys = job, keys
        self._draft = Draft(job.target, job.grid, keys, expires=job.kept_from > BEGIN_US)
        self._scanner = Scanner(job.source, job.grid, self._draft.series, report_progress)
        self._ignored = 0

    @np.errstate(all="ignore")  # a sum may overflow to infinity
    def run(self) -> Outcome:
        job, draft = self._job, self._draft
        draft.delete(Keys(), job.kept_from)
        self._recompute_late(self._add_new_rows())
        for change in job.changes:
            low, high = max(job.kept_from, job.grid.floor(change.first_us)), job.grid.ceiling(change.last_us + 1)
            for _ in self._recompute(low, high, self._keys.among(change.keys)):
                pass
        stale = self._recompute_stale()
        return Outcome(draft.added, draft.removed, draft.replaced, stale, self._ignored)

    @np.errstate(all="ignore")
    def deleted_until(self) -> int | None:
        """Return a time after the start of the last window that counts more readings than the table still has."""
        self._scanner.counts_repeats = True  # as the stored windows do
        low, until_us, ids, counts = BEGIN_US, None, [], []
        for windows, end in self._whole_windows([BEGIN_US, END_US], self._keys, upto=self._job.batch):
            ids.append(windows["id"].copy())
            counts.append(windows["readings"].copy())
            if end is None:
                continue
            found = dict(zip(np.concatenate(ids).tolist(), np.concatenate(counts).tolist(), strict=True))
            for stored in self._draft.between(low, end, Keys()):
                lacks_rows = stored["readings"] > [found.get(one, 0) for one in stored["id"].tolist()]
                if lacks_rows.any():
                    until_us = max(int(stored[START][lacks_rows].max()) + MINUTE_US, until_us or BEGIN_US)
            low, ids, counts = end, [], []
        return until_us

    def _add_new_rows(self) -> _Late:
        """Add the readings of the new batches to their windows. Return the windows for which that is impossible."""
        job, late = self._job, _Late()
        for parts, _ in self._scanner.scan([job.kept_from, END_US], self._keys, after=job.batch):
            for windows in _gathered(self._extended(readings, late) for readings in parts):
                self._draft.put(windows)
        return late

    def _extended(self, readings: Readings, late: _Late) -> Windows:
        """Return the windows of new readings, joined to the stored ones. Leave the others to `late`."""
        added = summarise(readings)
        stored = self._draft.find(added)
        expired = stored.where(stored[START] < self._job.border)
        if len(expired):
            added = summarise(self._without_repeats(readings, expired))
            stored, expired = stored.where(stored.among(added)), expired.where(expired.among(added))
        intact = stored.without(expired)
        is_late = added.aligned(intact)["_first_time"] <= intact["_last_time"]
        late.add(intact.where(is_late))
        in_order = joined(intact.where(~is_late), added.without(intact.where(is_late)).without(expired))
        return union(in_order, absorbed(expired, added.aligned(expired)))

    def _without_repeats(self, readings: Readings, expired: Windows) -> Readings:
        """Drop the readings that windows without rows have counted already.

        Such a window knows only the times of its first and its last reading. If one of those comes again, so does a
        file or a backlog, and the readings in between are taken for repeats too.
        """
        firsts = np.flatnonzero(run_starts(readings.series, readings.starts))
        lengths = run_lengths(firsts, len(readings.times))
        ids = np.repeat(window_ids(readings.series[firsts], readings.starts[firsts]), lengths)
        at = np.searchsorted(expired["id"], ids)
        first_times, last_times = (expired[name].take(at, mode="clip") for name in ("_first_time", "_last_time"))
        is_inside = is_in(ids, expired["id"]) & (first_times <= readings.times) & (readings.times <= last_times)
        is_end = is_inside & ((readings.times == first_times) | (readings.times == last_times))
        is_repeat = is_inside & np.repeat(np.logical_or.reduceat(is_end, firsts), lengths)
        self._ignored += int(is_repeat.sum())
        return readings.where(~is_repeat)

    def _recompute_late(self, late: _Late) -> None:
        if not late.ids:
            return
        series, ids, spans = self._draft.series, np.unique(np.concatenate(late.ids)), list[int]()
        for start in sorted(late.starts):
            spans += start, self._job.grid.ceiling(start + 1)
        names, _ = series.keys.distinct(series.key_of(np.concatenate(late.series)))
        for windows, _ in self._whole_windows(spans, self._keys.among(names)):
            self._draft.put(windows.where(is_in(windows["id"], ids)))

    def _recompute_stale(self) -> list[Range]:
        """Recompute stale windows for about `rows_max` rows, and return the ranges that stay stale."""
        job, remaining = self._job, []
        low, read_limit = job.kept_from, self._scanner.rows_read + job.rows_max
        for first, last in sorted(job.stale):  # the ranges may overlap, so `low` only moves forward
            low, high = max(low, job.grid.floor(first)), job.grid.ceiling(last + 1)
            for done in self._recompute(low, high, self._keys) if self._scanner.rows_read < read_limit else ():
                low = done
                if self._scanner.rows_read >= read_limit:
                    break
            if low < high:
                remaining.append((low, high - 1))
                low = high
        return remaining

    def _recompute(self, low: int, high: int, keys: Keys) -> Iterator[int]:
        """Make the windows in a range equal to those of the rows. Yield the moment up to which that is done."""
        draft, border, found = self._draft, self._job.border, [NONE["id"]]
        # A period before the border may already count the same rows under a former key, so it gets no further windows.
        closed_starts = draft.starts_between(low, min(border, high))
        for windows, end in self._whole_windows([low, high], keys):
            found.append(windows["id"].copy())
            if np.any(is_closed := is_in(windows[START], closed_starts)):
                stored = draft.find(windows).aligned(windows)
                has_all_rows = is_older(stored) & (stored["readings"] == windows["readings"])
                windows = windows.where(~is_closed | has_all_rows)  # so that it gets the columns of this format
            draft.put(windows)
            if end is not None and end > low:
                ids = np.sort(np.concatenate(found))
                for stored in draft.between(max(low, border), end, keys):
                    draft.put(NONE, gone=stored.where(~is_in(stored["id"], ids)))
                low, found = end, [NONE["id"]]
                yield end

    def _whole_windows(
        self, spans: Sequence[int], keys: Keys, upto: float = np.inf
    ) -> Iterator[tuple[Windows, int | None]]:
        """Yield the windows of the rows in parts. A slice's last part has the moment before which none is missing."""
        unfinished = NONE  # the windows in which the previous slice has ended
        for parts, end in self._scanner.scan(spans, keys, upto=upto):
            complete_until = end if end == spans[-1] else self._job.grid.floor(end)
            held = []
            for added in _gathered(map(summarise, parts)):
                continues = unfinished.among(added)
                windows, unfinished = joined(unfinished.where(continues), added), unfinished.where(~continues)
                held.append(windows.where(windows[START] >= complete_until))
                yield windows.where(windows[START] < complete_until), None
            yield unfinished.where(unfinished[START] < complete_until), complete_until
            unfinished = union(unfinished.where(unfinished[START] >= complete_until), *held)


def _gathered(parts: Iterable[Windows]) -> Iterator[Windows]:
    """Combine the parts of a slice until they fill a file.

    A part with long windows has few of them. Storing each part by itself would rewrite the same files again and again.
    """
    waiting: list[Windows] = []
    for part in parts:
        waiting.append(part)
        if sum(map(len, waiting)) >= files.AGGREGATE_FILE_ROWS:
            yield union(*waiting)
            waiting = []
    if waiting:
        yield union(*waiting)


class _Late:
    """The windows that have got a reading before their last one. It keeps little of each, because all may be late."""

    def __init__(self) -> None:
        self.ids: list[Integers] = []
        self.series: list[Integers] = []
        self.starts: set[int] = set()

    def add(self, windows: Windows) -> None:
        if len(windows):
            self.ids.append(windows["id"].copy())
            self.series.append(np.unique(windows["series"]))
            self.starts.update(np.unique(windows[START]).tolist())
