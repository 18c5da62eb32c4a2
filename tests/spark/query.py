"""A streaming query as a process of its own, to be killed: python -m tests.spark.query LOG CHECKPOINT SINK"""

import os
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import pyspark
from pyspark.errors import PySparkException
from pyspark.sql import SparkSession
from pyspark.sql.streaming import StreamingQuery

from cluster.spark import session

ROWS_MAX = 150
QUICK = {
    "spark.driver.extraJavaOptions": (
        "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:ReservedCodeCacheSize=256m -XX:MetaspaceSize=400m -Xms512m"
        " -XX:+UnlockDiagnosticVMOptions -XX:-BytecodeVerificationRemote -XX:-PrintWarnings"
    ),
    "spark.sql.codegen.wholeStage": "false",
    "spark.sql.codegen.factoryMode": "NO_CODEGEN",
    "spark.sql.adaptive.enabled": "false",
}
"""Spark settings for short queries over few rows. Code generation, the JVM's optimizing compiler and parallel garbage
collection cost more than they save here. The tests assume that interpreted expressions give the same results. The JVM
starts with enough memory for Spark's classes and compiled code, which avoids full collections and recompilation.
It does not verify these classes.
"""


def home_without_archives(folder: Path) -> str:
    """Create a SPARK_HOME in `folder`, with which Python workers import the installed pyspark.

    Spark's own `pyspark.zip` has no bytecode, so each new worker would compile pyspark, and each task would read the
    archive's index again.
    """
    for name in ("bin", "jars"):
        (folder / name).symlink_to(Path(pyspark.__path__[0], name))
    return str(folder)


def start(
    spark: SparkSession, log: Path, checkpoint: Path, sink: Path, rows_max: int = ROWS_MAX, **trigger: object
) -> StreamingQuery:
    """Start a query that copies the log to Parquet files in micro-batches of at most `rows_max` rows."""
    frame = spark.readStream.format("kittiwake").option("maxOffsetsPerTrigger", rows_max).load(str(log))
    writer = frame.writeStream.format("parquet").option("checkpointLocation", str(checkpoint))
    return writer.trigger(**trigger).start(str(sink))  # type: ignore[arg-type]


def forget_last_batch(checkpoint: Path) -> None:
    """Simulate a crash after a batch was applied but before Spark committed it to the checkpoint."""
    last = max((checkpoint / "commits").glob("[0-9]*"), key=lambda each: int(each.name))
    last.unlink()
    last.with_name(f".{last.name}.crc").unlink(missing_ok=True)


CAME_TOO_LATE = "failed to connect back"
"""Spark's error text when a query's Python worker does not connect within 10 s."""


def finish(begin: Callable[[], StreamingQuery]) -> None:
    """Run a query to completion, restarting it if its Python worker timed out on a busy host.

    The restart is safe because the query has not read anything yet.
    """
    while True:
        try:
            begin().awaitTermination()
            return
        except PySparkException as error:
            if CAME_TOO_LATE not in str(error):
                raise


if __name__ == "__main__":
    os.environ["SPARK_HOME"] = home_without_archives(Path(tempfile.mkdtemp(dir=Path(sys.argv[1]).parent)))
    spark = session("to be killed", **{"spark.master": "local[2]", "spark.driver.memory": "512m", **QUICK})
    log, checkpoint, sink = map(Path, sys.argv[1:4])
    finish(lambda: start(spark, log, checkpoint, sink, processingTime="0 seconds"))
