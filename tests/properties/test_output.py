"""A crash at any disk operation leaves matched output without gaps, duplicates or torn segments."""

import random
from collections import deque
from collections.abc import Iterator
from dataclasses import replace

import pyarrow.compute as pc
import pytest

from cluster.output.errors import FencedError, OffsetsGoneError, OutputError
from cluster.output.manifest import Claim
from cluster.output.reader import Log
from cluster.output.slot_writer import SlotWriter
from cluster.output.tidying import TidySettings
from cluster.output.verify import verify
from cluster.output.write_ahead import read_marks
from tests.support.output.disks import Disk
from tests.support.output.records import CLIENT, SETTINGS, START_US, Story, quick_segments, record, rows_of, sealed
from tests.support.selection import slow

__all__ = ["quick_segments"]


def after(disk: Disk, story: Story, stored: int | None = None) -> list[tuple[str, int]]:
    """Return all rows after another writer has taken over and sealed."""
    writer = SlotWriter(disk, disk, 1, Claim("run", story.incarnation + 1), SETTINGS)
    writer.seal_all()
    writer.tidying.finish()
    writer.close()
    return rows_of(disk, stored)


def begun(seed: int) -> tuple[Disk, Story]:
    return Disk(), Story(random.Random(seed))


OPERATIONS = 1_000


def deaths(seed: int, step: int) -> Iterator[tuple[Disk, Story]]:
    """Yield the disk and the writer's history as if the process had crashed at every `step`-th disk operation. A crash
    comes before the operation, or halfway through a write.
    """
    disk, story = begun(seed)
    states: deque[tuple[Disk, Story]] = deque()

    def keep() -> None:
        if disk.operations < OPERATIONS:
            states.append((disk.copy(), replace(story, written=list(story.written))))

    disk.before = keep
    story.go_on(disk, OPERATIONS)
    assert len(states) == OPERATIONS
    for number in range(OPERATIONS):
        state = states.popleft()
        if number % step == 0:
            yield state


@pytest.mark.full
def test_the_trace_does_everything() -> None:
    disk, story = begun(1)
    story.go_on(disk, OPERATIONS)
    kinds = {line.split()[0] for line in disk.trace}
    assert kinds >= {"create", "append", "write", "sync", "rename", "sync_folder", "remove"}
    assert len(disk.trace) >= OPERATIONS
    assert after(disk, story) == story.written
    paths = [line.split()[1] for line in disk.trace if line.startswith("rename date=")]
    assert len({path.split("/")[0] for path in paths}) == 2, "midnight is not met"


@pytest.mark.full
@pytest.mark.usefixtures("quick_segments")
@pytest.mark.parametrize("step", [17, slow(1)])
def test_a_process_that_dies_at_any_operation_loses_and_duplicates_nothing(step: int) -> None:
    """Rows of completed appends appear exactly once. The interrupted append may be partial or missing."""
    for disk, story in deaths(1, step):
        disk.restart()
        rows = after(disk, story)
        assert rows == story.written[: len(rows)], disk.operations
        assert len(rows) >= story.appended, disk.operations
        marks = read_marks(disk).upto
        assert all(marks[publisher, 2**64 - 1] >= sequence for publisher, sequence in rows)


@pytest.mark.full
@pytest.mark.usefixtures("quick_segments")
@pytest.mark.parametrize("step", [17, slow(1)])
def test_a_machine_that_dies_at_any_operation_keeps_what_was_stored(step: int) -> None:
    for disk, story in deaths(1, step):
        disk.power_cut(random.Random(disk.operations))
        rows = after(disk, story, story.stored)
        assert rows == story.written[: len(rows)], disk.operations
        assert len(rows) >= story.stored, (disk.operations, len(rows), story.stored)


def test_a_stopped_writer_that_goes_on_changes_nothing() -> None:
    """A replaced writer's rows are ignored and its seals are fenced, so its successor is unaffected."""
    rng = random.Random(5)
    disk = Disk()
    sequences: dict[str, int] = {}
    former = SlotWriter(disk, disk, 1, Claim("run", 1), SETTINGS)
    former.name_clients([(CLIENT, "lab")], [])
    written = []
    for _ in range(5):
        matched, named = record(rng, sequences)
        former.append([matched], START_US)
        written += named
    later = SlotWriter(disk, disk, 1, Claim("run", 2), SETTINGS)
    marks = read_marks(disk).upto
    zombie = dict(sequences)
    for _ in range(3):
        former.append([record(rng, zombie)[0]], START_US)
        matched, named = record(rng, sequences)
        later.append([matched], START_US)
        written += named
    assert all(read_marks(disk).upto[key] >= mark for key, mark in marks.items())
    former.rotate()
    with pytest.raises(FencedError, match="has been replaced"):
        former.seal_all()
    with pytest.raises(FencedError, match="incarnation 2"):
        SlotWriter(disk, disk, 1, Claim("run", 1), SETTINGS)
    third = SlotWriter(disk, disk, 1, Claim("run", 3), SETTINGS)
    third.seal_all()
    names = rows_of(disk, 0)
    assert names == written


def test_a_disk_that_fails_ends_the_writer_and_a_full_one_does_not() -> None:
    rng = random.Random(6)
    disk = Disk()
    sequences: dict[str, int] = {}
    writer = SlotWriter(disk, disk, 1, Claim("run", 1), SETTINGS)
    writer.name_clients([(CLIENT, "lab")], [])
    written = []
    for full in (False, True, False, True, False):
        disk.full = full
        for _ in range(4):
            matched, named = record(rng, sequences)
            if full:
                with pytest.raises(OSError, match="no space"):
                    writer.append([matched], START_US)
            else:
                writer.append([matched], START_US)
                written += named
        if full:
            with pytest.raises(OSError, match="no space"):
                writer.rotate()
    writer.rotate()
    disk.full = True
    with pytest.raises(OSError, match="no space"):
        writer.seal_all()
    disk.full = False
    writer.seal_all()
    assert rows_of(disk) == written
    disk.broken = "sync"
    writer.append([record(rng, sequences)[0]], START_US)
    with pytest.raises(OSError, match="input/output"):
        writer.sync()


def served(disk: Disk) -> list[tuple[str, int]]:
    """Return the rows that a reader gets before it meets an error."""
    log = Log(disk)
    rows: list[tuple[str, int]] = []
    try:
        log.refresh()
        for segment in log.segments():
            plain = log.read(segment).select(["publisher", "sequence"]).to_pydict()
            rows += zip(plain["publisher"], plain["sequence"], strict=True)
    except OutputError:
        pass
    return rows


@pytest.mark.full
@pytest.mark.parametrize("kind", ["date=", "manifest-"])
@pytest.mark.parametrize("flips", [25, slow(500)])
def test_each_flipped_bit_is_detected_and_never_served(kind: str, flips: int) -> None:
    disk, written = sealed(7)
    rng = random.Random(8)
    paths = [path for path in disk.files if kind in path]
    assert paths
    for _ in range(flips):
        twin = disk.copy()
        node = twin.files[rng.choice(paths)]
        bit = rng.randrange(8 * len(node.data))
        node.data[bit // 8] ^= 1 << bit % 8
        found = verify(twin)
        assert found.findings[0].problem or "incomplete line" in found.findings[0].what
        assert not set(served(twin)) - set(written)


@pytest.mark.full
@pytest.mark.parametrize("cuts", [40, slow(200)])
def test_each_truncation_and_each_missing_file_is_detected(cuts: int) -> None:
    disk, written = sealed(9)
    rng = random.Random(10)
    paths = [path for path in disk.files if "date=" in path or "manifest-" in path]
    for _ in range(cuts):
        twin = disk.copy()
        node = twin.files[rng.choice(paths)]
        del node.data[rng.randrange(len(node.data)) :]
        assert verify(twin).findings
        assert not set(served(twin)) - set(written)
    for path in paths:
        twin = disk.copy()
        del twin.files[path]
        assert any(one.problem for one in verify(twin).findings), path


@pytest.mark.full
def test_damage_in_a_write_ahead_file_costs_a_record_and_is_kept_and_reported() -> None:
    disk, written = sealed(11, seals=1)
    (path,) = [path for path in disk.files if "/wal-" in path]
    clean = disk.copy()
    whole = after_takeover(clean)
    rng = random.Random(12)
    told = 0
    for _ in range(100):
        twin = disk.copy()
        node = twin.files[path]
        bit = rng.randrange(8 * len(node.data))
        node.data[bit // 8] ^= 1 << bit % 8
        before = verify(twin)
        rows = after_takeover(twin)
        assert set(rows) <= set(whole)
        assert len(whole) - len(rows) <= 6
        assert set(written) <= set(rows)
        log = Log(twin)
        log.refresh()
        lost = sum(one.last - one.first + 1 for one in log.lost(1))
        if lost:
            told += 1
            assert before.problems
            assert len(rows) + lost == len(whole)
            assert any("damaged-" in name for name in twin.files)
        else:
            assert any("torn" in one.what or "damaged" in one.what for one in before.findings)
    assert told > 50


def after_takeover(disk: Disk) -> list[tuple[str, int]]:
    writer = SlotWriter(disk, disk, 1, Claim("run", 9), SETTINGS)
    writer.seal_all()
    writer.close()
    return served(disk)


def test_old_rows_are_deleted_and_readers_are_notified() -> None:
    disk, written = sealed(13)
    log = Log(disk)
    log.refresh()
    segments = log.segments()
    settings = TidySettings(below_bytes=0, bytes=sum(one.bytes for one in segments[-3:]), grace_s=60.0)
    writer = SlotWriter(disk, disk, 1, Claim("run", 2), settings)
    now_s = START_US / 1e6
    while writer.tidying.step(now_s):
        pass
    assert len(log.read(segments[0])) == segments[0].rows  # still within the grace period
    log.refresh()
    first = log.slots()[1].first
    assert first == segments[-4].last + 1
    assert not verify(disk).problems
    writer.tidying.step(now_s + 61)
    with pytest.raises(OffsetsGoneError) as caught:
        log.read(segments[0])
    assert (caught.value.slot, caught.value.first) == (1, first)
    with pytest.raises(OffsetsGoneError):
        next(log.rows(1, 0, 10))
    aged = TidySettings(below_bytes=0, age_s=1, grace_s=0.0)
    writer.close()
    writer = SlotWriter(disk, disk, 1, Claim("run", 3), aged)
    while writer.tidying.step(now_s + 10 * 86_400):
        pass
    log.refresh()
    assert log.slots()[1] == (len(written), len(written))
    writer.seal_all()
    log.refresh()
    assert log.slots()[1].next > len(written), "offsets go on"


def test_a_reader_does_not_notice_that_segments_are_merged() -> None:
    disk, written = sealed(14)
    log = Log(disk)
    log.refresh()
    before = log.segments()
    tables = [log.read(one) for one in before]
    writer = SlotWriter(disk, disk, 1, Claim("run", 2), SETTINGS)
    while writer.tidying.step(START_US / 1e6, everything=True):
        pass
    writer.tidying.step(START_US / 1e6 + 1)
    assert not set(disk.files) & {one.path for one in before}
    for one, table in zip(before, tables, strict=True):
        assert log.read(one).equals(table)
        assert log.read(one, columns=["offset"], filter=pc.field("sequence") > 3).equals(
            table.filter(pc.field("sequence") > 3).select(["offset"])
        )
    log.refresh()
    assert len(log.segments()) == 2 == len({one.date for one in log.segments()})
    assert rows_of(disk) == written
