"""Times the loading of a whole log for `cost.py`: python -P bench/spark/bulk.py LOG ROWS REPEATS

Each checkout that is measured runs its own copy of this file.
"""

import json
import sys
import tempfile

from actors.services.pipeline.loader import Loader
from bench.spark.tables import timed
from cluster.config import Config, OutputSettings
from cluster.config.pipeline import PipelineSettings, TableSettings
from cluster.output.reader import open_log
from cluster.spark.pipeline.rounds import Pipeline

TABLES = {"rows": TableSettings(), "with_aggregates": TableSettings(every=("1h", "1d"))}


def main(log: str, rows: int, repeats: int) -> None:
    config = Config(output=OutputSettings(path=log), pipeline=PipelineSettings(to="unused"))
    spark = Loader(config, lambda: None)._start_spark()  # with the settings of the pipeline's own process

    def measure(table: TableSettings) -> tuple[float, float]:
        def load() -> None:
            while (status := pipeline.run_round()[0]).lag_rows or status.aggregates_lag_s:
                assert not status.error, status.error
            assert (status.rows, status.error) == (rows, ""), status

        with tempfile.TemporaryDirectory() as lake:
            pipeline = Pipeline(spark, open_log(log), PipelineSettings(to=lake, tables={"readings": table}))
            return timed(load)

    runs = {"first": [measure(TABLES["with_aggregates"])]}
    print(json.dumps(runs | {name: [measure(one) for _ in range(repeats)] for name, one in TABLES.items()}))
    spark.stop()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
