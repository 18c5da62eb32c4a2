"""Commits files and the pipeline's state to a Delta table, with the deltalake package and without Spark's connector.

A commit succeeds only as the direct successor of the version on which it was planned, so that of two writers one
fails. The state is stored in the commit's `commitInfo`. Checkpoints omit that, and other programs may commit too, so a
`txn` action names the version that has the state, and only this module deletes old commits.
"""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import time
from collections.abc import Callable, Sequence
from typing import Any
from urllib.parse import unquote

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from deltalake import CommitProperties, DeltaTable, Schema, Transaction
from deltalake.exceptions import DeltaError
from deltalake.transaction import AddAction, RemoveAction, create_table_with_add_actions
from pyspark.sql import DataFrame
from pyspark.sql.types import StructType

from cluster.errors import SparkError, newer_format
from cluster.helpers.files import sync_folder
from cluster.output.disk import LocalDisk
from cluster.output.remote_disk import RemoteDisk
from cluster.reading_time import YEAR_1_S
from cluster.spark.pipeline.columns import BATCH, START, TEXT_MAP, TIME, VERSION, Columns
from cluster.spark.pipeline.files import DataFile
from cluster.spark.pipeline.state import FORMAT, State
from cluster.spark.storage import PART_NAME, SparkStorage, delta_location

APPLICATION = "kittiwake"
KEPT_HOURS = 1
"""How long replaced files and old versions stay readable. A table gets a version every few seconds."""
PROPERTIES = {
    "delta.checkpointInterval": "20",
    "delta.enableExpiredLogCleanup": "false",
    "delta.logRetentionDuration": f"interval {KEPT_HOURS} hours",
    "delta.deletedFileRetentionDuration": f"interval {KEPT_HOURS} hours",
}
ROW_GROUP_BYTES = 4 * 2**20
"""Readers skip whole row groups, so this is about what a query for one key and hour reads of a file."""

_ANY = (-(2**63), 2**63 - 1)
_FOLDER = "data-"
_OWN_FILE = re.compile(rf"{_FOLDER}[0-9a-f]{{16}}/(_temporary/.+|\.?{PART_NAME}(\.crc)?)")
_COMMIT_DRAFT = re.compile(r"_delta_log/(0+\.json#\d+|_commit_.+\.tmp.*)")
_WRITING: dict[str, Any] = {
    "compression": "zstd",
    "parquet.block.size": ROW_GROUP_BYTES,
    "mapreduce.fileoutputcommitter.marksuccessfuljobs": "false",
}


class ConflictError(SparkError):
    """Another writer has committed to the table first."""


class Table:
    """One version of a Delta table, which changes only through `refresh` and its own commits."""

    def __init__(self, lake: LocalDisk | RemoteDisk, name: str) -> None:
        self.lake = lake
        self.name = name
        self.version = -1
        self.columns: Columns = {}
        self._state: State | None = None
        self._delta: DeltaTable | None = None

    @property
    def state(self) -> State:
        assert self._state is not None
        return self._state

    @property
    def exists(self) -> bool:
        return self._state is not None

    def refresh(self, version: int | None = None) -> bool:
        """Load the latest or the given version, and return whether the table exists."""
        if self.exists and version is None and self._has(self.version) and not self._has(self.version + 1):
            return True
        self.close()
        uri, options = delta_location(self.lake, self.name)
        if isinstance(self.lake, LocalDisk) and unquote(uri) != uri:
            raise SparkError(f"{uri}: the deltalake package cannot use a folder with a percent escape in its path")
        if not any(name.endswith(".json") for name in self.lake.names(f"{self.name}/_delta_log")):
            return False
        delta = DeltaTable(uri, version=version, storage_options=options)
        saved = delta.transaction_version(APPLICATION)
        if saved is None:
            raise SparkError(f"{uri} is another program's Delta table; move it, or give this table another name")
        actions = map(msgspec.json.decode, self.lake.read(self._commit_path(saved)).splitlines())
        state = msgspec.json.decode(next(one["commitInfo"][APPLICATION] for one in actions if "commitInfo" in one))
        if state["format"] > FORMAT:
            raise SparkError(f"{uri}: {newer_format(state['format'], FORMAT)}")
        self._loaded(delta, msgspec.convert(state, State, str_keys=True))
        return True

    def close(self) -> None:
        """Discard the loaded version, so that the next `refresh` reads the table from its storage."""
        self._delta, self._state, self.version, self.columns = None, None, -1, {}

    def files(self) -> list[DataFile]:
        assert self._delta is not None
        actions = pa.table(self._delta.get_add_actions(flatten=True))

        def ranges(column: str) -> list[tuple[int, int]]:
            if f"min.{column}" not in actions.column_names:
                return [_ANY] * len(actions)
            lows, highs = (actions[f"{end}.{column}"].cast(pa.int64()) for end in ("min", "max"))
            return list(zip(lows.fill_null(_ANY[0]).to_pylist(), highs.fill_null(_ANY[1]).to_pylist(), strict=True))

        paths = map(unquote, actions["path"].to_pylist())
        numbers = (actions[one].fill_null(0).to_pylist() for one in ("size_bytes", "num_records", "modification_time"))
        return list(map(DataFile, paths, *numbers, *map(ranges, _ranged(self.columns))))

    def read(self, storage: SparkStorage, files: Sequence[DataFile], columns: Columns | None = None) -> DataFrame:
        schema = StructType.fromJson(_schema(columns or self.columns))
        return storage.read([f"{self.name}/{one.path}" for one in files], schema)

    def write(
        self, storage: SparkStorage, rows: DataFrame, file_rows: int = 0
    ) -> list[tuple[DataFile, pq.FileMetaData]]:
        """Write files into a new folder of the table, without committing them."""
        folder = f"{self.name}/{_FOLDER}{secrets.token_hex(8)}"
        written = storage.write(rows, folder, maxRecordsPerFile=file_rows, **_WRITING)
        ranged = _ranged(dict(rows.dtypes))
        return [
            (
                DataFile(
                    path.removeprefix(f"{self.name}/"),
                    size,
                    footer.num_rows,
                    time.time_ns() // 10**6,
                    *(_range(footer, column) for column in ranged),
                ),
                footer,
            )
            for path, size, footer in written
            if footer.num_rows
        ]

    def reset(self, columns: Columns, state: State, pending: Sequence[DataFile] = ()) -> None:
        """Empty the table and replace its columns, or create it in a folder that has no files but the `pending`."""
        schema, delta = _delta_schema(columns), self._delta
        if delta is not None:
            self._commit(state, lambda how: delta.create_write_transaction([], "overwrite", schema, **how))
            return
        uri, options = delta_location(self.lake, self.name)
        if isinstance(self.lake, LocalDisk):
            os.makedirs(uri, exist_ok=True)
            found = {os.path.relpath(f"{folder}/{name}", uri) for folder, _, names in os.walk(uri) for name in names}
        else:
            found = {path.removeprefix(f"{self.name}/") for path in self.lake.versions(self.name)}
        others = [path for path in found - {one.path for one in pending} if not _COMMIT_DRAFT.fullmatch(path)]
        if others and not self._has(0):  # if another process has just created the table, the commit reports that
            remedy = "move them away, give the table another name, or change pipeline.to"
            raise SparkError(f"{uri} has files, such as {min(others)}, but no Delta table; {remedy}")
        given: dict[str, Any] = {"name": self.name, "configuration": PROPERTIES, "storage_options": options}
        self._commit(state, lambda how: create_table_with_add_actions(uri, schema, [], **given, **how))

    def add_columns(self, columns: Columns) -> None:
        delta, new = self._delta, {name: kind for name, kind in columns.items() if name not in self.columns}
        assert delta is not None
        if new:
            self._commit(self.state, lambda how: delta.alter.add_columns(_delta_schema(new).fields, **how))

    def commit(
        self, state: State, added: Sequence[DataFile], removed: Sequence[DataFile] = (), *, changes_data: bool = True
    ) -> None:
        """Add and remove files and record the state, atomically. Raises ConflictError."""
        delta, now_ms = self._delta, time.time_ns() // 10**6
        assert delta is not None
        actions: list[AddAction | RemoveAction] = [
            *(AddAction(one.path, one.size, {}, one.written_ms, changes_data, self._statistics(one)) for one in added),
            *(RemoveAction(one.path, changes_data, now_ms, one.size, {}) for one in removed),
        ]
        self._commit(state, lambda how: delta.create_write_transaction(actions, "append", delta.schema(), **how))

    def vacuum(self, kept: int | None = None) -> None:
        """Delete the replaced files, the files of interrupted rounds and the commits that are older than KEPT_HOURS.

        Args:
            kept: A version that must stay readable, however old it is.
        """
        assert self._delta is not None
        older = [kept] if kept is not None and kept < self.version and self._has(kept) else None
        # Without `dry_run`, deltalake would add two commits that lack the pipeline's state, so delete the files here.
        for path in self._delta.vacuum(dry_run=True, full=True, keep_versions=older):
            if _OWN_FILE.fullmatch(path):  # deltalake lists every file that the table does not use
                self.lake.remove(f"{self.name}/{path}")
        if isinstance(self.lake, LocalDisk):
            for top in (self.lake.root / self.name).glob(f"{_FOLDER}{'[0-9a-f]' * 16}"):
                with contextlib.suppress(OSError):  # it is not empty
                    if top.stat().st_mtime < time.time() - KEPT_HOURS * 3600:
                        for folder, _, _ in os.walk(top, topdown=False):
                            os.rmdir(folder)
        if not older and self._delta.transaction_version(APPLICATION) == self.version:
            self._delta.cleanup_metadata()

    def _commit(self, state: State, commit: Callable[[dict[str, Any]], None]) -> None:
        version = self.version + 1
        note = {APPLICATION: msgspec.json.encode(state).decode()}
        properties = CommitProperties(note, max_commit_retries=0, app_transactions=[Transaction(APPLICATION, version)])
        try:
            commit({"commit_properties": properties})
        except DeltaError as error:
            self.close()
            if not self._has(version):
                raise
            reason = "another process has written to it at the same time; run only one pipeline for a table"
            raise ConflictError(f"table {self.name}: {reason} ({str(error).splitlines()[0]})") from error
        self._sync(version)
        # The latest version may already be another writer's, on which the caller has not planned its next commit.
        if self._delta is None:
            self.refresh(version)
        else:
            self._delta.load_as_version(version)
            self._loaded(self._delta, state)

    def _loaded(self, delta: DeltaTable, state: State) -> None:
        fields = msgspec.json.decode(delta.schema().to_json())["fields"]
        self.columns = {one["name"]: one["type"] if isinstance(one["type"], str) else TEXT_MAP for one in fields}
        self._delta, self._state, self.version = delta, state, delta.version()

    def _sync(self, version: int) -> None:
        """Flush a commit and its checkpoint to disk, which the deltalake package does not do."""
        if isinstance(self.lake, LocalDisk):
            commit = self.lake.root / self._commit_path(version)
            for file in (commit, commit.with_suffix(".checkpoint.parquet"), commit.with_name("_last_checkpoint")):
                with contextlib.suppress(FileNotFoundError), open(file, "rb") as opened:
                    os.fsync(opened.fileno())
            for folder in commit.parents[: 1 if version else 3]:
                sync_folder(folder)

    def _has(self, version: int) -> bool:
        return self.lake.size(self._commit_path(version)) >= 0

    def _commit_path(self, version: int) -> str:
        return f"{self.name}/_delta_log/{version:020}.json"

    def _statistics(self, file: DataFile) -> str:
        timed, serial = _ranged(self.columns)
        lows: dict[str, object] = {serial: file.serials[0]}
        highs: dict[str, object] = {serial: file.serials[1]}
        if file.times_us[0] >= YEAR_1_S * 10**6:
            # Delta Lake's statistics have milliseconds.
            lows[timed] = f"{np.datetime64(file.times_us[0] // 1000, 'ms')}Z"
            highs[timed] = f"{np.datetime64(-(-file.times_us[1] // 1000), 'ms')}Z"
        statistics = {"numRecords": file.rows, "minValues": lows, "maxValues": highs}
        return msgspec.json.encode(statistics | {"nullCount": {timed: 0, serial: 0}}).decode()


def _ranged(columns: Columns) -> tuple[str, str]:
    """Return the two columns whose range is recorded for each file."""
    return (TIME, BATCH) if BATCH in columns else (START, VERSION)


def _range(footer: pq.FileMetaData, column: str) -> tuple[int, int]:
    place = [footer.schema.column(one).path for one in range(footer.num_columns)].index(column)
    groups = [footer.row_group(one).column(place).statistics for one in range(footer.num_row_groups)]
    return min(one.min_raw for one in groups), max(one.max_raw for one in groups)


def _schema(columns: Columns) -> dict[str, Any]:
    """Return a schema in the JSON form that Spark and Delta Lake share."""
    text_map = {"type": "map", "keyType": "string", "valueType": "string", "valueContainsNull": True}
    fields = [
        {"name": name, "type": text_map if kind == TEXT_MAP else kind, "nullable": True, "metadata": {}}
        for name, kind in columns.items()
    ]
    return {"type": "struct", "fields": fields}


def _delta_schema(columns: Columns) -> Schema:
    return Schema.from_json(msgspec.json.encode(_schema(columns)).decode())
