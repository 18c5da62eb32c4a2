"""`kittiwake replay`: publishes readings from files, paced by their timestamps or at full speed."""

import itertools
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace

import click

from actors.broker.clients.publishing import DEMO_SPEED, paced, publish_all
from actors.broker.process.streams import guard_streams
from actors.tools.commands.connecting import connected
from actors.tools.commands.duration import DurationType
from actors.tools.commands.failures import Interrupted
from actors.tools.commands.input_files import format_option, listed, paths_argument
from actors.tools.commands.options import ClientOptions, acknowledge_option, client_options
from actors.tools.commands.running import run
from actors.tools.commands.table_options import show_form, table_options
from actors.tools.commands.time_options import TimeOptions, time_options
from actors.tools.commands.troubles import show_troubles
from cluster.client import Acknowledge
from cluster.errors import RejectedError
from cluster.helpers.quantities import duration_text, plural
from cluster.readings import CityGenerator, MadridYear, Readings, ReadingsReport, TableOptions
from cluster.readings.dated import DatedReadings
from cluster.readings.formats import InputFile
from cluster.readings.generator import last_year
from cluster.readings.ordering import by_time
from cluster.readings.source import TROUBLES_KEPT, Concatenation, Publication, ReadingsError, describe_report, naming
from cluster.readings.times import NoDatesError, Times

BAR_STEPS = 1_000

DEMO = "demo"
"""The PATH value that selects generated readings."""


class SpeedType(click.ParamType):  # type: ignore[type-arg]
    """Click type for --speed: `max`, or a multiple of real time."""

    name = "speed"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> float | None:
        """Return the speed factor, or None for full speed."""
        if value is None or value == "max":
            return None
        try:
            factor = float(str(value))
        except ValueError:
            factor = 0.0
        if not 0 < factor < float("inf"):
            self.fail(f"{value!r} is neither max nor a number above 0", param, ctx)
        return factor


@click.command(short_help="Publish readings from files or folders.")
@paths_argument
@client_options
@acknowledge_option
@format_option
@click.option(
    "--speed",
    type=SpeedType(),
    default="max",
    show_default=True,
    metavar="X|max",
    help="Replay speed as a multiple of real time.",
)
@time_options
@click.option("--limit", type=click.IntRange(min=1), metavar="N", help="Stop after N readings.")
@click.option(
    "--valid-for",
    type=DurationType(),
    metavar="DURATION",
    default=0.0,
    help="Retain each reading for this long (30, 10m), for later subscribers such as the web page.",
)
@table_options
@click.pass_context
def replay(
    ctx: click.Context,
    paths: tuple[str, ...],
    client: ClientOptions,
    ack: Acknowledge,
    format: str | None,
    speed: float | None,
    timing: TimeOptions,
    limit: int | None,
    valid_for: float,
    table: TableOptions,
) -> None:
    """Publish the readings in each PATH. To load old data without reaching subscribers, use `pipeline import`.

    PATH is a CSV or JSON lines file, optionally gzipped, a Parquet file, a folder of such files, or - for stdin. `demo`
    replays the last year of a fictional city at one hour per second, which takes about 2.5 hours.

    Each reading is published with the time that PATH gives it, as `time`, and the first and last time are printed.
    If its times are unclear, nothing is published, and the error names the remedy.

    With --speed 3600, one hour of readings takes one second, oldest first. The CSV format is detected from the first
    8 MiB (1 MiB of stdin) and reported. Unusable input is listed on stderr at the end. Exit code 1 if a line was
    invalid or a reading was refused.

    \b
    kittiwake replay demo
    kittiwake replay 2025/ --speed 3600
    kittiwake replay readings.csv.gz --limit 10000
    """
    guard_streams()
    if paths == (DEMO,) and not os.path.exists(DEMO):
        given = ctx.get_parameter_source("speed") is not click.core.ParameterSource.DEFAULT
        speed = speed if given else DEMO_SPEED
        if speed is not None:
            click.echo(f"a made-up city, its last year in {duration_text(365 * 86_400 / speed)}", err=True)
        city = _dated(last_year(time.time()), timing, limit, "", is_paced=speed is not None)
        inputs = [ReplayInput(DEMO, city)]
    else:
        inputs = list(_opened(listed(paths, format), table, timing, limit, is_paced=speed is not None))
    readings, has_pipe = Concatenation(inputs), any(one.is_pipe for one in inputs)
    times = combined([one.dated.times for one in inputs])
    scanned = None if speed is None or has_pipe else times  # what is known of all readings, if they are paced
    if speed is not None and scanned and (surveyed := combined([one.dated.surveyed for one in inputs])):
        click.echo(describe_pace(surveyed, speed), err=True)
    outcome = ReplayOutcome()

    async def publish(_: object) -> None:
        with click.progressbar(length=BAR_STEPS, label="replay", file=sys.stderr) as bar:
            total = 0 if scanned is None else scanned.readings

            def done() -> float:
                return outcome.handed / total if total else readings.fraction

            ordered = readings if scanned is None or scanned.ascending else by_time(readings, scanned.at)
            shown = _shown(ordered, outcome, done, limit, bar.update)
            source = shown if speed is None else paced(shown, speed, (times or Times(timing.attribute)).at)
            async with connected(client) as connection:
                try:
                    await publish_all(connection, source, ack, outcome.refused.append, valid_for)
                finally:
                    outcome.refused_by_cluster = connection.rejected

    early_end: Interrupted | ReadingsError | None = None
    start = time.monotonic()
    try:
        run(publish, fast=True)
    except (Interrupted, ReadingsError) as error:  # the readings before it have been published, so count them
        early_end = error
    for one in inputs:
        for remark in one.dated.remarks():
            click.echo(f"{one.name}: " * (len(inputs) > 1) + remark, err=True)
    _report_outcome(readings.report, outcome, time.monotonic() - start)
    if early_end is not None:
        raise early_end
    ctx.exit(1 if readings.report.faults or outcome.rejected else 0)


@dataclass(slots=True)
class ReplayInput:
    """One file's readings with their times. A pipe cannot be scanned first, so it ends before an unclear time."""

    name: str
    dated: DatedReadings
    is_pipe: bool = False

    @property
    def report(self) -> ReadingsReport:
        return self.dated.report

    @property
    def fraction(self) -> float:
        return self.dated.fraction

    def __iter__(self) -> Iterator[Publication]:
        with naming(self.name):
            for reading in self.dated:
                if self.is_pipe and self.dated.seen is not None and (fault := self.dated.seen.fault()):
                    raise ReadingsError(fault)
                yield reading


def _opened(
    files: Sequence[InputFile], table: TableOptions, timing: TimeOptions, limit: int | None, *, is_paced: bool
) -> Iterator[ReplayInput]:
    """Open the files and scan their times, as far as the limit may reach. Raises ReadingsError."""
    for file in files:
        prefix = f"{file.name}: " * (len(files) > 1)
        with naming(file.name):
            readings = file.open(table)
            show_form(readings, prefix)
            dated = _dated(readings, timing, limit, prefix, is_paced=is_paced)
        yield ReplayInput(file.name, dated, getattr(readings, "once", False))
        if limit is not None and not is_paced and (limit := limit - readings.report.published) <= 0:
            return


@dataclass(slots=True)
class ReplayOutcome:
    """Counts how many readings a replay has submitted, and how many of them were rejected."""

    handed: int = 0  # readings passed to the client
    refused: list[RejectedError] = field(default_factory=list)  # one without a sequence was rejected before sending
    refused_by_cluster: int = 0

    @property
    def rejected(self) -> int:
        return self.refused_by_cluster + sum(refusal.sequence is None for refusal in self.refused)


def _report_outcome(report: ReadingsReport, outcome: ReplayOutcome, seconds: float) -> None:
    show_troubles(report)
    for refusal in outcome.refused[:TROUBLES_KEPT]:
        click.echo(f"refused: {refusal.reason}", err=True)
    if report.trouble_count or report.values != report.published or outcome.rejected:
        click.echo(f"{describe_report(report)}; {plural(outcome.rejected, 'reading')} refused", err=True)
    published = outcome.handed - outcome.rejected
    rate = published / max(seconds, 1e-9)
    click.echo(f"{plural(published, 'reading')} published in {seconds:.1f} s, {rate:,.0f} a second", err=True)


def _dated(readings: Readings, timing: TimeOptions, limit: int | None, prefix: str, *, is_paced: bool) -> DatedReadings:
    """Return the readings with their times. Raises ReadingsError if a reading would be stored under a wrong time."""
    if isinstance(readings, CityGenerator | MadridYear) and timing.attribute == "time":
        return DatedReadings(readings, Times("time"))  # known to be whole seconds in ascending order
    try:
        times = timing.survey(readings, None if is_paced else limit)  # pacing sorts the whole file
    except NoDatesError as error:
        if is_paced and not getattr(readings, "once", False):  # a pipe's later readings may have times
            raise ReadingsError(f"--speed has no times to follow: {error}") from error
        click.echo(f"{prefix}the readings get the time of the replay: {error}", err=True)
        return DatedReadings(readings, None)
    if times is not None and (fault := times.fault()):
        raise ReadingsError(fault)
    return DatedReadings(readings, times)


def combined(parts: Sequence[Times | None]) -> Times | None:
    """Return the format and range of the times of consecutive files, or None if no file has a time."""
    if not (timed := [one for one in parts if one is not None and one.count]):
        return None
    is_in_order = all(earlier.last <= later.first for earlier, later in itertools.pairwise(timed))
    return replace(
        timed[0],
        order=timed[0].order if len({one.order for one in timed}) == 1 else None,
        ascending=is_in_order and all(one.ascending for one in timed),
        first=min(one.first for one in timed),
        last=max(one.last for one in timed),
        readings=sum(one.readings for one in timed),
    )


def describe_pace(times: Times, speed: float) -> str:
    text = f"pace: by {times.name}"
    text += "" if times.form == "seconds" else f" ({times.form})"
    text += "" if times.ascending else ", which runs backwards in places: sorted, the oldest first"
    span = times.last - times.first
    return f"{text}; {duration_text(span)} of readings in {duration_text(span / speed)}, from {times.span}"


def _shown(
    publications: Iterable[Publication],
    outcome: ReplayOutcome,
    done: Callable[[], float],
    limit: int | None,
    advance: Callable[[int], None],
) -> Iterator[Publication]:
    """Yield and count at most `limit` readings, and advance the progress bar. `done` returns the fraction read."""
    steps = 0
    for count, publication in enumerate(itertools.islice(publications, limit)):
        outcome.handed += 1
        yield publication
        if count % 256 == 0:
            now = int(BAR_STEPS * (done() if limit is None else max(done(), count / limit)))
            if now > steps:
                advance(now - steps)
                steps = now
    advance(BAR_STEPS - steps)
