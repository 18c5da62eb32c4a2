"""`kittiwake analyse`: Spark jobs over the log of matched publications. Needs the `spark` extra, but no cluster."""

import logging
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import IO, TYPE_CHECKING, Any

import click

from actors.broker.process.extras import missing_extra
from actors.broker.process.streams import guard_streams
from actors.tools.commands.analyse_options import (
    columns_of,
    follow_options,
    input_of,
    input_options,
    noun_of,
    operations_in,
    reading_options,
    subscriptions_in,
)
from actors.tools.commands.duration import WholeSeconds
from actors.tools.commands.failures import CommandFailure, Interrupted
from actors.tools.commands.running import stop_signals
from cluster.helpers.quantities import plural

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

    from cluster.spark.jobs.options import JobOptions
    from cluster.spark.jobs.running import Input, Progress

_CLEAR_LINE = "\r\x1b[K"
TERMINAL_S, LOG_S = 0.5, 10.0
"""Seconds between progress updates on a terminal, and in a log."""

limits_option = click.option(
    "--limits",
    "limits_path",
    type=click.Path(dir_okay=False),
    metavar="FILE",
    help="Limit values. Default: those of the EU and the WHO for air quality.",
)
transitions_option = click.option(
    "--transitions",
    type=click.File("rb"),
    metavar="FILE",
    help="Output of `kittiwake transitions --json`, used to group view changes into named operations.",
)
margin_option = click.option(
    "--margin",
    type=WholeSeconds(),
    default="10s",
    show_default=True,
    help="Time to include before and after a transition.",
)


@click.group(short_help="Build tables and reports from the matched output.")
def analyse() -> None:
    """Analyse a cluster's matched output with an embedded Spark. No separate Spark or Java installation is needed.

    Each job reads the --input folder and writes Parquet tables to the --to folder. A job with --follow keeps the tables
    up to date until Ctrl-C, and the next run resumes where it stopped.

    \b
    kittiwake analyse series --input OUT --to results --stamps start
    kittiwake analyse exceedances --input OUT --to results --stamps end --timezone Europe/Madrid
    kittiwake analyse topk --input OUT --to results --follow
    kittiwake analyse report --input OUT --to results --stamps start
    """


@analyse.command(short_help="Mean, maximum, 95th percentile and coverage.")
@input_options
@reading_options
@click.option(
    "--interval",
    type=WholeSeconds(),
    default="1h",
    show_default=True,
    help="Expected time between readings, for coverage.",
)
def series(interval: int, **given: Any) -> None:
    """Aggregate the readings of each station and quantity by hour (series_hours) and by day (series_days).

    To keep such aggregates up to date, use `kittiwake pipeline`.
    """
    _run("series", given, interval_s=float(interval))


@analyse.command(short_help="Which limit values were exceeded, where, for how long.")
@input_options
@follow_options
@reading_options
@limits_option
def exceedances(limits_path: str | None, **given: Any) -> None:
    """Compare the readings with limit values.

    Writes the tables exceedances, exceedance_episodes (consecutive exceedances merged) and exceedance_compliance (count
    and hours per year). Limits on single readings add excursions and time_in_range. With --follow, only exceedances of
    hourly limits without groups are written.
    """
    with _analytics():
        from cluster.readings.limits import load_limits

        limits = load_limits(limits_path)
    _run("exceedances", given, limits=limits)


@analyse.command(short_help="The k highest readings of each window.")
@input_options
@follow_options
@reading_options
@click.option("--k", type=click.IntRange(min=1), default=10, show_default=True, help="Readings per window.")
@click.option("--window", type=WholeSeconds(), default="1d", show_default=True, help="Window length.")
@click.option("--slide", type=WholeSeconds(), default="1h", show_default=True, help="Time between window starts.")
def topk(k: int, window: int, slide: int, **given: Any) -> None:
    """Find the k highest readings of each quantity in each sliding window."""
    _run("topk", given, k=k, window_s=window, slide_s=slide)


@analyse.command(short_help="Selectivity, overlap and hot attributes of subscriptions.")
@input_options
@follow_options
@click.option(
    "--open-subscriptions",
    type=click.IntRange(min=1),
    metavar="N",
    help="Number of open subscriptions. The output lacks those that never matched.",
)
@click.option(
    "--status", type=click.File("rb"), metavar="FILE", help="Read that number from `kittiwake status --json` output."
)
@click.option(
    "--publications",
    type=click.IntRange(min=1),
    metavar="N",
    help="Total number of publications, if the output holds only the matched ones.",
)
@click.option(
    "--pairs-of",
    type=click.IntRange(min=2, max=10_000),
    default=200,
    show_default=True,
    metavar="N",
    help="Overlap is counted among the N subscriptions with the most matches.",
)
def interest(
    open_subscriptions: int | None, status: IO[bytes] | None, publications: int | None, pairs_of: int, **given: Any
) -> None:
    """Count matches by subscription, client, attribute and value range, and measure how subscriptions overlap.

    The autoscaler's capacity model accepts the summary, interest.json, as a prior.
    """
    if status is not None and open_subscriptions is None:
        open_subscriptions = subscriptions_in(status)
    _run("interest", given, open_subscriptions=open_subscriptions, publications=publications, pairs_of=pairs_of)


@analyse.command(short_help="Latency from acceptance to release.")
@input_options
@follow_options
@transitions_option
@margin_option
def delay(transitions: IO[bytes] | None, margin: int, **given: Any) -> None:
    """Compute latency percentiles by minute, slot and epoch, and before, during and after each transition.

    With --follow, only the percentiles by minute are computed.
    """
    operations = None if transitions is None else operations_in(transitions)
    _run("delay", given, margin_s=float(margin), operations=operations)


@analyse.command(short_help="One HTML page with maps, plots and tables.")
@input_options
@reading_options
@limits_option
@transitions_option
@margin_option
@click.option("--title", metavar="TEXT", help="Title of the report.")
@click.option("--noun", nargs=2, metavar="ONE MANY", help="The word for a station. Default: the cluster's web.noun.")
@click.option("--k", type=click.IntRange(min=1, max=100), default=5, show_default=True, help="Top readings to show.")
def report(
    limits_path: str | None,
    transitions: IO[bytes] | None,
    margin: int,
    title: str | None,
    noun: tuple[str, str] | None,
    k: int,
    **given: Any,
) -> None:
    """Write DIR/report.html, a self-contained page that opens offline.

    It shows a map of exceedances by station, the minutes out of range, time series, values by hour and weekday, the
    highest readings, and the latency around each transition.
    """
    operations = None if transitions is None else operations_in(transitions)
    with _analytics():
        from cluster.readings.limits import load_limits
        from cluster.spark.jobs.options import JobOptions, folder_of

        options = JobOptions(
            columns=columns_of(given),
            limits=load_limits(limits_path),
            k=k,
            margin_s=float(margin),
            operations=operations,
            noun=noun or noun_of(given["source"], given["config_path"]),
        ).check()
        folder, memory = folder_of(given.pop("folder")), given.pop("memory")
        page = make_report(input_of(given, None), folder, options, title, memory)
    click.echo(str(page))


def make_report(source: Input, folder: Path, options: JobOptions, title: str | None, memory: str) -> Path:
    from cluster.spark.jobs import report as job
    from cluster.spark.jobs import running

    show = _ProgressLine("report")
    rows = seal_input(source)
    with _analytics(), _signals() as stopped, spark_session("kittiwake analyse report", memory, rows) as spark, show:
        stopped.cancels(spark)
        with running.watched(spark, show):
            read = partial(source.read, spark)
            return source.replanning(lambda: job.write_report(read, options, folder, title, show.say_first))


def _run(name: str, given: dict[str, Any], **job_settings: Any) -> None:
    """Run a job. Each step removes the command-line options that it uses from `given`, so that none is overlooked."""
    # A job that cannot run as a stream lacks these options.
    endless, until_caught_up = given.pop("follow", False), given.pop("until_caught_up", False)
    trigger, batch_rows = given.pop("trigger", None), given.pop("batch_rows", None)
    if "watermark" in given:
        job_settings["watermark_s"] = given.pop("watermark")
    if endless:
        guard_streams()
    with _analytics():
        from cluster.spark.jobs import running
        from cluster.spark.jobs.options import JobOptions, folder_of

        if endless and until_caught_up:
            raise click.UsageError("--follow and --until-caught-up exclude each other")
        streaming = endless or until_caught_up
        options = JobOptions(columns=columns_of(given), **job_settings).check()
        folder, memory = folder_of(given.pop("folder")), given.pop("memory")
        source = input_of(given, batch_rows if streaming else None)
        # Open the input before Spark's slow start, so that a missing or damaged log is reported at once.
        input_rows = seal_input(source)
        assert not given, f"unused options: {sorted(given)}"
        if streaming and "failOnDataLoss" in source.options and (missed := running.overtaken(source, name, folder)):
            click.echo(f"{name}: skipping {plural(missed, 'row')} that retention has deleted", err=True)
        if streaming:
            _run_stream(name, source, options, folder, memory, trigger_s=float(trigger) if endless else None)
        else:
            _run_batch(name, source, options, folder, memory, rows=input_rows)


def _run_stream(
    name: str, source: Input, options: JobOptions, folder: Path, memory: str, *, trigger_s: float | None
) -> None:
    """Run a job as a stream: every `trigger_s` until a signal arrives or, with None, until it has caught up."""
    from cluster.spark.jobs import running

    show = _ProgressLine(name)
    seen: dict[str, Progress] = {}

    def look(progress_by_stream: dict[str, Progress]) -> None:
        seen.update(progress_by_stream)
        show(_describe(source, progress_by_stream))

    with _signals() as stopped, spark_session(f"kittiwake analyse {name}", memory) as spark, show:
        running.follow(running.start(name, spark, source, options, folder, trigger_s=trigger_s), look, stopped)
        times = max((one.times for one in seen.values()), key=lambda one: one.publications)
        notes = times.words(options.columns)
    _show_notes(name, notes)
    click.echo(f"{name}: {show.last}" if show.last else f"{name}: nothing new", err=True)
    # A signal is the normal end of --follow, but leaves --until-caught-up incomplete.
    if stopped() and trigger_s is None:
        raise Interrupted(stopped.number)


def _run_batch(name: str, source: Input, options: JobOptions, folder: Path, memory: str, *, rows: int | None) -> None:
    """Run a job once over the whole input, and print the paths that it wrote. Few `rows` get cheaper Spark settings."""
    from cluster.spark.jobs import running

    show = _ProgressLine(name)
    notes: list[str] = []
    with _signals() as stopped, spark_session(f"kittiwake analyse {name}", memory, rows) as spark, show:
        stopped.cancels(spark)
        with running.watched(spark, show):
            read = partial(source.read, spark, running.columns_of(name))
            written = source.replanning(lambda: running.run_batch(name, read(), options, folder, notes.append))
    _show_notes(name, notes)
    for path in written:
        click.echo(str(path))


def _show_notes(name: str, notes: list[str]) -> None:
    for note in notes:
        click.echo(f"{name}: {note}", err=True)


def seal_input(source: Input) -> int | None:
    """Prepare the job's input for reading, and return its row count if that is known.

    Write-ahead files that a stopped cluster left behind are converted to Parquet.

    Raises:
        OutputError: The output log is missing or damaged. Spark would report this only after its slow startup.
    """
    from actors.tools.commands.output import report_sealed
    from cluster.output.adopting import seal_ended_at
    from cluster.output.reader import open_log

    report_sealed(seal_ended_at(source.path))
    if source.format != "kittiwake":
        return None
    log = open_log(source.path)
    for slot in log.slots() if "failOnDataLoss" in source.options else ():  # --skip-lost sets this option
        for lost in log.lost(slot):
            click.echo(f"slot {slot}: skipping the damaged offsets {lost.first} to {lost.last}", err=True)
    return sum(one.rows for one in log.segments())


def _describe(source: Input, streams: dict[str, Progress]) -> str:
    from cluster.spark.jobs.running import behind

    slowest = min(streams.values(), key=lambda one: one.rows)
    if slowest.batch < 0:  # no batch has finished yet
        return ""
    waiting = behind(source, slowest)
    parts = [plural(slowest.rows, "row"), f"{slowest.rows_per_second:,.0f} rows/s"]
    if waiting is not None:
        parts.append(f"behind by {plural(waiting, 'row')}")
    late = sum(one.late for one in streams.values())
    wrong = max(one.times.unread + one.times.ahead for one in streams.values())
    if wrong:
        parts.append(f"{plural(wrong, 'publication')} with a wrong time")
    if late:
        parts.append(f"{plural(late, 'reading')} later than the watermark, left out")
    return ", ".join(parts)


class _ProgressLine:
    """Shows a job's progress: one updating line on a terminal, otherwise a new line at intervals."""

    def __init__(self, name: str) -> None:
        self.last = ""
        self._name = name
        self._terminal = sys.stderr.isatty()
        self._stopped = threading.Event()
        self._shown = ""

    def __call__(self, text: str) -> None:
        self.last = text or self.last

    def say_first(self, page: Path) -> None:
        start = _CLEAR_LINE if self._terminal else ""
        click.echo(f"{start}{self._name}: the first charts are in {page}", err=True)

    def __enter__(self) -> _ProgressLine:
        self._thread = threading.Thread(target=self._show, daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()
        if self._terminal:
            click.echo(_CLEAR_LINE, nl=False, err=True)

    def _show(self) -> None:
        while not self._stopped.wait(TERMINAL_S if self._terminal else LOG_S):
            if self.last == self._shown:
                continue
            self._shown = self.last
            start = _CLEAR_LINE if self._terminal else ""
            click.echo(f"{start}{self._name}: {self.last}", nl=not self._terminal, err=True)


class _Stopped:
    """Records the signal that interrupted the job. Calling the object returns whether a signal has arrived."""

    def __init__(self) -> None:
        self.number = 0
        self._spark: SparkSession | None = None

    def __call__(self) -> bool:
        return bool(self.number)

    def cancels(self, spark: SparkSession) -> None:
        """Make later signals abort the job immediately. Raises Interrupted if a signal has already arrived."""
        self._spark = spark
        if self.number:
            raise Interrupted(self.number)

    def handle(self, number: int, frame: object) -> None:
        """Handle a signal: a streaming job stops after its current batch, any other job immediately."""
        first, self.number = not self.number, number
        if self._spark is not None or not first:
            logging.disable(logging.CRITICAL)  # py4j logs a stack trace when it is interrupted
            raise Interrupted(number)


@contextmanager
def _signals() -> Iterator[_Stopped]:
    """Handle the `stop_signals` within the block, and raise Interrupted if a signal aborts it.

    py4j wraps any exception raised while it waits for the JVM, and a signal to the process group also kills the JVM.
    Errors from py4j and Spark after a signal are therefore converted to Interrupted.
    """
    from py4j.protocol import Py4JError
    from pyspark.errors import PySparkException

    stopped = _Stopped()
    before = {number: signal.signal(number, stopped.handle) for number in stop_signals()}
    logs = logging.root.manager.disable
    try:
        yield stopped
    except (Py4JError, PySparkException, OSError) as error:
        if not stopped():
            raise
        raise Interrupted(stopped.number) from error
    finally:
        logging.disable(logs)
        for number, handler in before.items():
            signal.signal(number, handler)


@contextmanager
def _handlers_kept() -> Iterator[None]:
    """Prevent pyspark from installing its SIGINT handler while it starts a context.

    That handler calls the JVM even while another call is in progress, and raises KeyboardInterrupt. No setting disables
    it, and restoring our handler afterwards would leave it active for several seconds.
    """
    from pyspark.core import context

    module = vars(context)
    before = module["signal"]
    module["signal"] = SimpleNamespace(SIGINT=signal.SIGINT, signal=lambda number, handler: None)
    try:
        yield
    finally:
        module["signal"] = before


@contextmanager
def spark_session(app: str, memory: str, rows: int | None = None) -> Iterator[SparkSession]:
    """Yield a Spark session with this driver memory, such as `2g`. An input of few `rows` gets cheaper settings."""
    from py4j.protocol import Py4JError

    from cluster.spark import session
    from cluster.spark.session import FEW_ROWS, SETTINGS_FOR_FEW, SETTINGS_FOR_MANY

    settings = SETTINGS_FOR_FEW if rows is not None and rows < FEW_ROWS else SETTINGS_FOR_MANY
    with _handlers_kept():
        spark = session(app, **{"spark.driver.memory": memory, **settings})
    try:
        yield spark
    finally:
        # A signal to the process group may already have killed the JVM.
        with suppress(Py4JError, OSError):
            spark.stop()


def check_analytics() -> None:
    """Raise CommandFailure or KittiwakeError if Spark or Java is missing."""
    try:
        from cluster.spark import find_java
    except ModuleNotFoundError as error:
        raise CommandFailure(missing_extra("this", "spark", error.name)) from error
    find_java()


@contextmanager
def _analytics() -> Iterator[None]:
    """Check that Spark is installed, and convert Spark's exceptions to one-line errors."""
    check_analytics()
    import pyspark.errors

    try:
        yield
    except pyspark.errors.PySparkException as error:
        from cluster.spark.jobs.running import first_line

        raise CommandFailure(first_line(error)) from error
