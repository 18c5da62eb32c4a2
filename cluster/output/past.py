"""Reads the rows that match a subscription from the matched output, with each publisher's rows in order.

The logs are merged by epoch, and within an epoch by release time. These stamps ascend along a publisher's rows, also if
the rows are in several logs (`exit_point/release_clock.py`). Within a log, the segments of two days can overlap, so
they are merged by offset.

A request states where to continue, so any reader can serve it. Continuing an earlier scan only saves time.

The last row of each decoded batch is merged even if it does not match, as a *progress row* with a null payload. It
advances the offsets, so that a read in which nothing matches still ends after a bounded amount of work.
"""

import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain, groupby
from operator import attrgetter
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from cluster.language import decode_normal
from cluster.language.denormalise import tree_of_normal
from cluster.language.inputs import extra_work
from cluster.messages import PastRead, ReadPast, Stamp, StoredRows
from cluster.output.disk import Disk
from cluster.output.erasures import read_erasures
from cluster.output.errors import OutputError
from cluster.output.evaluate import COLUMNS, halves, true_rows
from cluster.output.manifest import Segment
from cluster.output.payloads import lack_payloads, payloads_of
from cluster.output.reader import Log
from cluster.output.redacting import has_publication
from cluster.output.remote_disk import RemoteDisk
from cluster.output.rows import fixed
from cluster.rules.keys import publisher_bit

SCANS_KEPT = 8
"""The number of unfinished scans that stay open. Each holds one compressed segment and one batch per exit point."""
SCAN_ROWS = 32_768
"""The number of rows that are decoded and filtered at once."""
BATCH_ROWS, BATCHES = 512, 8
"""Maximum rows per batch, and maximum batches or decoding steps per read."""
REMOTE_LIST_S = 1.0
"""The minimum interval at which a scan searches object storage for new erasures."""

_SCALARS = ["offset", "slot", "epoch", "publisher", "instance", "sequence", "time_accepted", "time_released"]
_STAMPS = ["offset", "epoch", "time_released"]
type _Keys = np.ndarray[Any, Any]


class _ReplacedError(Exception):
    """Compaction or retention has deleted a segment since the scan began."""


class PastReader:
    """Serves ReadPast instructions from one matched output."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._scans: OrderedDict[int, _Scan] = OrderedDict()

    def read(self, request: ReadPast) -> PastRead:
        """Return the next matching rows, or the reason why the output cannot be read now."""
        scan = self._scans.pop(request.reader, None)
        try:
            if scan is not None and (scan.request != request or scan.misses_erasure()):
                scan.close()
                scan = None
            scan = scan or _Scan(self._disk, request)
            read = scan.read()
        except _ReplacedError:
            return self.read(request)
        except (OutputError, OSError) as error:
            return PastRead(request.reader, error=str(error))
        if read.offsets == scan.request.end:
            scan.close()
        else:
            self._scans[request.reader] = scan
            if len(self._scans) > SCANS_KEPT:
                _, oldest = self._scans.popitem(last=False)
                oldest.close()
        return read


class _Scan:
    """One pass over the logs. `request` is the request that continues it."""

    def __init__(self, disk: Disk, request: ReadPast) -> None:
        self.request = request
        self._log = log = Log(disk)
        log.refresh()
        self._listed_s = time.monotonic()
        form = decode_normal(request.normal_form)
        self._tree = tree_of_normal(form)
        self._step_rows = max(SCAN_ROWS // (1 + extra_work(form)), 1)  # so that a costly filter delays no other replay
        self._unreadable_us = 0  # the latest time of requested rows that have expired or are in unreadable segments
        self._lost_us = 0  # the latest time at which a writer lost rows (`Checkpoint.lost_us`)
        self._stops_us = dict.fromkeys(request.restarts_us, 0)  # the last acceptance time before each restart
        slots = log.slots()
        known_times_us = [one.time_first_us for one in log.segments()]
        for slot, end in request.end.items():
            if end > (slots[slot].next if slot in slots else 0):
                reason = f"lacks rows that exit point {slot} has written: all machines must share output.path"
                raise OutputError(reason, file=str(disk))
            if slot in slots:
                manifest = log.manifest(slot)
                self._lost_us = max(self._lost_us, manifest.lost_us)
                if manifest.expired_us:
                    known_times_us.append(manifest.expired_us)
                if request.offsets.get(slot, 0) < manifest.first and manifest.expired_us >= request.since_us:
                    self._unreadable_us = max(self._unreadable_us, manifest.expired_us)
        self._oldest_us = min(known_times_us, default=0)  # the earliest time known to be stored, now or formerly
        if request.until is not None:
            ends = {slot: self._end_at(slot, request.until) for slot in request.end}
            self.request = request._replace(end=ends, until=None)
        self._merged = _merged([self._read_slot(slot) for slot in sorted(request.end)], self._release_order)
        self._rest: pa.RecordBatch | None = None  # merged rows that did not fit in the previous batch

    def misses_erasure(self) -> bool:
        """Return whether devices were erased since the scan began, so that it may have decoded their rows."""
        if isinstance(self._log.disk, RemoteDisk) and time.monotonic() - self._listed_s < REMOTE_LIST_S:
            return False
        self._listed_s = time.monotonic()
        return read_erasures(self._log.disk).digest != self._log.erasures.digest

    def read(self) -> PastRead:
        request = self.request
        offsets, batches, without_payload, time_us = dict(request.offsets), [], [], 0
        for _ in range(BATCHES):
            rows = self._rest if self._rest is not None and len(self._rest) else next(self._merged, None)
            if rows is None:
                offsets = request.end
                break
            ends = _byte_offsets(rows.column("payload").slice(0, BATCH_ROWS))
            count = max(int(np.searchsorted(ends[1:] - ends[0], request.size, "right")), 1)  # the rows that fit
            rows, self._rest = rows.slice(0, count), rows.slice(count)
            offsets.update(zip(rows.column("slot").to_pylist(), (_ints(rows, "offset") + 1).tolist(), strict=True))
            time_us = int(_ints(rows, "time_released")[-1])
            if len(matching := rows.filter(rows.column("payload").is_valid())):  # drops the progress rows
                batches.append(_notify_columns(matching))
                without_payload.append(tuple(pc.indices_nonzero(matching.column("lacks_payload")).to_pylist()))
        self.request = request._replace(offsets=offsets)
        return PastRead(
            request.reader,
            tuple(batches),
            offsets,
            time_us,
            gone_us=self._unreadable_us,
            lost_us=self._lost_us,
            oldest_us=self._oldest_us,
            stops_us=tuple(self._stops_us.items()),
            end=request.end,
            without_payload=tuple(without_payload),
        )

    def close(self) -> None:
        """Free the open segments. Their generators refer to this scan, and a garbage collection may be hours away."""
        self._merged = iter(())

    def _release_order(self, rows: pa.RecordBatch) -> _Keys:
        """Return ascending keys of (epoch, release time), as complex numbers, which numpy compares in that order."""
        released = _ints(rows, "time_released")
        # Epochs restart in a new cluster. Adding 2**40 sorts its rows after those of an earlier cluster.
        epochs = _ints(rows, "epoch") + 2**40 * (released >= self.request.created_us)
        keys: _Keys = np.maximum.accumulate(epochs + 1j * released)
        return keys

    def _end_at(self, slot: int, until: Stamp) -> int:
        """Return the offset from which all requested rows of a log are beyond `until`.

        The search runs backwards, because the rows of an earlier cluster can have any stamp.
        """
        (epoch, until_us), (offsets, groups) = until, self._requested(slot)
        until_us = max(until_us, self.request.created_us - 1)  # an earlier cluster can have had the same epoch
        end = offsets.stop
        for group in reversed(groups):
            if all(one.epoch_last != epoch for one in group):
                break
            batches = [rows for one in group for rows in self._read_segment(one, offsets, _STAMPS, lambda rows: rows)]
            if batches:
                found, epochs, released = (np.concatenate([_ints(one, name) for one in batches]) for name in _STAMPS)
                last = found.max(where=(epochs != epoch) | (released <= until_us), initial=-1)
                end = int(found.min(where=found > last, initial=end))
                if last >= 0:
                    break
        return end

    def _requested(self, slot: int) -> tuple[range, list[list[Segment]]]:
        """Return a log's requested offsets, and the groups of overlapping segments that may have requested rows."""
        request = self.request
        offsets = range(request.offsets.get(slot, 0), request.end[slot])
        segments = [
            one
            for one in (self._log.segments(slot, offsets.start, offsets.stop) if offsets else ())
            if one.time_last_us >= request.since_us and one.time_first_us < request.before_us
        ]
        return offsets, _overlapping(segments)

    def _read_slot(self, slot: int) -> Iterator[pa.RecordBatch]:
        offsets, groups = self._requested(slot)
        read = partial(self._read_segment, offsets=offsets, columns=[*_SCALARS, *COLUMNS], convert=self._matching)
        for group in groups:
            days = groupby(sorted(group, key=attrgetter("date", "first")), attrgetter("date"))
            sources = [chain.from_iterable([read(one) for one in day]) for _, day in days]
            yield from _merged(sources, lambda rows: _ints(rows, "offset"))

    def _read_segment(
        self, segment: Segment, offsets: range, columns: list[str], convert: Callable[[pa.RecordBatch], pa.RecordBatch]
    ) -> Iterator[pa.RecordBatch]:
        try:
            for batch in self._log.scan(segment, columns, self._step_rows, offsets):
                yield convert(batch)
        except FileNotFoundError:
            self._log.refresh_slot(segment.slot)
            if segment.path not in self._log.manifest(segment.slot).segments:
                raise _ReplacedError from None
            self._unreadable_us = max(self._unreadable_us, segment.time_last_us)
        except OutputError:
            self._unreadable_us = max(self._unreadable_us, segment.time_last_us)

    def _matching(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Return the matching rows with their payloads. If the last row does not match, it is a progress row."""
        accepted = _ints(batch, "time_accepted")
        for restart_us, stop_us in self._stops_us.items():
            self._stops_us[restart_us] = int(accepted.max(where=accepted < restart_us, initial=stop_us))
        matches = (accepted >= self.request.since_us) & (accepted < self.request.before_us)
        if self._log.erasures.requests:
            matches &= has_publication(batch)
        if (buckets := self.request.buckets) is not None:
            publishers = batch.column("publisher").dictionary_encode()
            is_own = np.array([bool(buckets & publisher_bit(one)) for one in publishers.dictionary.to_pylist()])
            matches &= is_own[publishers.indices.to_numpy()]
        if self._tree is not None and matches.any():
            matches &= true_rows(self._tree, batch)
        is_last_wanted = bool(matches[-1])
        matches[-1] = True
        rows = batch if matches.all() else batch.take(fixed(np.flatnonzero(matches)))
        payloads = payloads_of(rows)
        if not is_last_wanted:
            payloads = pa.concat_arrays([payloads.slice(0, len(rows) - 1), pa.nulls(1, pa.binary())])
        matching = rows.select(_SCALARS).append_column("payload", payloads)
        return matching.append_column("lacks_payload", lack_payloads(rows))


def _overlapping(segments: Iterable[Segment]) -> list[list[Segment]]:
    """Group segments, which are sorted by their first offset, so that the offsets of different groups do not mix."""
    groups: list[list[Segment]] = []
    last = -1
    for one in segments:
        if one.first > last:
            groups.append([])
        groups[-1].append(one)
        last = max(last, one.last)
    return groups


def _merged(
    sources: Iterable[Iterator[pa.RecordBatch]], keys_of: Callable[[pa.RecordBatch], _Keys]
) -> Iterator[pa.RecordBatch]:
    """Merge sources of non-empty batches by key, and keep each source's own order. Keys ascend within a batch."""
    heads: dict[Iterator[pa.RecordBatch], tuple[pa.RecordBatch, _Keys]] = {}  # the rest of each source's batch
    drained = list(sources)  # the sources whose next batch is needed
    while True:
        for source in drained:
            if (batch := next(source, None)) is not None:
                heads[source] = batch, keys_of(batch)
        if not heads:
            return
        bound = np.sort([keys[-1] for _, keys in heads.values()])[0]  # no later batch has rows below this key
        parts, drained = [], []
        for source, (batch, keys) in list(heads.items()):
            count = int(np.searchsorted(keys, bound, "right"))
            parts.append((batch.slice(0, count), keys[:count]))
            heads[source] = batch.slice(count), keys[count:]
            if count == len(keys):
                del heads[source]
                drained.append(source)
        if len(parts) == 1:
            yield parts[0][0]
        else:
            order = np.argsort(np.concatenate([keys for _, keys in parts]), kind="stable")
            table = pa.Table.from_batches([batch for batch, _ in parts])
            yield from table.take(pa.array(order)).combine_chunks().to_batches()


def _ints(rows: pa.RecordBatch, name: str) -> np.ndarray[Any, Any]:
    values: np.ndarray[Any, Any] = rows.column(name).view(pa.int64()).to_numpy()
    return values


def _byte_offsets(payloads: pa.BinaryArray) -> np.ndarray[Any, Any]:
    """Return the position of each value in the array's data, and that of the end."""
    return np.frombuffer(payloads.buffers()[1], np.int32, len(payloads) + 1, 4 * payloads.offset)


def _notify_columns(rows: pa.RecordBatch) -> StoredRows:
    publishers = rows.column("publisher").dictionary_encode()
    origins = publishers.indices.to_numpy(), halves(rows.column("instance"))[:, 0], _ints(rows, "time_accepted")
    is_new = np.ones(len(rows), np.bool_)  # whether a row starts a run: its publisher, instance or time differs
    is_new[1:] = np.logical_or.reduce([column[1:] != column[:-1] for column in origins])
    codes, instances, times = (column[is_new].tolist() for column in origins)
    runs = list(zip(map(publishers.dictionary.to_pylist().__getitem__, codes), instances, times, strict=True))
    payloads = rows.column("payload")
    ends = _byte_offsets(payloads)
    return (
        runs,
        (is_new.cumsum() - 1).astype("<u4").tobytes(),  # each row's index in `runs`
        _ints(rows, "sequence").tobytes(),
        np.diff(ends).astype("<u4").tobytes(),  # the lengths of the payloads
        payloads.buffers()[2][int(ends[0]) : int(ends[-1])].to_pybytes(),  # Arrow's buffers: validity, offsets, data
    )
