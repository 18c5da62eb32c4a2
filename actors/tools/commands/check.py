"""`kittiwake check`: validates a subscription, and tries its filter and rule on a file. Needs no cluster."""

import json
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

import click

from actors.tools.commands.context import context_option, filter_in_context
from actors.tools.commands.failures import CommandFailure, show_filter_error
from actors.tools.commands.filter_argument import expand_area_files, expand_zone_files
from actors.tools.commands.input_files import listed
from actors.tools.commands.table_options import show_form, table_options
from actors.tools.commands.time_options import TimeOptions, time_options
from actors.tools.commands.troubles import show_troubles
from cluster.areas.shapes import box_text
from cluster.errors import FilterError, RejectedError
from cluster.helpers.quantities import plural
from cluster.language import Filter
from cluster.language.context import Context
from cluster.language.counterexample import counterexample
from cluster.language.covering import covers
from cluster.language.fitting import Fit, Seen, fit_of
from cluster.language.limits import DEFAULT_LIMITS
from cluster.language.polygon import read_wkt
from cluster.language.zones import split_zones
from cluster.readings import FORMATS, Readings, TableOptions
from cluster.readings.dated import DatedReadings
from cluster.readings.formats import open_files
from cluster.readings.source import Publication, ReadingsError, UndecodableError
from cluster.readings.times import NoDatesError
from cluster.rules.hints import subscription_hints
from cluster.rules.needs import fit_with_rule
from cluster.rules.parsed import ParsedRule
from cluster.rules.subscription import read_subscription

_AREA = re.compile(r""""(?:[^"\\]|\\.)*+"|'[^']*+'|\bwithin\((?:[^"`()]|`[^`]*+`)++"([^"]++)"\)""")
"""Matches quoted text, so that it is skipped, or `within` with its area."""


@click.command(short_help="Check a filter or rule, and try it on a file.")
@click.argument("filter", metavar="FILTER", callback=expand_zone_files)
@click.option(
    "--covers",
    "narrow",
    metavar="OTHER",
    callback=expand_area_files,
    help="Check that FILTER matches every reading that the filter OTHER matches.",
)
@click.option("--against", type=click.Path(), metavar="PATH", help="Try FILTER and its rule on a file or folder.")
@click.option("--format", type=click.Choice(FORMATS), help="The format of PATH. Default: detected from its name.")
@time_options
@click.option("--config", "config_path", metavar="FILE", help="Warn about conditions that this configuration lacks.")
@context_option
@table_options
@click.pass_context
def check(
    ctx: click.Context,
    filter: str,
    narrow: str | None,
    against: str | None,
    format: str | None,
    timing: TimeOptions,
    config_path: str | None,
    context: Context,
    table: TableOptions,
) -> None:
    """Validate FILTER against the default limits of a cluster.

    Prints the filter's canonical form, its normal form (the filter matches if any one line is true), the bounding box
    of each area, its cost, and the rule after `then`, if any. If nothing in PATH matches, the attributes that are
    missing or hold text are listed. Parts that can never work, such as an alarm that cannot end, get a warning on
    stderr.

    The readings get their times as in `kittiwake replay`, and a rule runs on those. Its results are printed as JSON
    lines, followed by the number of readings that the rule skipped for each reason. Periods that are open at the end of
    PATH are reported too.

    Exit code 1 if the filter is invalid (a caret marks the position), if lines of PATH cannot be read, if a limit
    ends the rule, or if FILTER is not shown to cover OTHER.

    \b
    kittiwake check 'no2 > 40 and station starts_with "Pza"'
    kittiwake check 'no2 > 40' --covers 'no2 > 50 and station == 28'
    kittiwake check 'not (no2 <= 40)' --against readings.jsonl
    kittiwake check 'temp is number then when temp > 8 lasting 10m per truck'
    kittiwake check 'exists truck then silent 5m per truck at time' --against trucks.csv
    """
    try:
        filter, zones = split_zones(filter)
        text, rule = read_subscription(filter)
        parsed = filter_in_context(text, context)
    except FilterError as error:
        if filter.endswith((".yaml", ".yml")):
            raise CommandFailure(f"this command checks a filter; write `kittiwake config check {filter}`") from error
        raise CommandFailure(show_filter_error(filter, error)) from error
    click.echo(f"filter:  {parsed.text}")
    click.echo("normal:  " + parsed.describe().replace("\n", "\n      or "))
    for line in _area_lines(parsed.text + ("" if rule is None else rule.text)):
        click.echo(f"area:    {line}")
    click.echo(f"cost:    {parsed.cost}")
    if rule is not None:
        click.echo(f"rule:    {rule.text}")
    for hint in subscription_hints(filter, None if config_path is None else _conditions_in(config_path)):
        click.echo(f"warning: {hint}", err=True)
    if rule is not None and (problem := _condition_problem(filter)):
        click.echo(f"warning: `condition define` refuses it: {problem}", err=True)
    if rule is not None and rule.zone_test and not zones and against is not None:
        raise CommandFailure("--against needs the zones themselves: write in_zone(lat, lon, @FILE)")
    if narrow is not None and rule is not None:
        raise CommandFailure("--covers compares filters, and FILTER has a rule")
    is_covered = narrow is None or _show_covering(parsed, narrow, context)
    if against is None:
        ctx.exit(0 if is_covered else 1)
    source = open_files(listed([against], format), table)
    show_form(source)
    readings = _dated(source, timing, rule)
    counts = count(parsed, readings, sees_all=rule is not None)
    for remark in readings.remarks():
        click.echo(remark, err=True)
    if readings.seen is not None and (fault := readings.seen.fault()):
        click.echo(f"warning: `replay` refuses the file: {fault}", err=True)
    share = f" ({100 * counts.matching / counts.readings:.3g} %)" if counts.readings else ""
    click.echo(f"matches: {counts.matching:,} of {plural(counts.readings, 'reading')}{share}")
    # The filter's misfits are shown only to explain why nothing matched. A rule's are shown in any case.
    fit = Fit(True, ()) if counts.matching else fit_of(parsed, counts.seen)
    for misfit in (fit if rule is None else fit_with_rule(fit, rule, counts.seen)).misfits:
        click.echo(str(misfit), err=True)
    show_troubles(readings.report)
    has_failed = bool(readings.report.faults or counts.refused or not is_covered)
    for reason, refused in counts.refused.items():
        click.echo(f"{plural(refused, 'reading')} that a cluster refuses: {reason}", err=True)
    if rule is not None and counts.readings:
        from actors.tools.commands.rule_trial import try_rule  # slow to import

        times = None if rule.at is not None else readings.times
        has_failed |= not try_rule(parsed, rule, AcceptedReadings(readings), times, context, zones)
    ctx.exit(1 if has_failed else 0)


def _condition_problem(text: str) -> str:
    """Return which limit of conditions a valid subscription exceeds, or ""."""
    from cluster.conditions.definition import read_definition  # slow to import

    try:
        read_definition("checked", text, (), DEFAULT_LIMITS)
    except FilterError as error:
        return "" if error.limit is None else error.reason
    return ""


def _dated(source: Readings, timing: TimeOptions, rule: ParsedRule | None) -> DatedReadings:
    """Return the readings with their times. Unusable times are an error only if the rule depends on them."""
    times = None
    try:
        times = timing.survey(source, 0 if rule is None else None)
    except NoDatesError as error:
        if rule is not None and rule.at is None:
            if error.has_attribute:
                raise ReadingsError(f"the rule has no times to follow: {error}") from error
            click.echo(f"all readings count as published now: {error}", err=True)
    except ReadingsError as error:
        if isinstance(error, UndecodableError) or (rule is not None and rule.at in (None, "time")):
            raise
        click.echo(f"warning: `replay` refuses the file: {error}", err=True)
    if rule is not None and times is not None and rule.at == times.attribute != "time" and (times.order or times.more):
        click.echo(f"warning: a rule cannot read the dates in {rule.at}; write `at time`", err=True)
    return DatedReadings(source, times)


def _area_lines(canonical: str) -> Iterator[str]:
    """Describe each area in a canonical text."""
    for wkt in dict.fromkeys(filter(None, _AREA.findall(canonical))):
        polygons = read_wkt(wkt)
        vertices = sum(len(ring) - 1 for polygon in polygons for ring in polygon)
        yield f"{box_text(polygons)}; {plural(len(polygons), 'polygon')}, {vertices:,} vertices"


def _conditions_in(config_path: str) -> list[str]:
    from actors.tools.commands.restart_notes import defined_conditions
    from cluster.config import load_config  # needs PyYAML, which a client may lack

    config = load_config(config_path, guarded=False, reads_areas=False)
    return [*config.conditions, *defined_conditions(config)]


def _show_covering(wide: Filter, text: str, context: Context) -> bool:
    """Print and return whether a filter covers another. If not, print a reading that shows it."""
    try:
        narrow = filter_in_context(text, context)
    except FilterError as error:
        raise CommandFailure(f"--covers: {show_filter_error(text, error)}") from error
    if covers(wide.normal_form, narrow.normal_form):
        click.echo("covers:  yes" + (", the filters are equivalent" * covers(narrow.normal_form, wide.normal_form)))
        return True
    reading = counterexample(wide.normal_form, narrow.normal_form)
    if reading is None:
        click.echo("covers:  not known; patterns, areas and expressions are compared only in simple cases")
    else:
        click.echo(f"covers:  no, only the other filter matches {json.dumps(reading, ensure_ascii=False)}")
    return False


@dataclass(slots=True)
class AcceptedReadings:
    """The readings of a source that a cluster with default limits would accept. Can be iterated repeatedly."""

    readings: Readings

    def __iter__(self) -> Iterator[Publication]:
        return (reading for reading in self.readings if _is_small(reading) or not _refusal(reading))


@dataclass(slots=True)
class FilterCounts:
    readings: int = 0
    """Number of readings that a cluster with default limits would accept."""
    matching: int = 0
    refused: Counter[str] = field(default_factory=Counter)
    seen: Seen = field(default_factory=Seen)
    """The attributes seen in the readings, used to detect misspelt names in the filter.

    They are collected until the first match, or from all readings if the subscription has a rule.
    """


def count(filter: Filter, readings: Readings, *, sees_all: bool = False) -> FilterCounts:
    """Count the readings that the filter matches, skipping those that a cluster would reject."""
    counts = FilterCounts()
    for reading in readings:
        reason = "" if _is_small(reading) else _refusal(reading)
        if reason:
            counts.refused[reason] += 1
            continue
        counts.readings += 1
        counts.matching += filter.matches(reading)
        if sees_all or not counts.matching:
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
