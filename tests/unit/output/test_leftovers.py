"""However a writer stops, plain Parquet readers count each row once afterwards."""

import asyncio
import errno
import time
from pathlib import Path
from typing import Any

import pyarrow.dataset as ds
import pytest

from actors.broker.storage.output_writer import OutputWriter, seal_output
from cluster.messages import OutputSealed, SealOutput
from cluster.output import disk as disk_module
from cluster.output.adopting import adopt
from cluster.output.disk import LocalDisk
from cluster.output.manifest import STORE_MARKER, Claim
from cluster.output.slot_writer import SlotWriter
from cluster.output.tidying import MERGE_COUNT
from cluster.output.verify import verify
from tests.support.output.commands import kittiwake, row, settings
from tests.support.output.written_rows import write_rows
from tests.support.waiting import until


@pytest.fixture
def disk(tmp_path: Path) -> LocalDisk:
    """A log with enough segments of one row for a compaction."""
    disk = LocalDisk(tmp_path / "output")
    now_us = time.time_ns() // 1000
    for number in range(MERGE_COUNT):
        write_rows(disk, 1, [row(number)._replace(time_accepted_us=now_us)])
    return disk


def plain_rows(disk: LocalDisk) -> int:
    return int(ds.dataset(disk.root).count_rows())


def crash_after_compaction(disk: LocalDisk) -> None:
    writer = SlotWriter(disk, disk, 1, Claim("run", 1))
    writer.tidying.step(time.time())
    writer.close()
    assert plain_rows(disk) == 2 * MERGE_COUNT


@pytest.mark.full
def test_a_finishing_writer_keeps_its_slot_alive_between_requests(disk: LocalDisk) -> None:
    writer, beats = SlotWriter(disk, disk, 1, Claim("run", 1)), []
    writer.tidying.step(time.time())
    writer.tidying.finish(lambda: beats.append(plain_rows(disk)))
    writer.close()
    assert beats == [2 * MERGE_COUNT, *range(2 * MERGE_COUNT, MERGE_COUNT, -1)]


@pytest.mark.full
@pytest.mark.parametrize("is_retired", [False, True])
def test_an_exit_point_deletes_replaced_segments_before_it_ends(
    disk: LocalDisk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_retired: bool
) -> None:
    monkeypatch.setattr("actors.broker.storage.output_writer.TIDY_S", 0.0)
    failures: list[BaseException] = []
    confirmed: list[int] = []

    def emit(event: object) -> None:
        if isinstance(event, OutputSealed):
            confirmed.append(plain_rows(disk))

    writer = OutputWriter(settings(tmp_path), 1, Claim("run", 1), emit=emit, failed=failures.append)
    try:
        asyncio.run(until(lambda: plain_rows(disk) == 2 * MERGE_COUNT))
        if is_retired:
            writer.perform(SealOutput())
            asyncio.run(until(lambda: confirmed))
            assert confirmed == [MERGE_COUNT]
    finally:
        writer.close()
    assert (plain_rows(disk), failures, verify(disk).findings) == (MERGE_COUNT, [], [])


@pytest.mark.full(after=1)
@pytest.mark.parametrize("then", ["stop", "restart", "restart without the slot"])
def test_what_a_crash_leaves_is_deleted(disk: LocalDisk, tmp_path: Path, then: str) -> None:
    crash_after_compaction(disk)
    found = verify(disk)
    assert not found.problems
    assert ["plain Parquet readers count its rows" in one.what for one in found.findings] == [True] * MERGE_COUNT
    if then == "stop":
        seal_output(settings(tmp_path), 0.0)
    elif then == "restart":
        OutputWriter(settings(tmp_path), 1, Claim("run", 2), emit=lambda _: None, failed=lambda _: None).close()
    else:
        adopt(disk, disk, "run", active=[0])
    assert (plain_rows(disk), verify(disk).findings) == (MERGE_COUNT, [])


def test_a_segment_whose_commit_failed_but_reached_the_manifest_is_kept(
    disk: LocalDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer = SlotWriter(disk, disk, 1, Claim("run", 1))
    real = disk.append

    def sync(_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:

        def append(path: str) -> Any:
            patch.setattr(disk_module._LocalFile, "sync", sync)
            return real(path)

        patch.setattr(disk, "append", append)
        with pytest.raises(OSError, match="No space"):
            writer.tidying.step(time.time())
    writer.tidying.finish()
    writer.close()
    adopt(disk, disk, "run", active=[])
    assert verify(disk) == (MERGE_COUNT, 1, [])


def test_verify_reports_leftovers_that_no_writer_will_delete(disk: LocalDisk) -> None:
    crash_after_compaction(disk)
    for path in disk.root.glob("_kittiwake/*/wal-*"):
        path.unlink()  # as after the clean stop of a release that kept replaced segments
    found = kittiwake("verify", disk.root)
    assert found.exit_code == 1
    assert found.output.count("`kittiwake output compact` deletes it") == MERGE_COUNT
    paths = kittiwake("ls", disk.root, "--paths").output.splitlines()
    assert ds.dataset(paths).count_rows() == MERGE_COUNT
    (disk.root / STORE_MARKER).touch()
    assert not verify(disk).problems, "a writer with a store may be running"
    (disk.root / STORE_MARKER).unlink()
    assert kittiwake("compact", disk.root).exit_code == 0
    assert (plain_rows(disk), verify(disk).findings) == (MERGE_COUNT, [])
