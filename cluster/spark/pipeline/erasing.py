"""Erases a device's readings from the tables, and keeps them out of later batches.

Each request is a file beside the tables, so that it also reaches a table that is stopped, emptied or created later.
It covers the readings accepted up to its `until_us`. Data files with such readings are rewritten without them. All of
the device's aggregates are deleted, and those of its later readings are then computed again.

An empty file `TABLE-REQUEST` beside the request exempts a table, which belongs to another cluster.
"""

import contextlib
import json
import secrets
from collections.abc import Callable, Iterable, Iterator

import msgspec
from msgspec.structs import replace
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from cluster.config.pipeline import ERASED, PERIODS, REJECTED_SUFFIX, aggregate_name
from cluster.output.disk import Disk, write_whole
from cluster.spark.attributes import any_of
from cluster.spark.devices import device_name
from cluster.spark.pipeline import aggregates
from cluster.spark.pipeline.delta import ForeignTableError, Table
from cluster.spark.pipeline.restoring import KEPT, restored, restored_rejected
from cluster.spark.pipeline.state import Erasure, State, with_changes
from cluster.spark.pipeline.tuning import tune
from cluster.spark.storage import SparkStorage

_STORED_ROW = f"{KEPT}row"  # a column that carries the table's row unchanged through `restored`


def request_erasure(lake: Disk, erasure: Erasure, *, spared: Iterable[str] = ()) -> str:
    """Store a request, and return the name under which each table's state lists it once it is done."""
    name = f"{erasure.until_us}-{secrets.token_hex(4)}.json"
    for table in spared:
        write_whole(lake, ERASED, f"{table}-{name}", b"")
    write_whole(lake, ERASED, name, msgspec.json.encode(erasure))
    return name


def pending_erasures(table: Table) -> list[str]:
    names = table.lake.names(ERASED)
    pending = [name for name in names if name[0].isdigit() and name not in table.state.erased]
    return [name for name in pending if f"{table.name}-{name}" not in names]


def without_erased(rows: DataFrame, state: State) -> DataFrame:
    return rows.where(~_is_erased(state.erased.values())) if state.erased else rows


def aggregates_of(open_table: Callable[[str], Table], name: str) -> list[Table]:
    """Return all aggregates of a table, also those that its `every` setting no longer lists."""
    targets = []
    for one in (open_table(aggregate_name(name, period)) for period in PERIODS):
        with contextlib.suppress(ForeignTableError):
            if one.refresh() and "key" not in one.state.definition:  # only a table of rows records a key
                targets.append(one)
    return targets


def erase(spark: SparkSession, open_table: Callable[[str], Table], table: Table, request: str) -> Iterator[int]:
    """Apply a request one file at a time, and yield the number of rows read. After a kill, it can be repeated."""
    erasure = msgspec.json.decode(table.lake.read(f"{ERASED}/{request}"), type=Erasure)
    rejected = open_table(table.name + REJECTED_SUFFIX)
    files = [(owner, file) for owner in (table, rejected) if owner.exists for file in owner.files()]
    erased_total = 0
    stale_ranges = []  # the time ranges of the files in which later readings of the device remain
    for owner, file in files:
        tune(spark, file.rows)
        with SparkStorage(spark, table.lake) as storage:
            stored = owner.read(storage, [file], owner.columns_in([file])).withColumn(_STORED_ROW, F.struct("*"))
            # `device_name` needs the rows in the format of the log, from which the table was loaded.
            is_main = owner is table
            rows = restored(stored, owner.columns, table.state) if is_main else restored_rejected(stored, table.state)
            device_rows = rows.where(device_name(erasure.keys) == erasure.device).coalesce(1)
            device_count, erased_count = device_rows.agg(F.count("*"), F.count_if(_is_erased([erasure]))).collect()[0]
            if device_count > erased_count:
                stale_ranges.append(file.times_us)
            if erased_count:
                owner.check(deletes=True)
                remaining = rows.where(~_is_erased([erasure])).select(f"`{_STORED_ROW}`.*").coalesce(1)
                rewritten = owner.write(storage, remaining)
                owner_state = with_changes(owner.state, [file.times_us]) if is_main else owner.state
                owner.commit(owner_state, rewritten, [file])  # replaces `file`
                erased_total += erased_count
        yield file.rows
    is_keyed_by_device = table.state.definition["key"] == ", ".join(erasure.keys)
    if is_keyed_by_device:
        for target in aggregates_of(open_table, table.name):
            aggregates.erase(target, [erasure.device])
    # `with_changes` makes the aggregates read these ranges again. The same commit marks the request as done.
    state = with_changes(table.state, stale_ranges) if stale_ranges else table.state
    table.commit(replace(state, erased=state.erased | {request: replace(erasure, rows=erased_total)}), [])


def _is_erased(erasures: Iterable[Erasure]) -> Column:
    """Return whether a row of the log was accepted no later than the latest erasure of its device."""
    untils_us: dict[tuple[str, ...], dict[str, int]] = {}  # such as {("station",): {"north": until_us}}
    for erasure in sorted(erasures, key=lambda one: one.until_us):
        untils_us.setdefault(erasure.keys, {})[erasure.device] = erasure.until_us
    accepted_us = F.coalesce(F.unix_micros("time_accepted"), F.lit(0))
    conditions = []
    for keys, by_device in untils_us.items():
        # One JSON literal holds all devices, so the number of Spark expressions does not grow with the erasures.
        until_us = F.from_json(F.lit(json.dumps(by_device)), "map<string,long>")[device_name(keys)]
        conditions.append((accepted_us <= until_us).eqNullSafe(True))  # false instead of null for other devices
    return any_of(conditions)
