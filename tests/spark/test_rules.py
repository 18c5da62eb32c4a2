"""Rules agree with Spark on Madrid's air-quality data: by local days, and while the cluster scales and crashes."""

import pytest
from pyspark.sql import functions as F

from cluster.readings import open_readings
from cluster.rules.keys import key_values
from cluster.rules.parser import parse_rule
from cluster.rules.running import RunningRule
from tests.spark.rules import DAY_S, compared, prove
from tests.support.outside import MADRID_2017, needs_madrid
from tests.support.rules.replay import SECOND, arrival_of


@needs_madrid
@pytest.mark.slow
@pytest.mark.parametrize("divided", [pytest.param(False, id="rules"), pytest.param(True, id="divided conditions")])
def test_top_ten_means_and_exceedances_equal_sparks(spark, tmp_path, divided):
    found = prove(spark, open_readings(MADRID_2017), days=7, limit=50, folder=tmp_path, divided=divided)
    assert {name: one for name, one in found.items() if one.different or one.rule < 50} == {}


@needs_madrid
@pytest.mark.parametrize("days", [pytest.param(3, id="clock changes"), pytest.param(366, marks=pytest.mark.soak)])
def test_means_by_local_day_equal_sparks(spark, tmp_path, days):
    """Compare the NO2 means of the local days that lie within `days` of a clock change."""
    changes = (1_490_490_000, 1_509_238_800)  # 26 March and 29 October 2017, 01:00 UTC
    if days < 30:
        for name in ("estaciones.csv.gz", "mar_mo17.csv.gz", "oct_mo17.csv.gz"):
            (tmp_path / name).symlink_to(MADRID_2017 / name)
    readings = [
        (one["time"], one["station"], float(one["no2"]))
        for one in open_readings(tmp_path if days < 30 else MADRID_2017)
        if "no2" in one and any(abs(one["time"] - change) < days * DAY_S for change in changes)
    ]
    readings.sort()

    rule = "show mean(no2), count() every 1d timezone 'Europe/Madrid' per station at time"
    now_us = 1_600_000_000 * SECOND
    running_rule, reports = RunningRule(parse_rule(rule), now_us), []
    for number, (time, station, no2) in enumerate(readings):
        reading = {"time": time, "station": station, "no2": no2}
        reports += running_rule.take(arrival_of(number, now_us / SECOND, reading), reading, now_us)
    reports += running_rule.advance(now_us + 2 * DAY_S * SECOND)
    ours = [
        (*key_values(one.key), one.since_us // SECOND, one.values["count"], one.values["no2_mean"]) for one in reports
    ]

    (tmp_path / "no2.csv").write_text("".join(f"{time:.0f};{station};{no2}\n" for time, station, no2 in readings))
    frame = spark.read.csv(str(tmp_path / "no2.csv"), "time long, station string, no2 double", sep=";")
    local_day = F.date_trunc("day", F.from_utc_timestamp(F.timestamp_seconds("time"), "Europe/Madrid"))
    midnight = F.unix_seconds(F.to_utc_timestamp(local_day, "Europe/Madrid"))
    theirs = [tuple(row) for row in frame.groupBy("station", midnight).agg(F.count("no2"), F.avg("no2")).collect()]

    assert compared(ours, theirs) == (len(theirs), len(theirs), 0)
    lengths = {(one.since_us // SECOND, (one.at_us - one.since_us) // SECOND // 3600) for one in reports}
    assert {one for one in lengths if one[1] != 24} == {(1_490_482_800, 23), (1_509_228_000, 25)}
