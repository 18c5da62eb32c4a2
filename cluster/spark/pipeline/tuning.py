"""The settings of Spark and its JVM, for a process that runs many small queries and a few large ones."""

from typing import Any

from pyspark.sql import SparkSession

from cluster.spark.session import JAVA_OPTIONS, QUERY_SETTINGS, configured, plain_session
from cluster.spark.versions import check_versions

INTERPRETED_ROWS = 5000
"""For up to this many rows, generating and compiling code takes longer than it saves."""
SESSION = {
    # Spark's planner is too large for the optimizing compiler to pay off, so only much hotter code gets it.
    JAVA_OPTIONS: (
        "-XX:+UseParallelGC -XX:Tier4InvocationThreshold=200000 -XX:Tier4MinInvocationThreshold=24000 "
        "-XX:Tier4CompileThreshold=600000 -XX:Tier4BackEdgeThreshold=1000000"
    ),
    # These two serve only error messages and the web UI.
    "spark.python.sql.dataFrameDebugging.enabled": "false",
    "spark.sql.ui.explainMode": "simple",
}
"""The settings for a session that runs nothing but the pipeline."""
ON_DEMAND = {
    "spark.dynamicAllocation.enabled": "true",
    "spark.dynamicAllocation.shuffleTracking.enabled": "true",  # so that the workers need no shuffle service
    # No data outlive a step, but Spark would keep an executor until the driver's JVM has collected their objects.
    "spark.dynamicAllocation.shuffleTracking.timeout": "60s",
    "spark.executor.cores": "1",  # by default, the first executor takes all cores of its worker
}
"""The settings with which an idle pipeline leaves a standalone cluster's cores to others."""
SETTINGS = QUERY_SETTINGS | {
    "spark.sql.caseSensitive": "false",
    "spark.sql.codegen.hugeMethodLimit": "8000",  # the JVM only interprets a generated method that is longer
    "spark.sql.constraintPropagation.enabled": "false",
    "spark.sql.timestampType": "TIMESTAMP_LTZ",
    "spark.sql.legacy.timeParserPolicy": "CORRECTED",
    "spark.sql.parquet.datetimeRebaseModeInWrite": "CORRECTED",
    "spark.sql.parser.escapedStringLiterals": "false",
}


def pipeline_session(cluster_name: str, master: str | None) -> SparkSession:
    """Start the Spark session in which a cluster's pipeline runs."""
    settings: dict[str, Any] = dict(SESSION)
    if (master or "").startswith("spark://"):
        settings |= {name: value for name, value in ON_DEMAND.items() if configured(name) is None}
    check_versions(spark := plain_session(f"kittiwake-{cluster_name}", master=master, **settings))
    return spark


def tune(spark: SparkSession, rows: int) -> None:
    """Prepare the session for a step that reads about this many rows."""
    # A Connect server replaces a session that has been idle, and the new one has the server's settings.
    for name, value in SETTINGS.items():
        spark.conf.set(name, value)
    spark.conf.set("spark.sql.codegen.factoryMode", "FALLBACK" if rows > INTERPRETED_ROWS else "NO_CODEGEN")
    spark.conf.set("spark.sql.subexpressionElimination.enabled", rows > INTERPRETED_ROWS)
    fuse(spark, False)


def fuse(spark: SparkSession, is_fused: bool) -> None:
    """Switch whole-stage code generation on or off. It is faster, but a long query exceeds Java's 64 KB per method."""
    spark.conf.set("spark.sql.codegen.wholeStage", is_fused)


def limit_decoded_rows(spark: SparkSession, row_bytes: int) -> None:
    """Make Spark decode about 32 MiB at a time if the rows are large, because its default can take gigabytes."""
    spark.conf.set("spark.sql.parquet.columnarReaderBatchSize", str(max(2**25 // max(row_bytes, 2**13), 1)))
