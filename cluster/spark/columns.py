"""The schema of the `kittiwake` data source: the log's columns plus `date`.

Spark requires batches to match its schema exactly, including nullability. A user-supplied schema (`.schema("offset
bigint, numbers map<string,double>")`) selects columns like the `columns` option. Either is needed for column pruning,
which Spark does not push down to Python sources.
"""

from collections.abc import Sequence
from typing import Any

import pyarrow as pa
from pyspark.sql.pandas.types import from_arrow_schema
from pyspark.sql.types import ArrayType, DataType, MapType, StructType

from cluster.errors import SparkError
from cluster.output.schema import SCHEMA

DATE = "date"
COLUMNS = SCHEMA.append(pa.field(DATE, pa.date32(), nullable=False))
"""The log's columns plus the partition column `date`, as `spark.read.parquet` would return them."""
PAYLOAD = "payload"
_ALL = COLUMNS.append(pa.field(PAYLOAD, pa.binary()))
"""A query gets the original payloads only if it names that column, because decoding them is slow."""


def spark_schema(names: Sequence[str] | None = None) -> StructType:
    if names is None:
        return from_arrow_schema(COLUMNS)
    whole = from_arrow_schema(_ALL)
    for name in names:
        _known(name)
    return StructType([whole[name] for name in names])


def arrow_schema(wanted: StructType) -> pa.Schema:
    """Convert a Spark schema to the exact Arrow schema. Raises SparkError for an unknown column or a wrong type."""
    own = from_arrow_schema(_ALL)
    fields = []
    for column in wanted.fields:
        known = _known(column.name)
        expected, given = own[column.name].dataType.simpleString(), column.dataType.simpleString()
        if expected != given:
            raise SparkError(f"column {column.name} is {expected}, not {given}")
        fields.append(pa.field(column.name, _nullable(known.type, column.dataType), column.nullable))
    return pa.schema(fields)


def _known(name: str) -> Any:
    if name not in _ALL.names:
        raise SparkError(f"no column {name}; there are {', '.join(_ALL.names)}")
    return _ALL.field(name)


def _nullable(kind: Any, wanted: DataType) -> Any:
    if isinstance(wanted, MapType):
        return pa.map_(kind.key_type, pa.field("value", kind.item_type, wanted.valueContainsNull))
    if isinstance(wanted, ArrayType):
        return pa.list_(pa.field("element", kind.value_type, wanted.containsNull))
    return kind
