"""Compares the results of stateful rules (folds) on random streams with reference implementations.

The references rescan the whole stream at each moment and share no code with the product.
"""

import random
from collections.abc import Callable, Iterable

import msgspec
import pytest

from cluster.language.evaluate import evaluate
from cluster.language.printer import expression_text
from cluster.rules.compiled import RowMemory
from cluster.rules.expression_parser import ExpressionParser
from cluster.rules.parser import parse_rule
from cluster.rules.rows import RuleInput
from cluster.rules.running import RunningRule
from tests.support.rules.filters import filters, random_attributes
from tests.support.rules.models import SECOND, condition, play, times, top

# Expressions --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(2))
def test_a_filter_means_the_same_as_a_condition_except_for_lost_fixes(seed: int) -> None:
    rng = random.Random(seed)
    for one in filters(seed + 50, 150, 3):
        condition = ExpressionParser(one.text).condition()
        assert ExpressionParser(expression_text(condition)).condition() == condition
        memory = RowMemory(condition, limit=1, context={})
        holds = memory.compile(condition)
        for _ in range(8):
            attributes = random_attributes(rng)
            while (without := memory.without_lost_fixes(attributes)) != attributes:  # the pairs may share an attribute
                attributes = without
            assert holds(attributes, []) is evaluate(one.tree, attributes), one.text


# Conditions ---------------------------------------------------------------------------------------------------------


@pytest.mark.full(after=20)
@pytest.mark.parametrize("seed", range(200))
def test_conditions(seed: int) -> None:
    rng = random.Random(seed)
    events = [(time, rng.randrange(10)) for time in times(rng, 40, rng.choice((3, 20)))]
    lasting, ended_for = rng.choice((0, 0, 7, 20)), rng.choice((0, 0, 5, 15))
    high, low = rng.randrange(3, 9), rng.randrange(1, 4)
    text = f"when x > {high} until x <= {low} per all"
    text += f" lasting {lasting}s" * bool(lasting) + f" ended_for {ended_for}s" * bool(ended_for)
    told = play(text, [(time, {"x": value}) for time, value in events], rng)
    expected = condition(events, lambda x: x > high, lambda x: x <= low, lasting, ended_for)
    assert [(one.at_us / SECOND, one.what) for one in told] == expected


@pytest.mark.full(after=1)
@pytest.mark.parametrize("function", ["mean", "sum", "min", "max", "count"])
def test_windows_lose_values_by_the_clock(function: str) -> None:
    """At each second, a windowed condition is true exactly if it holds for the readings then in the window."""
    results: dict[str, Callable[[list[int]], float | None]] = {
        "mean": lambda found: sum(found) / len(found) if found else None,
        "sum": sum,
        "min": lambda found: min(found, default=None),  # type: ignore[type-var]
        "max": lambda found: max(found, default=None),  # type: ignore[type-var]
        "count": len,
    }
    for seed in range(30):
        rng = random.Random(seed)
        events = [(time, rng.randrange(10)) for time in times(rng, 40, 8)]
        span, limit = rng.choice((5, 12, 30)), rng.choice((1, 4, 5, 9, 20))
        text = f"when {function}(x, {span}) >= {limit} until not {function}(x, {span}) >= {limit} per all"
        told = play(text, [(time, {"x": value}) for time, value in events], rng, late=0)
        expected: list[tuple[int, str]] = []
        is_on = False
        for now in range(events[-1][0] + span + 1):
            before = [value for time, value in events if now - span < time < now]
            arriving = [value for time, value in events if time == now]
            for have in range(len(arriving) + 1):
                value = results[function]([*before, *arriving[:have]])
                if value is not None and (value >= limit) is not is_on:
                    is_on = not is_on
                    expected.append((now, "entered" if is_on else "left"))
        assert [(one.at_us // SECOND, one.what) for one in told] == expected, seed


# Silence ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(30))
def test_silence(seed: int) -> None:
    rng = random.Random(seed)
    readings = [(time, {"sensor": rng.choice("abc")}) for time in times(rng, 60, 9)]
    told = play("silent 20s expect ('a', 'd') per sensor", readings, rng)
    expected = []
    for sensor in "abcd":
        heard = [time for time, one in readings if one["sensor"] == sensor]
        last = 0 if sensor in "ad" else None
        for time in [*heard, None]:
            if last is not None and (time is None or time - last >= 20):
                expected.append((last + 20, sensor, "silent"))
                if time is not None:
                    expected.append((time, sensor, "back"))
            last = time
    found = [(one.at_us // SECOND, msgspec.msgpack.decode(one.key or b"")[0], one.what) for one in told]
    assert sorted(found) == sorted(expected)


# The first k --------------------------------------------------------------------------------------------------------


@pytest.mark.full(after=20)
@pytest.mark.parametrize("seed", range(150))
def test_the_first_k(seed: int) -> None:
    rng = random.Random(seed)
    k, within, names = rng.choice((1, 2, 3, 5)), rng.choice((3, 10, 40)), rng.choice((0, 2, 6))
    stream = [
        (time, str(rng.randrange(names) if names else number), float(rng.randrange(20)))
        for number, time in enumerate(times(rng, 60, rng.choice((2, 4))))
    ]
    text = f"top {k} by score asc within {within}s" + " distinct name" * bool(names)
    told = play(text, [(time, {"name": name, "score": score}) for time, name, score in stream], rng)
    found = [(one.at_us // SECOND, one.arrival.sequence) for one in told if one.arrival is not None]
    assert found == top(stream, k, within)


# Periods ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(60))
def test_reports(seed: int) -> None:
    """Readings may come out of order by their own time, as long as they aren't too late."""
    rng = random.Random(seed)
    every = rng.choice((5, 10))
    within = every * rng.randrange(1, 5)
    events = [(time, rng.randrange(10)) for time in times(rng, 60, 6)]
    text = f"show sum(x) as s, count() as n within {within}s every {every}s at t late 8"
    mixed = sorted(events, key=lambda one: one[0] + rng.random() * 7)
    end = events[-1][0] + 1000
    readings: list[tuple[int, dict[str, object]]] = [(end, {"t": time, "x": value}) for time, value in mixed]
    told = play(text, readings, rng)
    expected = []
    ends = {(time // every + more) * every for time, _ in events for more in range(1, within // every + 1)}
    for end in sorted(ends):
        inside = [value for time, value in events if end - within <= time < end]
        expected.append((end, {"s": sum(inside), "n": len(inside)}))
    assert [(one.at_us // SECOND, one.values) for one in told] == expected


@pytest.mark.parametrize("seed", range(40))
def test_at_most(seed: int) -> None:
    rng = random.Random(seed)
    most, within = rng.randrange(1, 4), rng.choice((3, 10))
    readings = [(time, {"key": rng.randrange(3)}) for time in times(rng, 80, 3)]
    told = play(f"at_most {most} within {within}s per key", readings, rng)
    counts: dict[tuple[int, object], int] = {}
    expected = []
    for place, (time, one) in enumerate(readings):
        period = time // within, one["key"]
        counts[period] = counts.get(period, 0) + 1
        if counts[period] <= most:
            expected.append(place)
    assert [one.arrival.sequence for one in told if one.arrival is not None] == expected


@pytest.mark.parametrize("seed", range(60))
def test_periods_keep_order_and_lose_nothing(seed: int) -> None:
    rng = random.Random(seed)
    every, latest = rng.choice((5, 20)), rng.random() < 0.5
    readings = [
        (time, {"publisher": rng.choice("ab"), "x": rng.randrange(100), "bus": rng.randrange(4)})
        for time in times(rng, 80, 4)
    ]
    told = play(f"every {every}s urgent x > 90" + " latest bus" * latest, readings, rng)
    places = [one.arrival.sequence for one in told if one.arrival is not None]
    assert len(set(places)) == len(places), "given twice"
    if not latest:
        assert sorted(places) == list(range(len(readings)))
    for publisher in "ab":
        own = [place for place in places if readings[place][1]["publisher"] == publisher]
        assert own == sorted(own), "a publisher's order is broken"
    for one in told:
        assert one.arrival is not None
        time, reading = readings[one.arrival.sequence]
        if reading["x"] > 90:  # type: ignore[operator]
            assert (one.what, one.at_us // SECOND) == ("urgent", time)
        else:
            assert one.at_us // SECOND <= (time // every + 1) * every
    if latest:
        missing = set(range(len(readings))) - set(places)
        for place in missing:
            time, reading = readings[place]
            newer = [
                other
                for other in range(place + 1, len(readings))
                if readings[other][0] // every == time // every and readings[other][1]["bus"] == reading["bus"]
            ]
            assert newer, "left out, though nothing newer came of its name"


# Order of time ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(40))
def test_ordered_readings_give_the_same_results_however_they_arrive(seed: int) -> None:
    rng = random.Random(seed)
    events = [(time, {"x": rng.randrange(10), "key": rng.randrange(3)}) for time in times(rng, 60, 3)]

    def told(order: Iterable[int]) -> list[tuple[str, int, int]]:
        running_rule = RunningRule(parse_rule("when x > 5 until x < 3 lasting 4s per key ordered"), 0)
        found = []
        for place in order:
            time, attributes = events[place]
            arrival = RuleInput("p", 1, place, time * SECOND, msgspec.msgpack.encode(attributes))
            found += running_rule.take(arrival, attributes, 10_000 * SECOND)
            found += running_rule.advance((time - 6) * SECOND)
        found += running_rule.advance(10_000 * SECOND)
        assert not any(one.late for one in found)
        return [(one.what, one.at_us, one.arrival.sequence) for one in found if one.arrival is not None]

    mixed = sorted(range(len(events)), key=lambda place: events[place][0] + rng.random() * 5)
    assert told(mixed) == told(range(len(events)))
