"""The `store` job: copies each row of the log exactly once into a table partitioned by day and sensor station.

    DIR/store/day=2017-01-31/station=Retiro/batch-000000000012.parquet

Each row gains the columns station, quantity, value, lat, lon and time. The day is the local day of the reading's event
time.

After a crash Spark replays a micro-batch with the same id and rows. File names derive from that id, so a replay
overwrites its earlier files. With `delta`, each batch is one Delta Lake transaction tagged with the id, and a replay is
skipped.

Without --follow the job processes the available rows, and the next run continues from there. Each batch adds a
file per station, and only the Delta Lake table merges them, so a live stream is better served by the pipeline
(`cluster/spark/pipeline/`).
"""

import re
import shutil
import uuid
from contextlib import suppress
from pathlib import Path
from urllib.parse import unquote

import msgspec
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from cluster.errors import SparkError
from cluster.helpers.files import sync_file, sync_folder
from cluster.output.disk import LocalDisk
from cluster.spark.attributes import number, text
from cluster.spark.jobs.options import JobOptions
from cluster.spark.jobs.readings import event_time, moment
from cluster.spark.jobs.tables import Stream, Table
from cluster.spark.places import position
from cluster.spark.retention import corrected_retentions
from cluster.spark.session import is_local
from cluster.spark.storage import PART_NAME, SparkStorage

COLUMNS = (
    *("slot", "offset", "epoch", "publisher", "instance", "sequence"),
    *("time_published", "time_accepted", "time_released"),
    *("numbers", "integers", "strings", "flags", "nulls", "subscriptions", "clients"),
)
STORE = Table("store", ("slot", "offset"))
DELTA = Table("store_delta", ("slot", "offset"))
STAGING = "_staging"
DIGITS = 12  # of the batch number in a file name
MERGED_BATCHES = 8  # the Delta Lake table's small files are merged once per this many batches
MERGED_BYTES = 2**18
"""The size up to which files are merged. It bounds how much of a station's day each merge writes again."""
RETENTION = "delta.deletedFileRetentionDuration"


def rows_to_store(log: DataFrame, options: JobOptions) -> DataFrame:
    """Add the partition columns and the extracted reading columns to the log's rows."""
    columns = options.columns
    time = event_time(columns)
    return log.select(
        F.to_date(F.from_utc_timestamp(moment(time, columns), columns.timezone)).alias("day"),
        text(columns.station).alias("station"),
        F.col("strings")[columns.quantity].alias("quantity"),
        number(F.col("strings")[columns.quantity]).alias("value"),
        *position(columns.latitude, columns.longitude),
        time.alias("time"),
        *COLUMNS,
    )


def follow(log: DataFrame, options: JobOptions) -> list[Stream]:
    frame = rows_to_store(log, options)
    if options.delta:
        return [Stream(DELTA, frame, mode="append", on_frame=append_to_delta)]
    return [Stream(STORE, frame, mode="append", on_frame=put)]


def put(rows: DataFrame, batch: int, folder: Path) -> None:
    """Write a micro-batch into the Parquet table, idempotently."""
    staging = folder / STORE.name / STAGING
    shutil.rmtree(staging, ignore_errors=True)
    sorted_rows = rows.repartition("day", "station").sortWithinPartitions("day", "station", "time", "slot", "offset")
    storage = SparkStorage(rows.sparkSession, LocalDisk(staging.parent))
    if not is_local(storage.spark):  # the rows are also counted, and the stream would report them twice
        rows.persist()
    try:
        # Write exactly one file per day and station, so that a replay produces the same file names.
        files = storage.write(sorted_rows, STAGING, ("day", "station"), maxRecordsPerFile=0)
    finally:
        rows.unpersist()
    touched = set()
    for written in (staging.parent / one.path for one in files):
        target = folder / STORE.name / written.parent.relative_to(staging)
        target.mkdir(parents=True, exist_ok=True)
        written.replace(target / f"batch-{batch:0{DIGITS}}{written.suffix}")
        touched.add(target)
    for target in sorted(touched):
        sync_folder(target)
    for parent in sorted({target.parent for target in touched} | {folder / STORE.name}):
        sync_folder(parent)
    shutil.rmtree(staging, ignore_errors=True)


def append_to_delta(rows: DataFrame, batch: int, folder: Path) -> None:
    """Commit a micro-batch to the Delta Lake table, unless it is already committed. Holds the batch in memory."""
    from deltalake import CommitProperties, DeltaTable, Transaction, write_deltalake

    place = str(folder / DELTA.name)
    app = store_id(folder)
    if exists := DeltaTable.is_deltatable(place):
        table = DeltaTable(place)
        last = table.transaction_version(app)
        if last is not None and last >= batch:
            sync_commit(folder / DELTA.name, app)  # the previous run may have crashed before syncing
            return
        if corrected := corrected_retentions(DELTA.name, table.metadata().configuration):
            table.alter.set_table_properties(corrected)
            if last is not None:
                sync_commit(folder / DELTA.name, app)
    write_deltalake(
        place,
        rows.toArrow(),
        mode="append",
        partition_by=["day", "station"],
        configuration=None if exists else {RETENTION: "interval 1 hours"},
        commit_properties=CommitProperties(app_transactions=[Transaction(app, batch)]),
    )
    sync_commit(folder / DELTA.name, app)
    # With Delta Lake's default, the replaced files of a week would take far more space than merging saves.
    if (batch + 1) % MERGED_BATCHES == 0 and RETENTION in (table := DeltaTable(place)).metadata().configuration:
        table.optimize.compact(target_size=MERGED_BYTES)
        sync_commit(folder / DELTA.name, app)
        for path in table.vacuum(dry_run=True, full=True):  # a real run would add two commits
            if re.fullmatch(rf"day=[^/]+/station=[^/]*/{PART_NAME}", path):  # it also lists other programs' files
                Path(place, path).unlink(missing_ok=True)


def sync_commit(table: Path, app: str) -> None:
    """Flush the latest Delta Lake commit of the writer `app` and any later ones to disk, with their data files.

    This must happen before Spark records the batch as done. The deltalake package does not sync. See "Actions" in the
    Delta transaction log protocol.
    """
    log = table / "_delta_log"
    files, commits = [], []
    for commit in sorted(log.glob("[0-9]*.json"), reverse=True):
        actions = [msgspec.json.decode(line) for line in commit.read_bytes().splitlines()]
        files += [table / unquote(action["add"]["path"]) for action in actions if "add" in action]
        commits += [commit, *log.glob(f"{commit.stem}.checkpoint*")]
        if any(action["txn"]["appId"] == app for action in actions if "txn" in action):
            break
    else:
        raise SparkError(f"{table}: the batch that was just committed is not in its log")
    for file in [*files, *commits, log / "_last_checkpoint"]:
        with suppress(FileNotFoundError), open(file, "rb") as written:  # a merge may have replaced it
            sync_file(written.fileno())
    folders = {parent for file in files for parent in file.relative_to(table).parents}
    for folder in [*(table / each for each in sorted(folders, reverse=True)), log, table, table.parent]:
        sync_folder(folder)


def store_id(folder: Path) -> str:
    """Return the id by which Delta Lake recognises this stream's repeated writes. Creates and saves it on first use."""
    note = folder / "_checkpoints" / f"{DELTA.name}.id"
    if not note.exists():
        note.parent.mkdir(parents=True, exist_ok=True)
        aside = note.with_suffix(".new")
        aside.write_text(f"kittiwake-store-{uuid.uuid4()}\n", encoding="utf-8")
        aside.replace(note)
    return note.read_text(encoding="utf-8").strip()
