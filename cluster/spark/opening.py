"""Opens the log for a query and applies the query's options to its manifest, for both of Spark's readers."""

import contextlib
import logging

import numpy as np
from numpy.typing import NDArray

from cluster.errors import SparkError
from cluster.helpers.installation import source_name
from cluster.output.adopting import seal_ended_at
from cluster.output.errors import OffsetsGoneError
from cluster.output.manifest import Segment
from cluster.output.reader import Log, open_log
from cluster.output.rows import int64s
from cluster.spark.options import Options

_log = logging.getLogger(source_name(__name__))


def open_sealed(path: str) -> Log:
    """Open the log, first converting a stopped cluster's write-ahead files to Parquet. Raises OutputError."""
    for slot, reason in seal_ended_at(path).failed.items():
        _log.warning("%s: slot %d: unsealed rows cannot be read: %s", path, slot, reason)
    return open_log(path)


def check_lost(options: Options, log: Log, slot: int, first: int, stop: int) -> None:
    """Raise SparkError if offsets in [first, stop) were lost to corruption, unless failOnDataLoss is false."""
    for one in log.lost(slot):
        if one.first < stop and one.last >= first and options.fail_on_data_loss:
            raise SparkError(
                f"slot {slot}: offsets {one.first} to {one.last} were lost to damage of {one.file}; "
                "option failOnDataLoss=false skips the lost rows"
            )


def in_period(options: Options, segment: Segment) -> bool:
    """Return whether a segment may hold rows between the options `since` and `until`."""
    is_earlier = options.since_us is not None and segment.time_last_us < options.since_us
    is_later = options.until_us is not None and segment.time_first_us >= options.until_us
    return not (is_earlier or is_later)


def accepted_times(options: Options, log: Log, slot: int, offsets: range) -> NDArray[np.int64]:
    """Return `time_accepted` for each offset, in microseconds, or 0 if the row is gone or its file is skipped."""
    times = np.zeros(len(offsets), np.int64)
    for segment in log.segments(slot, offsets.start, offsets.stop):
        if in_period(options, segment):
            first, stop = max(offsets.start, segment.first), min(offsets.stop, segment.last + 1)
            with contextlib.suppress(OffsetsGoneError):  # reading the micro-batch reports it
                for table in log.rows(slot, first, stop, ["offset", "time_accepted"]):
                    times[int64s(table["offset"]) - offsets.start] = int64s(table["time_accepted"])
    return times
