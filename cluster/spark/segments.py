"""Reads the log's segments with Spark's own Parquet reader, which needs nothing installed on the executors.

The driver takes the list of files from the manifest, because the folder also contains uncommitted and replaced ones.
"""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from pyspark import StorageLevel
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from cluster.helpers.installation import source_name
from cluster.output.decoding import checked_bytes
from cluster.output.errors import OffsetsGoneError
from cluster.output.manifest import Segment
from cluster.output.reader import Log
from cluster.output.schema import NO_PUBLISHER
from cluster.spark.attributes import any_of
from cluster.spark.columns import spark_schema
from cluster.spark.erased import is_erased
from cluster.spark.storage import SparkStorage

ATTEMPTS = 5

logger = logging.getLogger(source_name(__name__))


def read_segments(storage: SparkStorage, log: Log, segments: Sequence[Segment]) -> DataFrame:
    """Return the rows of the segments that are not erased, with their stored columns and `date`.

    Raises:
        OutputError: A segment is corrupt. Files that only the cluster downloads are left to S3's own checksums.
    """
    rows = storage.read([one.path for one in segments], spark_schema(), base="")
    if (local := storage.local_disk()) is not None:
        for one in segments:  # Spark would not notice a changed bit, and this takes a fraction of its own time
            checked_bytes(local, one)
    if any(map(log.erasures.reach, segments)):
        rows = rows.where(F.col("publisher") != NO_PUBLISHER)
    if any(map(log.needs_redaction, segments)):
        rows = rows.where(~is_erased(log.erasures.devices))
    return rows


def read_ranges(storage: SparkStorage, log: Log, ranges: Mapping[int, tuple[int, int]]) -> DataFrame:
    """Return the rows with offsets in [first, stop) of each slot, as `read_segments` does.

    Raises:
        OffsetsGoneError: Retention has deleted some of the rows.
    """
    segments, wanted = [], []
    for slot, (first, stop) in ranges.items():
        if first >= stop:
            continue
        if first < log.slots()[slot].first:
            raise OffsetsGoneError(slot, first, log.slots()[slot].first)
        segments += log.segments(slot, first, stop)
        wanted.append((F.col("slot") == slot) & F.col("offset").between(first, stop - 1))
    return read_segments(storage, log, segments).where(any_of(wanted))


@contextmanager
def copied(rows: DataFrame) -> Iterator[None]:
    """Keep a copy of the rows on the executors' disks, from which the queries in this block read them."""
    rows.persist(StorageLevel.DISK_ONLY)
    try:
        rows.count()
        yield
    finally:
        try:
            rows.unpersist()
        except Exception as error:  # this must neither discard a finished batch nor hide the block's own error
            logger.warning("Spark may keep a copy of a batch until it restarts: %s", type(error).__name__)


def replanning[Result](log: Log, action: Callable[[], Result]) -> Result:
    """Call `action`, which reads the log, and call it again if it fails after a segment has left the manifest.

    Compaction and retention delete files under running queries. The manifest shows whether that can be the cause,
    whereas the exception differs between file systems. The action must be safe to repeat.
    """
    for _ in range(ATTEMPTS - 1):
        listed = {one.path for one in log.segments()}
        try:
            return action()
        except Exception:
            log.refresh()
            if all(log.disk.size(path) >= 0 for path in listed - {one.path for one in log.segments()}):
                raise
    return action()
