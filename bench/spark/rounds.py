"""Runs a pipeline's rounds for `lakes.py`, whenever a line arrives: python -P bench/spark/rounds.py CONFIG

It prints a line once Spark has started, and each time that the table has caught up. The lines `rebuild` and
`import PATH` request that first. This file also runs with the packages and the Python of the released baseline.
"""

import sys
from importlib import import_module
from importlib.util import find_spec

from cluster.config import load_config
from cluster.config.pipeline import PipelineSettings
from cluster.output.reader import Log
from cluster.spark.pipeline.rebuilding import request_rebuild
from cluster.spark.pipeline.rounds import Pipeline

FAILURES_MAX = 3
"""A round may fail when a Spark worker is killed, and the next one repeats its work."""
SHELL = "actors.services.pipeline" if find_spec("actors.services") else "actors.pipeline"  # the baseline has the second


def stage(log: Log, settings: PipelineSettings, path: str) -> None:
    # The baseline lacks these modules.
    from actors.tools.commands.input_files import listed
    from cluster.spark.pipeline.staging import ImportOptions, request_import

    (name,) = settings.tables
    request_import(log, settings, name, listed((path,), None), ImportOptions(), lambda _: None)


def main(path: str) -> None:
    config, places, loader = load_config(path), import_module(f"{SHELL}.places"), import_module(f"{SHELL}.loader")
    settings = places.settings_of(config)
    spark = loader.Loader(config, lambda: None)._start_spark()  # with the settings of the pipeline's own process
    pipeline = Pipeline(spark, places.log_of(config), settings)
    print("started", flush=True)
    for line in sys.stdin:
        if line.strip() == "rebuild":
            request_rebuild(places.log_of(config), settings, *settings.tables)
        elif line.startswith("import "):
            stage(places.log_of(config), settings, line.removeprefix("import ").strip())
        errors = []
        while (status := pipeline.run_round()[0]).error or status.lag_rows or status.aggregates_lag_s or status.task:
            errors += [status.error] if status.error else []
            if len(errors) > FAILURES_MAX:
                sys.exit("\n".join(errors))
        print(status.rows, flush=True)
    spark.stop()


if __name__ == "__main__":
    main(sys.argv[1])
