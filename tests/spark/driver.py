"""Reads a log and runs the pipeline on whichever Spark the environment gives: python -m tests.spark.driver LOG LAKE

It prints what it has found as JSON.
"""

import json
import sys
from typing import Any

from pyspark.sql import SparkSession

from cluster.config.pipeline import PipelineSettings, TableSettings
from cluster.output.reader import open_log
from cluster.spark import read, read_table, readings, session

FILTER = (
    "(no2 > 40 or counter in (9007199254740993, 0.0)) and station like '%e%_o' and near(lat, lon, 40.4, -3.7, 9000)"
    " and within(lat, lon, (40.4, -3.8), (40.4, -3.6), (40.49, -3.6))"
)


def load(spark: SparkSession, log: str, lake: str) -> None:
    from cluster.spark.pipeline.rounds import Pipeline

    table = TableSettings(expect={"plausible": "no2 < 150"}, every=("1h", "1d"))
    pipeline = Pipeline(spark, open_log(log), PipelineSettings(to=lake, tables={"air": table}), lambda _: None)
    (status,) = pipeline.run_round()
    assert (status.error, status.lag_rows) == ("", 0), status


def main(log: str, lake: str) -> dict[str, Any]:
    spark = session("driver")
    found: dict[str, Any] = {"version": spark.version, "master": spark.conf.get("spark.master")}
    found["sequences"] = sorted(row.sequence for row in read(spark, log, filter=FILTER).collect())
    found["readings"] = readings(read(spark, log), timezone="Europe/Madrid").where("quantity = 'no2'").count()
    load(spark, log, lake)
    found["rows"] = read_table(spark, f"{lake}/air").count()
    spark.stop()
    return found


if __name__ == "__main__":
    print(json.dumps(main(*sys.argv[1:])))
