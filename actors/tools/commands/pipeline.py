"""`kittiwake pipeline`: runs the Spark pipeline, shows its tables, and rebuilds one."""

import json
import time

import click
import msgspec
from msgspec.structs import replace

from actors.broker.monitoring.text_table import table
from actors.broker.process.streams import guard_streams
from actors.tools.commands.choosing import chosen_config
from actors.tools.commands.erase import erase
from actors.tools.commands.failures import CommandFailure
from actors.tools.commands.options import cluster_option, json_option
from actors.tools.commands.pipeline_import import import_files
from actors.tools.commands.pipeline_waiting import finish, reported
from actors.tools.commands.running import run
from cluster.health.pipeline_status import PipelineReport
from cluster.health.verdict import faults_of, pipeline_flows, verdict_lines
from cluster.helpers.quantities import duration_text


@click.group(short_help="Run, show and rebuild the tables of the Spark pipeline.")
def pipeline() -> None:
    """Work with the pipeline in a cluster's configuration, which loads the readings into Delta Lake tables.

    \b
    kittiwake pipeline status
    kittiwake pipeline rebuild air
    kittiwake pipeline run --config cluster.yaml
    """


pipeline.add_command(erase)
pipeline.add_command(import_files)


@pipeline.command("run", short_help="Run the pipeline until Ctrl-C.")
@cluster_option
def run_pipeline(config_path: str | None) -> None:
    """Run the pipeline until Ctrl-C, and restart it if it fails. The cluster need not be running.

    `kittiwake up` and `kittiwake edge` do this themselves, unless pipeline.supervised is false.

    \b
    kittiwake pipeline run --config cluster.yaml
    """
    from actors.broker.process.logs import Info, logging_to_stderr, report
    from actors.services.pipeline.places import settings_of
    from actors.services.pipeline.supervisor import pipeline_process, run_until_cancelled

    guard_streams()
    config = chosen_config(config_path)
    settings = settings_of(config)
    if settings.supervised and reported(config) is not None:
        raise CommandFailure("the running cluster runs this pipeline itself; set pipeline.supervised to false first")
    with logging_to_stderr(config.log):
        report(Info(f"loading {', '.join(settings.tables)}; `kittiwake pipeline status` shows the progress"))
        run(lambda _: run_until_cancelled(pipeline_process(config, report)))


@pipeline.command(short_help="Show each table's rows, lag and last error.")
@cluster_option
@json_option
@click.pass_context
def status(ctx: click.Context, config_path: str | None, as_json: bool) -> None:
    """Show each table's rows, lag and last error. With --config FILE, the cluster need not be running.

    Exit code 1 if the pipeline is unhealthy, or if no running cluster has a report of it.

    \b
    kittiwake pipeline status --json
    """
    from actors.services.pipeline.places import table_statuses

    config = chosen_config(config_path)
    report = reported(config)
    if report is None:
        error = "no running cluster has a report of it; `kittiwake up` and `kittiwake edge` start it"
        report = PipelineReport(state="down", error=error)
    if report.state == "down":
        report = replace(report, tables=table_statuses(config), time_s=time.time())
    # A short silence is a restart, which the verdict excuses. Without a cluster, its length is unknown.
    is_unknown = report.state == "down" and not report.quiet_s
    faults = faults_of(pipeline_flows(replace(report, state="failed") if is_unknown else report))
    if as_json:
        click.echo(json.dumps(msgspec.to_builtins(report) | {"health": msgspec.to_builtins(faults)}, indent=2))
    else:
        click.echo("\n".join([*_lines(report), *verdict_lines(faults)]))
    ctx.exit(1 if faults else 0)


def _lines(report: PipelineReport) -> list[str]:
    rows: list[tuple[str, ...]] = [
        ("TABLE", "ROWS", "UNREAD", "LAG", "RESCUED", "REJECTED", "MISSED", "OVERTAKEN IN", "LAST ERROR")
    ]
    for one in report.tables:
        counts = (f"{count:,}" for count in (one.rescued, one.rejected, one.gaps))
        lag, overtaken = _duration(max(one.lag_s, one.aggregates_lag_s)), _duration(one.overtaken_in_s)
        rows.append((one.name, f"{one.rows:,}", f"{one.lag_rows:,}", lag, *counts, overtaken, one.error))
    detail = report.error or report.progress
    return [
        f"the pipeline {'has' if report.state == 'failed' else 'is'} {report.state}" + f": {detail}" * bool(detail),
        table(rows),
        *(f"table {one.name} has rescued {_latest(one.rescued_values)}" for one in report.tables if one.rescued_values),
        *(
            f"table {one.name} has left out {count:,} messages that are not readings (see its setting `messages`)"
            for one in report.tables
            if (count := one.not_readings)
        ),
        *(f"table {one.name} is {one.task}" for one in report.tables if one.task),
        *(f"{one.table} to {one.to}: {one.error or ('sending' if one.lag_s else 'ok')}" for one in report.exports),
    ]


def _latest(counts: dict[str, int]) -> str:
    names = [f"{name!r} ({count:,})" for name, count in reversed(counts.items())]
    return ", ".join(names[:10]) + " and more; see --json" * (len(names) > 10)


def _duration(seconds: float | None) -> str:
    return duration_text(max(seconds, 0)) if seconds else "-"


@pipeline.command(short_help="Apply the current settings to a table's old rows.")
@click.argument("name", metavar="TABLE")
@cluster_option
@click.option("--discard-history", is_flag=True, help="Empty TABLE, and load only what the matched output still has.")
@click.option("--cancel", is_flag=True, help="Give up an unfinished rebuild, and keep TABLE as it is.")
def rebuild(name: str, config_path: str | None, discard_history: bool, cancel: bool) -> None:
    """Build TABLE and its aggregates again with the current settings, from its own rows and its rejected rows.

    A changed filter applies to the readings that the matched output still has.

    A running pipeline does the work, and this command shows its progress. After editing the table's settings, run
    `kittiwake reload` first. If no pipeline runs, this command starts Spark itself.

    \b
    kittiwake pipeline rebuild air
    """
    from actors.services.pipeline.owning import OwnTables
    from actors.services.pipeline.places import log_of, settings_of
    from cluster.spark.pipeline.rebuilding import request_rebuild

    config = chosen_config(config_path)
    OwnTables(config).check(name)
    request_rebuild(log_of(config), settings_of(config), name, discard_history=discard_history, cancel=cancel)
    if cancel:
        click.echo(f"table {name} is no longer to be rebuilt")
        return
    done = "was emptied" if discard_history else "will be rebuilt"
    click.echo(f"table {name} {done}; after Ctrl-C, the pipeline continues the rebuild", err=True)
    found = finish(config, name)
    click.echo(f"table {name} has {found.rows:,} rows, {found.rescued:,} rescued values, {found.rejected:,} rejected")
