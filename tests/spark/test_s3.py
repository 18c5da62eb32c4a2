"""Spark reads the matched output from a real S3-compatible server, with credentials that only a file holds."""

import contextlib
import random
import subprocess
import sys

import pyarrow.parquet as pq
import pytest

from actors.broker.storage.output_storage import open_storage, output_location
from cluster.config import load_config
from cluster.output.disk import open_disk
from tests.spark import query
from tests.spark.jobs_support import CITY, ROWS
from tests.support.output.records import START_US, Story
from tests.support.output.s3 import config_file, no_ambient_credentials  # noqa: F401
from tests.support.output.store import append, seal, take_over
from tests.support.output.written_rows import write_rows


def publications(frame):
    return [(row.publisher, row.sequence) for row in sorted(frame.collect(), key=lambda row: row.offset)]


@pytest.mark.slow
def test_a_query_reads_the_bucket(spark, s3, tmp_path):
    location = output_location(load_config(config_file(tmp_path, s3.endpoint, s3.access_key, s3.secret_key)))
    write_rows(open_disk(location), 0, ROWS[:20])
    found = publications(spark.read.format("kittiwake").load(location))
    assert found == [(row.publisher, row.sequence) for row in ROWS[:20]]


@pytest.mark.slow
def test_batch_and_streaming_queries_read_each_row_once_across_a_takeover(spark, s3, store_url, tmp_path):
    config = load_config(config_file(tmp_path, s3.endpoint, s3.access_key, s3.secret_key, store={"url": store_url}))
    location, story = output_location(config), Story(random.Random(1))
    with contextlib.closing(open_storage(config)) as storage:
        for incarnation in (1, 2):
            writer = take_over(storage, incarnation).writer
            for _ in range(3):
                append(writer, story, 10)
                seal(writer)
            for _ in range(3):
                writer.tidying.step(START_US / 1e6, everything=True)
            assert publications(spark.read.format("kittiwake").load(location)) == story.written
            query.finish(
                lambda: query.start(spark, location, tmp_path / "checkpoint", tmp_path / "sink", 40, availableNow=True)
            )
            assert publications(spark.read.parquet(str(tmp_path / "sink"))) == story.written
            append(writer, story)
            writer.sync()  # left for the next writer


@pytest.mark.slow
def test_analyse_reads_the_configured_output(s3, tmp_path):
    path = config_file(tmp_path, s3.endpoint, s3.access_key, s3.secret_key)
    write_rows(open_disk(output_location(load_config(path))), 0, ROWS)
    command = [sys.executable, "-m", "actors.cli", "analyse", "series", "--config", path, "--to", tmp_path / "results"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    stations = pq.read_table(done.stdout.splitlines()[0]).column("station").to_pylist()
    assert set(stations) == {one.station for one in CITY}
