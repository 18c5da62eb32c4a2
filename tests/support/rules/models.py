"""Plays random readings through a rule, for comparison with plain models."""

import math
import random
from collections.abc import Callable

import msgspec

from cluster.rules.parser import parse_rule
from cluster.rules.rows import RuleInput, RuleResult
from cluster.rules.running import RunningRule

SECOND = 1_000_000


def play(
    text: str, readings: list[tuple[int, dict[str, object]]], rng: random.Random, late: int = 5
) -> list[RuleResult]:
    """Return a fold's results for (second, attributes) readings, with its clock up to `late` seconds behind.

    The state is saved and restored at random points.
    """
    query = parse_rule(text)
    running_rule = RunningRule(query, 0)
    told = []
    for number, (time, attributes) in enumerate(readings):
        now_us = max(time * SECOND, running_rule.clock_us)
        publisher = str(attributes.get("publisher", "p"))
        arrival = RuleInput(publisher, 1, number, time * SECOND, msgspec.msgpack.encode(attributes))
        told += running_rule.take(arrival, attributes, now_us)
        if rng.random() < 0.5:
            told += running_rule.advance((time - rng.randrange(late + 1)) * SECOND)
        if rng.random() < 0.1:
            state = running_rule.encoded()
            running_rule = RunningRule(query, 0)
            running_rule.restore(state)
    return told + running_rule.advance(10_000 * SECOND)


def times(rng: random.Random, count: int, gap: int) -> list[int]:
    """Return random non-decreasing times, including ties."""
    now, found = 0, []
    for _ in range(count):
        now += rng.randrange(gap)
        found.append(now)
    return found


def condition(
    events: list[tuple[int, float]],
    when: Callable[[float], bool],
    until: Callable[[float], bool],
    lasting: int,
    ended_for: int,
) -> list[tuple[float, str]]:
    """Return the expected start and end reports of a condition, given one key's (time, value) events in order."""
    told: list[tuple[float, str]] = []
    for place, (time, _) in enumerate(events):
        if told and time < told[-1][0]:
            continue
        holds, length, what = (until, ended_for, "left") if len(told) % 2 else (when, lasting, "entered")
        during = [value for later, value in events[place + 1 :] if later < time + length]
        if holds(events[place][1]) and all(map(holds, during)):
            told.append((time + length, what))
    return told


def top(stream: list[tuple[int, str, float]], k: int, within: int) -> list[tuple[int, int]]:
    """Return (time, stream index) of each reading that a top-k rule should deliver.

    `stream` holds (time, name, score). The lowest score ranks first, and ties go to the newer reading.
    """
    given: set[int] = set()
    out = []
    moments: dict[int, list[int]] = {}
    for place, (time, _, _) in enumerate(stream):
        moments.setdefault(time, []).append(place)
        moments.setdefault(time + within, [])
    for now in sorted(moments):
        before = [place for place, one in enumerate(stream) if now - within < one[0] < now]
        arriving = moments[now]
        for have in range(len(arriving) + 1):
            best: dict[str, tuple[float, int]] = {}
            for place in [*before, *arriving[:have]]:
                _, name, score = stream[place]
                best[name] = min(best.get(name, (math.inf, 0)), (score, -place))
            for _, negative in sorted(best.values())[:k]:
                if -negative not in given:
                    given.add(-negative)
                    out.append((now, -negative))
    return out
