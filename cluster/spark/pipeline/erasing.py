"""Erases a device's readings from the tables, and keeps them out of later batches.

Each request is a file beside the tables, so that it also reaches a table that is stopped, emptied or created later.
"""

from __future__ import annotations

import contextlib
import json
import secrets
from collections.abc import Callable, Iterable, Iterator

import msgspec
from msgspec.structs import replace
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from cluster.config.pipeline import PERIODS, REJECTED_SUFFIX, aggregate_name
from cluster.output.disk import Disk, write_whole
from cluster.spark.attributes import any_of
from cluster.spark.devices import device_name
from cluster.spark.pipeline import aggregates
from cluster.spark.pipeline.delta import ForeignTableError, Table
from cluster.spark.pipeline.restoring import KEPT, restored, restored_rejected
from cluster.spark.pipeline.state import Erasure, State, with_changes
from cluster.spark.pipeline.tuning import tune
from cluster.spark.storage import SparkStorage

ERASED = "_erased"


def request_erasure(lake: Disk, erasure: Erasure) -> str:
    """Store a request, and return the name under which each table's state lists it once it is done."""
    name = f"{erasure.until_us}-{secrets.token_hex(4)}.json"
    write_whole(lake, ERASED, name, msgspec.json.encode(erasure))
    return name


def pending_erasures(table: Table) -> list[str]:
    return [name for name in table.lake.names(ERASED) if name[0].isdigit() and name not in table.state.erased]


def without_erased(rows: DataFrame, state: State) -> DataFrame:
    return rows.where(~_is_erased(state.erased.values())) if state.erased else rows


def aggregates_of(tables: Callable[[str], Table], name: str) -> list[Table]:
    """Return all aggregates of a table, also those that `every` no longer lists."""
    targets = []
    for one in (tables(aggregate_name(name, period)) for period in PERIODS):
        with contextlib.suppress(ForeignTableError):
            if one.refresh() and "key" not in one.state.definition:  # only a table of rows records a key
                targets.append(one)
    return targets


def erase(spark: SparkSession, tables: Callable[[str], Table], table: Table, request: str) -> Iterator[int]:
    """Apply a request one file at a time, and yield the number of rows read. After a kill, it can be repeated."""
    erasure = msgspec.json.decode(table.lake.read(f"{ERASED}/{request}"), type=Erasure)
    rejected, count, ranges = tables(table.name + REJECTED_SUFFIX), 0, []
    for owner, file in [(one, data) for one in (table, rejected) if one.exists for data in one.files()]:
        tune(spark, file.rows)
        with SparkStorage(spark, table.lake) as storage:
            rows = owner.read(storage, [file], owner.columns_in([file])).withColumn(f"{KEPT}row", F.struct("*"))
            is_main = owner is table
            rows = restored(rows, owner.columns, table.state) if is_main else restored_rejected(rows, table.state)
            device_rows = rows.where(device_name(erasure.keys) == erasure.device).coalesce(1)
            ((device_count, erased),) = device_rows.agg(F.count("*"), F.count_if(_is_erased([erasure]))).collect()
            if device_count > erased:  # the aggregates of the device's later readings must be computed again
                ranges.append(file.times_us)
            if erased:
                owner.check(deletes=True)
                others = rows.where(~_is_erased([erasure])).select(f"`{KEPT}row`.*").coalesce(1)
                kept = owner.write(storage, others)
                owner.commit(with_changes(owner.state, [file.times_us]) if is_main else owner.state, kept, [file])
                count += erased
        yield file.rows
    # Only then do the aggregates have this device as a key.
    if table.state.definition["key"] == ", ".join(erasure.keys):
        for target in aggregates_of(tables, table.name):
            aggregates.erase(target, erasure.device)
    state = with_changes(table.state, ranges) if ranges else table.state
    table.commit(replace(state, erased=state.erased | {request: replace(erasure, rows=count)}), [])


def _is_erased(erasures: Iterable[Erasure]) -> Column:
    untils_us: dict[tuple[str, ...], dict[str, int]] = {}
    for one in sorted(erasures, key=lambda one: one.until_us):
        untils_us.setdefault(one.keys, {})[one.device] = one.until_us
    # With one literal for all devices, building the query takes no longer after many erasures.
    maps = {keys: F.from_json(F.lit(json.dumps(one)), "map<string,long>") for keys, one in untils_us.items()}
    accepted_us = F.coalesce(F.unix_micros("time_accepted"), F.lit(0))
    return any_of([(accepted_us <= one[device_name(keys)]).eqNullSafe(True) for keys, one in maps.items()])
