"""Tests of matched output whose rows are far larger in memory than on disk, where repeated text is stored once."""

import logging
import random
import threading
import time
from collections import Counter
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pytest

from actors.broker.storage.output_writer import OutputWriter, give_memory_back
from cluster.config import Config, OutputSettings
from cluster.output import decoding
from cluster.output.adopting import compact
from cluster.output.disk import LocalDisk
from cluster.output.manifest import Change, Claim, Segment, read_newest
from cluster.output.number_set import NumberSet
from cluster.output.reader import Log, log_on
from cluster.output.slot_log import SlotLog
from cluster.output.slot_writer import SlotWriter
from cluster.output.tidying import Tidying, TidySettings
from cluster.output.verify import verify
from cluster.output.write_ahead import read_wal, scan
from tests.sim.churn import cyclic_garbage
from tests.support.output.commands import row
from tests.support.output.disks import Dead, Disk
from tests.support.output.records import record
from tests.support.output.written_rows import write_rows

TEXT = "x" * 1000
NOW_S = 1_500_000_000.0
SMALL = TidySettings(grace_s=0.0, memory_bytes=100_000, rows=10_000)
"""Settings that limit a merge to 100 kB of memory, about 80 rows that contain TEXT."""


def written(disk: LocalDisk, segments: int, rows: int, text: str = TEXT) -> Log:
    """Write and return a log with `segments` segments for one day. Each row has `text` and a unique number."""
    for first in range(0, segments * rows, rows):
        made = [row(10 + number, {"n": number, "text": text}) for number in range(first, first + rows)]
        write_rows(disk, 1, [one._replace(time_accepted_us=int(NOW_S * 1e6)) for one in made])
    return log_on(disk)


def numbers_in(log: Log) -> list[int]:
    """Return the unique number of each row in slot 1, in log order."""
    there = log.slots()[1]
    tables = log.rows(1, there.first, there.next, ["offset", "integers", "strings"])
    found = [one for table in tables for one in table.to_pylist()]
    assert all(dict(one["strings"])["text"] == TEXT for one in found)
    assert [one["offset"] for one in found] == list(range(there.first, there.next))
    return [int(dict(one["integers"])["n"]) for one in found]


def tidied(disk: LocalDisk, settings: TidySettings = SMALL) -> Tidying:
    """Merge and split segments until no work remains."""
    tidying = Tidying(SlotLog(disk, 1, Claim("tidy", 0)), settings)
    for _ in range(100):
        if not tidying.step(NOW_S, everything=True):
            tidying.step(NOW_S)
            return tidying
    pytest.fail("it does not come to an end")


def uncounted(disk: LocalDisk) -> None:
    """Remove the in-memory sizes from the manifest, to imitate an older release that did not record them."""
    log = SlotLog(disk, 1, Claim("old", 0))
    held = list(log.manifest.segments.values())
    plain = [msgspec.structs.replace(one, memory=0, step=0) for one in held]
    paths = [one.path for one in held]
    log.commit(Change(why="compact", first=0, next=log.manifest.next, added=plain, removed=paths))


def one_file(disk: LocalDisk) -> Segment:
    """Merge all rows into one segment regardless of memory use, and omit its in-memory size from the manifest."""
    tidied(disk, TidySettings(grace_s=0.0))
    uncounted(disk)
    (segment,) = log_on(disk).segments()
    assert segment.memory == 0
    return segment


@pytest.mark.full
def test_segments_are_merged_up_to_what_they_take_in_memory(tmp_path: Path) -> None:
    disk = LocalDisk(tmp_path)
    written(disk, 30, 20)
    tidied(disk)
    log = log_on(disk)
    segments = log.segments()
    assert len(segments) < 10
    assert all(one.bytes < 20_000 for one in segments), "by their files all of them are small"
    assert all(SMALL.memory_bytes <= one.memory <= 2 * SMALL.memory_bytes for one in segments[:-1])
    assert numbers_in(log) == list(range(600))
    assert verify(disk).findings == []


@pytest.mark.full
def test_segments_are_merged_up_to_a_number_of_rows(tmp_path: Path) -> None:
    disk = LocalDisk(tmp_path)
    written(disk, 30, 20)
    tidied(disk, TidySettings(grace_s=0.0, rows=100))
    log = log_on(disk)
    assert [one.rows for one in log.segments()] == [100] * 6
    assert numbers_in(log) == list(range(600))


@pytest.mark.full
def test_a_segment_that_was_merged_too_large_is_counted_and_split(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = LocalDisk(tmp_path)
    written(disk, 3, 400)
    one_file(disk)
    monkeypatch.setattr("cluster.output.tidying.UNCOUNTED_ROWS", 1000)
    monkeypatch.setattr(decoding, "BATCH_BYTES", 50_000)
    monkeypatch.setattr(decoding, "UNCOUNTED_ROWS", 16)
    before = log_on(disk)
    assert numbers_in(before) == list(range(1200)), "it is read as it is, too"
    tidied(disk)
    log = log_on(disk)
    assert len(log.segments()) > 5
    assert all(0 < one.memory <= 2 * SMALL.memory_bytes for one in log.segments())
    assert numbers_in(log) == numbers_in(before) == list(range(1200))
    assert verify(disk).findings == []


def test_a_large_segment_that_is_not_too_large_is_counted_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = LocalDisk(tmp_path)
    written(disk, 2, 100)
    segment = one_file(disk)
    monkeypatch.setattr("cluster.output.tidying.UNCOUNTED_ROWS", 100)
    tidied(disk, TidySettings(grace_s=0.0))
    (counted,) = log_on(disk).segments()
    assert counted.path == segment.path
    assert 200 * len(TEXT) < counted.memory < 400 * len(TEXT)
    assert counted.step == counted.memory
    tidying = Tidying(SlotLog(disk, 1, Claim("tidy", 0)), TidySettings())
    assert not tidying.step(NOW_S, everything=True)


@pytest.mark.parametrize("counted", [True, False])
def test_a_segment_is_read_a_bounded_part_at_a_time(
    counted: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = LocalDisk(tmp_path)
    log = written(disk, 1, 500)
    whole = log.read(log.segments()[0])
    if not counted:
        uncounted(disk)
        log = log_on(disk)
    (segment,) = log.segments()
    monkeypatch.setattr(decoding, "BATCH_BYTES", 40_000)
    monkeypatch.setattr(decoding, "UNCOUNTED_ROWS", 10)
    batches = list(log.batches(segment))
    assert len(batches) > 10
    assert max(batch.nbytes for batch in batches) < 50_000
    assert pa.Table.from_batches(batches).equals(whole)
    assert [len(batch) for batch in log.batches(segment, rows_max=20)] == [20] * 25
    tables = list(log.rows(1, 0, 500))
    assert max(table.nbytes for table in tables) < 50_000
    assert pa.concat_tables(tables).equals(whole)
    assert log.read(segment).equals(whole)
    monkeypatch.setattr(decoding, "TABLE_BYTES", 1000)
    in_chunks = log.read(segment, ["strings"])
    assert in_chunks.column("strings").num_chunks > 10, "one chunk cannot have more than 2 GiB of text"
    assert in_chunks.equals(whole.select(["strings"]))


def test_long_rows_make_short_row_groups_of_which_only_those_that_are_asked_for_are_decoded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = LocalDisk(tmp_path)
    written(disk, 10, 50)
    monkeypatch.setattr("cluster.output.segments.ROW_GROUP_BYTES", 60_000)
    tidied(disk, TidySettings(grace_s=0.0))
    log = log_on(disk)
    (segment,) = log.segments()
    assert pa.parquet.ParquetFile(tmp_path / segment.path).num_row_groups == 10
    decoded: list[Any] = []
    decode = decoding._decoded

    def noted(file: Any, segment: Segment, columns: Any, groups: Any, rows_max: int) -> Any:
        decoded.append(groups)
        return decode(file, segment, columns, groups, rows_max)

    monkeypatch.setattr(decoding, "_decoded", noted)
    (table,) = log.rows(1, 498, 500)
    assert table.column("offset").to_pylist() == [498, 499]
    assert decoded == [[9]]


# Write-ahead files that have grown --------------------------------------------------------------------------------


@pytest.mark.parametrize("dies_after", [1000, 0, 1, 5])
def test_a_large_write_ahead_file_is_sealed_in_chunks(dies_after: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, disk, sequences, written = random.Random(3), Disk(), dict[str, int](), 0
    writer = SlotWriter(disk, disk, 1, Claim("run", 1))
    for _ in range(10):
        matched, named = record(rng, sequences)
        writer.append([matched], 0)
        writer.sync()  # so that a later bad record counts as corruption, not as a torn tail
        written += len(named)
    (whole,) = read_wal(disk, 1, 0)
    lost = whole.rows[4]
    data = disk.files[whole.path].data
    data[scan(bytes(data), each_synced=True).whole[5].begin + 20] ^= 1  # the first record is not a row
    monkeypatch.setattr("cluster.output.slot_writer.CHUNK_BYTES", 300)
    commits = 0
    commit = SlotLog.commit

    def counted(log: SlotLog, change: Change) -> None:
        nonlocal commits
        commits += 1
        if commits > dies_after:
            raise Dead
        commit(log, change)

    with monkeypatch.context() as patched:
        patched.setattr(SlotLog, "commit", counted)
        writer = SlotWriter(disk, disk, 1, Claim("run", 2))
        if dies_after < 1000:
            with pytest.raises(Dead):
                writer.seal_all()
        else:
            writer.seal_all()
            assert commits > 5
    disk.restart()
    writer = SlotWriter(disk, disk, 1, Claim("run", 3))
    writer.seal_all()
    writer.close()
    log = log_on(disk)
    last = lost.offset + lost.matched.rows - 1
    assert [(one.first, one.last) for one in log.lost(1)] == [(lost.offset, last)]
    offsets = [offset for table in log.rows(1, 0, written) for offset in table.column("offset").to_pylist()]
    assert sorted(offsets) == [*range(lost.offset), *range(last + 1, written)]


def test_what_is_appended_while_much_is_sealed_goes_to_files_of_the_usual_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for thread in ("_sync_loop", "_seal_loop"):
        monkeypatch.setattr(OutputWriter, thread, lambda _: None)
    config = Config(data_directory=str(tmp_path), output=OutputSettings(path="output", segment_bytes=4096))
    told = _Told()
    writer = OutputWriter(config, 1, Claim("run", 1), emit=told, failed=told.errors.append)
    rng, sequences = random.Random(1), dict[str, int]()
    sizes = []
    while len(sizes) < 100:
        writer._writer.append([record(rng, sequences)[0]], 0)
        sizes.append(writer._writer.open_bytes)
        writer._yield_and_rotate()
    assert max(sizes) < 5000
    assert len(writer._writer._closed) > 1
    writer.close()
    assert not told.errors


# A segment that cannot be merged ----------------------------------------------------------------------------------


def damage(place: Path, segment: Segment) -> None:
    path = place / segment.path
    data = bytearray(path.read_bytes())
    data[100] ^= 1
    path.write_bytes(data)


def test_a_segment_that_cannot_be_read_is_left_alone_and_reported(tmp_path: Path) -> None:
    disk = LocalDisk(tmp_path)
    segments = written(disk, 7, 10).segments()
    damage(tmp_path, segments[3])
    (tmp_path / segments[5].path).unlink()
    done = compact(disk, disk, 1 << 20, 4 << 20, 0.0)[1]
    assert done.failed
    assert "0 rows sealed, 7 segments are 5" in done.text
    assert f"{segments[3].path} was not merged: its checksum is" in done.text
    assert f"{segments[5].path} was not merged: No such file" in done.text
    left = log_on(disk).segments()
    assert [one.rows for one in left] == [30, 10, 10, 10, 10]
    assert {segments[3].path, segments[5].path} < {one.path for one in left}


def test_what_pyarrow_cannot_put_together_is_left_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = LocalDisk(tmp_path)
    written(disk, 4, 10)
    files = sorted(path.name for path in tmp_path.glob("date=*/*"))
    for error in (pa.ArrowInvalid("offset overflow"), pa.ArrowMemoryError("malloc failed")):

        def fail(tables: Any, _pause: Any, error: Exception = error) -> None:
            next(iter(tables))
            raise error

        with monkeypatch.context() as patched:
            patched.setattr("cluster.output.segments.encode_segment", fail)
            tidying = tidied(disk)
        assert len(tidying.skipped) == 4
        assert all(str(error) in reason for reason in tidying.skipped.values())
    assert sorted(path.name for path in tmp_path.glob("date=*/*")) == files
    tidied(disk)
    assert len(log_on(disk).segments()) == 1, "who takes over tries again"


@pytest.mark.full
def test_an_exit_point_tolerates_a_segment_that_it_cannot_merge_and_so_does_its_successor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("actors.broker.storage.output_writer.IDLE_S", 0.001)
    monkeypatch.setattr("actors.broker.storage.output_writer.TIDY_S", 0.0)
    place = tmp_path / "output"
    segments = written(LocalDisk(place), 20, 2).segments()
    damage(place, segments[18])
    rows = 40
    config = Config(data_directory=str(tmp_path), output=OutputSettings(path="output", grace_s=0.0))
    for incarnation in (1, 2):
        caplog.clear()
        told = _Told()
        with caplog.at_level(logging.WARNING, "kittiwake"):
            writer = OutputWriter(config, 1, Claim("run", incarnation), emit=told, failed=told.errors.append)
            while not caplog.records and not told.errors:
                time.sleep(0.001)
            writer.close()
        assert told.errors == []
        assert f"{segments[18].path} is left as it is, and not merged: its checksum is" in caplog.text
        assert read_newest(LocalDisk(place), 1).next == rows
        written(LocalDisk(place), 16, 2)  # give the next writer enough segments to merge
        rows += 32


@pytest.mark.full
def test_what_merging_has_used_is_given_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actors.broker.storage.output_writer.STEP_S", 0.001)
    monkeypatch.setattr("actors.broker.storage.output_writer.TIDY_S", 0.0)
    given = threading.Event()

    def give() -> None:
        give_memory_back()
        given.set()

    monkeypatch.setattr("actors.broker.storage.output_writer.give_memory_back", give)
    written(LocalDisk(tmp_path / "output"), 16, 2)
    config = Config(data_directory=str(tmp_path), output=OutputSettings(path="output"))
    told = _Told()
    writer = OutputWriter(config, 1, Claim("run", 1), emit=told, failed=told.errors.append)
    assert given.wait(60)
    writer.close()
    assert told.errors == []


class _Told:
    """Records a writer's reports and the error that stopped it."""

    def __init__(self) -> None:
        self.events: list[Any] = []
        self.errors: list[BaseException] = []

    def __call__(self, event: Any) -> None:
        self.events.append(event)


# Sets of numbers --------------------------------------------------------------------------------------------------


@pytest.mark.full(after=1)
@pytest.mark.parametrize("density", [0.001, 0.3, 0.999, 1.0])
def test_numbers_are_those_of_a_plain_set(density: float) -> None:
    rng = random.Random(1)
    first, stop = 60_000, 260_000
    wanted = [number for number in range(first, stop) if rng.random() < density]
    numbers, plain = NumberSet(), set[int]()
    for begin in range(0, len(wanted), 50_000):
        part = [*wanted[begin : begin + 50_000], *rng.sample(wanted, 10)]
        rng.shuffle(part)
        again = Counter(part) - Counter(set(part) - plain)
        assert Counter(numbers.add(np.array(part, np.int64)).tolist()) == again
        plain.update(part)
    for low, high in ((first, stop), (first, first), (65_536, 131_072), (70_000, 70_100), (250_000, 300_000)):
        missing = [number for number in range(low, high) if number not in plain]
        assert numbers.missing(low, high) == (len(missing), missing[0] if missing else high)


def test_consecutive_numbers_are_compressed() -> None:
    numbers = NumberSet()
    for begin in range(0, 1 << 20, 10_000):
        assert not len(numbers.add(np.arange(begin, begin + 10_000)))
    assert len(numbers.bitmap.serialize()) < 1000


def test_negative_and_large_numbers_are_found_as_duplicates() -> None:
    numbers, values = NumberSet(), [-(1 << 63), -1, 0, 1 << 40, (1 << 63) - 1]
    assert not len(numbers.add(np.array(values, np.int64)))
    assert sorted(numbers.add(np.array(values, np.int64)).tolist()) == values
    assert numbers.missing((1 << 40) - 1, (1 << 40) + 2) == (2, (1 << 40) - 1)


def test_merging_does_not_keep_rows_far_beyond_the_retention_age(tmp_path: Path) -> None:
    disk = LocalDisk(tmp_path)
    for second in range(0, 200, 10):
        write_rows(
            disk, 1, [row(10 + second, {"n": second})._replace(time_accepted_us=int((NOW_S - 200 + second) * 1e6))]
        )
    assert tidied(disk, TidySettings(age_s=200, grace_s=0.0)).merged
    tidying = Tidying(SlotLog(disk, 1, Claim("tidy", 1)), TidySettings(age_s=200, grace_s=0.0))
    assert tidying.step(NOW_S + 100)
    assert 100 <= NOW_S - log_on(disk).segments()[0].time_first_us / 1e6 <= 150


@pytest.mark.full
def test_giving_memory_back_leaves_no_reference_cycles():
    with cyclic_garbage() as garbage:
        give_memory_back()
    assert not garbage["ctypes.CDLL"]
