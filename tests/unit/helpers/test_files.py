"""Files that must survive a power loss are synced before they get their name, and their folder afterwards."""

import asyncio
import errno
import fcntl
import os
import stat
import sys
from contextlib import closing, nullcontext

import pytest

from actors.broker.edge.privacy_file import site_salt
from actors.broker.storage import recording
from actors.broker.storage.database import open_database
from actors.broker.storage.dead_letter_files import DeadLetters
from actors.broker.storage.ngsi_key import ngsi_key
from actors.broker.storage.store import AutoscalerFile
from actors.broker.storage.users_file import write_users
from actors.services.web.console.key import new_key
from cluster.config import Config
from cluster.helpers.files import replace_file


@pytest.fixture
def syncs(monkeypatch):
    """Record each sync: the size of a file, or the names in a folder."""
    found = []

    def record(descriptor):
        status = os.fstat(descriptor)
        found.append(sorted(os.listdir(descriptor)) if stat.S_ISDIR(status.st_mode) else status.st_size)

    monkeypatch.setattr(os, "fsync", record)
    return found


WRITERS = {
    "users.yaml": lambda folder: write_users(folder / "users.yaml", "users: {}"),
    "autoscaler.json": lambda folder: AutoscalerFile(folder).write_autoscaler(b"{}"),
    "privacy.salt": site_salt,
    "ngsi.key": lambda folder: asyncio.run(ngsi_key(Config(data_directory=str(folder)))),
    "console.key": lambda folder: new_key(Config(data_directory=str(folder))),
    "signals.parquet": lambda folder: recording.write(folder / "signals.parquet", []),
}


@pytest.mark.parametrize("name", WRITERS)
def test_the_whole_file_is_synced_and_then_its_name(name, tmp_path, syncs):
    WRITERS[name](tmp_path)
    assert syncs[:2] == [(tmp_path / name).stat().st_size, [name]]  # its checksum may follow


def test_the_name_of_a_new_or_rotated_dead_letter_file_is_synced(tmp_path, syncs, monkeypatch):
    for checksum_step in ("record_content", "delete_records", "read_checked"):
        monkeypatch.setattr(f"{DeadLetters.__module__}.{checksum_step}", lambda *_: None)
    letters = DeadLetters(tmp_path / "letters", 4)
    for _ in range(3):
        letters.add([b"a"])
    assert syncs == [["letters"], 2, 4, ["letters", "letters.1"], 2]


def test_a_file_that_need_not_be_durable_is_not_synced(tmp_path, syncs):
    replace_file(tmp_path / "file", b"new", durable=False)
    assert (syncs, (tmp_path / "file").read_bytes()) == ([], b"new")


def test_a_failed_write_leaves_only_the_old_file(tmp_path, monkeypatch):
    def fail(_):
        raise OSError(errno.ENOSPC, "No space left on device")

    replace_file(tmp_path / "file", b"old")
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="No space"):
        replace_file(tmp_path / "file", b"new")
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"file": b"old"}


def test_the_draft_of_a_killed_writer_is_deleted_and_a_current_one_is_kept(tmp_path):
    for name in (".file.0000aaaa.new", ".file.1111bbbb.new"):
        (tmp_path / name).touch()
    os.utime(tmp_path / ".file.0000aaaa.new", (0, 0))
    replace_file(tmp_path / "file", b"new")
    assert sorted(os.listdir(tmp_path)) == [".file.1111bbbb.new", "file"]


def test_a_file_system_that_cannot_sync_folders_is_usable(tmp_path, monkeypatch):
    def sync_only_files(descriptor):
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(os, "fsync", sync_only_files)
    replace_file(tmp_path / "file", b"new")
    assert (tmp_path / "file").read_bytes() == b"new"


F_FULLFSYNC = 51


def imitate_macos(monkeypatch, control):
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)


def test_on_macos_each_sync_also_flushes_the_cache_of_the_drive(tmp_path, syncs, monkeypatch):
    imitate_macos(monkeypatch, lambda _, command: syncs.append(command))
    replace_file(tmp_path / "file", b"abc")
    assert syncs == [3, F_FULLFSYNC, ["file"], F_FULLFSYNC]


@pytest.mark.parametrize(("number", "is_raised"), [(errno.ENOTSUP, False), (errno.ENOTTY, False), (errno.EIO, True)])
def test_a_failed_flush_is_an_error_unless_the_file_system_has_none(tmp_path, monkeypatch, number, is_raised):
    def fail(*_):
        raise OSError(number, "no flush")

    imitate_macos(monkeypatch, fail)
    with pytest.raises(OSError, match="no flush") if is_raised else nullcontext():
        replace_file(tmp_path / "file", b"abc")
    assert (tmp_path / "file").exists() != is_raised


def test_sqlite_is_asked_to_flush_the_cache_of_the_drive(tmp_path):
    with closing(open_database(tmp_path / "file.db", 1, "", timeout_s=0)) as database:
        assert database.execute("PRAGMA fullfsync").fetchone() == (1,)
