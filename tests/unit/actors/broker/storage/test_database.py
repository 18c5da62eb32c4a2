"""The error for a locked SQLite file names the possible holder of the lock."""

from contextlib import closing
from pathlib import Path

import pytest

from actors.broker.storage import database as module
from actors.broker.storage.database import StoreError, file_system_of, open_database

SCRIPT = "PRAGMA journal_mode = WAL; CREATE TABLE IF NOT EXISTS one (number INTEGER);"


def test_a_lock_is_reported_with_a_hint_about_the_server_on_a_network_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "one.db"
    first = open_database(path, 1, SCRIPT, timeout_s=0.0)
    try:
        with pytest.raises(StoreError, match=r"one\.db: database is locked: another process has it open$"):
            open_database(path, 1, SCRIPT, timeout_s=0.0)
        monkeypatch.setattr(module, "file_system_of", lambda path: "nfs4")
        with pytest.raises(StoreError, match="or the nfs4 server still keeps the lock of a machine that has died"):
            open_database(path, 1, SCRIPT, timeout_s=0.0)
    finally:
        first.close()
    open_database(path, 1, SCRIPT, timeout_s=0.0).close()


def test_the_write_ahead_log_shrinks_after_a_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "BACKUP_CHECK_S", 0.0)
    (marker := tmp_path / module.BACKUP_MARKER).touch()
    with closing(open_database(tmp_path / "one.db", 1, SCRIPT, timeout_s=0.0)) as database:

        def size_after_commits(payload_bytes: int) -> int:
            for _ in range(3):
                with module.transaction(database):
                    database.execute("INSERT INTO one VALUES (zeroblob(?))", (payload_bytes,))
            return (tmp_path / "one.db-wal").stat().st_size

        assert size_after_commits(module.WAL_BYTES // 2) > module.WAL_BYTES
        marker.unlink()
        assert size_after_commits(1) <= module.WAL_BYTES


def test_the_innermost_mount_determines_the_file_system(tmp_path: Path) -> None:
    mounts = tmp_path / "mounts"
    mounts.write_text(
        f"root / ext4 rw 0 0\nserver:/a {tmp_path}/with\\040space nfs4 rw 0 0\nsrv {tmp_path}/other nfs rw 0 0\n"
    )
    assert file_system_of(tmp_path / "with space" / "data", mounts) == "nfs4"
    assert file_system_of(tmp_path / "data", mounts) == "ext4"
    assert file_system_of(tmp_path / "data", tmp_path / "none") == ""
