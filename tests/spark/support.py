"""Small helpers that the tests in this folder share."""

from pathlib import Path
from typing import Any

import psycopg
from pyspark.sql import DataFrame, SparkSession

from cluster.config.pipeline import PipelineSettings, TableSettings
from cluster.output.disk import LocalDisk
from cluster.output.identity import ensure_id
from cluster.output.reader import open_log
from cluster.output.rows import attributes_of
from cluster.spark.jobs import running
from cluster.spark.pipeline.rebuilding import request_rebuild
from cluster.spark.pipeline.rounds import Pipeline
from tests.spark import made
from tests.support.output.pipeline_oracle import assert_equals_batch_run, rows_of
from tests.support.output.rows import NOON_US, append, make_row
from tests.support.output.written_rows import write_rows


def ours(spark: SparkSession, path: Path, **options: str) -> DataFrame:
    return spark.read.format("kittiwake").options(**options).load(str(path))


def collected(frame: DataFrame) -> list[Any]:
    return sorted(frame.collect(), key=lambda row: (row["slot"], row["offset"]))


ACCEPTED_S = made.ACCEPTED_US / 1e6


def write(folder: Path, given: list[dict[str, Any]], rows_each: int = 1_000) -> Path:
    """Write the publications to a log, with `rows_each` rows per segment."""
    accepted = made.ACCEPTED_US
    rows = [made.Row(0, 1, "p", 1, place, None, accepted, accepted, each, [], []) for place, each in enumerate(given)]
    for begin in range(0, len(rows), rows_each):
        write_rows(LocalDisk(folder), 0, rows[begin : begin + rows_each])
    return folder


def plain(folder: Path, **options: str) -> running.Input:
    return running.Input(path=str(folder), format="parquet", options=options)


class Lake:
    def __init__(self, spark, folder):
        self.spark, self.log, self.to, self.count = spark, folder / "log", str(folder / "the lake"), 0

    def publish(self, *publications, slot=0):
        numbered = enumerate(publications, self.count)
        append(self.log, slot, [make_row(number, one, time_us=NOON_US + number) for number, one in numbered])
        ensure_id(LocalDisk(self.log))
        self.count += len(publications)

    def start(self, *, report=lambda _: None, batch_rows=1000, **tables):
        self.settings = PipelineSettings(to=self.to, tables=tables or {"air": TableSettings()})
        self.pipeline = Pipeline(self.spark, open_log(self.log), self.settings, report, batch_rows=batch_rows)
        return self.pipeline

    def rebuild(self, name, *, discard_history=False):
        request_rebuild(open_log(self.log), self.settings, name, discard_history=discard_history)

    def run(self):
        statuses = self.pipeline.run_round()
        assert [one.error for one in statuses] == [""] * len(statuses)
        return statuses[0]

    def rows(self, name="air"):
        return sorted(rows_of(self.to, name), key=lambda row: (row["_batch"], row["_slot"], row["_offset"]))

    def check(self):
        assert_equals_batch_run(self.log, self.settings)


MEASURES = ("readings", "mean", "min", "max", "sum", "first", "last", "increase", "resets", "strays", "gap_s")


def query(url, statement):
    with psycopg.connect(url) as connection:
        return connection.execute(statement).fetchall()


def copied(url, name):
    columns = f"key, quantity, extract(epoch FROM start)::float8, {', '.join(MEASURES)}"
    return sorted(query(url, f"SELECT {columns} FROM kittiwake_aggregates WHERE source = '{name}'"))


def aggregates(to, name):
    rows = rows_of(to, name)
    return sorted((one["key"], one["quantity"], one["start"].timestamp(), *map(one.get, MEASURES)) for one in rows)


def logged(config):
    log = open_log(config.output_folder)
    batches = (batch for slot, there in log.slots().items() for batch in log.rows(slot, *there))
    return [attributes_of(row) for batch in batches for row in batch.to_pylist()]
