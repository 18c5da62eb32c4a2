"""`kittiwake demo`: parses the options and runs `actors.tools.demo`."""

import sys
import threading
from pathlib import Path

import click

from actors.broker.process.extras import require_ray
from actors.broker.process.streams import guard_streams
from actors.tools.commands.options import config_option
from actors.tools.commands.running import run
from cluster.messages.documents import OperationStatus


@click.command(short_help="Run a cluster with six subscribers on sample readings.")
@click.option(
    "--data",
    type=click.Path(),
    metavar="DIR",
    help="Replay a folder in the format of Madrid's air-quality files. Default: generated readings.",
)
@click.option("--encoding", metavar="NAME", help="The encoding of the files in --data. Default: UTF-8.")
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    metavar="N",
    help="Publish N readings. Default: 100,000 generated readings, or the whole --data folder.",
)
@click.option(
    "--report",
    "report",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Write the matched output to DIR/output and a report on it to DIR/report.html.",
)
@click.option(
    "--stay/--once",
    default=None,
    help="After the comparison, keep replaying the city for the web page until Ctrl-C, or exit. Default: --stay in "
    "a terminal, unless --limit or --report is given.",
)
@click.option("--open", "opens", is_flag=True, help="Open the web page in a browser.")
@config_option
@click.pass_context
def demo(
    ctx: click.Context,
    data: str | None,
    encoding: str | None,
    limit: int | None,
    report: Path | None,
    stay: bool | None,
    opens: bool,
    config_path: str | None,
) -> None:
    """Run a self-checking demo on this machine.

    Starts a cluster, subscribes six clients with typical filters, publishes readings at full speed, and compares each
    client's notifications with a direct evaluation of its filter. Without --config, the slices start in one process,
    and the cluster splits and adds a matcher under this load. The demo then replays the city on a live map in the
    browser, one hour per second.

    Exit code 0 if every client received exactly the expected readings, once and in order; otherwise 1.

    With --report, a seventh client subscribes to everything, a matcher joins and leaves during the run, and Spark
    builds an HTML report from the matched output: a map, charts, tables, and the latency around each change.

    \b
    kittiwake demo --open
    kittiwake demo --data madrid/ --report out/
    kittiwake demo --config cluster.yaml --limit 500000
    """
    require_ray("`demo`")
    from actors.tools.demo.proof import demo as whole_demo
    from cluster.config import load_config

    guard_streams()
    config = None if config_path is None else load_config(config_path)
    if report is not None:
        from actors.tools.commands.analyse import check_analytics
        from cluster.spark.jobs.options import folder_of

        check_analytics()  # report missing packages before the cluster starts
        folder_of(report)
    if stay is None:
        stay = sys.stdin.isatty() and sys.stdout.isatty() and limit is None and report is None
    open_page = _open_in_browser if opens else None
    outcome = run(
        lambda signals: whole_demo(
            config, data, limit, signals.arm, click.echo, report, encoding=encoding, stay=stay, open_page=open_page
        ),
        fast=True,
    )
    if report is not None:
        click.echo("\nanalysing what the cluster has written")
        click.echo(f"report: {write_report(report, data, outcome.operations).resolve()}")
    ctx.exit(0 if outcome.right else 1)


def _open_in_browser(url: str) -> None:
    import webbrowser

    # Use a thread, because with some browsers the call blocks until the browser exits.
    threading.Thread(target=webbrowser.open, args=(url,), daemon=True).start()


def write_report(folder: Path, data: str | None, operations: list[OperationStatus]) -> Path:
    from actors.tools.commands.analyse import make_report
    from actors.tools.commands.analyse_options import named_operations
    from actors.tools.demo.proof import OUTPUT
    from cluster.config.limits import load_limits
    from cluster.readings.reading import MADRID_COLUMNS, ReadingColumns
    from cluster.spark.jobs.options import JobOptions
    from cluster.spark.jobs.running import Input

    columns = ReadingColumns() if data is None else MADRID_COLUMNS
    options = JobOptions(columns=columns, limits=load_limits(), k=5, operations=named_operations(operations)).check()
    title = "The air of Laro, a city that does not exist" if data is None else "The air of Madrid"
    return make_report(Input(path=str(folder / OUTPUT)), folder, options, title, "2g")
