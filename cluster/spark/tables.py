"""Reads a Delta table without Spark's connector: deltalake lists a version's files, and Spark reads them as Parquet."""

import atexit
import json
from pathlib import Path
from urllib.parse import unquote

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.types import StructType

from cluster.errors import SparkError
from cluster.output.disk import open_disk
from cluster.spark.storage import SparkStorage, delta_location
from cluster.spark.versions import check_versions


def read_table(spark: SparkSession, path: str | Path, *, version: int | None = None) -> DataFrame:
    """Return the latest or the given version of a table of the pipeline, such as `lake/air` or `s3://city/lake/air`.

    Raises:
        SparkError: There is no such table or version, or it uses a feature that needs Delta Lake's own reader.
    """
    # The data source's executors import this package, and need not have deltalake.
    from deltalake import DeltaTable
    from deltalake.exceptions import DeltaError

    from cluster.spark.pipeline.features import unreadable_features

    check_versions(spark)
    storage = SparkStorage(spark, open_disk(path))
    uri, options = delta_location(storage.disk, "")
    try:
        table = DeltaTable(uri, version=version, storage_options=options)
        if features := unreadable_features(table):
            raise SparkError(f"{uri} uses {', '.join(features)}; read it with the connector delta-spark")
        files = [unquote(one) for one in table.get_add_actions()["path"].to_pylist()]
    except DeltaError as error:
        wanted = "the Delta table" if version is None else f"version {version}"
        raise SparkError(f"{uri}: cannot read {wanted}: {error}") from error
    if storage.uses_copies:
        atexit.register(storage.close)
    return storage.read(files, StructType.fromJson(json.loads(table.schema().to_json())))
