"""Runs each line of stdin in Spark SQL with delta-spark, and answers with JSON: the rows, or an error's text."""

import json
import sys

from cluster.spark import session

SETTINGS = {
    "spark.sql.extensions": "io.delta.sql.DeltaSparkSessionExtension",
    "spark.sql.catalog.spark_catalog": "org.apache.spark.sql.delta.catalog.DeltaCatalog",
    "spark.databricks.delta.retentionDurationCheck.enabled": "false",
    # The defaults start 50 and 10,000 tasks.
    "spark.databricks.delta.snapshotPartitions": 1,
    "spark.sql.sources.parallelPartitionDiscovery.parallelism": 1,
    "spark.sql.shuffle.partitions": 1,
}

if __name__ == "__main__":
    spark = session("delta", master="local[1]", **SETTINGS, **json.loads(sys.argv[1]))
    for statement in sys.stdin:
        try:
            answer = [json.loads(one) for (one,) in spark.sql(statement).selectExpr("to_json(struct(*))").collect()]
        except Exception as error:
            answer = str(error)[:2000]
        print("answer", json.dumps(answer), flush=True)
