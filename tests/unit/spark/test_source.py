"""Tests of the Spark data source without a JVM. The tests call its Python methods as Spark would."""

import json
import random
import shutil
from collections.abc import Iterable
from datetime import date
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from pyspark.sql.datasource import DataSourceReader
from pyspark.sql.streaming.datasource import ReadAllAvailable, ReadMaxRows
from pyspark.sql.types import IntegerType

from cluster.errors import SparkError
from cluster.language.filter import parse
from cluster.output.disk import LocalDisk
from cluster.output.errors import OutputError
from cluster.output.identity import log_ids, retire_ids
from cluster.output.manifest import Change, Claim, Lost
from cluster.output.reader import open_log
from cluster.output.rows import attributes_of
from cluster.output.running_lock import join
from cluster.output.slot_log import SlotLog
from cluster.output.slot_writer import SlotWriter
from cluster.spark.columns import spark_schema
from cluster.spark.partitions import SegmentPartition
from cluster.spark.source import StreamReader
from tests.support.output.rows import DAY_US, NOON_US, append, compact, expire, readings
from tests.support.output.source import read, rows_of, source
from tests.support.output.writer_process import matched


@pytest.fixture
def log(tmp_path: Path) -> Path:
    """Write a log with 230 rows in four segments, covering two slots and two days."""
    append(tmp_path, 0, readings(0, 100))
    append(tmp_path, 0, readings(100, 50, time_us=NOON_US + DAY_US, epoch=2))
    append(tmp_path, 1, readings(150, 30))
    append(tmp_path, 1, readings(180, 50, time_us=NOON_US + 60_000_000, epoch=3))
    return tmp_path


def names(rows: list[dict[str, Any]]) -> list[tuple[int, int]]:
    found = [(row["slot"], row["offset"]) for row in rows]
    assert len(set(found)) == len(found)
    return sorted(found)


EVERY = [(0, offset) for offset in range(150)] + [(1, offset) for offset in range(80)]


def test_every_row_once_and_as_it_was(log: Path) -> None:
    rows = read(log)
    assert names(rows) == EVERY
    written = {row.sequence: row for row in readings(0, 100)}
    for row in rows[:100]:
        assert attributes_of(row) == written[row["sequence"]].attributes
        assert int(row["instance"]) == written[row["sequence"]].instance
        assert row["date"] == date(2017, 6, 1)
    assert {row["date"] for row in rows} == {date(2017, 6, 1), date(2017, 6, 2)}


def test_columns(log: Path) -> None:
    assert set(read(log, columns="date,integers")[0]) == {"date", "integers"}
    assert len(read(log, columns="date")) == 230
    assert len(read(log, columns="date", filter="no2 >= 0")) == 230
    chosen = spark_schema(["numbers", "clients", "time_published"])
    for field in chosen.fields:
        field.nullable = True
        for inside in ("valueContainsNull", "containsNull"):
            if hasattr(field.dataType, inside):
                setattr(field.dataType, inside, True)
    reader = source(log).reader(chosen)
    batch = next(iter(reader.read(reader.partitions()[0])))
    assert isinstance(batch, pa.RecordBatch)
    assert batch.schema.field("numbers").type == pa.map_(pa.string(), pa.float64())
    assert all(field.nullable for field in batch.schema)
    with pytest.raises(SparkError, match="no column no2; there are offset, slot"):
        source(log, columns="offset,no2").schema()
    wrong = spark_schema(["slot"]).add("offset", IntegerType())
    with pytest.raises(SparkError, match="column offset is bigint, not int"):
        source(log).reader(wrong)


@pytest.mark.full(after=1)
@pytest.mark.parametrize(
    "text",
    [
        "no2 > 40 and station = 'Retiro'",
        "counter == 9007199254740993 or counter == 18446744073709551615",
        "note is null or note == ''",
        "(note starts_with 'é') is not true",
        "near(lat, lon, 40.42, -3.7, 1500) and not valid == false",
        "true",
    ],
)
def test_the_filter_is_the_matchers(log: Path, text: str) -> None:
    filter = parse(text)
    expected = [row for row in read(log) if filter.matches(attributes_of(row))]
    assert (len(expected) == 230) if text == "true" else (0 < len(expected) < 230)
    assert read(log, filter=text) == expected
    assert names(read(log, filter=text, columns="slot,offset")) == names(expected)


@pytest.mark.parametrize(
    ("period", "segments", "sequences"),
    [
        ({"since": "2017-06-02"}, 1, range(100, 150)),
        ({"until": "2017-06-01T12:00:00.002"}, 2, [0, 1, 150, 151]),
        ({"since": "2017-06-01T14:01:00.049+02:00", "until": "2017-06-02T12:00Z"}, 1, [229]),
        ({"until": "2017-06-01T12:00"}, 0, []),
    ],
)
def test_a_period_selects_rows_and_skips_segments(
    log: Path, period: dict[str, str], segments: int, sequences: Iterable[int]
) -> None:
    streaming = stream(log, **period)
    for reader, partitions in (planned(log, **period), (streaming, streaming.partitions({}, {"0": 150, "1": 80}))):
        assert sum(len(partition.pieces) for partition in partitions) == segments
        assert [row["sequence"] for row in rows_of(reader, partitions)] == list(sequences)


def planned(log: Path, **options: str) -> tuple[DataSourceReader, Any]:
    made = source(log, **options)
    reader = made.reader(made.schema())
    return reader, reader.partitions()


def test_compaction_after_planning_neither_loses_nor_duplicates(log: Path) -> None:
    reader, partitions = planned(log)
    compact(log, 0)
    compact(log, 1)
    assert names(rows_of(reader, partitions)) == EVERY
    assert names(read(log)) == EVERY


def test_rows_that_retention_took_after_planning(log: Path) -> None:
    reader, partitions = planned(log)
    lenient, portions_too = planned(log, failOnDataLoss="false")
    expire(log, 1, 30)
    with pytest.raises(SparkError, match=r"slot 1: offset 0 is gone.* before 30; option failOnDataLoss=false"):
        rows_of(reader, partitions)
    assert names(rows_of(lenient, portions_too)) == [name for name in EVERY if name[0] == 0 or name[1] >= 30]
    assert names(read(log)) == [name for name in EVERY if name[0] == 0 or name[1] >= 30]


def test_a_damaged_segment_is_never_served(log: Path) -> None:
    segment = open_log(log).segments(1)[0]
    file = log / segment.path
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 1
    file.write_bytes(data)
    with pytest.raises(OutputError, match=segment.path):
        read(log)
    assert len(read(log, since="2017-06-02")) == 50


def test_what_a_cluster_that_has_ended_left_unsealed_is_read_as_well(log: Path) -> None:
    disk = LocalDisk(log)
    writer = SlotWriter(disk, disk, 1, Claim("run", 1))
    writer.append([matched(1)], NOON_US)
    with join(disk):
        assert names(read(log)) == EVERY, "the cluster runs"
    writer.close()
    streaming = stream(log)
    start = streaming.initialOffset()
    assert streaming.latestOffset(start, ReadAllAvailable()) == at(log, {"0": 150, "1": 83})
    assert names(read(log)) == [*EVERY, (1, 80), (1, 81), (1, 82)]


def stream(path: Path, **options: str) -> StreamReader:
    made = source(path, **options)
    reader = made.streamReader(made.schema())
    assert isinstance(reader, StreamReader)
    return reader


def at(path: Path, offsets: dict[str, int]) -> dict[str, Any]:
    (log_id,) = log_ids(LocalDisk(path))
    return {**offsets, "log": log_id}


@pytest.mark.full
def test_a_stream_reads_each_row_once(log: Path) -> None:
    reader = stream(log, maxOffsetsPerTrigger="37")
    limit = reader.getDefaultReadLimit()
    assert limit == ReadMaxRows(37)
    start, found, batches = reader.initialOffset(), [], 0
    rng = random.Random(3)
    written = [150, 80, 0]
    while True:
        end = reader.latestOffset(start, limit)
        if end == start:
            break
        partitions = reader.partitions(start, end)
        if batches % 3 == 1:
            compact(log, batches % 2)
        rows = rows_of(reader, partitions)
        assert len(rows) <= 37
        assert names(rows_of(stream(log), stream(log).partitions(start, end))) == names(rows), "a batch repeats itself"
        found += rows
        start = end
        batches += 1
        if batches < 8:
            slot = rng.randrange(3)
            append(log, slot, readings(1000 * batches, 20))
            written[slot] += 20
    assert batches > 8
    assert written[2] > 0
    assert names(found) == [(slot, offset) for slot in range(3) for offset in range(written[slot])]
    assert reader.reportLatestOffset() == start
    reader.commit(start)


def test_where_a_stream_starts(log: Path) -> None:
    assert stream(log).initialOffset() == at(log, {"0": 0, "1": 0})
    assert stream(log, startingOffsets="latest").initialOffset() == at(log, {"0": 150, "1": 80})
    assert stream(log, startingOffsets='{"1": 33}').initialOffset() == at(log, {"0": 0, "1": 33})
    assert stream(log).getDefaultReadLimit() == ReadAllAvailable()
    expire(log, 0, 100)
    assert stream(log).initialOffset() == at(log, {"0": 100, "1": 0})


def test_available_now_stops_at_what_was_there(log: Path) -> None:
    reader = stream(log, maxOffsetsPerTrigger="200")
    reader.prepareForTriggerAvailableNow()
    append(log, 0, readings(500, 10))
    append(log, 4, readings(600, 10))
    start: dict[str, int] = {"0": 0}
    while (end := reader.latestOffset(start, ReadMaxRows(200))) != start:
        start = end
    assert start == at(log, {"0": 150, "1": 80, "4": 0})
    assert reader.latestOffset({"0": 160, "1": 80}, ReadAllAvailable()) == at(log, {"0": 160, "1": 80, "4": 0})


@pytest.mark.full(after=1)
@pytest.mark.parametrize("available_now", [False, True])
def test_limited_batches_follow_the_time_across_scaling(tmp_path: Path, available_now: bool) -> None:
    """Slot 1 joins at midnight and leaves again, slot 2 is idle, and compaction has merged slot 0's segments."""
    midnight_us = NOON_US + DAY_US // 2
    append(tmp_path, 2, readings(0, 5, time_us=NOON_US))
    for slot, first, count in [(0, -60, 50), (0, -10, 50), (1, 0, 40), (0, 40, 30)]:
        append(tmp_path, slot, readings(100 + first, count, time_us=midnight_us + 1000 * first))
    compact(tmp_path, 0)
    reader = stream(tmp_path, columns="time_accepted")
    if available_now:
        reader.prepareForTriggerAvailableNow()
        append(tmp_path, 3, readings(0, 5, time_us=NOON_US))
    start, batches = reader.initialOffset(), []
    while (end := reader.latestOffset(start, ReadMaxRows(35))) != start:
        batches.append(sorted(row["time_accepted"] for row in rows_of(reader, reader.partitions(start, end))))
        start = end
    assert list(map(len, batches)) == [35] * 5
    times = [time for batch in batches for time in batch]
    assert times == sorted(times)


def test_a_slot_that_is_behind_in_a_checkpoint_catches_up_first(log: Path) -> None:
    assert stream(log).latestOffset({"0": 10, "1": 25}, ReadMaxRows(19)) == at(log, {"0": 27, "1": 27})


def test_a_limited_batch_does_not_open_segments_outside_the_period(log: Path) -> None:
    for segment in open_log(log).segments(1):
        (log / segment.path).write_bytes(b"damaged")
    reader = stream(log, since="2017-06-02")
    assert reader.latestOffset({}, ReadMaxRows(190)) == at(log, {"0": 110, "1": 80})


def test_a_stream_whose_rows_are_gone(log: Path) -> None:
    expire(log, 0, 100)
    start = {"0": 60, "1": 0}
    reader = stream(log)
    end = reader.latestOffset(start, ReadAllAvailable())
    with pytest.raises(SparkError, match=r"slot 0: offset 60 is gone.* before 100"):
        reader.partitions(start, end)
    lenient = stream(log, failOnDataLoss="false")
    assert lenient.latestOffset(start, ReadMaxRows(105)) == at(log, {"0": 125, "1": 80})
    with pytest.raises(SparkError, match=r"slot 0: offset 60 is gone.* before 100"):
        reader.partitions(start, reader.latestOffset(start, ReadMaxRows(10)))
    rows = rows_of(lenient, lenient.partitions(start, lenient.latestOffset(start, ReadAllAvailable())))
    assert names(rows) == [name for name in EVERY if name[0] == 1 or name[1] >= 100]


def test_rows_that_were_lost_to_damage_are_named(log: Path) -> None:
    held = SlotLog(LocalDisk(log), 1, Claim("run", 1))
    held.commit(Change(why="seal", first=0, next=85, lost=[Lost(80, 84, "damaged-wal-1")]))
    words = "slot 1: offsets 80 to 84 were lost to damage of damaged-wal-1; option failOnDataLoss=false skips the lost"
    with pytest.raises(SparkError, match=words):
        read(log)
    start, end = {"0": 0, "1": 0}, {"0": 150, "1": 85}
    with pytest.raises(SparkError, match=words):
        stream(log).partitions(start, end)
    before = stream(log)
    assert names(rows_of(before, before.partitions(start, {"0": 150, "1": 80}))) == EVERY, "none of them is lost"
    assert names(read(log, failOnDataLoss="false")) == EVERY
    lenient = stream(log, failOnDataLoss="false")
    assert names(rows_of(lenient, lenient.partitions(start, end))) == EVERY


def test_a_checkpoint_of_another_log(log: Path) -> None:
    with pytest.raises(SparkError, match="slot 1: the query has read up to offset 90"):
        stream(log).latestOffset({"0": 150, "1": 90}, ReadAllAvailable())
    with pytest.raises(SparkError, match="slot 1: the checkpoint names offsets up to 90, and the log ends at 80"):
        stream(log).partitions({"1": 70}, {"1": 90})
    with pytest.raises(SparkError, match=r"slot 9: .* ends at 0"):
        stream(log).partitions({}, {"9": 1})


def test_a_position_is_refused_by_a_longer_log(tmp_path: Path) -> None:
    append(tmp_path, 0, readings(0, 10))
    running = stream(tmp_path)
    position = running.reportLatestOffset()
    assert stream(tmp_path, startingOffsets=json.dumps(position)).initialOffset() == position
    shutil.rmtree(tmp_path)
    append(tmp_path, 0, readings(0, 50))
    with pytest.raises(OutputError, match="replaced by another log"):
        running.latestOffset(position, ReadAllAvailable())
    for resume in (
        lambda: stream(tmp_path).latestOffset(position, ReadAllAvailable()),
        lambda: stream(tmp_path, failOnDataLoss="false").partitions({"0": 0}, position),
        lambda: stream(tmp_path).partitions(position, {"0": 50}),
        lambda: stream(tmp_path, startingOffsets=json.dumps(position)).initialOffset(),
    ):
        with pytest.raises(SparkError, match="the checkpoint belongs to another log"):
            resume()


def test_a_log_and_a_position_without_an_id_get_one_with_the_next_rows(log: Path) -> None:
    (file,) = log.glob("_kittiwake/id-*")
    file.unlink()
    reader = stream(log)
    position = reader.latestOffset(reader.initialOffset(), ReadAllAvailable())
    assert position == {"0": 150, "1": 80}
    compact(log, 0)
    assert reader.latestOffset(position, ReadAllAvailable()) == position
    append(log, 1, readings(500, 1))
    assert reader.latestOffset(position, ReadAllAvailable()) == at(log, {"0": 150, "1": 81})


def test_an_id_stays_valid_if_another_exit_point_created_one_at_the_same_time(log: Path) -> None:
    reader = stream(log)
    position = reader.initialOffset()
    (log / "_kittiwake/id-0000000000000000").touch()
    assert (
        names(rows_of(reader, reader.partitions(position, reader.latestOffset(position, ReadAllAvailable())))) == EVERY
    )


def test_a_restored_log_accepts_only_the_positions_within_its_backup(log: Path) -> None:
    within, beyond = at(log, {"0": 150, "1": 80}), at(log, {"0": 150, "1": 81})
    for _ in range(2):
        retire_ids(LocalDisk(log))
        append(log, 1, readings(500, 10))
        assert stream(log).latestOffset(within, ReadMaxRows(5)) == at(log, {"0": 150, "1": 85})
        with pytest.raises(SparkError, match=r"slot 1: .* offset 81, .* restored from a backup that ends at 80"):
            stream(log).latestOffset(beyond, ReadAllAvailable())


def test_no_log(tmp_path: Path) -> None:
    with pytest.raises(OutputError, match="no matched output"):
        read(tmp_path)


def test_small_segments_share_a_task(tmp_path: Path) -> None:
    for number in range(6):
        append(tmp_path, number % 2, readings(10 * number, 10))
    made = source(tmp_path)
    partitions = made.reader(made.schema()).partitions()
    assert [len(partition.pieces) for partition in partitions if isinstance(partition, SegmentPartition)] == [3, 3]
    assert LocalDisk(tmp_path).names("date=2017-06-01")
