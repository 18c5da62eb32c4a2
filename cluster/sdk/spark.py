"""Reads the matched output and the pipeline's tables with Apache Spark. Requires the `spark` extra."""

from cluster.errors import SparkError
from cluster.spark import distance, find_java, flag, follow, number, read, read_table, readings, register, session, text

__all__ = [
    "SparkError",
    "distance",
    "find_java",
    "flag",
    "follow",
    "number",
    "read",
    "read_table",
    "readings",
    "register",
    "session",
    "text",
]
