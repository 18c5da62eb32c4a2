"""The pipeline's process on a standalone cluster, which reads and writes SeaweedFS through Hadoop's `s3a`."""

import asyncio
import contextlib
import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from actors.broker.storage.output_storage import output_location
from actors.services.pipeline.places import settings_of, table_statuses
from bench.common.servers import LOOPBACK, s3_server, serving
from cluster.config import load_config
from cluster.output.disk import open_disk
from tests.spark.clusters import ROOT, Installation
from tests.support.maven import jars
from tests.support.output.pipeline_oracle import assert_equals_batch_run, eventually
from tests.support.output.rows import readings
from tests.support.output.s3 import config_file, no_ambient_credentials  # noqa: F401
from tests.support.output.written_rows import write_rows
from tests.support.outside import needs_programs
from tests.support.waiting import deadline

pytestmark = pytest.mark.slow


def rotated_keys(s3, credentials):
    """Restart SeaweedFS with another secret key, because `weed server` reads its keys only once."""
    folder, command = Path(f"/proc/{s3.pid}/cwd").resolve(), Path(f"/proc/{s3.pid}/cmdline").read_text()
    for keys in (credentials, folder / "s3.json"):
        keys.write_text(keys.read_text().replace(s3.secret_key, "rotated"))
    os.kill(s3.pid, signal.SIGKILL)
    os.waitid(os.P_PID, s3.pid, os.WEXITED | os.WNOWAIT)
    return serving(command.split("\0")[:-1], (LOOPBACK, int(s3.endpoint.rpartition(":")[2])), cwd=folder)


def test_a_cluster_loads_the_tables_also_after_the_keys_are_rotated(tmp_path):
    needs_programs("weed")
    spark = Installation(tmp_path)
    (hadoop,) = spark.home.glob("jars/hadoop-client-api-*.jar")
    libraries = os.pathsep.join(jars(f"org.apache.hadoop:hadoop-aws:{hadoop.stem.rpartition('-')[2]}"))
    options = [f"--conf=spark.{one}.extraClassPath={libraries}" for one in ("driver", "executor")]
    # With this provider alone, a region and AWS_EC2_METADATA_DISABLED, no JVM can ask a cloud's metadata service.
    provider = "org.apache.hadoop.fs.s3a.SimpleAWSCredentialsProvider"
    options += [f"--conf=spark.hadoop.fs.s3a.aws.credentials.provider={provider}", "--conf=spark.cores.max=1"]

    async def loaded():
        async with deadline(2):
            while (status := table_statuses(config)[0]).lag_rows or status.aggregates_lag_s:
                assert process.poll() is None
                await asyncio.sleep(1)
        assert_equals_batch_run(output_location(config), settings_of(config))

    def is_serving():
        with contextlib.suppress(OSError):
            open_disk(settings_of(config).to).upload("probe", bytes(100_000))
            return not table_statuses(config)[0].error

    with s3_server() as s3, spark.standalone() as master:
        place = {"to": "s3://city/lake", "endpoint": s3.endpoint, "region": "us-east-1", "credentials_file": "s3.ini"}
        tables = {"air": {"expect": {"plausible": "no2 < 150"}, "every": ["1h"]}}
        pipeline = place | {"spark": master, "supervised": False, "tables": tables}
        config = load_config(
            path := config_file(tmp_path, s3.endpoint, s3.access_key, s3.secret_key, pipeline=pipeline)
        )
        write_rows(open_disk(output_location(config)), 0, readings(0, 200))
        submit = shlex.join(spark.submit(master, *options, "pyspark-shell")[1:])
        command = [sys.executable, "-m", "actors.cli", "pipeline", "run", "--config", path]
        with subprocess.Popen(command, cwd=ROOT, env=spark.environment | {"PYSPARK_SUBMIT_ARGS": submit}) as process:
            try:
                asyncio.run(loaded())
                with rotated_keys(s3, tmp_path / "s3.ini"):
                    asyncio.run(eventually(is_serving))
                    write_rows(open_disk(output_location(config)), 0, readings(200, 100))
                    asyncio.run(loaded())
            finally:
                process.terminate()
    assert any("s3a://city/lake/air/" in one.read_text() for one in tmp_path.glob("worker-*/*/*/stderr"))
