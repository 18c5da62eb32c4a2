"""The settings of Spark and its JVM, for a process that runs many small queries and a few large ones."""

from __future__ import annotations

from pyspark.sql import SparkSession

from cluster.spark.session import QUERY_SETTINGS

INTERPRETED_ROWS = 5000
"""For up to this many rows, generating and compiling code takes longer than it saves."""
SESSION = {
    # These two serve only error messages and the web UI.
    "spark.python.sql.dataFrameDebugging.enabled": "false",
    "spark.sql.ui.explainMode": "simple",
}
"""The settings for a session that runs nothing but the pipeline."""
SETTINGS = QUERY_SETTINGS | {
    "spark.sql.caseSensitive": "false",
    "spark.sql.codegen.hugeMethodLimit": "8000",  # the JVM only interprets a generated method that is longer
    "spark.sql.timestampType": "TIMESTAMP_LTZ",
    "spark.sql.legacy.timeParserPolicy": "CORRECTED",
    "spark.sql.parquet.datetimeRebaseModeInWrite": "CORRECTED",
    "spark.sql.parser.escapedStringLiterals": "false",
}


def tune(spark: SparkSession, rows: int, *, is_short: bool = False) -> None:
    """Prepare the session for a step that reads about this many rows.

    Args:
        is_short: Whether its query can be compiled into one loop, which must not exceed Java's 64 KB.
    """
    is_compiled = rows > INTERPRETED_ROWS
    # A Connect server replaces a session that has been idle, and the new one has the server's settings.
    for name, value in SETTINGS.items():
        spark.conf.set(name, value)
    spark.conf.set("spark.sql.codegen.wholeStage", is_compiled and is_short)
    spark.conf.set("spark.sql.codegen.factoryMode", "FALLBACK" if is_compiled else "NO_CODEGEN")
