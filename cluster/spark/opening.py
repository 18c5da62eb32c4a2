"""Opens the log for a query and applies the query's options to its manifest, for both of Spark's readers."""

from __future__ import annotations

import logging

from cluster.errors import SparkError
from cluster.output.adopting import seal_ended_at
from cluster.output.manifest import Segment
from cluster.output.reader import Log, open_log
from cluster.spark.options import Options

_log = logging.getLogger(__name__)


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
