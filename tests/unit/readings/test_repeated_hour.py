"""The readings of a file get their true times in the night when daylight saving time ends."""

import random
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest

from cluster.helpers.repeated_hour.hours import RepeatedHour, repeated_hour_near
from cluster.payloads.reading_time import reading_time_s
from cluster.readings.dated import DatedReadings
from cluster.readings.time_columns import seconds_in_file
from cluster.readings.times import survey_times

MADRID = ZoneInfo("Europe/Madrid")
CHANGE_S = 1_792_890_000  # 25 October 2026, 01:00 UTC


class Rows:
    def __init__(self, rows):
        self._rows = rows

    def __iter__(self):
        return map(dict, self._rows)


def local(at_s, zone=MADRID, form="%Y-%m-%d %H:%M:%S"):
    return datetime.fromtimestamp(at_s, zone).strftime(form)


def night(step_s, change_s=CHANGE_S):
    return range(change_s - 5 * 3600, change_s + 5 * 3600, step_s)


def dated(rows, zone=MADRID, scanned=None):
    return DatedReadings(Rows(rows), survey_times(Rows(rows[:scanned]), "time", zone=zone))


def errors(readings):
    """Return how far each reading's time is from its attribute `truth`, unless it is right."""
    return [off for one in readings if (off := reading_time_s(one, 2e9) - one["truth"])]


ORDERS = {
    "by time": lambda one: (one[0], one[1], one[2]),
    "by device": lambda one: (one[1], one[0], one[2]),
    "by device and quantity": lambda one: (one[1], one[2], one[0]),
    "by local time": lambda one: (local(one[0]), one[1], one[0], one[2]),
}
COLUMNS = {
    "usual names": lambda device, quantity: {"Meter ID": device, "quantity": quantity},
    "other names": lambda device, quantity: {"contador": f"c{device}", "magnitud": quantity},
    "one usual name": lambda device, quantity: {"meter": device, "magnitud": quantity},
}


@pytest.mark.parametrize("is_descending", [False, True])
@pytest.mark.parametrize("step_s", [900, 1800, 3600])
@pytest.mark.parametrize("columns", COLUMNS.values(), ids=COLUMNS)
@pytest.mark.parametrize("order", ORDERS.values(), ids=ORDERS)
def test_both_passes_get_their_own_times(order, columns, step_s, is_descending):
    cells = [(at, device, quantity) for at in night(step_s) for device in range(3) for quantity in ("kwh", "wh")]
    rows = [
        {"id": number, "time": local(at), **columns(device, quantity), "value": 1, "truth": at}
        for number, (at, device, quantity) in enumerate(sorted(cells, key=order, reverse=is_descending))
    ]
    readings = dated(rows)
    assert errors(readings) == []
    assert errors(readings) == []  # a second pass over the file
    assert errors(dated(rows + rows)) == []


@pytest.mark.parametrize("seed", range(10))
def test_devices_may_have_gaps_jitter_and_a_changing_status(seed):
    rng = random.Random(seed)
    times = [(at + rng.randrange(-40, 40), device) for at in night(600) for device in range(5) if rng.random() > 0.1]
    rows = [{"time": local(at), "meter": device, "status": rng.choice("ab"), "truth": at} for at, device in times]
    assert errors(dated(rows)) == []
    assert errors(dated(rows[::-1])) == []


@pytest.mark.parametrize("step_s", [900, 3600])
def test_devices_without_a_known_name_are_counted(step_s):
    rows = [{"time": local(at), "n": device, "truth": at} for at in night(step_s) for device in range(4)]
    assert errors(dated(rows)) == []


def test_a_counter_or_a_flag_for_summer_time_names_no_device():
    rows = [{"time": local(at), "meter": at // 60, "season": local(at, form="%Z"), "truth": at} for at in night(900)]
    assert errors(dated(rows)) == []


@pytest.mark.parametrize("step_s", [900, 3600])
def test_the_end_of_an_interval_may_be_stamped_by_the_clock_of_its_start(step_s):
    rows = [{"time": "2026-10-25 03:00:00" if at == CHANGE_S else local(at), "truth": at} for at in night(step_s)]
    assert errors(dated(rows)) == errors(dated(rows[::-1])) == []
    pipe = dated(rows, scanned=2)
    assert errors(pipe) == [3600]
    assert "both readings have the same time" in list(pipe.remarks())[-1]


def test_a_pipe_needs_only_its_start_to_be_scanned():
    rows = [{"time": local(at), "meter": device, "truth": at} for at in night(900) for device in "ab"]
    assert errors(dated(rows, scanned=10)) == errors(dated(rows[::-1], scanned=10)) == []


def test_in_a_pipe_a_plain_id_names_the_device_only_if_nothing_else_does():
    cells = [(at, device) for at in night(900) for device in "ab"]
    numbered = [{"id": row, "meter": device, "time": local(at), "truth": at} for row, (at, device) in enumerate(cells)]
    named = [
        {"id": device, "time": local(at), "truth": at} for at, device in cells if device == "a" or at > CHANGE_S - 3600
    ]
    assert errors(dated(numbered, scanned=10)) == errors(dated(named, scanned=3)) == []


def test_a_duplicate_row_does_not_begin_the_second_pass():
    times = sorted([*night(900), CHANGE_S - 2700])
    readings = dated([{"time": local(at), "truth": at} for at in times])
    latest = {reading_time_s(one, 2e9): one["truth"] for one in readings}
    assert latest == {at: at for at in times}
    assert "9 readings in an hour that the clock repeats, 5 in its second pass" in list(readings.remarks())[-1]


def test_a_time_with_an_offset_keeps_it():
    times = [CHANGE_S + 600, CHANGE_S - 600, CHANGE_S - 1200]
    assert errors(dated([{"time": local(at, form="%Y-%m-%dT%H:%M%z"), "truth": at} for at in times])) == []


@pytest.mark.parametrize(
    ("name", "change", "length_s"),
    [
        ("Europe/London", "2026-10-25T01:00", 3600),
        ("Europe/Dublin", "2026-10-25T01:00", 3600),
        ("America/New_York", "2026-11-01T06:00", 3600),
        ("America/Santiago", "2026-04-05T03:00", 3600),
        ("Australia/Lord_Howe", "2026-04-04T15:00", 1800),
    ],
)
def test_other_zones(name, change, length_s):
    zone, change_s = ZoneInfo(name), int(datetime.fromisoformat(change).replace(tzinfo=UTC).timestamp())
    assert repeated_hour_near(change_s - 7200, zone) == RepeatedHour(change_s, length_s)
    assert repeated_hour_near(change_s + 86_400, zone) is None
    for form in ("%Y-%m-%d %H:%M", "%d.%m.%Y %H:%M"):
        readings = list(dated([{"time": local(at, zone, form), "truth": at} for at in night(900, change_s)], zone))
        assert errors(readings) == []
        assert all(one["time"].endswith("Z") for one in readings)  # or a table would apply its own zone


def test_a_day_ends_after_both_passes_of_its_last_hour():
    zone = ZoneInfo("America/Santiago")
    assert seconds_in_file("2026-04-04 24:00", None, zone) == seconds_in_file("2026-04-05 00:00", None, zone)
    assert seconds_in_file("2026-04-04 24:00-03:00", None, zone) == seconds_in_file("2026-04-05 03:00Z")
