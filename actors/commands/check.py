"""`kittiwake check`: what a filter means, and what of a file it would match. Needs no cluster."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

import click

from actors.commands.context import context_option, filter_in_context
from actors.commands.failures import CommandFailure, show_filter_error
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
@click.argument("filter", metavar="FILTER")
@click.option("--against", type=click.Path(), metavar="PATH", help="Count what it matches in a file or folder.")
@click.option("--format", type=click.Choice(FORMATS), help="The format of PATH; without it, what its name says.")
@context_option
@table_options
@click.pass_context
def check(
    ctx: click.Context, filter: str, against: str | None, format: str | None, context: Context, table: TableOptions
) -> None:
    """Check FILTER as a cluster with default limits would: print it in its canonical spelling, its normal form (it
    matches when one of the lines holds), and its cost; and the rule behind `then`, if it has one.

    A filter that is refused gives exit code 1, the reason, and a caret under the place. So do lines of PATH that
    cannot be read. Where nothing matches, it is said which attributes are missing, or are text.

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
    """How a filter fared with many readings.

    readings: those that a cluster with default limits takes. refused: reason -> how many it does not take.
    seen:     the attributes of those before the first match.
    """

    readings: int = 0
    matching: int = 0
    refused: Counter[str] = field(default_factory=Counter)
    seen: Seen = field(default_factory=Seen)


def count(filter: Filter, readings: Readings) -> FilterCounts:
    """Return how many readings the filter matches, as a cluster would."""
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
    """Tell whether a reading is far within all limits."""
    return len(reading) <= 256 and all(
        len(name) <= 64 and (type(value) is not str or len(value) <= 2_048) for name, value in reading.items()
    )


def _refusal(reading: Publication) -> str:
    """Return why a cluster with default limits refuses a reading; nothing if it takes it."""
    from cluster.client.attributes import AttributePacker  # loads the whole client, which few readings need

    try:
        AttributePacker().pack(reading)
    except RejectedError as error:
        return error.reason
    return ""
