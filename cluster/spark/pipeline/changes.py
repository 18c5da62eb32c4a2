"""Reads the aggregates that have changed since a consumer's position, in bounded memory and without a Spark session."""

import contextlib
import io
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
from deltalake.exceptions import DeltaError

from cluster.output.disk import Disk, open_disk
from cluster.spark.pipeline.arrays import ARROW_TYPES, integers
from cluster.spark.pipeline.columns import AGGREGATE, START, VERSION
from cluster.spark.pipeline.delta import Table
from cluster.spark.pipeline.periods import BEGIN_US, END_US
from cluster.spark.pipeline.state import Muted

BATCH_ROWS = 8_192
_ALL_ROWS = -1  # lower than every version
PUBLISHED = "_published"
"""The folder, beside the tables, that has a `Published` for each table of aggregates."""


class Position(msgspec.Struct, frozen=True):
    """A version of a table of aggregates. The generation changes whenever the table is created again."""

    generation: str
    version: int


class Published(msgspec.Struct):
    """How far a table of aggregates has been published to the broker."""

    instance: int
    """The publisher instance. All batches share it, because the broker and its subscribers keep state for each one."""
    next_sequence: int = 1
    done: Position | None = None  # everything up to here has been published
    pending: Position | None = None
    """The end of the range that may have been published in part."""


class Changes(NamedTuple):
    position: Position
    """The position to store once all rows have arrived."""
    is_whole: bool
    """Whether these are all rows of the table, so that the consumer must delete any others that it has."""
    lake: Disk  # the folder or bucket with all tables
    paths: list[str]  # the files that may have changed rows
    after: int  # the rows with a higher `version` have changed
    replaced_us: tuple[int, int] | None
    """An inclusive range of `start` whose rows are all included, so the consumer must delete its other rows there."""
    muted: Sequence[Muted] = ()  # the versions whose rows must not reach the broker's subscribers

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yield each changed row once, with the public columns of its file. The order is the same in every call."""
        low, high = self.replaced_us or (1, 0)  # an empty range
        for path in self.paths:
            file = pq.ParquetFile(io.BytesIO(self.lake.read(path)), coerce_int96_timestamp_unit="us")
            names = [one for one in file.schema_arrow.names if one in AGGREGATE and not one.startswith("_")]
            schema = pa.schema((one, ARROW_TYPES[AGGREGATE[one]]) for one in names)  # other programs use other types
            for batch in (one.cast(schema) for one in file.iter_batches(BATCH_ROWS, columns=names)):
                starts = integers(batch[START])
                is_changed = (integers(batch[VERSION]) > self.after) | ((low <= starts) & (starts <= high))
                if is_changed.any():
                    yield batch.filter(is_changed)


def read_published(lake: Disk, name: str) -> Published | None:
    try:
        return msgspec.json.decode(lake.read(f"{PUBLISHED}/{name}.json"), type=Published)
    except FileNotFoundError:
        return None


def read_changes(to: str, name: str, since: Position | None, until: Position | None = None) -> Changes | None:
    """Return the rows of the aggregates `name` that have changed after `since`, or None if there is no such table yet.

    Args:
        since: The position of an earlier call, however old, or None for all rows.
        until: The position of an earlier call with the same `since`, to get the same rows again. If that version has
            been deleted, the result has the latest position instead.
    """
    table = Table(open_disk(to), name)
    if until is not None:
        with contextlib.suppress(DeltaError, FileNotFoundError):
            old = _changes(table, since) if table.refresh(until.version) else None
            if old and old.position == until and all(table.lake.size(path) >= 0 for path in old.paths):
                return old
        table.close()
    return _changes(table, since) if table.refresh() else None


def _changes(table: Table, since: Position | None) -> Changes:
    position = Position(table.state.generation, table.version)
    after = since.version if since is not None and since.generation == position.generation else _ALL_ROWS
    replaced = [] if after == _ALL_ROWS else [one for one in table.state.changes if one.batch > after]
    ends = [end for one in replaced for end in (one.first_us, one.last_us)]  # one range will cover them all
    low, high = max(min(ends, default=END_US), BEGIN_US), min(max(ends, default=BEGIN_US), END_US)
    files = [
        one for one in table.files() if one.last_serial > after or max(low, one.first_us) <= min(high, one.last_us)
    ]
    paths = [f"{table.name}/{one.path}" for one in sorted(files, key=lambda one: (one.times_us, one.path))]
    return Changes(
        position, after == _ALL_ROWS, table.lake, paths, after, (low, high) if ends else None, table.state.muted
    )
