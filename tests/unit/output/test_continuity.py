"""A damaged, missing or outdated file is reported, and costs no sound row."""

import shutil
import uuid
from pathlib import Path

import pytest

from actors.broker.storage.output_lock import join_output
from actors.tools.backup.output import OutputCopy
from cluster.output import extent, scrubbing
from cluster.output.continuity import REMEDY
from cluster.output.disk import LocalDisk, open_disk
from cluster.output.errors import ObjectStorageError, OutputError
from cluster.output.manifest import Claim, Manifest, slot_folder
from cluster.output.reader import open_log
from cluster.output.rebuilding import repair_manifest
from cluster.output.scrubbing import Scrubber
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


def test_no_writer_or_command_deletes_a_segment(damaged):
    before = segments(damaged.root)
    for _ in range(3):
        with pytest.raises(OutputError, match=REMEDY):
            start(damaged)
        kittiwake("compact", damaged.root, "--grace", "0s")
    found = kittiwake("verify", damaged.root)
    assert (found.exit_code, REMEDY in found.output, "deletes" in found.output) == (1, True, False)
    assert segments(damaged.root) == before


def findings(writer: SlotWriter) -> dict[str, str]:
    found = Scrubber(writer.log.disk).step(writer.log.manifest, 0)
    return {Path(path).name: text for path, text in found}


def numbers(disk: LocalDisk) -> list[int]:
    log = open_log(disk.root)
    return [n for one in log.segments() for n in log.read(one).column("sequence").to_pylist()]


def test_a_starting_broker_rebuilds_the_manifest_and_reports_it(damaged, tmp_path):
    join_output(settings(tmp_path)).close()
    writer = seal(start(damaged))
    writer.tidying.finish()
    assert [name[:8] for name in findings(writer)] == ["manifest"]
    assert numbers(damaged) == list(range(1, max(writer.next, 9) + 1))
    assert (len(verify(damaged).problems), writer.log.manifest.lost_us) == (1, 0)


def test_a_rebuild_keeps_replaced_and_unreadable_segments_and_records_the_gap(disk):
    writer = seal(seal(start(disk)))
    writer.tidying.step(0, everything=True)
    seal(writer).close()
    max(disk.root.glob("date=*/*")).write_bytes(b"PAR1")
    manifest_in(disk).unlink()
    repair_manifest(disk, 0)
    (writer := start(disk)).tidying.finish()
    assert (numbers(disk), len(segments(disk.root)), writer.next) == ([1, 2, 3, 4, 5, 6], 4, 9)
    assert writer.log.manifest.lost_us


def test_a_rebuild_prefers_sound_inputs_to_a_damaged_merge(disk):
    (writer := seal(seal(start(disk)))).tidying.step(0, everything=True)
    harm(disk.root / min(writer.log.manifest.segments), "flipped")
    manifest_in(disk).write_bytes(manifest_in(disk).read_bytes() + b"bad\n")
    repair_manifest(disk, 0)
    assert numbers(disk) == [1, 2, 3, 4, 5, 6]


def test_a_failed_read_is_no_damage(disk, monkeypatch):
    manifest, scrubber, read = seal(start(disk)).log.manifest, Scrubber(disk), disk.read
    monkeypatch.setattr(disk, "read", lambda path: read("" if path.endswith("parquet") else path))
    assert [[text[:14] for _, text in scrubber.step(manifest, 0)] for _ in range(2)] == [[], ["cannot be read"]]
    manifest_in(disk).unlink()
    with pytest.raises(IsADirectoryError):
        repair_manifest(disk, 0)


def harm(path: Path, how: str) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data[: {"flipped": len(data), "halved": len(data) // 2}.get(how, 0)])
    if how == "deleted":
        path.unlink()


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize(("how", "left"), [("flipped", [1, 7]), ("halved", [1]), ("emptied", []), ("deleted", [])])
def test_damage_to_unsynced_rows_is_reported_and_spares_the_others(disk, how, left, is_running):
    writer = start(disk)
    writer.append([matched(1), matched(4), matched(7)], 1)
    writer.seal_all()
    harm(path := next(disk.root.rglob("wal-*")), how)
    assert verify(disk).problems
    writer = writer if is_running else start(disk)
    writer.rotate()
    writer.seal_all()
    assert numbers(disk)[::3] == left
    assert f"{9 - 3 * len(left)} rows" in findings(writer)[path.name]


@pytest.mark.parametrize("cause", ["a crash", "a power failure", "damage after a sync"])
def test_a_torn_tail_is_no_damage(disk, cause, monkeypatch):
    writer = start(disk)
    writer.append([matched(1)], 1)
    if cause == "damage after a sync":
        writer.sync()
    if cause != "a crash":
        writer.seal_all()
        monkeypatch.setattr(extent, "boot_id", lambda: "the next boot")
    harm(next(disk.root.rglob("wal-*")), "halved")
    assert bool(findings(seal(start(disk)))) == (cause == "damage after a sync")


@pytest.mark.parametrize("how", ["flipped", "halved", "emptied", "deleted"])
@pytest.mark.parametrize("kind", ["manifest-*", "*.parquet"])
def test_a_running_writer_finds_damage_and_continues(disk, kind, how):
    writer = seal(start(disk))
    assert not findings(writer)
    harm(path := next(disk.root.rglob(kind)), how)
    writer.log.repair()
    assert list(findings(seal(writer))) == [path.name]


def test_a_step_reads_a_bounded_amount_and_covers_logs_without_a_writer(disk, monkeypatch):
    monkeypatch.setattr(scrubbing, "STEP_BYTES", 1)
    seal(seal(start(disk))).close()
    harm(min(disk.root.glob("date=*/*")), "flipped")
    scrubber = Scrubber(disk)
    assert [len(list(scrubber.step(Manifest(slot=1), 60 * n))) for n in range(3)] == [0, 1, 0]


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
    next(disk.root.rglob("written-*")).unlink()  # as in a log of an earlier release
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


@pytest.mark.parametrize("restored", [slot_folder(0), "_kittiwake"])
def test_an_old_write_ahead_file_does_not_excuse_a_longer_segment(disk, tmp_path, restored):
    writer = start(disk)
    writer.append([matched(1)], 1)
    shutil.copytree(folder := disk.root / restored, tmp_path / "copy")
    seal(writer).close()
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
