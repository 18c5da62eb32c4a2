"""`kittiwake pipeline import`: loads files of old readings straight into a table."""

from datetime import tzinfo
from typing import TYPE_CHECKING

import click

from actors.tools.commands.choosing import chosen_config
from actors.tools.commands.failures import CommandFailure
from actors.tools.commands.input_files import format_option, listed, paths_argument
from actors.tools.commands.options import cluster_option
from actors.tools.commands.pipeline_waiting import finish
from actors.tools.commands.table_options import table_options
from actors.tools.commands.time_options import dates_option, parse_zone
from actors.tools.commands.troubles import show_troubles
from cluster.config.pipeline import REJECTED_SUFFIX, PipelineSettings
from cluster.helpers.quantities import plural
from cluster.helpers.timestamps import Order, iso_text
from cluster.readings import TableOptions

if TYPE_CHECKING:
    from cluster.spark.pipeline.staging import FileOutcome


@click.command("import", short_help="Load files of old readings into a table.")
@paths_argument
@cluster_option
@click.option("--table", "name", metavar="TABLE", help="The table, if the pipeline has several.")
@format_option
@click.option(
    "--time-attribute",
    metavar="NAME",
    help="The column with a reading's time, or several, as in Date+Time. Default: the table's, or else detected.",
)
@dates_option
@click.option(
    "--timezone", callback=parse_zone, metavar="ZONE", help="The zone of times that name none. Default: the table's."
)
@click.option("--force", is_flag=True, help="Also import the files that the table has imported before.")
@table_options
@click.pass_context
def import_files(
    ctx: click.Context,
    paths: tuple[str, ...],
    config_path: str | None,
    name: str | None,
    format: str | None,
    time_attribute: str | None,
    dates: Order | None,
    timezone: tzinfo | None,
    force: bool,
    table: TableOptions,
) -> None:
    """Load the readings in each PATH into a table and its aggregates. They reach no subscriber, rule or sink.

    PATH is a CSV or JSON lines file, optionally gzipped, a Parquet file, or a folder of such files. If a reading has no
    clear time, nothing is imported. In the aggregates, a later line or file replaces an earlier one's reading of the
    same device, quantity and time. A file that has been imported before is skipped.

    A running pipeline does the loading, and this command shows its progress. If no pipeline runs, it starts Spark
    itself. Exit code 1 if a line was invalid; the other lines are imported.

    \b
    kittiwake pipeline import exports/ --table meters
    kittiwake pipeline import 2025.parquet corrections.csv
    """
    from actors.services.pipeline.owning import OwnTables
    from actors.services.pipeline.places import log_or_empty, settings_of
    from cluster.spark.pipeline.delta import Table
    from cluster.spark.pipeline.staging import ImportOptions, request_import

    config = chosen_config(config_path)
    settings, files = settings_of(config), listed(paths, format)
    name = _table_name(settings, name)
    if time_attribute == "":
        raise CommandFailure("an import needs each reading's own time, so --time-attribute cannot be empty")
    own = OwnTables(config)
    own.check(name)
    outcomes: list[FileOutcome] = []

    def show(outcome: FileOutcome) -> None:
        outcomes.append(outcome)
        _show_file(outcome)

    options = ImportOptions(table, time_attribute, dates, timezone, force)
    before = request_import(log_or_empty(config), settings, name, files, options, show)
    if before.waiting:
        click.echo("loading; after Ctrl-C, the pipeline or this command continues", err=True)
    finish(config, name)
    loaded = Table(own.lake, name)
    loaded.refresh()
    after = loaded.state.imports
    rows, rejected, left_out = (
        after.rows - before.rows,
        after.rejected - before.rejected,
        after.left_out - before.left_out,
    )
    counts = [f"table {name}: imported {plural(rows, 'row')}"]
    counts += [f"{rejected:,} failed an expectation, and are in {name}{REJECTED_SUFFIX}"] * bool(rejected)
    counts += [f"{left_out:,} are left out by its filter or by an erasure"] * bool(left_out)
    click.echo("; ".join(counts))
    if before.waiting and rows + rejected + left_out < sum(one.report.published for one in outcomes):
        raise CommandFailure("the import is incomplete, because the table was emptied or lost files; run it again")
    ctx.exit(1 if any(one.report.faults for one in outcomes) else 0)


def _table_name(settings: PipelineSettings, given: str | None) -> str:
    names = ", ".join(settings.tables)
    if given is None and len(settings.tables) > 1:
        raise CommandFailure(f"the pipeline has the tables {names}; choose one with --table")
    if given is not None and given not in settings.tables:
        raise CommandFailure(f"the pipeline has no table {given}; its tables are {names}")
    return given or next(iter(settings.tables))


def _show_file(outcome: FileOutcome) -> None:
    name, report = outcome.file.name, outcome.report
    if outcome.is_loading:
        click.echo(f"{name}: not read again, because its earlier import has not finished, and continues", err=True)
        return
    if outcome.imported_before_us is not None:
        when = iso_text(outcome.imported_before_us, "seconds")
        click.echo(f"{name}: skipped, because the same content was imported at {when}; see --force", err=True)
        return
    unused = f"; {plural(report.unused_rows, 'row')} could not be used" * bool(report.unused_rows)
    click.echo("\n  ".join([f"{name}: {plural(report.published, 'reading')}{unused}", *outcome.remarks]), err=True)
    show_troubles(report)
