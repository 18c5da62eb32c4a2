"""Tests of extracting readings from a publication's attributes: numeric values, station name and timestamp."""

import pytest

from cluster.readings.reading import Reading, ReadingColumns, readings_of

COLUMNS = ReadingColumns()
OWN, ACCEPTED = 1_483_232_400, 1_700_000_001


def test_a_named_quantity_is_the_only_reading():
    attributes = {"station": "Retiro", "quantity": "no2", "no2": 45, "o3": 1.0, "time": OWN, "lat": 40.4, "lon": -3}
    assert readings_of(attributes, COLUMNS, ACCEPTED) == [Reading("Retiro", "no2", 45.0, OWN, 40.4, -3.0)]
    assert readings_of(attributes | {"no2": "n/a"}, COLUMNS, ACCEPTED) == []


def test_without_a_named_quantity_each_measured_number_is_a_reading():
    attributes = {"station": 28.0, "no2": 45, "o3": 1.5, "ok": True, "co": None, "altitude": 600, "lat": "north"}
    assert readings_of(attributes, COLUMNS, ACCEPTED) == [
        Reading("28", "no2", 45.0, ACCEPTED, None, None),
        Reading("28", "o3", 1.5, ACCEPTED, None, None),
    ]


@pytest.mark.parametrize("time", [OWN, OWN * 1000, OWN * 10**9, str(OWN), "2017-01-01T02:00+01:00", "2017/01/01 01:00"])
def test_the_own_time_counts_in_any_form(time):
    assert readings_of({"no2": 1, "time": time}, COLUMNS, ACCEPTED)[0].time_s == OWN


@pytest.mark.parametrize("time", [None, True, "soon", "02/03/2017", ACCEPTED + 3601, -1e300, 1e300])
def test_a_time_that_cannot_be_right_gives_way_to_the_clusters(time):
    assert readings_of({"no2": 1, "time": time}, COLUMNS, ACCEPTED)[0].time_s == ACCEPTED
