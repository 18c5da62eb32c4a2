"""Reads and writes the data files of a table with PyArrow. Unlike a `Table`, a `Folder` can be sent to an executor."""

import itertools
import secrets
import time
import uuid
from collections.abc import Collection, Iterable

import pyarrow as pa
import pyarrow.parquet as pq

from cluster.helpers.files import exists, sync_file, sync_folder
from cluster.output.disk import LocalDisk
from cluster.output.remote_disk import RemoteDisk
from cluster.spark.pipeline.columns import BATCH, START, TIME, VERSION
from cluster.spark.pipeline.files import DataFile

DATA_FOLDER = "data-"
"""The prefix of the folders with a table's files."""


class Folder:
    """The folder of one table."""

    def __init__(self, lake: LocalDisk | RemoteDisk, name: str) -> None:
        self.lake = lake  # the folder or bucket with all tables
        self.name = name

    def for_executors(self) -> Folder:
        """Return the folder under a path that does not depend on the working directory."""
        return Folder(LocalDisk(self.lake.root.resolve()) if isinstance(self.lake, LocalDisk) else self.lake, self.name)

    def open(self, file: DataFile) -> pq.ParquetFile:
        path = f"{self.lake.root}/{self.name}/{file.path}"
        system = self.lake.system if isinstance(self.lake, RemoteDisk) else None
        return pq.ParquetFile(
            path, filesystem=system, coerce_int96_timestamp_unit="us", page_checksum_verification=True
        )

    def write_arrow(self, rows: pa.Table) -> DataFile:
        """Write one file, without committing it."""
        return self.write_groups([rows], use_dictionary=[one.name for one in rows.schema if one.type == pa.string()])

    def write_groups(self, groups: Iterable[pa.Table], *, use_dictionary: list[str] | bool = True) -> DataFile:
        """Write one file with these row groups, without committing it."""
        path = f"{DATA_FOLDER}{secrets.token_hex(8)}/part-0-{uuid.uuid4()}-c0.zstd.parquet"
        first, sink = next(remaining := iter(groups)), pa.BufferOutputStream()
        options = {"compression": "zstd", "store_schema": False, "write_page_checksum": True}
        with pq.ParquetWriter(sink, first.schema, use_dictionary=use_dictionary, **options) as writer:
            for rows in itertools.chain([first], remaining):
                writer.write_table(rows)
        self.write_file(path, data := sink.getvalue().to_pybytes())
        return new_file(path, len(data), pq.read_metadata(pa.BufferReader(data)))

    def write_file(self, path: str, data: bytes) -> None:
        """Create a file durably, at most one folder below the table's."""
        if isinstance(self.lake, RemoteDisk):
            self.lake.upload(f"{self.name}/{path}", data)
            return
        # `LocalDisk` would create a private folder, which the VACUUM of another account cannot list.
        folder = (full := self.lake.root / self.name / path).parent
        if not exists(folder):
            folder.mkdir(exist_ok=True)
            sync_folder(folder.parent)
        with open(full, "xb") as file:
            file.write(data)
            file.flush()
            sync_file(file.fileno())
        sync_folder(folder)


def statistics_columns(columns: Collection[str]) -> tuple[str, str]:
    """Return the columns whose ranges a `DataFile` has."""
    return (TIME, BATCH) if BATCH in columns else (START, VERSION)


def new_file(path: str, size: int, footer: pq.FileMetaData) -> DataFile:
    """Describe a file that the pipeline has just written."""
    paths = [footer.schema.column(one).path for one in range(footer.num_columns)]
    indexes = map(paths.index, statistics_columns(paths))
    (times_us, serials), nulls = zip(*(_range_and_nulls(footer, index) for index in indexes), strict=True)
    return DataFile(path, size, footer.num_rows, time.time_ns() // 10**6, times_us, serials, nulls)


def _range_and_nulls(footer: pq.FileMetaData, column: int) -> tuple[tuple[int, int], int]:
    groups = [footer.row_group(one).column(column).statistics for one in range(footer.num_row_groups)]
    ends = [end for one in groups if one.has_min_max for end in (one.min_raw, one.max_raw)] or [0]
    return (min(ends), max(ends)), sum(one.null_count for one in groups)
