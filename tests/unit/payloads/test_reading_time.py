"""The single definition of the time at which a reading was taken."""

import pytest

from actors.services.sinks.messages import time_of
from cluster.readings.reading import ReadingColumns, readings_of
from tests.support.inputs.publications import ARCHIVED_1980_TIMES, CASES, NOW, UNSET_GPS_TIMES
from tests.support.sinks import notification


@pytest.mark.parametrize(("attributes", "age_s"), CASES)
def test_sinks_and_the_map_agree(attributes, age_s):
    (reading,) = readings_of(attributes | {"temp": 1}, ReadingColumns(), NOW)
    assert reading.time_s == time_of(notification(time_us=NOW * 10**6, **attributes)) == NOW - age_s


@pytest.mark.parametrize("time", ["1970-01-01T00:00:03Z", "1900-01-01T00:00:03Z", "1899-12-30 00:00", -2_208_988_800])
def test_an_unset_clock_dates_no_reading(time):
    assert time_of(notification(time_us=NOW * 10**6, time=time)) == NOW


@pytest.mark.parametrize(
    ("time", "days"),
    [("1900-01-01", 0), ("18991230", -2), ("1900-01-03T00:00Z", 2), ("1901-01-01 12:00", 365.5), (-2_177_452_800, 365)],
)
def test_an_archive_from_1900_keeps_its_dates(time, days):
    assert time_of(notification(time_us=NOW * 10**6, time=time)) == -2_208_988_800 + days * 86_400


@pytest.mark.parametrize("time", UNSET_GPS_TIMES)
def test_an_unset_gps_clock_dates_no_reading(time):
    assert time_of(notification(time_us=NOW * 10**6, time=time)) == NOW


@pytest.mark.parametrize(("time", "time_s"), ARCHIVED_1980_TIMES.items())
def test_an_archive_of_1980_keeps_its_dates(time, time_s):
    assert time_of(notification(time_us=NOW * 10**6, time=time)) == time_s
