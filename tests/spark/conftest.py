"""Provides one shared Spark session and a shared log."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from cluster.spark import session
from tests.spark.query import QUICK, home_without_archives
from tests.support.output.rows import DAY_US, NOON_US, append, readings

SHARED = {
    "spark.master": "local[2]",
    "spark.sql.shuffle.partitions": 2,
    # Without Hadoop's native library, the default manager starts several `readlink` processes per checkpoint file.
    "spark.sql.streaming.checkpointFileManagerClass": (
        "org.apache.spark.sql.execution.streaming.checkpointing.FileSystemBasedCheckpointFileManager"
    ),
    "spark.sql.streaming.checkpoint.fileChecksum.enabled": "false",
    # For the same reason, each new file costs a `chmod` process, and its checksum file costs another.
    "spark.hadoop.fs.file.impl": "org.apache.hadoop.fs.RawLocalFileSystem",
    # Otherwise each streaming query gets its own class loader and its own Python workers.
    "spark.sql.artifact.isolation.enabled": "false",
    # Only a query that appends closed windows needs an extra batch to advance its watermark.
    "spark.sql.streaming.noDataMicroBatches.enabled": "false",
    # Call sites of expressions and formatted plans serve only error messages and the web UI.
    "spark.python.sql.dataFrameDebugging.enabled": "false",
    "spark.sql.ui.explainMode": "simple",
}
"""Settings that make the shared session faster. The query that `kills.py` kills runs without them."""


@pytest.fixture(scope="session")
def spark(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SparkSession]:
    with pytest.MonkeyPatch.context() as patch:
        # Python workers inherit the JVM's environment, in which a later fixture can no longer set this.
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        patch.setenv("SPARK_HOME", home_without_archives(tmp_path_factory.mktemp("spark")))
        found = session("tests", **QUICK, **SHARED)
    yield found
    found.stop()


@pytest.fixture(scope="session")
def two_days(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A log with 800 rows in two slots, which no test changes."""
    path = tmp_path_factory.mktemp("output")
    append(path, 0, readings(0, 400))
    append(path, 0, readings(400, 100, time_us=NOON_US + DAY_US, epoch=2))
    append(path, 3, readings(500, 300))
    return path
