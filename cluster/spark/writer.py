"""The writers of the `kittiwake` data source, which publish each row of a query once.

    means.writeStream.format("kittiwake").option("name", "means").option("checkpointLocation", "state").start(URL)
    readings.write.format("kittiwake").mode("append").save(URL)

The tasks send their rows to the driver, which publishes them. The tasks cannot publish, because Spark may repeat a task
or a micro-batch, and then divide the rows differently. The rows stay in Arrow's format, whose timestamps are in UTC.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pyarrow as pa
from pyspark import TaskContext
from pyspark.sql.datasource import DataSourceArrowWriter, DataSourceStreamArrowWriter, WriterCommitMessage
from pyspark.sql.types import ArrayType, BinaryType, MapType, StructType

from cluster.errors import SparkError
from cluster.helpers.duration import seconds_of
from cluster.helpers.text_files import read_text
from cluster.spark.options import by_lower_name
from cluster.spark.publishing import OUTAGE_S, as_published, publish_rows, publish_table

OPTIONS = ("path", "name", "user", "passwordFile", "ca", "timeout")
STREAM_OPTIONS = (*OPTIONS, "checkpointLocation", "queryName")


@dataclass
class TaskRows(WriterCommitMessage):
    query: str
    """The query's ID, which Spark keeps in the checkpoint. Empty for a batch query."""
    batches: list[pa.RecordBatch]


class _Writer:
    def __init__(self, options: dict[str, str], schema: StructType) -> None:
        self._options = options
        for column in schema.fields:
            if isinstance(column.dataType, ArrayType | BinaryType | MapType | StructType):
                raise SparkError(f"column {column.name} is {column.dataType.simpleString()}, which no attribute can be")
        try:
            self._timeout_s = seconds_of(options.get("timeout", OUTAGE_S), "option timeout")
        except ValueError as error:
            raise SparkError(str(error)) from None
        if self._timeout_s <= 0:
            raise SparkError(f"option timeout takes a positive duration, not {options['timeout']!r}")

    def _connection(self) -> dict[str, Any]:
        login = {name: self._options.get(name) for name in ("user", "ca")}
        if file := self._options.get("passwordfile"):
            login["password"] = read_text(Path(file)).rstrip("\r\n")
        return {**login, "timeout_s": self._timeout_s}


class BatchWriter(_Writer, DataSourceArrowWriter):
    """Publishes the rows in the DataFrame's order, once all tasks have succeeded."""

    def __init__(self, options: Mapping[str, str], schema: StructType, overwrite: bool) -> None:
        super().__init__(by_lower_name(options, OPTIONS), schema)
        if overwrite or not self._options.get("path"):
            raise SparkError("rows can only be appended, to the broker's URL: mode('append').save(URL)")

    def write(self, iterator: Iterator[pa.RecordBatch]) -> TaskRows:
        return TaskRows("", list(iterator))

    def commit(self, messages: list[WriterCommitMessage | None]) -> None:
        if batches := [batch for one in messages if isinstance(one, TaskRows) for batch in one.batches]:
            table = as_published(pa.Table.from_batches(batches), self._options.get("name"))
            publish_table(table, self._options["path"], **self._connection())


class StreamWriter(_Writer, DataSourceStreamArrowWriter):
    """Sorts each micro-batch, so that its rows get the same sequence numbers if Spark repeats it."""

    def __init__(self, options: Mapping[str, str], schema: StructType) -> None:
        super().__init__(by_lower_name(options, STREAM_OPTIONS), schema)
        if not (self._options.get("path") and self._options.get("name")):
            raise SparkError("give the broker's URL and a name for the results: option('name', NAME).start(URL)")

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
        publish_rows(rows.to_batches(), url, name=name, batch=tasks[0].query, number=batchId, **self._connection())
