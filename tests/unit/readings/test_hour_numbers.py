"""A file with numbered hours gets consecutive times on the days on which the clocks change."""

from datetime import date, datetime, time, timedelta
from zoneinfo import ZoneInfo

import pytest

from cluster.payloads.reading_time import reading_time_s
from cluster.readings import CsvFile, ReadingsError
from cluster.readings.dated import DatedReadings
from cluster.readings.dated_batches import DatedBatches
from cluster.readings.times import survey_times

MADRID = ZoneInfo("Europe/Madrid")
SHORT, LONG = date(2025, 3, 30), date(2025, 10, 26)
DAY = list(range(1, 25))
FORMS = {"Fecha;Hora": "{:%d/%m/%Y};{}", "date;hour": "{:%Y-%m-%d};{:02}", "year;month;day;hour": "{:%Y;%m;%d};{}"}


def imported(path, zone=MADRID):
    return [at_s for _, seconds in DatedBatches(CsvFile(path), "time", None, zone, ["meter"]) for at_s in seconds]


def replayed(path, zone=MADRID):
    times = survey_times(CsvFile(path), "time", zone=zone)
    if fault := times.fault():
        raise ReadingsError(fault)
    found = [reading_time_s(one, 2e9) for one in DatedReadings(CsvFile(path), times)]
    assert (times.first, times.last) == (min(found), max(found))
    return found


def export(folder, days, header="Fecha;Hora"):
    lines = [f"m1;{FORMS[header].format(day, number)};5" for day, numbers in days.items() for number in numbers]
    (path := folder / "a.csv").write_text("\n".join([f"meter;{header};wh", *lines]))
    return path


def hours_from(day, count):
    return [datetime.combine(day, time(), MADRID).timestamp() + 3600 * hour for hour in range(1, count + 1)]


@pytest.mark.parametrize("read", [imported, replayed])
@pytest.mark.parametrize("header", FORMS)
@pytest.mark.parametrize(
    ("day", "numbers"), [(SHORT, DAY[:23]), (SHORT, [1, *DAY[2:]]), (LONG, [*DAY, 25]), (LONG, [1, 2, *DAY[1:]])]
)
def test_counted_hours_and_the_hours_of_the_clock_are_both_consecutive(tmp_path, read, header, day, numbers):
    path = export(tmp_path, {day: numbers, day + timedelta(1): DAY}, header)
    assert read(path) == hours_from(day, len(numbers) + 24)


@pytest.mark.parametrize("read", [imported, replayed])
def test_a_year_that_ends_on_the_long_day(tmp_path, read):
    days = {SHORT + timedelta(one): DAY for one in range(-50, (LONG - SHORT).days)}
    days |= {SHORT: DAY[:23], LONG: [*DAY, 25]}
    assert read(export(tmp_path, days, "date;hour")) == hours_from(min(days), 24 * len(days))


@pytest.mark.parametrize("read", [imported, replayed])
@pytest.mark.parametrize(
    ("days", "zone", "reason"),
    [
        ({SHORT: DAY}, MADRID, "reading 2 .* skip. If the file's clock keeps one offset"),
        ({SHORT: range(24)}, MADRID, "reading 3 .* skip"),
        ({SHORT: DAY[:23], date(2026, 3, 29): DAY[:5]}, MADRID, "reading 25 .* skip"),
        ({LONG: [*DAY, 25]}, None, "reading 25 .* does not have 25 hours in UTC; specify the file's zone"),
        ({LONG + timedelta(1): [*DAY, 25]}, MADRID, "does not have 25 hours in Europe/Madrid"),
    ],
)
def test_numbers_that_fit_neither_form_are_refused(tmp_path, read, days, zone, reason):
    with pytest.raises(ReadingsError, match=reason):
        read(export(tmp_path, days), zone)
