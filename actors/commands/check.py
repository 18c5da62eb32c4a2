"""`kittiwake check`: validates a filter and counts its matches in a file. Needs no cluster."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

import click

from actors.commands.context import context_option, filter_in_context
from actors.commands.failures import CommandFailure, show_filter_error
from actors.commands.filter_argument import expand_area_files
from actors.commands.options import plural
from actors.commands.table_options import show_form, table_options
from actors.commands.troubles import show_troubles
from cluster.errors import FilterError, RejectedError
from cluster.folding.subscription import read_subscription
from cluster.language import Filter
from cluster.language.context import Context
from cluster.language.fitting import Seen, fit_of
from cluster.readings import FORMATS, Readings, TableOptions, open_readings
from cluster.readings.source import Publication


@click.command(short_help="Check a filter, and try it on a file.")
@click.argument("filter", metavar="FILTER", callback=expand_area_files)
@click.option("--against", type=click.Path(), metavar="PATH", help="Count the matches in a file or folder.")
@click.option("--format", type=click.Choice(FORMATS), help="The format of PATH. Default: detected from its name.")
@context_option
@table_options
@click.pass_context
def check(
    ctx: click.Context, filter: str, against: str | None, format: str | None, context: Context, table: TableOptions
) -> None:
    """Validate FILTER against the default limits of a cluster.

    Prints the filter's canonical form, its normal form (the filter matches if any one line is true), its cost, and the
    rule after `then`, if any. If nothing in PATH matches, the attributes that are missing or hold text are listed.

    Exit code 1 if the filter is invalid (a caret marks the position) or if lines of PATH cannot be read.

    \b
    kittiwake check 'no2 > 40 and station starts_with "Pza"'
    kittiwake check 'not (no2 <= 40)' --against readings.jsonl
    kittiwake check 'temp is number then when temp > 8 lasting 10m per truck'
    """
    try:
        text, rule = read_subscription(filter)
        parsed = filter_in_context(text, context)
    except FilterError as error:
        raise CommandFailure(show_filter_error(filter, error)) from error
    click.echo(f"filter:  {parsed.text}")
    click.echo("normal:  " + parsed.describe().replace("\n", "\n      or "))
    click.echo(f"cost:    {parsed.cost}")
    if rule is not None:
        click.echo(f"rule:    {rule.text}")
    if against is None:
        return
    readings = open_readings(against, format, table)
    show_form(readings)
    counts = count(parsed, readings)
    share = f" ({100 * counts.matching / counts.readings:.3g} %)" if counts.readings else ""
    click.echo(f"matches: {counts.matching:,} of {plural(counts.readings, 'reading')}{share}")
    if not counts.matching:
        for misfit in fit_of(parsed, counts.seen).misfits:
            click.echo(str(misfit), err=True)
    show_troubles(readings.report)
    for reason, refused in counts.refused.items():
        click.echo(f"{plural(refused, 'reading')} that a cluster refuses: {reason}", err=True)
    ctx.exit(1 if readings.report.faults or counts.refused else 0)


@dataclass(slots=True)
class FilterCounts:
    readings: int = 0
    """Number of readings that a cluster with default limits would accept."""
    matching: int = 0
    refused: Counter[str] = field(default_factory=Counter)
    seen: Seen = field(default_factory=Seen)
    """Attributes of the readings before the first match, used to explain why nothing matches."""


def count(filter: Filter, readings: Readings) -> FilterCounts:
    """Count the readings that the filter matches, skipping those that a cluster would reject."""
    counts = FilterCounts()
    for reading in readings:
        reason = "" if _is_small(reading) else _refusal(reading)
        if reason:
            counts.refused[reason] += 1
            continue
        counts.readings += 1
        if filter.matches(reading):
            counts.matching += 1
        elif not counts.matching:
            counts.seen.add(reading)
    return counts


def _is_small(reading: Publication) -> bool:
    """Return whether a reading is so small that it cannot exceed a default limit."""
    return len(reading) <= 256 and all(
        len(name) <= 64 and (type(value) is not str or len(value) <= 2_048) for name, value in reading.items()
    )


def _refusal(reading: Publication) -> str:
    """Return why a cluster with default limits would reject the reading, or "" if it would accept it."""
    from cluster.client.core.attributes import AttributePacker  # slow to import, and rarely needed

    try:
        AttributePacker().pack(reading)
    except RejectedError as error:
        return error.reason
    return ""
