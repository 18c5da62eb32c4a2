"""Delta Lake's own connector, in another process, reads and maintains the tables of a running pipeline."""

import contextlib
import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from bench.common.brokers import inside
from cluster.config.pipeline import TableSettings
from cluster.errors import SparkError
from cluster.spark import read_table
from tests.spark.clusters import ROOT
from tests.spark.query import QUICK
from tests.spark.support import Lake
from tests.support.maven import jars
from tests.support.output.pipeline_oracle import delta_table, rows_of

pytestmark = pytest.mark.slow

CONNECTOR = "io.delta:delta-spark_4.3_2.13:4.5.0"
AIR = TableSettings(expect={"positive": "x >= 0"}, every=("15m", "1d"), derive={"twice": "2 * x"})


@pytest.fixture(scope="module")
def sql(tmp_path_factory):
    """A function that runs a statement, in which `{}` stands for a table."""
    settings = json.dumps(QUICK | {"spark.jars": ",".join(jars(CONNECTOR))})
    command = [sys.executable, "-m", "tests.spark.delta_shell", settings]
    place = inside(ROOT) | {"cwd": tmp_path_factory.mktemp("delta")}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, **place) as shell:

        def run(lake, statement, name="air"):
            print(statement.format(f"delta.`{lake.to}/{name}`"), file=shell.stdin, flush=True)
            answer = json.loads(next(line for line in shell.stdout if line.startswith("answer ")).partition(" ")[2])
            assert isinstance(answer, list), f"{statement}: {answer}"
            return answer

        yield run


@contextlib.contextmanager
def loading(lake, rounds):
    """Load a reading of `ben` every second while the block runs, but at most `rounds`."""

    def load():
        for _ in range(rounds):
            lake.publish({"station": "ben", "x": 1})
            lake.run()
            if is_done.wait(1):
                return

    is_done = threading.Event()
    with ThreadPoolExecutor() as pool:
        running = pool.submit(load)
        try:
            yield
        finally:
            is_done.set()
            running.result()


def totals(lake, name):
    return {one["key"]: (one["readings"], one["max"]) for one in rows_of(lake.to, name) if one["quantity"] == "x"}


def test_delete_optimize_and_vacuum_beside_the_pipeline(spark, sql, tmp_path):
    lake = Lake(spark, tmp_path)
    odd = {"station": "eve", "x": "unavailable", "Flow Rate": 2, "a.b": True, "time": "1500-01-01T00:00:00Z"}
    lake.publish(odd, {"station": "eve", "x": -1}, {"station": "anna", "x": 5}, {"station": "eve", "x": 9999})
    lake.start(air=AIR)
    lake.run()
    assert len(sql(lake, "SELECT * FROM {} WHERE station = 'eve'")) == 2
    # Eight small files make the pipeline merge them, and Delta Lake refuses the second of two rewrites of a file.
    for statement in ("DELETE FROM {} WHERE station = 'anna'", "OPTIMIZE {}", "UPDATE {} SET x = 7 WHERE x = 9999"):
        with loading(lake, 2):
            sql(lake, statement)
    lake.run()
    before = set(Path(lake.to, "air").rglob("part-*.parquet"))
    sql(lake, "VACUUM {} RETAIN 0 HOURS")  # between two rounds, because it would delete any writer's new files
    assert not all(one.exists() for one in before)
    with loading(lake, 20):
        sql(lake, "VACUUM {}")
        sql(lake, "VACUUM {}", "air_1d")
    lake.publish({"station": "ben", "x": 1})
    lake.start(air=AIR)
    assert lake.run().rows == lake.count - 2
    assert totals(lake, "air_15m") == totals(lake, "air_1d") == {"eve": (1, 7), "ben": (lake.count - 4, 1)}
    assert sorted(one["_offset"] for one in lake.rows()) == [0, *range(3, lake.count)]
    for name in ("air", "air_rejected", "air_15m", "air_1d"):
        delta_table(lake.to, name).create_checkpoint()
        ours = read_table(spark, f"{lake.to}/{name}").selectExpr("to_json(struct(*))").collect()
        theirs = sql(lake, "SELECT * FROM {}", name)
        assert sorted(theirs, key=str) == sorted((json.loads(one) for (one,) in ours), key=str) != []


def test_features_that_change_the_rows_are_named_and_stop_one_table(spark, sql, tmp_path):
    def assert_refused(feature):
        lake.publish({"station": "ben", "x": 1})
        stopped, other = lake.pipeline.run_round()
        assert (feature in stopped.error, other.error, other.rows) == (True, "", lake.count), stopped
        with pytest.raises(SparkError, match=feature):
            read_table(spark, f"{lake.to}/air")

    lake = Lake(spark, tmp_path)
    lake.publish({"station": "anna", "x": 5}, {"station": "ben", "x": 1})
    lake.start(air=AIR, other=TableSettings())
    lake.run()
    sql(lake, "ALTER TABLE {} SET TBLPROPERTIES (delta.enableDeletionVectors = true)")
    sql(lake, "DELETE FROM {} WHERE station = 'anna'")
    assert_refused("deletion vectors")
    sql(lake, "REORG TABLE {} APPLY (PURGE)")
    assert lake.run().rows == read_table(spark, f"{lake.to}/air").count() == 2
    assert totals(lake, "air_1d") == {"ben": (2, 1)}
    sql(lake, "ALTER TABLE {} SET TBLPROPERTIES (delta.columnMapping.mode = 'name')")
    assert_refused("column mapping")
