"""Spark and Python agree on kinds, devices, quantities and unset clocks, and the tables follow them."""

import pytest
from pyspark.sql import functions as F

from cluster.config.pipeline import TableSettings
from cluster.exit_point.matched import stored_attributes
from cluster.payloads.device_messages import device_name, message_kind
from cluster.readings.reading import ReadingColumns, readings_of
from cluster.spark import devices
from cluster.spark.jobs.readings import station_readings
from tests.spark.support import ACCEPTED_S, Lake, plain, write
from tests.support.inputs.device_messages import KEYS, examples, published
from tests.support.inputs.publications import ARCHIVED_1980_TIMES, UNSET_GPS_TIMES
from tests.support.output.pipeline_oracle import rows_of


def test_kinds_and_names(spark, tmp_path):
    given = [stored_attributes(data, keeps) for data, *_ in examples() for keeps in (False, True)]
    given += [{}, {"customer": "a"}, {"station": True, "topic": ""}, {"station": 0}, {"station": 2.5}]
    ways = [KEYS, ("station",), ("it's", "a.b")]
    names = map(devices.device_name, ways)
    log = spark.read.parquet(str(write(tmp_path, given)))
    for offset, *found in log.select("offset", devices.message_kind(), *names).collect():
        one = given[offset]
        assert found == [message_kind(one), *(device_name(one, keys) for keys in ways)], one
    assert log.count() == len(given)


@pytest.mark.slow
def test_unset_clocks_and_a_quantity_that_names_nothing(spark, tmp_path):
    unset = "1970-01-01T00:00:03", "1970-01-01T00:00:03+01:00", "1971/2/1 9:00", "0001-01-01T00:00:00Z"
    unset += "1900-01-01T00:00:03Z", "1899-12-30 00:00:00", *UNSET_GPS_TIMES
    times = dict.fromkeys(unset, ACCEPTED_S) | {"1960-01-01T00:00:00Z": -315_619_200, "1975-01-01": 157_766_400}
    times |= {"1890-01-01": -2_524_521_600, "1900-01-01": -2_208_988_800, "1900-01-03 07:00": -2_208_790_800}
    times |= ARCHIVED_1980_TIMES
    given = [{"time": one, "a": 1} for one in times]
    given += [{"quantity": "b", "a": 1} | more for more in ({}, {"b": 2}, {"b": "unavailable"})]
    expected = [*(("a", one) for one in times.values()), ("a", ACCEPTED_S), ("b", ACCEPTED_S)]
    columns = ReadingColumns()
    assert [(one.quantity, one.time_s) for each in given for one in readings_of(each, columns, ACCEPTED_S)] == expected
    found = station_readings(plain(write(tmp_path, given)).read(spark), columns).orderBy("offset")
    assert list(map(tuple, found.select("quantity", F.unix_micros("time") / 1e6).collect())) == expected


@pytest.mark.slow
def test_a_table_takes_the_readings_by_device_and_counts_the_other_messages(spark, tmp_path):
    messages = {
        "v/fridge": b'{"ts":4}',
        "zigbee2mqtt/door": b'{"last_seen":3000}',
        "v/oven": b'{"quantity":"temperature","reading":200}',
        "acme/plug/tele/SENSOR": b'{"Time":"2017-01-01T00:00:00","t":1}',
        "acme/plug/stat/STATUS8": b'{"u":1}',
        "tele/plug/SENSOR": b'{"Time":"1970-01-01T00:00:03","t":1}',
        "tele/plug/LWT": b"Online",
        "cmnd/plug/Dimmer": b"50",
    }
    lake = Lake(spark, tmp_path)
    lake.publish(*(stored_attributes(published(*one)) for one in messages.items()))
    lake.start(air=TableSettings(key=KEYS, every=("1d",)), whole=TableSettings(messages="all"))
    status = lake.run()
    assert (status.rows, status.not_readings, status.rescued, len(lake.rows("whole"))) == (6, 2, 0, 8)
    series = [("acme, plug", "t"), ("acme, plug", "u"), ("plug", "t"), ("v/fridge", "ts"), ("v/oven", "reading")]
    assert sorted((one["key"], one["quantity"]) for one in rows_of(lake.to, "air_1d")) == series
