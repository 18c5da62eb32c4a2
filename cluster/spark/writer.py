"""The stream writer of the `kittiwake` data source, which publishes each row of a query once.

    means.writeStream.format("kittiwake").option("name", "means").option("checkpointLocation", "state").start(URL)

The tasks send their rows to the driver, which sorts and publishes the micro-batch. The tasks cannot publish, because a
repeated micro-batch may divide its rows among them differently.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pyarrow as pa
from pyspark import TaskContext
from pyspark.sql.datasource import DataSourceStreamArrowWriter, WriterCommitMessage
from pyspark.sql.types import ArrayType, BinaryType, MapType, StructType

from cluster.errors import SparkError
from cluster.spark.options import by_lower_name
from cluster.spark.publishing import publish_rows

OPTIONS = ("path", "name", "user", "passwordFile", "ca", "checkpointLocation", "queryName")


@dataclass
class TaskRows(WriterCommitMessage):
    query: str
    """The query's ID, which Spark keeps in the checkpoint."""
    batches: list[pa.RecordBatch]


class StreamWriter(DataSourceStreamArrowWriter):
    def __init__(self, options: Mapping[str, str], schema: StructType) -> None:
        self._options = by_lower_name(options, OPTIONS)
        if not (self._options.get("path") and self._options.get("name")):
            raise SparkError("give the broker's URL and a name for the results: option('name', NAME).start(URL)")
        for column in schema.fields:
            if isinstance(column.dataType, ArrayType | BinaryType | MapType | StructType):
                raise SparkError(f"column {column.name} is {column.dataType.simpleString()}, which no attribute can be")

    def write(self, iterator: Iterator[pa.RecordBatch]) -> TaskRows:
        task = TaskContext.get()
        query = task and task.getLocalProperty("sql.streaming.queryId")
        assert query, "the task belongs to no streaming query"
        return TaskRows(query, [batch for batch in iterator if batch.num_rows])

    def commit(self, messages: list[WriterCommitMessage | None], batchId: int) -> None:
        tasks = [one for one in messages if isinstance(one, TaskRows) and one.batches]
        if not tasks:
            return
        rows = pa.Table.from_batches([batch for task in tasks for batch in task.batches])
        order = pa.table(rows.columns, names=[str(place) for place in range(rows.num_columns)])  # names may have dots
        rows = order.sort_by([(name, "ascending") for name in order.column_names]).rename_columns(rows.column_names)
        url, name = self._options["path"], self._options["name"]
        publish_rows(rows.to_batches(4096), url, name=name, batch=tasks[0].query, number=batchId, **self._login())

    def _login(self) -> dict[str, Any]:
        login = {name: self._options.get(name) for name in ("user", "ca")}
        if file := self._options.get("passwordfile"):
            login["password"] = Path(file).read_text(encoding="utf-8").rstrip("\r\n")
        return login
