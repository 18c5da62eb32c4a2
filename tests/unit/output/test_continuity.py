"""A missing or outdated manifest is reported, and costs no segment."""

from __future__ import annotations

import shutil
import uuid
from pathlib import Path

import pytest

from actors.backup.output import OutputCopy
from actors.storage.damage import damaged_files, replace_damaged_state
from actors.storage.output_lock import join_output
from cluster.output.continuity import REMEDY
from cluster.output.disk import LocalDisk, open_disk
from cluster.output.errors import ObjectStorageError, OutputError
from cluster.output.manifest import Claim, slot_folder
from cluster.output.slot_writer import SlotWriter
from cluster.output.verify import verify
from tests.support.output.commands import kittiwake, settings
from tests.support.output.writer_process import matched


def start(disk, local=None, **options) -> SlotWriter:
    return SlotWriter(disk, local or disk, 0, Claim("run", 1), **options)


def seal(writer: SlotWriter) -> SlotWriter:
    writer.append([matched(writer.next + 1)], 1)
    writer.rotate()
    writer.seal_all()
    return writer


def segments(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.glob("date=*/*")}


def manifest_in(disk: LocalDisk) -> Path:
    return max(disk.root.rglob("manifest-*"))


@pytest.fixture
def disk(tmp_path: Path) -> LocalDisk:
    return LocalDisk(tmp_path / "output")


@pytest.fixture(params=["deleted", "no folder", "emptied", "older term", "no seal", "no seal, killed", "no compaction"])
def damaged(request: pytest.FixtureRequest, disk: LocalDisk) -> LocalDisk:
    seal(start(disk)).close()
    older, content = manifest_in(disk), manifest_in(disk).read_bytes()
    writer = seal(start(disk))
    if request.param == "no compaction":
        writer.tidying.step(0, everything=True)
        writer.tidying.finish()
    elif request.param == "no seal, killed":
        writer.append([matched(7)], 1)
    writer.close()
    path = manifest_in(disk)
    lines = path.read_bytes().splitlines(keepends=True)
    path.unlink()
    if request.param == "no folder":
        shutil.rmtree(path.parent)
    elif request.param == "older term":
        older.write_bytes(content)
    elif request.param != "deleted":
        path.write_bytes(b"" if request.param == "emptied" else b"".join(lines[:-1]))
    return disk


def test_no_start_or_command_deletes_a_segment(damaged, tmp_path):
    before = segments(damaged.root)
    for _ in range(3):
        with pytest.raises(OutputError, match=REMEDY):
            join_output(settings(tmp_path))
        with pytest.raises(OutputError, match=REMEDY):
            start(damaged)
        kittiwake("compact", damaged.root, "--grace", "0s")
    found = kittiwake("verify", damaged.root)
    assert (found.exit_code, REMEDY in found.output, "deletes" in found.output) == (1, True, False)
    assert segments(damaged.root) == before


def test_an_edge_moves_the_output_aside(damaged, tmp_path):
    before = segments(damaged.root)
    replace_damaged_state(tmp_path, damaged.root)
    assert [segments(one) for one in damaged_files(tmp_path)] == [before]
    seal(start(damaged)).close()
    assert verify(damaged) == (3, 1, [])


def test_a_remote_log_continues_once_its_manifest_is_back(disk):
    remote = open_disk(f"memory://city/{uuid.uuid4().hex}")
    seal(start(remote, disk)).close()
    (path,) = remote.versions(slot_folder(0))
    remote.rename(path, "saved")
    with pytest.raises(OutputError, match="the manifest is missing"):
        start(remote, disk)
    remote.rename("saved", path)
    seal(start(remote, disk)).close()
    assert verify(remote, disk) == (6, 2, [])


def test_a_write_ahead_file_without_a_manifest_is_not_overwritten(disk):
    writer = start(disk)
    writer.append([matched(1)], 1)
    writer.close()
    manifest_in(disk).unlink()
    start(disk).close()
    seal(start(disk)).close()
    assert verify(disk) == (6, 2, [])


@pytest.mark.parametrize("lost", ["all manifests", "a compaction"])
def test_a_store_that_is_behind_deletes_nothing_however_often_it_starts(disk, tmp_path, lost):
    store, restored = LocalDisk(tmp_path / "store"), LocalDisk(tmp_path / "restored")
    writer = seal(seal(start(disk, store, is_store=True)))
    if lost == "a compaction":
        shutil.copytree(store.root, restored.root)
        writer.tidying.step(0, everything=True)
        writer.tidying.finish()
    else:
        shutil.rmtree(disk.root / slot_folder(0))
    writer.close()
    before = segments(disk.root)
    for _ in range(3):
        writer = start(disk, restored, is_store=True)
        with pytest.raises(ObjectStorageError, match=r"needs a new output\.path"):
            writer.tidying.finish()
        writer.close()
    assert segments(disk.root) == before


def test_other_files_beside_the_segments_are_kept(disk):
    writer = seal(start(disk))
    (segment,) = disk.root.glob("date=*/*")
    for name in (f"{segment.name}.bak", "00000-export.parquet", "_00000-notes.txt"):
        shutil.copy(segment, segment.with_name(name))
    writer.tidying.finish()
    writer.close()
    assert (len(segments(disk.root)), verify(disk).problems) == (4, [])


def test_an_old_write_ahead_file_does_not_excuse_the_later_segments(disk, tmp_path):
    writer = start(disk)
    writer.append([matched(1)], 1)
    shutil.copytree(folder := disk.root / slot_folder(0), tmp_path / "copy")
    seal(seal(writer)).close()
    shutil.rmtree(folder)
    shutil.copytree(tmp_path / "copy", folder)
    with pytest.raises(OutputError, match="the manifest is outdated"):
        start(disk)


def test_no_backup_or_listing_omits_the_segments_silently(disk, tmp_path):
    seal(start(disk)).close()
    manifest_in(disk).unlink()
    with pytest.raises(OutputError, match="the manifest is missing"):
        OutputCopy(settings(tmp_path), None, "output", [])
    for command in ("ls", "tail"):
        assert "the manifest is missing" in kittiwake(command, disk.root).stderr
