"""Gives batches of readings the times that `dated.py` gives single readings, and refuses a reading without one.

The rules stay in `times.py`, which is asked once for each distinct timestamp, or once for each minute if there are
many. Only the readings near a repeated hour are looked at one by one. The file is read a second time only if it has
such readings, numbered hours, or dates whose order is not obvious.
"""

import copy
import itertools
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from datetime import UTC, tzinfo
from functools import cached_property
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from cluster.helpers.repeated_hour.files import FileLayout, FilePasses
from cluster.helpers.repeated_hour.hours import RepeatedHour, repeated_hour_near
from cluster.helpers.timestamps import Order, form_of, seconds_at
from cluster.language.normal import Value
from cluster.readings.batches import ColumnBatch, Indexes, batched
from cluster.readings.csv_batches import csv_batches
from cluster.readings.dated import remarks_on_times
from cluster.readings.parquet import ParquetFile
from cluster.readings.source import Publication, Readings, ReadingsError
from cluster.readings.tabular import CsvFile
from cluster.readings.time_columns import has_hour_numbers, time_columns
from cluster.readings.times import HEAD_READINGS, IGNORE, Times, possible_orders, survey_times

Seconds = npt.NDArray[np.float64]

CACHED_TIMES: Final = 200_000
MANY_TIMES: Final = 2_000
"""A batch with more distinct timestamps is parsed by the minute."""
_WITH_SECONDS: Final = (
    r"\A(?P<minute>2\d{3}-\d\d-\d\d[T ](?:[01]\d|2[0-3]):\d\d):(?P<second>[0-5]\d(?:\.\d{1,9})?)"
    r"(?P<zone>|Z|[+-]\d\d:?\d\d)\z"
)
_YEAR_2001_S: Final = 10**9  # smaller numbers may be the ticks of other systems, or come from unset clocks


class _Parsed(NamedTuple):
    at_s: float  # within a repeated hour, in its first pass
    near: RepeatedHour | None


class _NearReading(NamedTuple):
    row: int
    hour: RepeatedHour
    reading: Publication


def batches_of(source: Readings) -> Iterator[ColumnBatch]:
    """Read a source once, and update its report. Raises ReadingsError at the end if a part of it could not be read."""
    if isinstance(source, CsvFile):
        yield from csv_batches(source)
    else:
        yield from source.batches() if isinstance(source, ParquetFile) else batched(source)
    if (damage := source.report.damage) is not None:
        raise ReadingsError(f"{damage.file} is {damage.reason}; try again with a complete copy")


class DatedBatches:
    """Yields the batches of a file, each with its readings' Unix times. The arguments are those of `survey_times`.

    Raises:
        ReadingsError: A time is missing or unclear. Iteration raises it too, before the batch with that reading,
            and after the last batch of a damaged file.
    """

    def __init__(
        self,
        source: Readings,
        attribute: str,
        order: Order | None,
        zone: tzinfo | None,
        device_keys: Collection[str],
        default_zone: tzinfo = UTC,
    ) -> None:
        self._source, self._device_keys = source, device_keys
        units = source.form.units if isinstance(source, CsvFile) else None
        self._asked = attribute, order, zone, units, default_zone
        self._head = list(itertools.islice(copy.copy(source), HEAD_READINGS))
        with _without_ignoring():
            self.columns = time_columns(self._head, attribute)[0]
        """The attributes that hold the time."""
        self._is_whole_surveyed = False
        stamps = map(Times(self.columns[0], more=tuple(self.columns[1:])).value, self._head)
        if any(map(possible_orders, stamps)) or has_hour_numbers(self._head, self.columns):
            self._surveyed = self._survey_whole()
        else:
            self._surveyed = self._survey(self._head)
        if self._surveyed.is_counter(self._surveyed.last):
            raise ReadingsError(f"{self._surveyed.name} is {self._surveyed.last:.11g}, which is a count and no date")
        self.seen = self._surveyed.blank()
        """The timestamps so far, without those that were seen before."""
        self._passes: FilePasses | None = None

    def __iter__(self) -> Iterator[tuple[ColumnBatch, Seconds]]:
        for batch, seconds, near in self._in_first_passes(self._source, self.seen):
            for row, hour, reading in near:
                self._passes = self._passes or FilePasses(self._layout, self._device_keys)
                seconds[row] = self._passes.time_s(hour, float(seconds[row]), reading)
            self.seen.first, self.seen.last = min(self.seen.first, seconds.min()), max(self.seen.last, seconds.max())
            yield batch, seconds

    def remarks(self) -> Iterator[str]:
        """Yield messages for the user: the file's time range, and how its timestamps were interpreted."""
        return remarks_on_times(self.seen, self._passes)

    def _survey(self, readings: Iterable[Publication]) -> Times:
        with _without_ignoring():
            return survey_times(readings, *self._asked)

    def _survey_whole(self) -> Times:
        self._is_whole_surveyed = True
        distinct = (batch.distinct(self.columns)[0] for batch in batches_of(copy.copy(self._source)))
        later = itertools.chain.from_iterable(distinct) if len(self._head) == HEAD_READINGS else ()
        return self._survey(itertools.chain(self._head, later))

    @cached_property
    def _layout(self) -> FileLayout:
        layout = FileLayout()
        for _, seconds, near in self._in_first_passes(copy.copy(self._source), self._surveyed.blank()):
            begins_hour = np.diff(seconds // 3_600, prepend=np.inf) != 0
            for at_s in seconds[begins_hour].tolist():
                layout.add_time(at_s)
            for row, hour, reading in near:
                layout.add_reading(hour, float(seconds[row]), reading)
        return layout

    def _in_first_passes(
        self, source: Readings, times: Times
    ) -> Iterator[tuple[ColumnBatch, Seconds, Iterator[_NearReading]]]:
        """Yield each batch with its times as the parser gives them, and its readings near a repeated hour."""
        known: dict[Value, _Parsed] = {}
        rows_before = 0
        for batch in filter(lambda one: one.rows, batches_of(source)):
            if len(known) > CACHED_TIMES:
                known.clear()
            stamps, first_rows, codes = batch.distinct(self.columns)
            minutes, within_s = _minutes(stamps, times)
            _, examples, minute_codes = minutes.distinct(minutes.columns)
            parsed = []
            for stamp, row in zip(stamps.take(examples), first_rows[examples].tolist(), strict=True):
                if (value := times.value(stamp)) not in known:
                    known[value] = self._parse(value, rows_before + row, times)
                parsed.append(known[value])
            with _without_ignoring():
                if fault := times.fault():
                    raise ReadingsError(fault)
            examples_s = np.array([one.at_s for one in parsed])
            starts_s = np.where(within_s[examples] > 0, np.round(examples_s - within_s[examples]), examples_s)
            yield batch, (starts_s[minute_codes] + within_s)[codes], _near(batch, parsed, minute_codes[codes])
            rows_before += batch.rows

    def _parse(self, value: Value, row: int, times: Times) -> _Parsed:
        if times.order is None and isinstance(value, str) and len(possible_orders(value)) > 1:
            self._surveyed = self._surveyed if self._is_whole_surveyed else self._survey_whole()
            times.order = self._surveyed.order
        times.readings = row  # so that a fault has the reading's number
        if (at_s := times.add(value, {})) is None:
            return _Parsed(np.nan, None)
        hour = repeated_hour_near(at_s, times.zone)
        return _Parsed(at_s, hour if hour is not None and times.depends_on_zone(value, at_s) else None)


@contextmanager
def _without_ignoring() -> Iterator[None]:
    """Remove from an error the advice to ignore the times, which would date the readings by their import."""
    try:
        yield
    except ReadingsError as error:
        raise ReadingsError(str(error).removesuffix(f". {IGNORE}")) from error


def _near(batch: ColumnBatch, parsed: list[_Parsed], codes: Indexes) -> Iterator[_NearReading]:
    rows = np.flatnonzero(np.array([one.near is not None for one in parsed])[codes])
    for row, code, reading in zip(rows.tolist(), codes[rows].tolist(), batch.take(rows), strict=True):
        hour = parsed[code].near
        assert hour is not None
        yield _NearReading(row, hour, reading)


def _minutes(stamps: ColumnBatch, times: Times) -> tuple[ColumnBatch, Seconds]:
    """Split timestamps into what identifies their minute, and the seconds within it. Few or unusual ones stay whole."""
    arrays = stamps.columns.get(times.attribute, [])
    whole = stamps, np.zeros(stamps.rows)
    if stamps.rows <= MANY_TIMES or times.more or times.order or len(arrays) != 1 or arrays[0].null_count:
        return whole
    if arrays[0].type == pa.string():
        parts = pc.extract_regex(arrays[0], _WITH_SECONDS)
        if parts.null_count:
            return whole
        minutes = {name: [parts.field(name)] for name in ("minute", "zone")}
        seconds = pc.utf8_slice_codeunits(parts.field("second"), 0, len("00.000000"))  # Python drops further digits
        return ColumnBatch(stamps.rows, minutes), np.asarray(seconds.cast(pa.float64()))
    low, high = pc.min_max(arrays[0]).as_py().values()
    if form_of(low) != form_of(high) or (low_s := seconds_at(low) or 0) < _YEAR_2001_S:
        return whole
    starts, within_s = np.divmod(np.asarray(arrays[0]) / round(low / low_s), 60)
    return ColumnBatch(stamps.rows, {"minute": [pa.array(starts)]}), within_s
