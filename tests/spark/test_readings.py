"""`kittiwake.spark.readings` finds the readings that the pipeline aggregates."""

import math
import random
from collections import defaultdict
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest
from pyspark.sql import functions as F

from cluster.config.pipeline import TableSettings
from cluster.exit_point.matched import stored_attributes
from cluster.output.disk import LocalDisk
from cluster.output.identity import ensure_id
from cluster.sdk.spark import SparkError, follow, number, read, readings, text
from cluster.wire.content import CONTENT
from tests.spark.query import finish
from tests.spark.support import Lake
from tests.support.inputs.device_messages import published
from tests.support.output.pipeline_oracle import rows_of
from tests.support.output.rows import NOON_US, append, make_row

NOON_S = NOON_US // 10**6
MADRID = "Europe/Madrid"
VALUES = (1.5, -2, 7, 2**53 - 1, 2**53, 2**63, "14853.655", " 3e2 ", "+4", "0042", "12e3", "1.5e999", "n/a", "", True)
NAMES = ("kwh", "wh", "level", "count", "serial", "lat", "altitude", "ts", "edge.time_error", "a b")
MESSAGES = {
    "tele/plug/SENSOR": b'{"Time":"2017-01-01T00:00:00","t":1}',
    "zigbee2mqtt/door": b'{"last_seen":3000,"battery":"97"}',
    "zigbee2mqtt/door/set": b'{"battery":5}',
    "cmnd/plug/Dimmer": b"50",
    "v/fridge": b'{"ts":4}',
}


def random_publication(rng):
    if rng.random() < 0.1:
        return stored_attributes(published(*rng.choice([*MESSAGES.items()])), rng.random() < 0.5)
    time_s = NOON_S - 900 * rng.randrange(1, 7)
    utc, local = (datetime.fromtimestamp(time_s, zone) for zone in (UTC, ZoneInfo(MADRID)))
    times = time_s, time_s * 1000, str(time_s), utc.isoformat(), f"{local:%Y-%m-%dT%H:%M:%S}", f"{local:%Y/%m/%d %H:%M}"
    chances = [
        (0.8, "meter", rng.choice(["m1", "m2", 7, 7.0, "7", ""])),
        (0.5, "customer", "acme"),
        (0.2, "station", "roof"),
        (0.2, "device", rng.choice(["d1", "17", 18])),
        (0.2, "topic", "v/shed"),
        (0.85, "time", rng.choice([*times, *times, "soon", 12, NOON_S + 86_400])),
        (0.15, "quantity", rng.choice([*NAMES, "meter", "nothing"])),
        (0.15, "edge.time", NOON_S - 60),
        (0.05, "kittiwake.result", "air_1h"),
    ]
    measured = {name: rng.choice(VALUES) for name in rng.sample(NAMES, 3)}
    return measured | {name: value for chance, name, value in chances if rng.random() < chance}


def log_of(folder, *accepted):
    """Write (slot, acceptance time in seconds, attributes) to a log."""
    for place, (slot, time_s, attributes) in enumerate(accepted):
        append(folder, slot, [make_row(place, attributes, time_us=time_s * 10**6)])
    ensure_id(LocalDisk(folder))
    return str(folder)


def listed(frame, *columns):
    return sorted(map(tuple, frame.select(*columns).collect()))


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {"key": ("customer", "meter"), "timezone": MADRID, "columns": {"level": "double", "count": "long"}},
        {"key": "meter", "fallback": False, "columns": {"serial": "string"}},
        {},
    ],
)
def test_the_function_and_the_aggregates_agree(spark, tmp_path, settings):
    rng, lake = random.Random(1), Lake(spark, tmp_path)
    lake.publish(*(random_publication(rng) for _ in range(300)))
    lake.start(air=TableSettings(every=("15m",), stamps="start", **settings))
    lake.run()
    lake.publish(*(random_publication(rng) for _ in range(300)), slot=1)
    lake.run()
    windows = defaultdict(list)
    found = readings(read(spark, str(lake.log), native=True), **settings)
    for device, quantity, time_s, value in found.select(
        "device", "quantity", F.unix_seconds("time"), "value"
    ).collect():
        windows[device or "", quantity, time_s // 900 * 900].append(value)
    aggregates = {(one["key"], one["quantity"], one["start"].timestamp()): one for one in rows_of(lake.to, "air_15m")}
    assert len(windows) > 100
    assert {name: (one["readings"], one["min"], one["max"]) for name, one in aggregates.items()} == {
        name: (len(values), min(values), max(values)) for name, values in windows.items()
    }
    for name, values in windows.items():
        assert math.isclose(aggregates[name]["sum"], math.fsum(values), abs_tol=1e-9 * max(map(abs, values))), name


SENT = {"station": "m", "time": NOON_S - 3600}
CORRECTED = (
    (1, NOON_S, SENT | {"kwh": 1, "wh": 10}),
    (0, NOON_S + 1, SENT | {"kwh": "2.5", "tariff": "night"}),
    (0, NOON_S + 2, SENT | {"kwh": "n/a"}),
    (1, NOON_S + 3, SENT | {"volts": 3}),
    (0, NOON_S + 3, SENT | {"volts": 4}),
    (0, NOON_S + 4, {"station": "m", "amps": 5}),
    (0, NOON_S + 4, {"station": "m", "amps": 5}),
    (0, NOON_S + 5, stored_attributes(published("cmnd/plug/Dimmer", b'{"level": 50}'), True)),
)
COUNTED = [("amps", 5.0, False), ("amps", 5.0, False), ("kwh", 2.5, True), ("volts", 3.0, True), ("wh", 10.0, True)]


def test_the_reading_that_was_accepted_last_counts(spark, tmp_path):
    rows = read(spark, log_of(tmp_path, *CORRECTED), native=True)
    found = readings(rows, extra={"a.tariff": text("tariff")}).cache()
    assert listed(found, "quantity", "value", "has_identity") == COUNTED
    assert listed(found.where("`a.tariff` = 'night'"), "device", "quantity") == [("m", "kwh")]
    assert listed(rows.select(number("kwh")).dropna(), "kwh") == [(1.0,), (2.5,)]


@pytest.mark.slow
@pytest.mark.parametrize("watermark", [None, "2h"])
def test_a_stream_needs_a_watermark_to_replace_readings(spark, tmp_path, watermark):
    closing = [(0, NOON_S + day * 86_400, {"station": "m", "later": 0}) for day in (1, 2)]
    rows = follow(spark, log_of(tmp_path / "log", *CORRECTED, *closing), more={"maxOffsetsPerTrigger": "3"})
    writer = readings(rows, watermark=watermark).writeStream.option("checkpointLocation", str(tmp_path / "state"))
    finish(lambda: writer.trigger(availableNow=True).start(str(tmp_path / "found")))
    found = spark.read.parquet(str(tmp_path / "found")).where("quantity != 'later'")
    replaced = [] if watermark else [("kwh", 1.0, True), ("volts", 4.0, True)]
    assert listed(found, "quantity", "value", "has_identity") == sorted(COUNTED + replaced)


def test_a_local_time_counts_in_the_time_zone_and_no_pass_replaces_the_other(spark, tmp_path):
    change_s = int(datetime(2025, 10, 26, 1, tzinfo=UTC).timestamp())  # 03:00 becomes 02:00 in Madrid
    times = range(change_s - 5400, change_s + 5400, 1800)
    sent = [{"time": f"{datetime.fromtimestamp(one, ZoneInfo(MADRID)):%Y-%m-%dT%H:%M:%S}", "wh": one} for one in times]
    live = [(0, one["wh"] + 2, one | {"station": "live"}) for one in [sent[0], sent[1], *sent[1:]]]
    backlog = [(0, change_s + 86_400, one | {"station": "late"}) for one in sent]
    lake = Lake(spark, tmp_path)
    log = log_of(lake.log, *live, *backlog)
    second_pass = [one + 3600 if change_s - 3600 <= one < change_s else one for one in times]
    expected = [("late", *pair) for pair in zip(times, second_pass, strict=True)] + [
        ("live", one, one) for one in times
    ]

    spark.conf.set("spark.sql.session.timeZone", "America/New_York")
    try:
        found = readings(read(spark, log, native=True), timezone=MADRID)
        assert listed(found, "device", "value", F.unix_seconds("time")) == expected
    finally:
        spark.conf.set("spark.sql.session.timeZone", "UTC")

    lake.start(air=TableSettings(every=("1d",), timezone=MADRID))
    for _ in ("loaded", "rebuilt"):
        lake.run()
        assert sorted({(one["station"], one["wh"], one["time"].timestamp()) for one in lake.rows()}) == expected
        assert [(one["readings"], one["sum"]) for one in rows_of(lake.to, "air_1d")] == [(6, sum(times))] * 2
        lake.rebuild("air")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"timezone": "Madrid"}, "'Madrid' is not in the time zone database"),
        ({"key": []}, "key"),
        ({"columns": {"a": "float"}}, "float"),
        ({"watermark": "soon"}, "watermark: 'soon' is not a duration"),
        ({"watermark": -1}, "negative"),
        ({"extra": {"Time": None}}, "already has the column Time"),
        ({"extra": {"tariff": "tariff"}}, "tariff needs a column"),
        ({}, "lacks these columns of the matched output: time_accepted, slot"),
    ],
)
def test_invalid_arguments(spark, arguments, message):
    with pytest.raises(SparkError, match=message):
        readings(spark.range(1), **arguments)


@pytest.mark.parametrize("native", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_both_readers_keep_a_messages_mark_but_not_its_payload(spark, tmp_path, native):
    messages = published("cmnd/é/Dimmer", b"secret"), published("v/fridge", b"secret")
    sent = [stored_attributes(one, keeps_payload) for one in messages for keeps_payload in (False, True)]
    rows = read(spark, log_of(tmp_path, *((0, NOON_S, one) for one in sent)), native=native).orderBy("offset")
    assert [one.strings.get(CONTENT) for one in rows.collect()] == [sent[0][CONTENT]] * 2 + [None] * 2
