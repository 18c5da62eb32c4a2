"""Waits for a table of the pipeline, and does its work in this process if no pipeline runs."""

import time
from functools import partial

import click
import msgspec
from msgspec.structs import replace

from actors.tools.commands.failures import CommandFailure
from actors.tools.commands.running import run
from cluster.config import Config
from cluster.errors import KittiwakeError
from cluster.health.pipeline_status import PipelineReport, TableStatus

POLL_S = 1.0
FAILING_S = 10.0
"""A command gives up on a table whose round fails this long after the request. A reload has arrived by then."""


def reported(config: Config) -> PipelineReport | None:
    """Return the report that the running cluster has of its pipeline, if any."""
    from actors.broker.clients.admin_client import read_status

    try:
        return msgspec.convert(run(lambda _: read_status(config)).get("pipeline"), PipelineReport | None)
    except KittiwakeError:
        return None


def finish(config: Config, name: str) -> TableStatus:
    """Wait until a table has finished its tasks and has caught up. Run the rounds here if no pipeline does."""
    from actors.services.pipeline.loader import describe, without_token
    from actors.services.pipeline.owning import OwnTables
    from actors.services.pipeline.places import log_or_empty, settings_of
    from cluster.spark.pipeline import rounds, tuning
    from cluster.spark.pipeline.status import read_status

    settings = settings_of(config)
    config = replace(config, pipeline=replace(settings, tables={name: settings.tables[name]}))
    begun_s = time.time()
    loaded_s = None  # when the rows had caught up; the aggregates follow in a second stage
    shown = ""
    local_pipeline = None
    while True:
        # New readings may keep arriving, so each stage only has to pass the moment at which it began.
        (current,), now_s = read_status(log_or_empty(config), settings_of(config)), time.time()
        if current.error and current.task != "erasing":
            raise CommandFailure(current.error)
        if not current.task and (not current.lag_rows or current.lag_s < now_s - begun_s):
            loaded_s = loaded_s or now_s
            if current.aggregates_lag_s <= now_s - loaded_s:
                return current
        progress = current.task or f"{current.rows:,} rows; {current.lag_rows:,} rows of the output are unread"
        if shown != (shown := f"table {name}: {progress}"):
            click.echo(shown, err=True)
        report = reported(config)
        if report is not None and report.state in ("starting", "running") and _has_table(report, name):
            # During a long round, the report still has the error of the round before.
            is_recent = report.time_s - report.round_at_s <= now_s - begun_s - FAILING_S
            if is_recent and report.failing_s.get(name, 0) >= FAILING_S:
                raise CommandFailure(next(one.error for one in report.tables if one.name == name))
            time.sleep(POLL_S)
            continue
        if local_pipeline is None:
            try:
                spark = tuning.pipeline_session(config.name, settings.spark)
            except Exception as failure:  # its message may quote a token
                raise CommandFailure(describe(failure)) from None
            permitted = OwnTables(config).permitted().settings
            local_pipeline = rounds.Pipeline(spark, log_or_empty(config), permitted, partial(click.echo, err=True))
        if error := local_pipeline.run_round()[0].error:
            raise CommandFailure(without_token(error))


def _has_table(report: PipelineReport, name: str) -> bool:
    return not report.tables or any(one.name == name for one in report.tables)
