"""Batch reads and the pipeline on a standalone cluster, through Spark Connect, and on S3."""

import json
import subprocess
import uuid
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable, QueryBuilder
from pyspark.sql import SparkSession

from actors.broker.storage.output_storage import output_location
from cluster.config import load_config
from cluster.language.filter import parse
from cluster.output.disk import open_disk
from cluster.spark import read, read_table
from cluster.spark.storage import delta_location, hadoop_settings
from tests.spark import driver
from tests.spark.clusters import ROOT, Installation, home_of_spark
from tests.support.output.rows import DAY_US, NOON_US, readings
from tests.support.output.s3 import config_file, no_ambient_credentials  # noqa: F401
from tests.support.output.written_rows import write_rows

pytestmark = pytest.mark.slow

PARTS = [readings(0, 200), readings(200, 100, time_us=NOON_US + DAY_US)]
ROWS = [row for part in PARTS for row in part]
MATCHING = [row.sequence for row in ROWS if parse(driver.FILTER).matches(row.attributes)]


def write_log(place: str | Path) -> str:
    for slot, part in enumerate(PARTS):
        write_rows(open_disk(place), slot, part)
    return str(place)


def check_lake(lake: str | Path) -> None:
    def query(table: str, sql: str) -> list:
        uri, options = delta_location(open_disk(lake), table)
        return pa.table(QueryBuilder().register("t", DeltaTable(uri, storage_options=options)).execute(sql))[
            0
        ].to_pylist()

    values = sorted(row.attributes["no2"] for row in ROWS)
    kept = [one for one in values if one < 150]
    assert query("air", "select no2 from t order by 1") == kept
    assert query("air_rejected", "select count(*) from t") == [len(values) - len(kept)]
    for table in ("air_1h", "air_1d"):
        assert query(table, "select sum(mean * readings) from t where quantity = 'no2'") == [pytest.approx(sum(kept))]


def run(spark: Installation, command: list, **variables: str) -> str:
    environment = spark.environment | {"PYTHONPATH": str(ROOT), **variables}
    done = subprocess.run(command, env=environment, cwd=spark.folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
    return done.stdout


def check_driver(spark: Installation, command: list, master: str, folder: Path, **variables: str) -> dict:
    printed = run(spark, [*command, write_log(folder / "log"), folder / "lake"], **variables)
    found = json.loads(next(line for line in printed.splitlines() if line.startswith('{"version"')))
    assert found["master"] == master
    assert found["sequences"] == MATCHING != []
    assert found["readings"] == len(ROWS)
    assert found["rows"] == sum(row.attributes["no2"] < 150 for row in ROWS)
    check_lake(folder / "lake")
    return found


@pytest.fixture(scope="module")
def newest(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Installation, str]]:
    spark = Installation(tmp_path_factory.mktemp("spark"))
    with spark.standalone() as master:
        yield spark, master


def test_spark_submit_to_a_standalone_cluster(newest: tuple[Installation, str], tmp_path: Path) -> None:
    spark, master = newest
    command = spark.submit(master, f"--conf=spark.pyspark.driver.python={spark.python}", driver.__file__)
    check_driver(spark, command, master, tmp_path)


def test_a_cluster_without_hadoop_aws_names_the_package(newest: tuple[Installation, str], s3, tmp_path: Path) -> None:
    spark, master = newest
    lake = output_location(load_config(config_file(tmp_path, s3.endpoint, s3.access_key, s3.secret_key)))
    command = spark.submit(master, f"--conf=spark.pyspark.driver.python={spark.python}", driver.__file__)
    with pytest.raises(AssertionError, match=r"cannot use S3; add org\.apache\.hadoop:hadoop-aws"):
        run(spark, [*command, write_log(tmp_path / "log"), lake])


def test_spark_connect(newest: tuple[Installation, str], tmp_path: Path) -> None:
    spark, master = newest
    with spark.connect_server(master) as url:
        check_driver(spark, [spark.python, "-m", driver.__name__], master, tmp_path, SPARK_REMOTE=url)
        analyse = ["-m", "actors.cli", "analyse", "series", "--input", tmp_path / "log", "--to", "results"]
        days = run(spark, [spark.python, *analyse], SPARK_REMOTE=url).splitlines()[1]
    found = pq.read_table(spark.folder / days).to_pylist()
    assert sum(one["readings"] for one in found if one["quantity"] == "no2") == len(ROWS)


def test_an_older_master_and_an_older_connect_server_are_refused(tmp_path: Path) -> None:
    ours, older = Installation(tmp_path / "ours"), Installation(tmp_path / "older", home_of_spark("4.2"))
    analyse = [ours.python, "-m", "actors.cli", "analyse", "series", "--input", write_log(tmp_path / "log"), "--to=o"]
    with older.standalone() as master, pytest.raises(AssertionError, match=f"Error: the master {master} runs another"):
        run(ours, analyse, PYSPARK_SUBMIT_ARGS=f"--master {master} pyspark-shell")
    refusal = r"Error: the session's Spark is version 4\.2\.\d+; upgrade it to 4\.3"
    with older.connect_server("local") as url, pytest.raises(AssertionError, match=refusal):
        run(ours, analyse, SPARK_REMOTE=url)


def test_local_spark_from_and_to_s3(spark: SparkSession, s3, tmp_path: Path) -> None:
    log = write_log(output_location(load_config(config_file(tmp_path, s3.endpoint, s3.access_key, s3.secret_key))))
    lake = f"s3://city/{uuid.uuid4().hex}?{log.partition('?')[2]}"
    assert sorted(row.sequence for row in read(spark, log, filter=driver.FILTER).collect()) == MATCHING
    driver.load(spark, log, lake)
    check_lake(lake)
    assert read_table(spark, lake.replace("?", "/air?")).count() == sum(row.attributes["no2"] < 150 for row in ROWS)
    settings = hadoop_settings(open_disk(lake))
    assert (settings["fs.s3a.endpoint"], settings["fs.s3a.secret.key"]) == (s3.endpoint, s3.secret_key)
    assert hadoop_settings(open_disk(lake), is_shared=True).keys() - settings.keys() == {"fs.s3a.impl.disable.cache"}
