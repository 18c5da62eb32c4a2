"""Copies of SQLite files that another process is writing."""

import contextlib
import os
import sqlite3
import subprocess
import sys

import pytest

from actors.broker.storage import database
from actors.broker.storage.database import BACKUP_MARKER, open_database, transaction
from actors.tools.backup import databases
from actors.tools.backup.archive import BackupError

SCHEMA = "PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF; CREATE TABLE IF NOT EXISTS t (n INTEGER PRIMARY KEY, b);"
WRITER = f"""
import itertools, os, pathlib, sys, time
from actors.broker.storage.database import open_database, transaction
files = [open_database(pathlib.Path(sys.argv[1], f"sessions-{{n}}.db"), 1, {SCHEMA!r}, timeout_s=1) for n in range(3)]
for number in range(1, 100_000):
    for file in files:
        with transaction(file):
            file.execute("INSERT INTO t VALUES (?, ?)", (number, os.urandom(20_000)))
            file.execute("DELETE FROM t WHERE n = ?", (number - 200,))
    if number == 300:
        print(flush=True)
    time.sleep(0.001 * (number > 300))
"""


def rows(path):
    with contextlib.closing(sqlite3.connect(path)) as copy:
        return copy.execute("SELECT max(n), count(*) FROM t").fetchone()


def insert(file, numbers):
    for number in numbers:
        with transaction(file):
            file.execute("INSERT INTO t VALUES (?, zeroblob(100000))", (number,))


@pytest.mark.full
def test_all_copies_show_one_instant(tmp_path):
    """The writer commits each number to three files in turn, so at any instant the files differ by at most one."""
    with subprocess.Popen([sys.executable, "-c", WRITER, tmp_path], stdout=subprocess.PIPE) as writer:
        try:
            writer.stdout.readline()
            for attempt in range(4):
                (folder := tmp_path / str(attempt)).mkdir()
                last, counts = zip(*map(rows, databases.copy_databases(tmp_path, folder)), strict=True)
                assert counts == (200, 200, 200)
                assert last[0] >= last[1] >= last[2] >= max(last[0] - 1, 300)
            assert writer.poll() is None
        finally:
            writer.kill()
    assert not (tmp_path / BACKUP_MARKER).exists()


@pytest.mark.full(after=1)
@pytest.mark.parametrize("pauses", [True, False])
def test_a_copy_during_which_the_log_restarts_is_never_used(tmp_path, monkeypatch, pauses):
    monkeypatch.setattr(database, "BACKUP_CHECK_S", 0)
    monkeypatch.setattr(database, "BACKUP_LEASE_S", 30 * pauses)
    monkeypatch.setattr(databases, "ATTEMPTS", 1)
    copy_database = databases._Source.copy_database
    (folder := tmp_path / "copy").mkdir()
    with contextlib.closing(open_database(tmp_path / "coordinator.db", 1, SCHEMA, timeout_s=1)) as file:
        insert(file, [1])
        monkeypatch.setattr(
            databases._Source, "copy_database", lambda *given: (copy_database(*given), insert(file, range(2, 101)))
        )
        if pauses:
            assert list(map(rows, databases.copy_databases(tmp_path, folder))) == [(100, 100)]
        else:
            with pytest.raises(BackupError, match="changed during each"):
                databases.copy_databases(tmp_path, folder)


def test_the_marker_of_a_killed_backup_stops_no_checkpoint(tmp_path):
    (tmp_path / BACKUP_MARKER).touch()
    os.utime(tmp_path / BACKUP_MARKER, (0, 0))
    with contextlib.closing(open_database(tmp_path / "coordinator.db", 1, SCHEMA, timeout_s=1)) as file:
        insert(file, range(100))
        assert (tmp_path / "coordinator.db-wal").stat().st_size < 5 << 20
