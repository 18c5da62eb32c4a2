"""`kittiwake pipeline`: runs the Spark pipeline, shows its tables, rebuilds one, and erases a device."""

import json
import time
from contextlib import closing
from functools import partial

import click
import msgspec
from msgspec.structs import replace

from actors.broker.monitoring.text_table import table
from actors.broker.process.streams import guard_streams
from actors.tools.commands.choosing import chosen_config
from actors.tools.commands.failures import CommandFailure
from actors.tools.commands.options import cluster_option, json_option
from actors.tools.commands.running import run
from cluster.config import Config
from cluster.config.pipeline import ERASED, REJECTED_SUFFIX
from cluster.errors import KittiwakeError
from cluster.health.pipeline_status import PipelineReport, TableStatus
from cluster.health.verdict import faults_of, pipeline_flows, verdict_lines
from cluster.helpers.quantities import duration_text

POLL_S = 1.0
FAILING_S = 10.0
"""A command gives up on a table whose round fails this long after the request. A reload has arrived by then."""


@click.group(short_help="Run, show and rebuild the tables of the Spark pipeline.")
def pipeline() -> None:
    """Work with the pipeline in a cluster's configuration, which loads the readings into Delta Lake tables.

    \b
    kittiwake pipeline status
    kittiwake pipeline rebuild air
    kittiwake pipeline run --config cluster.yaml
    """


def _reported(config: Config) -> PipelineReport | None:
    """Return the report that the running cluster has of its pipeline, if any."""
    from actors.broker.clients.admin_client import read_status

    try:
        return msgspec.convert(run(lambda _: read_status(config)).get("pipeline"), PipelineReport | None)
    except KittiwakeError:
        return None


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
    if settings.supervised and _reported(config) is not None:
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
    report = _reported(config)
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
    found = _finish(config, name)
    click.echo(f"table {name} has {found.rows:,} rows, {found.rescued:,} rescued values, {found.rejected:,} rejected")


@pipeline.command(short_help="Delete a device's readings and aggregates.")
@click.argument("device")
@cluster_option
@click.option("--key", "keys", multiple=True, help="An attribute that names DEVICE. The default is the tables' key.")
def erase(device: str, config_path: str | None, keys: tuple[str, ...]) -> None:
    """Delete the readings that DEVICE has sent until now from all tables, their aggregates and PostgreSQL.

    DEVICE is the name in the aggregates' column `key`. This cannot be undone, not even by a rebuild. The command ends
    with a list of the places where copies remain. If no pipeline runs, it starts Spark itself.

    \b
    kittiwake pipeline erase anna
    """
    from actors.broker.startup.owners import foreign_tables
    from actors.services.pipeline.owning import OwnTables
    from actors.services.pipeline.places import settings_of
    from cluster.spark.pipeline import delta, erasing, state
    from cluster.spark.retention import RETENTIONS

    config = chosen_config(config_path)
    settings, failures = settings_of(config), []
    key_names, *other_keys = [keys] if keys else {one.keys for one in settings.tables.values()}
    if other_keys or not device:
        raise CommandFailure("the tables have different keys; choose one with --key" if device else "DEVICE is empty")
    own = OwnTables(config)
    lake, erasure = own.lake, state.Erasure(device, key_names, time.time_ns() // 1000)
    request = erasing.request_erasure(lake, erasure, spared=foreign_tables(config, lake))
    click.echo(f"erasing {device}; after Ctrl-C, run this command again", err=True)
    open_table = partial(delta.Table, lake)
    copies = []  # the places where the device's data may remain, for the final message
    unhandled = {folder for folder in lake.names("") if folder[0] not in "_."}  # the tables not erased so far
    for name in settings.tables:
        try:
            own.check(name)
            _finish(config, name)
            aggregates = erasing.aggregates_of(open_table, name)
            family = [
                one for one in (open_table(name), open_table(name + REJECTED_SUFFIX), *aggregates) if one.refresh()
            ]
            count = family[0].state.erased[request].rows if family and request in family[0].state.erased else 0
            click.echo(f"table {name}: erased {count:,} rows" + ("" if count else f"; none had the name {device!r}"))
            unhandled -= {one.name for one in family}
            for one in family:
                retention = one.delta.metadata().configuration.get(RETENTIONS[0], "1 week").removeprefix("interval ")
                copies.append(f"old versions of {one.name}: {retention} and 10 minutes, if the pipeline runs")
            for one in aggregates if settings.postgres else ():
                from actors.services.pipeline.postgres import PostgresCopy

                with closing(PostgresCopy(config)) as copy:
                    copy.send(one.name, only_known=one.name.rpartition("_")[2] not in settings.tables[name].every)
                click.echo(f"{one.name} in PostgreSQL is up to date")
        except (CommandFailure, KittiwakeError) as error:
            failures.append(f"table {name}: {str(error).removeprefix(f'table {name} ')}")
    age_s = config.output.retention_age_s
    copies += [
        f"aggregates of expired rows, in a table whose key is no longer {', '.join(key_names)}: until they expire",
        "files that other programs wrote into these tables: until you run VACUUM",
        *(f"{one}, in the lake and in PostgreSQL: not erased" for one in sorted(unhandled)),
        "the matched output: " + (f"up to {duration_text(age_s * 1.25)}" if age_s else "no limit of age is set"),
        "retained messages, queues of sessions, dead letters: until they are replaced, delivered or expire",
        "the web page's history, whose hourly means never expire: until you delete it",
        "backups, sinks, linked brokers, subscribers, versions of an S3 bucket: until you delete them there",
        f"its name, in {ERASED}/ and the tables' state: always, to keep these readings out",
    ]
    click.echo("\n  ".join(["later readings of the device are loaded as usual; copies may remain in", *copies]))
    if failures:
        raise CommandFailure(f"{'; '.join(failures)}; fix that, and run this command again")


def _finish(config: Config, name: str) -> TableStatus:
    """Wait until a table has finished its tasks and has caught up. Run the rounds here if no pipeline does."""
    from actors.services.pipeline.loader import describe, without_token
    from actors.services.pipeline.owning import OwnTables
    from actors.services.pipeline.places import log_of, settings_of, table_statuses
    from cluster.spark.pipeline import rounds

    settings = settings_of(config)
    config = replace(config, pipeline=replace(settings, tables={name: settings.tables[name]}))
    begun_s = time.time()
    loaded_s = None  # when the rows had caught up; the aggregates follow in a second stage
    shown = ""
    local_pipeline = None
    while True:
        # New readings may keep arriving, so each stage only has to pass the moment at which it began.
        (current,), now_s = table_statuses(config), time.time()
        if current.error and current.task != "erasing":
            raise CommandFailure(current.error)
        if not current.task and (not current.lag_rows or current.lag_s < now_s - begun_s):
            loaded_s = loaded_s or now_s
            if current.aggregates_lag_s <= now_s - loaded_s:
                return current
        progress = current.task or f"{current.rows:,} rows; {current.lag_rows:,} rows of the output are unread"
        if shown != (shown := f"table {name}: {progress}"):
            click.echo(shown, err=True)
        report = _reported(config)
        if report is not None and report.state in ("starting", "running") and _has_table(report, name):
            # During a long round, the report still has the error of the round before.
            is_recent = report.time_s - report.round_at_s <= now_s - begun_s - FAILING_S
            if is_recent and report.failing_s.get(name, 0) >= FAILING_S:
                raise CommandFailure(next(one.error for one in report.tables if one.name == name))
            time.sleep(POLL_S)
            continue
        if local_pipeline is None:
            from cluster.spark.session import session

            try:
                spark = session(f"kittiwake-{config.name}", master=settings.spark)
            except Exception as failure:  # its message may quote a token
                raise CommandFailure(describe(failure)) from None
            permitted = OwnTables(config).permitted().settings
            local_pipeline = rounds.Pipeline(spark, log_of(config), permitted, partial(click.echo, err=True))
        if error := local_pipeline.run_round()[0].error:
            raise CommandFailure(without_token(error))


def _has_table(report: PipelineReport, name: str) -> bool:
    return not report.tables or any(one.name == name for one in report.tables)
