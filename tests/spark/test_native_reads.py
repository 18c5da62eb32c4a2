"""`read` and `read_ranges` with Spark's own Parquet reader, compared with the data source and the log."""

import shutil
from datetime import datetime, timedelta
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from cluster.errors import SparkError
from cluster.language.builder import F
from cluster.output.errors import OffsetsGoneError, OutputError
from cluster.output.reader import open_log
from cluster.spark import read
from cluster.spark.segments import read_ranges, replanning
from cluster.spark.storage import SparkStorage
from cluster.wire.content import CONTENT, Content, content_attributes
from tests.spark.support import collected, ours
from tests.support.output.rows import append, compact, expire, make_row, readings


def test_equal_to_the_data_source(spark: SparkSession, two_days: Path, tmp_path: Path) -> None:
    path = shutil.copytree(two_days, tmp_path / "a b[1]*%20")
    options = {"filter": "no2 > 40", "since": "2017-06-01T12:00:00.1Z", "until": "2017-06-02T12:00:00.05Z"}
    native, source = read(spark, str(path), more=options, native=True), ours(spark, path, **options)
    assert native.dtypes == source.dtypes
    assert collected(native) == collected(source) != []
    period = {name: datetime.fromisoformat(options[name]) for name in ("since", "until")}
    assert collected(read(spark, str(path), filter=F.no2 > 40, **period)) == collected(native)
    nothing = read(spark, str(path), since="1h", until=timedelta(0), native=True)
    assert (nothing.dtypes, nothing.count()) == (native.dtypes, 0)


def test_a_plain_read_outlives_compaction(spark: SparkSession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for first in (0, 30, 60):
        append(tmp_path / "out", 0, readings(first, 30))
    monkeypatch.chdir(tmp_path)
    frame = read(spark, "out", columns=["offset"])
    assert frame.count() == 90
    compact(tmp_path / "out", 0)
    assert sorted(row.offset for row in frame.collect()) == list(range(90))


def test_payloads_are_a_column_and_no_attribute(spark: SparkSession, tmp_path: Path) -> None:
    sent = [Content(payload=one, content_type=kind) for one in (b"", "é\n".encode(), b"\xff\n") for kind in (None, "x")]
    rows = [content_attributes(one, 1000) | {"a": "b"} for one in sent] + [{CONTENT: "\nstation\n"}, {}]
    append(tmp_path, 0, [make_row(0, one) for one in rows])
    found = collected(read(spark, str(tmp_path), columns=["slot", "offset", "payload", "strings"], native=True))
    assert [one.payload for one in found] == [one.payload for one in sent] + [None, None]
    assert [one.strings for one in found] == [{"a": "b"}] * len(sent) + rows[-2:]


def test_a_range_is_planned_again_after_compaction(spark: SparkSession, tmp_path: Path) -> None:
    for first in (0, 30, 60):
        append(tmp_path, 0, readings(first, 30))
    log, attempts = open_log(tmp_path), []
    storage = SparkStorage(spark, log.disk)

    def offsets() -> list[int]:
        attempts.append(read_ranges(storage, log, {0: (20, 70)}))
        compact(tmp_path, 0)
        return sorted(row.offset for row in attempts[-1].select("offset").collect())

    assert replanning(log, offsets) == list(range(20, 70))
    assert len(attempts) == 2
    expire(tmp_path, 0, 90)
    with pytest.raises(OffsetsGoneError):
        replanning(log, offsets)


def test_a_damaged_or_missing_segment_is_never_served(spark: SparkSession, tmp_path: Path) -> None:
    (segment,) = append(tmp_path, 0, readings(0, 50))
    data = bytearray((tmp_path / segment.path).read_bytes())
    data[40] ^= 1
    (tmp_path / segment.path).write_bytes(data)
    with pytest.raises(OutputError, match="checksum"):
        read(spark, str(tmp_path), native=True)
    (tmp_path / segment.path).unlink()
    with pytest.raises(SparkError, match="does not find a file"):
        read(spark, str(tmp_path), native=True)
