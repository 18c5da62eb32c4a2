"""Reads the matched output through the Spark source, without a JVM."""

from pathlib import Path
from typing import Any

from cluster.spark.source import MatchedOutput


def source(path: Path, **options: str) -> MatchedOutput:
    return MatchedOutput({"path": str(path), **options})


def rows_of(reader: Any, partitions: Any) -> list[dict[str, Any]]:
    batches = [batch for partition in partitions for batch in reader.read(partition)]
    return [row for batch in batches for row in batch.to_pylist()]


def read(path: Path, **options: str) -> list[dict[str, Any]]:
    made = source(path, **options)
    reader = made.reader(made.schema())
    return rows_of(reader, reader.partitions())
