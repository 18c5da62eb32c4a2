"""Compares windows, rankings and calendar periods on random streams with references that rescan the whole stream."""

import random
import sys
from datetime import datetime, timedelta
from itertools import pairwise
from zoneinfo import ZoneInfo, reset_tzpath

import pytest

from cluster.errors import FilterError
from cluster.rules.parser import parse_rule
from cluster.rules.rows import RuleLimits
from cluster.rules.running import RunningRule
from cluster.rules.spans import DAY, HOUR, WEEK, Calendar, Months
from cluster.rules.windows import BUCKETS
from tests.support.rules.models import SECOND, play, times, top
from tests.support.rules.replay import arrival_of

FUNCTIONS = {
    "mean": lambda values: sum(values) / len(values),
    "sum": sum,
    "min": min,
    "max": max,
    "count": len,
    "first": lambda values: values[0],
    "last": lambda values: values[-1],
}
SHOWN = ", ".join(f"{name}(x) as {name}" for name in FUNCTIONS)


def aggregates(values, begin, end):
    """Return the expected report on `values[begin:end]`. `test_counters.py` has the model of `increase`."""
    return {name: function(values[begin:end]) for name, function in FUNCTIONS.items()}


@pytest.mark.parametrize("seed", range(12))
def test_count_windows(seed) -> None:
    rng = random.Random(seed)
    values, every, periods = [rng.randrange(20) for _ in range(40)], rng.randrange(1, 5), rng.randrange(1, 4)
    readings = [(time, {"x": x}) for time, x in zip(times(rng, 40, 3), values, strict=True)]
    within = every * periods
    expected = [aggregates(values, max(end - within, 0), end) for end in range(1, 41)]
    assert [one.values for one in play(f"show {SHOWN} within {within} readings", readings, rng)] == expected
    periodic = play(f"show {SHOWN} within {within} readings every {every} readings", readings, rng)
    assert [one.values for one in periodic] == expected[every - 1 :: every]


@pytest.mark.parametrize("seed", range(12))
def test_time_windows(seed) -> None:
    rng = random.Random(seed)
    moments, values = times(rng, 40, rng.choice((4, 30))), [rng.randrange(20) for _ in range(40)]
    readings = [(time, {"x": x}) for time, x in zip(moments, values, strict=True)]
    within = rng.choice((10, 30))

    def before(time):
        return sum(one < time for one in moments)

    sliding = [aggregates(values, before(now - within + 1), end) for end, now in enumerate(moments, 1)]
    assert [one.values for one in play(f"show {SHOWN} within {within}s", readings, rng)] == sliding
    ends = [end for end in range(10, moments[-1] + 50, 10) if before(end - within) < before(end)]
    periodic = play(f"show {SHOWN} within {within}s every 10s", readings, rng)
    assert [one.values for one in periodic] == [aggregates(values, before(end - within), before(end)) for end in ends]


@pytest.mark.full(after=1)
@pytest.mark.parametrize("seed", range(3))
def test_a_summarised_window_is_exact_for_a_length_at_most_one_hundredth_longer(seed) -> None:
    rng = random.Random(seed)
    moments = times(rng, 900, 3)
    values = [rng.randrange(5) - (place if seed else -place) for place in range(900)]
    names = ("count", "sum", "first", "min", "max")
    query = parse_rule(f"show {', '.join(f'{name}(x) as {name}' for name in names)} within 400s")
    running_rule = RunningRule(query, 0, RuleLimits(parts=150))
    for end, (now, x) in enumerate(zip(moments, values, strict=True), 1):
        (report,) = running_rule.take(arrival_of(end, now, {"x": x}), {"x": x}, now * SECOND)
        earliest, latest = (sum(one <= now - length for one in moments) for length in (404, 400))
        for name in names:
            possible = {FUNCTIONS[name](values[begin:end]) for begin in range(earliest, latest + 1)}
            assert report.values[name] in possible, (name, end)
        assert end > 150 or report.values["count"] == end
        if end % 100 == 0:
            running_rule.restore(running_rule.encoded())
    (row,) = running_rule.rows.values()
    assert all(len(window.older) + len(window.newer) <= BUCKETS + 3 for window in row.memory)


@pytest.mark.parametrize("seed", range(30))
def test_the_first_k_of_a_count_window(seed) -> None:
    rng = random.Random(seed)
    k, within, names = rng.choice((1, 3)), rng.choice((4, 25)), rng.choice((0, 6))
    stream = [(place, str(rng.randrange(names) if names else place), rng.randrange(20)) for place in range(60)]
    text = f"top {k} by score asc within {within} readings" + " distinct name" * bool(names)
    results = play(text, [(time, {"name": name, "score": score}) for time, name, score in stream], rng)
    expected = []
    for now in range(60):
        best = {}
        for place, name, score in stream[max(now + 1 - within, 0) : now + 1]:
            best[name] = min(best.get(name, (99, 0)), (score, -place))
        expected += [-place for _, place in sorted(best.values())[:k] if -place not in expected]
    assert [one.arrival.sequence for one in results] == expected


@pytest.mark.parametrize("names", [0, 30])
def test_pruning_a_large_ranking_changes_no_result(names) -> None:
    rng = random.Random(names)
    moments = enumerate(times(rng, 400, 2))
    stream = [(time, str(rng.randrange(names) if names else place), rng.randrange(200)) for place, time in moments]
    text = "top 8 by score asc within 60s" + " distinct name" * bool(names)
    results = play(text, [(time, {"name": name, "score": score}) for time, name, score in stream], rng)
    assert [(one.at_us // SECOND, one.arrival.sequence) for one in results] == top(stream, 8, 60)


@pytest.mark.parametrize("seed", range(30))
def test_a_subscriber_can_follow_the_ranking_by_latest_value(seed) -> None:
    """Applying each "reading" and "left" result to a set gives the top k after every reading."""
    rng = random.Random(seed)
    k, within = rng.choice((1, 2, 4)), rng.choice((5, 40))
    running_rule = RunningRule(parse_rule(f"top {k} by x desc within {within}s latest name"), 0)
    newest, followed, names = {}, {}, []
    for place, now in enumerate(times(rng, 80, 3)):
        reading = {"name": rng.randrange(7), "x": rng.randrange(10)}
        names.append(reading["name"])
        newest[reading["name"]] = reading["x"], place, now
        for result in running_rule.take(arrival_of(place, now, reading), reading, now * SECOND):
            if result.what == "left":
                del followed[names[result.arrival.sequence]]
            else:
                followed[names[result.arrival.sequence]] = result.arrival.sequence
        leaders = [one[1] for one in sorted(newest.values(), reverse=True) if one[2] > now - within][:k]
        assert sorted(followed.values()) == sorted(leaders)
        assert [one.arrival.sequence for one in running_rule.current()] == leaders


@pytest.mark.parametrize("zone", ["Europe/Madrid", "America/Havana", "Asia/Kolkata", "Pacific/Apia", "UTC"])
def test_calendar_periods_follow_the_local_clock(zone) -> None:
    """Havana changes its clocks at midnight, and Apia skipped 30 December 2011."""
    labels = {
        DAY: lambda local: local.date(),
        WEEK: lambda local: local.isocalendar()[:2],
        6 * HOUR: lambda local: (local.date(), local.hour // 6),
        HOUR: lambda local: (local.date(), local.hour, local.utcoffset()),
        Months(1): lambda local: local.month,
        Months(3): lambda local: (local.month - 1) // 3,
    }
    days = ("2011-03-12", "2011-03-26", "2011-09-29", "2011-10-29", "2011-11-12", "2011-12-28")
    for span, label in labels.items():
        calendar = Calendar(span, zone)
        for day in days:
            first = datetime.fromisoformat(f"{day}T00:00Z")
            moments = [(first + timedelta(minutes=30 * step)).astimezone(ZoneInfo(zone)) for step in range(240)]
            for before, after in pairwise(moments):
                before_us, after_us = (round(one.timestamp()) * SECOND for one in (before, after))
                assert (calendar.end_us(before_us) == after_us) == (label(before) != label(after)), (span, after)


def test_a_missing_time_zone_database_is_named(monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "tzdata", None)
    for name in [name for name in sys.modules if name.startswith("tzdata.")]:
        monkeypatch.delitem(sys.modules, name)
    reset_tzpath([])
    try:
        with pytest.raises(FilterError, match="install the Python package tzdata"):
            Calendar(DAY, "Africa/Lome")
    finally:
        reset_tzpath()


@pytest.mark.parametrize("at_us", [-(1 << 61), -1, 1 << 61])
def test_calendar_periods_exist_for_any_event_time(at_us) -> None:
    for span in (DAY, Months(1)):
        calendar = Calendar(span, "Europe/Madrid")
        assert calendar.start_us(calendar.period(at_us)) <= at_us < calendar.end_us(at_us) <= at_us + 32 * DAY
