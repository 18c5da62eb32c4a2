"""Helpers that replay readings through a fold (a rule's state machine) and summarise the rule's results."""

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from cluster.language import parse
from cluster.rules.keys import key_values
from cluster.rules.parsed import ParsedRule
from cluster.rules.parser import parse_rule
from cluster.rules.rows import RuleInput, RuleLimits, RuleResult
from cluster.rules.running import RunningRule

SECOND = 1_000_000
GRACE = 2 * SECOND

Reading = tuple[float, Mapping[str, Any]]


def arrival_of(number: int, time: float, attributes: Mapping[str, Any]) -> RuleInput:
    """Build an Arrival with sequence `number`. The `publisher` attribute names its publisher (default "p")."""
    publisher = str(attributes.get("publisher", "p"))
    return RuleInput(publisher, 1, number, round(time * SECOND), msgspec.msgpack.encode(attributes))


def play(
    query: ParsedRule | str,
    readings: Iterable[Reading],
    *,
    until: float = 10**6,
    filter: str = "true",
    limits: RuleLimits | None = None,
) -> list[RuleResult]:
    """Feed (time in seconds, attributes) readings to a fold, advance its clock, and return the rule's results.

    The state is serialised and restored between readings, as if the connection point had restarted.
    """
    if isinstance(query, str):
        query = parse_rule(query)
    matches = parse(filter).matches
    running_rule = RunningRule(query, 0, limits)
    told = []
    for number, (time, attributes) in enumerate(readings):
        if not matches(attributes):
            continue
        now_us = max(round(time * SECOND), running_rule.clock_us)
        told += running_rule.advance(now_us - GRACE)
        told += running_rule.take(arrival_of(number, time, attributes), dict(attributes), now_us)
        state = running_rule.encoded()
        running_rule = RunningRule(query, 0, limits)
        running_rule.restore(state)
        assert running_rule.encoded() == state
    told += running_rule.advance(round(until * SECOND))
    assert [one.number for one in told] == list(range(1, len(told) + 1))
    return told


def changes(told: Iterable[RuleResult]) -> list[str]:
    """Format each result as its kind and time in seconds, such as "entered 780"."""
    return [f"{one.what} {one.at_us / SECOND:g}" for one in told]


def numbers(told: Iterable[RuleResult]) -> list[str]:
    """Format each result as its kind and the triggering reading's sequence number, such as "entered #2"."""
    return [f"{one.what} #{one.arrival.sequence}" for one in told if one.arrival is not None]


def given(told: Iterable[RuleResult]) -> list[tuple[float, int]]:
    """Return (time in seconds, reading's sequence number) for each result that has a reading."""
    return [(one.at_us / SECOND, one.arrival.sequence) for one in told if one.arrival is not None]


def keys(told: Iterable[RuleResult]) -> list[tuple[Any, ...]]:
    """Return the key values of each result, or () for a result without a key."""
    return [() if one.key is None else key_values(one.key) for one in told]
