"""Tries a rule on a file of readings for `kittiwake check --against`, and prints its results and skipped readings."""

import time
from collections.abc import Iterable
from typing import Any

import click
import msgspec

from cluster.config import FoldingSettings
from cluster.errors import RefusedError
from cluster.helpers.quantities import plural
from cluster.language import Filter
from cluster.language.context import Context
from cluster.readings.ordering import by_time
from cluster.readings.source import Publication
from cluster.readings.times import Times, time_text
from cluster.rules.durations import SECOND
from cluster.rules.keys import key_values
from cluster.rules.parsed import ParsedRule
from cluster.rules.rows import RuleBudget, RuleLimits, RuleResult
from cluster.rules.trial import Trial


def try_rule(
    filter: Filter,
    rule: ParsedRule,
    readings: Iterable[Publication],
    times: Times | None,
    context: Context,
    zones: bytes,
) -> bool:
    """Run the rule on the readings, and print its results and the number of skipped readings.

    Returns False if the rule stopped because it exceeded one of a cluster's default limits.

    Args:
        times: The times at which the readings count as published; None for a rule with `at`.
    """
    since_us = time.time_ns() // 1000
    if times is not None:
        since_us = round(min((at for at in map(times.at, readings) if at is not None), default=times.first) * SECOND)
        readings = readings if times.ascending else by_time(readings, times.at)
    defaults = FoldingSettings()
    limits = RuleLimits(defaults.keys, defaults.parts, defaults.forget_s * SECOND)
    trial = Trial(rule, since_us, limits, RuleBudget(defaults.client_keys, defaults.client_bytes), context, zones)
    untimed, failure = 0, ""
    try:
        for reading in readings:
            at = None if times is None else times.at(reading)
            if at is not None:
                _print(trial.wait_until(round(at * SECOND)))
            if filter.matches(reading):
                untimed += times is not None and at is None
                _print(trial.take(dict(reading)))
        _print(trial.finish())
    except RefusedError as error:
        failure = error.reason
    click.echo(f"results: {trial.running_rule.emitted:,}")
    for reason, count, detail in trial.running_rule.skips.take():
        click.echo(f"skipped: {plural(count, 'reading')} ({reason}); the last one: {detail}")
    if untimed:
        click.echo(f"{plural(untimed, 'reading')} without a valid time got the time of the reading before", err=True)
    if failure:
        click.echo(f"a cluster with default limits would end the rule here: {failure}", err=True)
    return not failure


def _print(results: list[RuleResult]) -> None:
    """Print each result as a JSON line like those of `kittiwake sub`, with its time in UTC as an extra member."""
    for one in results:
        key = None if one.key is None else key_values(one.key)
        line: dict[str, Any] = {
            "time": time_text(one.at_us / SECOND),
            "what": one.what,
            "per": key[0] if key is not None and len(key) == 1 else key,
            "at": one.at_us / SECOND,
            "since": one.since_us / SECOND or None,
            "rank": one.rank or None,
            "late": one.late or None,
            "attributes": one.values or {} if one.arrival is None else msgspec.msgpack.decode(one.arrival.payload),
        }
        click.echo(msgspec.json.encode({name: value for name, value in line.items() if value is not None}))
