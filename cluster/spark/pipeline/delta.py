"""Commits files and the pipeline's state to a Delta table, with the deltalake package and without Spark's connector.

A commit succeeds only as the direct successor of the version on which it was planned, so that of two writers one
fails. The state is stored in the commit's `commitInfo`, and a `txn` action names that version. Checkpoints keep only
`txn` actions, so a second one names a copy of the state, in a folder that VACUUM skips. A table property would not do:
RESTORE reverts it, and each change of it aborts the transactions of other programs.
"""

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
from msgspec.structs import replace
from pyspark.sql import DataFrame
from pyspark.sql.types import StructField, StructType

from cluster.errors import SparkError, newer_format
from cluster.helpers.files import sync_file, sync_folder
from cluster.output.disk import LocalDisk
from cluster.output.remote_disk import RemoteDisk
from cluster.payloads.reading_time import YEAR_1_S
from cluster.spark.pipeline.columns import BATCH, FIXED, TEXT_MAP, Columns
from cluster.spark.pipeline.features import unwritable_features
from cluster.spark.pipeline.files import DataFile
from cluster.spark.pipeline.folder import DATA_FOLDER, Folder, new_file, statistics_columns
from cluster.spark.pipeline.state import FORMAT, State, upgraded
from cluster.spark.retention import RETENTIONS, corrected_retentions
from cluster.spark.storage import PART_NAME, SparkStorage, delta_location

APPLICATION = "kittiwake"
COPIES = "_kittiwake"
"""The folder with the copies of a table's state, and the ID of the `txn` action that names the current one."""
KEPT_HOURS = 1
"""How long replaced files and old versions stay readable by default. A table gets a version every few seconds."""
PROPERTIES = {
    "delta.checkpointInterval": "20",
    "delta.enableExpiredLogCleanup": "false",
    # With delta-spark's default level, or without `isBlindAppend`, each new batch aborts a running DELETE or UPDATE.
    "delta.isolationLevel": "WriteSerializable",
    **dict.fromkeys(RETENTIONS, f"interval {KEPT_HOURS} hours"),
}
ATTEMPTS = 50
ROW_GROUP_BYTES = 4 * 2**20
"""Readers skip whole row groups, so this is about what a query for one key and hour reads of a file."""

_UNBOUNDED = (-(2**63), 2**63 - 1)  # the range of a column without statistics
_RANDOM_BITS = 28
"""The name of a copy has the version and these bits, so that the loser of a race does not replace the winner's."""
_OWN_FILE = re.compile(rf"{DATA_FOLDER}[0-9a-f]{{16}}/(_temporary/.+|\.?{PART_NAME}(\.crc)?)")
_COMMIT_DRAFT = re.compile(rf"_delta_log/(0+\.json#\d+|_commit_.+\.tmp.*)|{COPIES}/\d+")
_WRITING: dict[str, Any] = {
    "compression": "zstd",
    "parquet.block.size": ROW_GROUP_BYTES,
    "mapreduce.fileoutputcommitter.marksuccessfuljobs": "false",
}


class ConflictError(SparkError):
    """Another writer has committed to the table first."""

    def __init__(self, name: str) -> None:
        super().__init__(f"another process has written to table {name} at the same time")


def retried[Result](step: Callable[[], Result]) -> Result:
    """Run a command's step again while it conflicts with the commits of a running pipeline."""
    for _ in range(ATTEMPTS - 1):
        with contextlib.suppress(ConflictError):
            return step()
    return step()


class ForeignTableError(SparkError):
    """The pipeline has never written to this Delta table."""


class Table(Folder):
    """One version of a Delta table, which changes only through `refresh` and its own commits."""

    def __init__(self, lake: LocalDisk | RemoteDisk, name: str) -> None:
        super().__init__(lake, name)
        self.version = -1  # -1 while no version is loaded
        self.columns: Columns = {}
        self._state: State | None = None
        self._delta: DeltaTable | None = None
        self.has_copy = False  # whether the state has a copy in COPIES, which format 1 lacks
        self._own_version = -1  # the latest version that the pipeline committed
        self._fields: dict[str, dict[str, Any]] = {}  # each column's entry in the Delta schema
        self._files: list[DataFile] | None = None
        self._unsupported: list[str] = []  # the table's features that prevent the pipeline from writing

    @property
    def delta(self) -> DeltaTable:
        assert self._delta is not None
        return self._delta

    @property
    def is_foreign(self) -> bool:
        """Whether another program has made the latest commit."""
        return self._own_version < self.version

    @property
    def state(self) -> State:
        assert self._state is not None
        return self._state

    @property
    def exists(self) -> bool:
        return self._state is not None

    def refresh(self, version: int | None = None) -> bool:
        """Load the latest or the given version, and return whether the table exists."""
        if self.exists and version is None and self.is_latest():
            return True
        self.close()
        uri, options = delta_location(self.lake, self.name)
        if isinstance(self.lake, LocalDisk) and unquote(uri) != uri:
            raise SparkError(f"{uri}: the deltalake package cannot use a folder with a percent escape in its path")
        if not any(name.endswith(".json") for name in self.lake.names(f"{self.name}/_delta_log")):
            return False
        delta = DeltaTable(uri, version=version, storage_options=options)
        state_version = delta.transaction_version(APPLICATION)
        if state_version is None:
            raise ForeignTableError(f"{uri} is another program's Delta table; move it, or give this table another name")
        state = self._read_state(state_version, copy := delta.transaction_version(COPIES))
        if state["format"] > FORMAT:
            raise SparkError(f"{uri}: {newer_format(state['format'], FORMAT)}")
        self._delta, self._unsupported = delta, unwritable_features(delta)
        self._read_schema()
        self._state = upgraded(msgspec.convert(state, State, str_keys=True))
        self.version, self._own_version, self.has_copy = delta.version(), state_version, copy is not None
        return True

    def is_latest(self) -> bool:
        # Log cleanup may have deleted the next version, but then it has deleted this one too.
        return not self._has_version(self.version + 1) and self._has_version(self.version)

    def close(self) -> None:
        """Discard the loaded version, so that the next `refresh` reads the table from its storage."""
        self._delta, self._state, self.version, self.columns = None, None, -1, {}
        self._files, self._unsupported = None, []

    @property
    def is_append_only(self) -> bool:
        return self.delta.metadata().configuration.get("delta.appendOnly", "").lower() == "true"

    def check(self, *, deletes: bool = False) -> None:
        """Raise SparkError if the table has a feature that the pipeline cannot honour."""
        if self._unsupported:
            reason = f"uses {', '.join(self._unsupported)}, which the pipeline does not support"
            raise SparkError(f"table {self.name} {reason}; it continues when you have removed that")
        if deletes and self.is_append_only:
            raise SparkError(f"table {self.name} has delta.appendOnly, so no rows can be replaced or deleted; unset it")

    def files(self) -> list[DataFile]:
        self.check()
        if self._files is None:
            listed = _list_files(self.delta, self.columns)
            # Without statistics, a file would seem to have new rows in every round.
            known = (_UNBOUNDED[0], self.state.batch if BATCH in self.columns else self.version)
            listed = [replace(one, serials=known) if one.serials == _UNBOUNDED else one for one in listed]
            self._files = [one if one.rows else replace(one, rows=self._footer(one).num_rows) for one in listed]
        return list(self._files)

    def changed_ranges(self) -> list[tuple[int, int]]:
        """Return the ranges of time in which other programs may have changed rows since the pipeline's last commit."""
        actions = (one for version in range(self._own_version, self.version) for one in self._actions(version + 1))
        try:
            if not any(one[kind]["dataChange"] for one in actions for kind in ("add", "remove") if one.get(kind)):
                return []
            uri, options = delta_location(self.lake, self.name)
            before = _list_files(DeltaTable(uri, version=self._own_version, storage_options=options), self.columns)
        except FileNotFoundError, DeltaError:  # the log has been cleaned up
            return [_UNBOUNDED]
        old, new = ({(one.path, one.times_us) for one in files} for files in (before, self.files()))
        return sorted({times_us for _, times_us in old ^ new})

    def arrow_schema(self) -> pa.Schema:
        return pa.schema(self.delta.schema().to_arrow())

    def columns_in(self, files: Sequence[DataFile]) -> Columns:
        """Return the built-in columns and those that one of the files has."""
        names = {name.lower() for one in files for name in self._footer(one).schema.to_arrow_schema().names}
        return {name: kind for name, kind in self.columns.items() if name.lower() in names or name in FIXED}

    def read(self, storage: SparkStorage, files: Sequence[DataFile], columns: Columns | None = None) -> DataFrame:
        schema = StructType.fromJson(self._schema(columns or self.columns))
        return storage.read([f"{self.name}/{one.path}" for one in files], schema)

    def write(self, storage: SparkStorage, rows: DataFrame) -> list[DataFile]:
        """Write files into a new folder of the table, without committing them."""
        folder = f"{self.name}/{DATA_FOLDER}{secrets.token_hex(8)}"
        written = storage.write(rows, folder, maxRecordsPerFile=0, **_WRITING)
        files = []
        for path, size, footer in written:
            if footer.num_rows:
                files.append(new_file(path.removeprefix(f"{self.name}/"), size, footer))
            else:
                self.lake.remove(path)
        return files

    def reset(
        self, columns: Columns, state: State, pending: Sequence[DataFile] = (), added: Sequence[DataFile] = ()
    ) -> None:
        """Replace all columns and files, or create an empty table in a folder that has no files but the `pending`."""
        schema = self._delta_schema(columns)
        if self.exists:
            self.check(deletes=True)
            actions = self._additions(added, changes_data=True)
            self._commit(state, lambda args: self.delta.create_write_transaction(actions, "overwrite", schema, **args))
            self._files = None
            self._read_schema()
            return
        uri, options = delta_location(self.lake, self.name)
        if isinstance(self.lake, LocalDisk):
            self.lake.make_root()  # the files below it follow the umask, so that one chmod admits other readers
            os.makedirs(uri, exist_ok=True)
            existing = {os.path.relpath(f"{folder}/{name}", uri) for folder, _, names in os.walk(uri) for name in names}
        else:
            existing = {path.removeprefix(f"{self.name}/") for path in self.lake.versions(self.name)}
        others = [path for path in existing - {one.path for one in pending} if not _COMMIT_DRAFT.fullmatch(path)]
        if others and not self._has_version(0):  # if another process has just created it, the commit reports that
            remedy = "move them away, give the table another name, or change pipeline.to"
            raise SparkError(f"{uri} has files, such as {min(others)}, but no Delta table; {remedy}")
        kwargs: dict[str, Any] = {"name": self.name, "configuration": _properties(columns), "storage_options": options}
        self._commit(state, lambda args: create_table_with_add_actions(uri, schema, [], **kwargs, **args))

    def add_columns(self, columns: Columns, state: State | None = None) -> None:
        if new := {name: kind for name, kind in columns.items() if name not in self.columns}:
            fields = self._delta_schema(new).fields
            self._commit(state or self.state, lambda args: self.delta.alter.add_columns(fields, **args))
            self._read_schema()

    def configure(self, retention_s: float | None) -> None:
        """Set the retention of old versions, and add the properties and the copy of the state that are missing."""
        present = self.delta.metadata().configuration
        properties = _properties(self.columns) | present
        if retention_s is not None:
            properties |= dict.fromkeys(RETENTIONS, f"interval {retention_s:.0f} seconds")
        properties |= corrected_retentions(self.name, properties)
        if changed := dict(properties.items() - present.items()):
            self._commit(self.state, lambda args: self.delta.alter.set_table_properties(changed, **args))
        elif not self.has_copy:
            self.commit(self.state, [])

    def commit(
        self, state: State, added: Sequence[DataFile], removed: Sequence[DataFile] = (), *, changes_data: bool = True
    ) -> None:
        """Add and remove files and record the state, atomically. Raises ConflictError."""
        self.check(deletes=changes_data and bool(removed))
        delta, now_ms, gone = self.delta, time.time_ns() // 10**6, {one.path for one in removed}
        actions = self._additions(added, changes_data=changes_data)
        actions += [RemoveAction(one.path, changes_data, now_ms, one.size, {}) for one in removed]
        notes = {"isBlindAppend": BATCH in self.columns and not removed}
        self._commit(
            state, lambda args: delta.create_write_transaction(actions, "append", delta.schema(), **args), **notes
        )
        if self._files is not None:
            self._files = [*(one for one in self._files if one.path not in gone), *added]

    def vacuum(self, kept: int | None = None) -> None:
        """Delete the replaced files, the files of interrupted rounds and the commits whose retention has ended.

        Args:
            kept: A version that must stay readable, however old it is.
        """
        if corrected_retentions(self.name, self.delta.metadata().configuration):
            return  # another program has set them since `configure`, which the next round calls again
        older = [kept] if kept is not None and kept < self.version and self._has_version(kept) else None
        # Without `dry_run`, deltalake would add two commits that lack the pipeline's state, so delete the files here.
        for path in self.delta.vacuum(dry_run=True, full=True, keep_versions=older):
            if _OWN_FILE.fullmatch(path):  # deltalake lists every file that the table does not use
                self.lake.remove(f"{self.name}/{path}")
        if isinstance(self.lake, LocalDisk):
            for top in (self.lake.root / self.name).glob(f"{DATA_FOLDER}{'[0-9a-f]' * 16}"):
                with contextlib.suppress(OSError):  # it is not empty
                    if top.stat().st_mtime < time.time() - KEPT_HOURS * 3600:
                        for folder, _, _ in os.walk(top, topdown=False):
                            os.rmdir(folder)
        for copy in self.lake.names(f"{self.name}/{COPIES}"):
            if copy.isdigit() and int(copy) >> _RANDOM_BITS < self._own_version:
                self.lake.remove(f"{self.name}/{COPIES}/{copy}")
        if not older and not self.is_foreign:
            self.delta.cleanup_metadata()

    def _commit(self, state: State, commit: Callable[[dict[str, Any]], None], **notes: object) -> None:
        """Call `commit` with the deltalake keyword arguments that record the state. `notes` go into `commitInfo`."""
        self.check()
        if self.exists and not self.is_latest():
            raise ConflictError(self.name)
        version, encoded = self.version + 1, msgspec.json.encode(state)
        transactions = [Transaction(APPLICATION, version), Transaction(COPIES, self._write_copy(version, encoded))]
        notes[APPLICATION] = encoded.decode()
        properties = CommitProperties(notes, max_commit_retries=0, app_transactions=transactions)
        try:
            commit({"commit_properties": properties})
        except DeltaError as error:
            self.close()
            if not self._has_version(version):
                raise
            raise ConflictError(self.name) from error
        self._sync(version)
        # The latest version may already be another writer's, on which the caller has not planned its next commit.
        if not self.exists:
            self.refresh(version)
        else:
            self.delta.load_as_version(version)
            self._state, self.version, self._own_version, self.has_copy = state, version, version, True

    def _write_copy(self, version: int, state: bytes) -> int:
        number = version << _RANDOM_BITS | secrets.randbits(_RANDOM_BITS)
        self.write_file(f"{COPIES}/{number}", state)
        return number

    def _read_state(self, version: int, copy: int | None) -> Any:
        with contextlib.suppress(FileNotFoundError):
            notes = (one["commitInfo"][APPLICATION] for one in self._actions(version) if "commitInfo" in one)
            return msgspec.json.decode(next(notes))
        if copy is None:  # format 1 has no copy, so the state is lost
            return {"format": 1, "generation": "", "definition": {}}
        return msgspec.json.decode(self.lake.read(f"{self.name}/{COPIES}/{copy}"))

    def _actions(self, version: int) -> list[Any]:
        return msgspec.json.Decoder().decode_lines(self.lake.read(self._commit_path(version)))

    def _read_schema(self) -> None:
        self._fields = {one["name"]: one for one in msgspec.json.decode(self.delta.schema().to_json())["fields"]}
        self.columns = {
            name: one["type"] if isinstance(one["type"], str) else StructField.fromJson(one).dataType.simpleString()
            for name, one in self._fields.items()
        }

    def _footer(self, file: DataFile) -> pq.FileMetaData:
        with self.open(file) as parquet:
            return parquet.metadata

    def _sync(self, version: int) -> None:
        """Flush a commit and its checkpoint to disk, which the deltalake package does not do."""
        if isinstance(self.lake, LocalDisk):
            commit = self.lake.root / self._commit_path(version)
            for file in (commit, commit.with_suffix(".checkpoint.parquet"), commit.with_name("_last_checkpoint")):
                with contextlib.suppress(FileNotFoundError), open(file, "rb") as opened:
                    sync_file(opened.fileno())
            for folder in commit.parents[: 1 if version else 3]:  # the first commit also creates the folders
                sync_folder(folder)

    def _has_version(self, version: int) -> bool:
        return self.lake.size(self._commit_path(version)) >= 0  # the size of a missing file is negative

    def _commit_path(self, version: int) -> str:
        return f"{self.name}/_delta_log/{version:020}.json"

    def _additions(self, files: Sequence[DataFile], *, changes_data: bool) -> list[AddAction | RemoveAction]:
        return [AddAction(one.path, one.size, {}, one.written_ms, changes_data, self._statistics(one)) for one in files]

    def _statistics(self, file: DataFile) -> str:
        timed, serial = statistics_columns(self.columns)
        lows: dict[str, object] = {serial: file.serials[0]}
        highs: dict[str, object] = {serial: file.last_serial}
        if file.first_us >= YEAR_1_S * 10**6:
            # Delta Lake's statistics have milliseconds.
            lows[timed] = f"{np.datetime64(file.first_us // 1000, 'ms')}Z"
            highs[timed] = f"{np.datetime64(-(-file.last_us // 1000), 'ms')}Z"  # rounded up
        statistics = {"numRecords": file.rows, "minValues": lows, "maxValues": highs}
        return msgspec.json.encode(statistics | {"nullCount": {timed: file.nulls[0], serial: file.nulls[1]}}).decode()

    def _schema(self, columns: Columns) -> dict[str, Any]:
        """Return a schema in the JSON form that Spark and Delta Lake share."""
        text_map = {"type": "map", "keyType": "string", "valueType": "string", "valueContainsNull": True}
        fields = [
            self._fields[name]  # another program may have given it a comment or a nested type
            if self.columns.get(name) == kind
            else {"name": name, "type": text_map if kind == TEXT_MAP else kind, "nullable": True, "metadata": {}}
            for name, kind in columns.items()
        ]
        return {"type": "struct", "fields": fields}

    def _delta_schema(self, columns: Columns) -> Schema:
        return Schema.from_json(msgspec.json.encode(self._schema(columns)).decode())


def _properties(columns: Columns) -> dict[str, str]:
    return PROPERTIES | {"delta.dataSkippingStatsColumns": ",".join(statistics_columns(columns))}


def _list_files(delta: DeltaTable, columns: Columns) -> list[DataFile]:
    actions = pa.table(delta.get_add_actions(flatten=True))

    def ranges(column: str) -> list[tuple[int, int]]:
        if f"min.{column}" not in actions.column_names:
            return [_UNBOUNDED] * len(actions)
        lows, highs = (actions[f"{end}.{column}"].cast(pa.int64()) for end in ("min", "max"))
        lows, highs = lows.fill_null(_UNBOUNDED[0]), highs.fill_null(_UNBOUNDED[1])
        return list(zip(lows.to_pylist(), highs.to_pylist(), strict=True))

    paths = map(unquote, actions["path"].to_pylist())
    numbers = (actions[one].fill_null(0).to_pylist() for one in ("size_bytes", "num_records", "modification_time"))
    times_us, serials = map(ranges, statistics_columns(columns))
    if BATCH in columns:  # other programs round the maximum down to milliseconds
        times_us = [(low, min(high + 999, _UNBOUNDED[1])) for low, high in times_us]
    return list(map(DataFile, paths, *numbers, times_us, serials, strict=True))
