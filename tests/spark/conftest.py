"""Provides one shared Spark session, and marks the tests that use it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from pyspark.sql import SparkSession

from cluster.spark import session
from tests.spark.query import QUICK

SHARED = {
    "spark.master": "local[2]",
    "spark.sql.shuffle.partitions": 2,
    # Without Hadoop's native library, the default manager starts several `readlink` processes per checkpoint file.
    "spark.sql.streaming.checkpointFileManagerClass": (
        "org.apache.spark.sql.execution.streaming.checkpointing.FileSystemBasedCheckpointFileManager"
    ),
    "spark.sql.streaming.checkpoint.fileChecksum.enabled": "false",
    # Otherwise each streaming query gets its own class loader and its own Python workers.
    "spark.sql.artifact.isolation.enabled": "false",
    # Call sites of expressions and formatted plans serve only error messages and the web UI.
    "spark.python.sql.dataFrameDebugging.enabled": "false",
    "spark.sql.ui.explainMode": "simple",
}
"""Settings that make the shared session faster. The query that `kills.py` kills runs without them."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if "tests/spark/" in item.nodeid:
            item.add_marker(pytest.mark.spark)


@pytest.fixture(scope="session")
def spark() -> Iterator[SparkSession]:
    found = session("tests", **QUICK, **SHARED)
    yield found
    found.stop()
