"""The options with which `replay` and `check` find the time of a file's readings."""

import functools
import itertools
import time
import zoneinfo
from collections.abc import Callable, Iterable, Iterator
from datetime import tzinfo
from typing import Any, NamedTuple, cast

import click

from cluster.helpers.timestamps import ORDERS, Order
from cluster.readings import CsvFile, JsonLinesFile, Readings
from cluster.readings.source import Publication
from cluster.readings.times import Times, survey_times

REPORT_AFTER_S = 2.0
SAMPLE_READINGS = 100_000

dates_option = click.option(
    "--dates", type=click.Choice([*ORDERS, "unix"]), help="How to read ambiguous dates or numbers."
)


class TimeOptions(NamedTuple):
    attribute: str
    order: Order | None
    zone: tzinfo | None

    def survey(self, readings: Readings, limit: int | None) -> Times | None:
        """Detect the timestamps' format and range. Return None for `--time-attribute ''`. Raises ReadingsError.

        Args:
            limit: How many readings must be scanned, or None for all. At least SAMPLE_READINGS are, but of a pipe only
                the first part.
        """
        if not self.attribute:
            return None
        if isinstance(readings, CsvFile | JsonLinesFile) and readings.once:
            readings = readings.sample()
        scanned = itertools.islice(_announced(readings), None if limit is None else max(limit, SAMPLE_READINGS))
        return survey_times(scanned, *self, readings.form.units if isinstance(readings, CsvFile) else None)


def _announced(readings: Iterable[Publication]) -> Iterator[Publication]:
    due: float | None = time.monotonic() + REPORT_AFTER_S
    for place, publication in enumerate(readings):
        if due is not None and place % 4096 == 0 and time.monotonic() > due:
            due = None
            click.echo("scanning the timestamps first", err=True)
        yield publication


def parse_zone(ctx: click.Context, param: click.Parameter, name: str | None) -> tzinfo | None:
    try:
        return None if name is None else zoneinfo.ZoneInfo(name)
    except KeyError, ValueError, OSError:
        raise click.BadParameter(f"{name!r} is no time zone; write a name such as Europe/Madrid") from None


def time_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add `--time-attribute`, `--dates` and `--timezone`. The command gets them as one argument, `timing`."""

    @click.option(
        "--time-attribute",
        default="time",
        show_default=True,
        metavar="NAME",
        help="The attribute of PATH that holds a reading's time, or several, as in Date+Time. '' converts no time.",
    )
    @dates_option
    @click.option(
        "--timezone", callback=parse_zone, metavar="ZONE", help="The zone of times that name none. Default: UTC."
    )
    @functools.wraps(command)
    def with_timing(*args: Any, time_attribute: str, dates: str | None, timezone: tzinfo | None, **others: Any) -> Any:
        return command(*args, timing=TimeOptions(time_attribute, dates, timezone), **others)

    return cast("Command", with_timing)
