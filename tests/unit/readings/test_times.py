"""Tests of parsing timestamps in various formats, and of sorting readings by time."""

import random

import pytest

from cluster.helpers.timestamps import seconds_at
from cluster.readings import ReadingsError
from cluster.readings.ordering import by_time
from cluster.readings.times import Times, survey_times

HOUR = 1_772_326_800
"""2026-03-01 01:00 UTC."""


@pytest.mark.parametrize(
    ("value", "seconds"),
    [
        (HOUR, HOUR),
        (HOUR + 0.5, HOUR + 0.5),
        (HOUR * 1_000, HOUR),
        (HOUR * 1_000_000, HOUR),
        (HOUR * 1_000_000_000, HOUR),
        (str(HOUR), HOUR),
        ("2026-03-01T01:00:00Z", HOUR),
        ("2026-03-01T02:00:00+01:00", HOUR),
        ("2026-03-01 01:00", HOUR),
        ("2026/3/1 01:00:00", HOUR),
        ("2026/03/01 01:00", HOUR),
        ("1.3.2026 01:00", HOUR),
        ("01.03.26 1:00:00", HOUR),
        ("2026-03-01", HOUR - 3600),
        ("31.02.2026", None),
        ("noon", None),
        (True, None),
        (None, None),
    ],
)
def test_times_as_people_write_them(value: object, seconds: float | None) -> None:
    assert seconds_at(value) == seconds  # type: ignore[arg-type]


def test_the_order_of_day_and_month_is_inferred_from_the_file() -> None:
    for dates, first in (
        (["02/03/2026 10:00", "13/03/2026 10:00"], "2026-03-02T10:00"),
        (["02/03/2026 10:00", "02/13/2026 10:00"], "2026-02-03T10:00"),
        (["2/3/2026 10:00 AM", "2/3/2026 1:00 PM"], "2026-02-03T10:00"),
    ):
        times = survey_times([{"at": date} for date in dates], "at")
        assert times.first == seconds_at(first)
        assert times.ascending
        assert (times.form, times.count, times.readings) == ("text", 2, 2)
    doubtful = [{"at": "02/03/2026"}, {"at": "04/05/2026"}]
    with pytest.raises(ReadingsError, match=r"'02/03/2026'.*--dates day-first"):
        survey_times(doubtful, "at")
    assert survey_times(doubtful, "at", "month-first").first == seconds_at("2026-02-03")


def test_dates_of_several_formats_are_surveyed_together():
    times = survey_times([{"at": at} for at in ("2020-05-01T00:00", "13/04/2020", "14/04/2020")], "at")
    assert (times.count, times.ascending, times.last) == (3, False, seconds_at("2020-05-01"))
    with pytest.raises(ReadingsError, match="with the day first and dates with the month first"):
        survey_times([{"at": "13/04/2020"}, {"at": "04/13/2020"}], "at")


def test_a_look_at_times() -> None:
    times = survey_times([{"time": HOUR * 1000}, {}, {"time": "?"}, {"time": (HOUR - 60) * 1000}], "time")
    assert (times.form, times.ascending, times.first, times.last) == ("milliseconds", False, HOUR - 60, HOUR)
    assert (times.readings, times.count, times.unread, times.example) == (4, 2, 1, "?")
    assert survey_times([], "time").count == 0
    with pytest.raises(ReadingsError, match=r"no reading has time.*it may be in observed: --time-attribute observed"):
        survey_times([{"n": 5, "ok": True, "observed": "2026-03-01T01:00Z"}], "time")
    with pytest.raises(ReadingsError, match="time is not a timestamp, for example 'noon'"):
        survey_times([{"time": "noon"}], "time")


def test_a_clock_that_was_never_set_is_no_time() -> None:
    times = survey_times([{"time": 12}, {"time": HOUR}], "time")
    assert [times.at({"time": value}) for value in (12, HOUR, None)] == [None, HOUR, None]
    counted = Times("time")
    assert counted.at({"time": 12}) == 12, "all of them may count from a start of their own"


@pytest.mark.parametrize("chunk", [1, 7, 300, 10_000])
def test_any_number_of_readings_is_sorted(chunk: int) -> None:
    rng = random.Random(chunk)
    readings = [{"n": n, "time": rng.randrange(50)} if rng.random() < 0.9 else {"n": n} for n in range(1_500)]
    found = list(by_time(readings, Times("time").at, chunk))
    last = 0
    keys = [(last := one.get("time", last), one["n"]) for one in readings]
    assert [one["n"] for one in found] == [n for _, n in sorted(keys)]
    assert sorted(found, key=lambda one: one["n"]) == readings
