"""Batches get the times that `replay` gives the same file, or are refused."""

import gzip
import random
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from cluster.payloads.reading_time import reading_time_s
from cluster.readings import CsvFile, ReadingsError, csv_batches, dated_batches, open_readings
from cluster.readings.dated import DatedReadings
from cluster.readings.dated_batches import DatedBatches
from cluster.readings.times import survey_times

MADRID = ZoneInfo("Europe/Madrid")
AUTUMN = datetime(2025, 10, 25, 12, tzinfo=UTC)
FORMS = {
    "local": ("time", lambda at: f"{at.astimezone(MADRID):%Y-%m-%d %H:%M:%S.%f}"),
    "offset": ("time", lambda at: at.astimezone(MADRID).isoformat()),
    "two columns": ("Date,Time", lambda at: f"{at.astimezone(MADRID):%m/%d/%Y,%H:%M}"),
    "seconds": ("time", lambda at: at.timestamp()),
    "milliseconds": ("ts", lambda at: int(at.timestamp() * 1000)),
}


@pytest.fixture(autouse=True)
def _small_batches(monkeypatch):
    monkeypatch.setattr(csv_batches, "PART_CHARACTERS", 1)
    monkeypatch.setattr(dated_batches, "MANY_TIMES", 50)


def times_of(path):
    dated = DatedBatches(CsvFile(path), "time", None, MADRID, ["meter"])
    return [at_s for _, seconds in dated for at_s in seconds.tolist()]


@pytest.mark.parametrize("order", ["by time", "by meter", "descending"])
@pytest.mark.parametrize("form", FORMS)
def test_the_times_are_those_of_replay_also_in_the_repeated_hour(form, order, tmp_path):
    chance, (header, written) = random.Random(7), FORMS[form]
    readings = [
        (AUTUMN + timedelta(minutes=15 * step, microseconds=chance.randrange(50 * 10**6)), meter)
        for step in range(96)
        for meter in range(20)
    ]
    readings.sort(key=lambda one: one[::-1] if order == "by meter" else one, reverse=order == "descending")
    lines = [f"meter,{header},wh", *(f"m{meter},{written(at)},1" for at, meter in readings)]
    (path := tmp_path / "a.csv").write_text("\n".join(lines))
    replayed = DatedReadings(CsvFile(path), survey_times(CsvFile(path), "time", zone=MADRID))
    found = times_of(path)
    assert [round(one * 1e6) for one in found] == [round(reading_time_s(one, 2e9) * 1e6) for one in replayed]
    assert all(abs(at_s - at.timestamp()) < 60 for at_s, (at, _) in zip(found, readings, strict=True))


def test_a_later_date_settles_the_order(tmp_path):
    (path := tmp_path / "a.csv").write_text("time,wh\n" + "01/02/2025 01:00,1\n" * 3000 + "13/02/2025 01:00,1\n")
    assert times_of(path)[0] == datetime(2025, 2, 1, tzinfo=UTC).timestamp()


@pytest.mark.parametrize(
    ("cell", "reason"),
    [
        ("", "reading 3,001 has no time, unlike others; add it, or delete the row$"),
        ("soon", "time of reading 3,001 is 'soon', which is no valid time"),
        ("1970-01-01 01:00:07", "which is no valid time"),
        ("2025-03-30 02:30", "which the clocks of Europe/Madrid skip"),
        ("2199-01-01", "over an hour in the future"),
        ("02/03/2025", "Specify which comes first"),
    ],
)
def test_one_unclear_time_refuses_the_file(cell, reason, tmp_path):
    rows = "2025-01-01 00:15,1\n" * 3000
    (path := tmp_path / "a.csv").write_text(f"time,wh\n{rows}{cell},1\n{rows}")
    with pytest.raises(ReadingsError, match=reason):
        times_of(path)


def test_the_caller_may_name_the_device(tmp_path):
    cells = [(AUTUMN + timedelta(hours=hour), n) for hour in range(24) for n in range(4) if n or hour < 12]
    lines = [f"{n},{at.astimezone(MADRID):%Y-%m-%d %H:%M}" for at, n in cells]
    (path := tmp_path / "a.csv").write_text("\n".join(["n,time", *lines]))
    dated = DatedBatches(CsvFile(path), "time", None, MADRID, ["n"])
    assert [at_s for _, seconds in dated for at_s in seconds.tolist()] == [at.timestamp() for at, _ in cells]


@pytest.mark.parametrize("name", ["a.csv.gz", "a.jsonl.gz", "a.parquet"])
def test_a_file_that_fails_halfway_is_refused(name, tmp_path):
    path, times = tmp_path / name, range(1_700_000_000, 1_700_020_000)
    if name == "a.parquet":
        pq.write_table(pa.table({"time": times}), path, row_group_size=2000, write_page_checksum=True)
        data = path.read_bytes()
        path.write_bytes(data[: len(data) // 2] + bytes(100) + data[len(data) // 2 + 100 :])
    else:
        lines = ["time,x", *(f"{at},1" for at in times)] if "csv" in name else [f'{{"time": {at}}}' for at in times]
        path.write_bytes(gzip.compress("\n".join(lines).encode())[:-5000])
    with pytest.raises(ReadingsError, match=f"{name} is damaged"):
        list(DatedBatches(open_readings(path), "time", None, None, []))
