"""A start copies an older data directory, and `kittiwake store rollback` puts the copy back."""

import errno
import itertools
import json
import os
import shutil
import sqlite3
from contextlib import closing
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from actors.broker.storage import postgres, session_store, store
from actors.broker.storage.database import WITH_LOG, StoreError, stored_format
from actors.broker.storage.start_check import replace_damaged_state
from actors.broker.storage.upgrade import COPY, RELEASES, RETURNING, WAIVER, keep_copy
from actors.broker.storage.users_file import write_users
from actors.broker.uplink import outbox_file
from actors.cli import main
from actors.tools.backup.rollback import roll_back_directory
from actors.tools.commands import restart_notes
from cluster.connection_point.journal import Discard, EndSession, SaveSession
from cluster.coordinator.stored_state import encode_state
from cluster.users.secrets import StoredSecret
from tests.support.session_stores import kill
from tests.support.storage import MEMORY, opened, text_with
from tests.support.stored_queues import copies, queues, session, write_file_of_0_26

NEW = {"coordinator.db": store.FORMAT, "sessions-3.db": session_store.FORMAT, "outbox.db": outbox_file.FORMAT}
OLD = {name: number - 1 for name, number in NEW.items()}


@pytest.fixture
def older(tmp_path):
    directory = tmp_path / "data"
    with closing(store.CoordinatorStore(store.store_path(directory))) as coordinator:
        coordinator.write(encode_state(MEMORY), None)
    opened(directory).close()
    outbox_file.OutboxFile(directory / "outbox.db").close()
    for name, number in OLD.items():
        with closing(sqlite3.connect(directory / name)) as database:
            database.execute(f"PRAGMA user_version = {number}")
    return directory


@pytest.fixture
def killed(older):
    """An older directory whose only session is still in the session log."""
    sessions = opened(older)
    sessions.write([SaveSession(1, b"killed")])
    kill(sessions)
    with closing(sqlite3.connect(older / "sessions-3.db")) as database:
        database.execute(f"PRAGMA user_version = {OLD['sessions-3.db'] + WITH_LOG}")
    return older


def start(directory):
    replace_damaged_state(directory)
    outbox_file.OutboxFile(directory / "outbox.db").close()


def formats(directory):
    return {path.name: stored_format(path) for path in directory.glob("*.db")}


def contents(directory):
    return {path.relative_to(directory): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def rollback(directory, *flags):
    return CliRunner().invoke(main, ["store", "rollback", "--directory", str(directory), *flags], input="n\n").output


def check(directory):
    path = directory.with_name("broker.yaml")
    path.write_text(json.dumps({"data_directory": str(directory)}))
    done = CliRunner().invoke(main, ["config", "check", str(path)])
    assert (done.exit_code, done.stdout) == (0, f"{path} is valid\n")
    return done.stderr


def test_every_earlier_format_has_its_release():
    assert (max(RELEASES), min(RELEASES)) == (store.FORMAT - 1, store.FORMAT - postgres.FORMAT + 1)


def test_the_check_predicts_the_start_and_changes_nothing(older):
    before = contents(older)
    assert f"raises the format from {store.FORMAT - 1} to {store.FORMAT}" in check(older)
    assert contents(older) == before
    start(older)
    assert "leaves the format unchanged" in check(older)
    with closing(sqlite3.connect(store.store_path(older))) as database:
        database.execute(f"PRAGMA user_version = {store.FORMAT + 1}")  # only the write-ahead log has it
        assert "written by a newer Kittiwake" in check(older)


def test_the_check_estimates_the_login_time(older, monkeypatch):
    monkeypatch.setattr(restart_notes, "hashing_threads", lambda: 2)
    text = text_with(*(f"u{n}" for n in range(70)))
    write_users(older / "users.yaml", text.replace(f"sha256:{'0' * 64}", str(StoredSecret(bytes(32), bytes(16))), 60))
    assert "60 users with chosen passwords need about 10 s" in check(older)


def test_the_copy_is_exact_and_private_and_outlasts_an_interrupted_migration(older):
    before = contents(older)
    keep_copy(older)
    assert "was not raised" in rollback(older, "--yes")
    store.CoordinatorStore(store.store_path(older)).close()
    start(older)
    assert contents(older / COPY).items() > before.items()
    assert (older / COPY).stat().st_mode & 0o077 == 0
    assert "Discard all changes" in rollback(older)
    rollback(older, "--discard")
    assert "has no copy" in rollback(older, "--yes")
    assert formats(older) == NEW


@pytest.mark.parametrize(
    ("call", "result"),
    [("disk_usage", {"return_value": Mock(free=9)}), ("copy", {"side_effect": OSError(errno.ENOSPC, "No space")})],
)
def test_a_full_disk_changes_nothing_until_the_copy_is_waived(older, monkeypatch, call, result):
    before = contents(older)
    monkeypatch.setattr(shutil, call, Mock(**result))
    with pytest.raises(StoreError, match=WAIVER):
        start(older)
    assert contents(older) == before
    (older / WAIVER).touch()
    assert "NO copy" in check(older)
    start(older)
    assert (formats(older), list(older.glob("*upgrade*"))) == (NEW, [])


def test_a_damaged_copy_is_not_put_back(older):
    start(older)
    os.truncate(older / COPY / "sessions-3.db", 5000)
    assert "nothing was rolled back" in rollback(older, "--yes")
    assert formats(older) == NEW


def test_a_link_copies_and_returns_only_its_outbox(older):
    keep_copy(older, outbox_file.FORMAT)
    outbox_file.OutboxFile(older / "outbox.db").close()
    assert list(formats(older / COPY)) == ["outbox.db"]
    rollback(older, "--yes")
    assert formats(older) == OLD


def check_log_is_in_the_older_tables(directory):
    with closing(sqlite3.connect(directory / "sessions-3.db")) as database:
        assert database.execute("PRAGMA user_version").fetchone() == (OLD["sessions-3.db"],)
        assert database.execute("SELECT state FROM sessions").fetchall() == [(b"killed",)]
    start(directory)
    assert not list(directory.glob("*damage*"))


def test_a_rollback_returns_to_the_format_of_a_copy_that_has_a_session_log(killed):
    start(killed)
    with closing(opened(killed)) as sessions:
        assert [one.state for one in sessions.read().sessions] == [b"killed"]
    rollback(killed, "--yes")
    assert formats(killed) == OLD
    check_log_is_in_the_older_tables(killed)


def test_a_rollback_returns_the_queues_in_their_old_form(older):
    path, segments = older / "sessions-3.db", [copies(1, 1, b"stored"), copies(1, 2, b"logged")]
    session_store.delete_sessions(older)
    write_file_of_0_26(path, [*session(1, "ana"), segments[0]], [EndSession(2), Discard(1, 0), segments[1]])
    start(older)
    with closing(opened(older)) as sessions:
        assert queues(sessions.read()) == {"ana": [b"stored", b"logged"]}
    rollback(older, "--yes")
    with closing(sqlite3.connect(path)) as database:
        assert database.execute("PRAGMA user_version").fetchone() == (10,)
        assert database.execute("SELECT session, first, last, entries FROM segments").fetchall() == segments
        assert not database.execute("SELECT 1 FROM sqlite_master WHERE name = 'messages'").fetchall()


class Crash(BaseException):
    pass


def crashed_copies(directory, action):
    """Yield a copy of the directory for each sync of `action`, as a kill at that sync leaves it."""
    for syncs in itertools.count():
        copy = shutil.copytree(directory, directory.with_name(f"crash-{syncs}"))
        try:
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(os, "fsync", Mock(side_effect=[None] * syncs + [Crash]))
                action(copy)
        except Crash:
            yield copy
        else:
            assert syncs > 5
            return


@pytest.mark.full
def test_a_crash_during_the_copy_leaves_one_whole_copy_after_the_next_start(older):
    for directory in crashed_copies(older, keep_copy):
        start(directory)
        assert contents(directory / COPY).items() > contents(older).items()
        assert [path.name for path in directory.glob("*upgrade*")] == [COPY]


@pytest.mark.full
def test_an_interrupted_rollback_blocks_the_start_and_can_be_completed(older):
    start(older)
    shutil.copy(older / "sessions-3.db", older / "sessions-4.db")
    for directory in crashed_copies(older, lambda one: roll_back_directory(one, Mock())):
        if (directory / RETURNING).exists():
            with pytest.raises(StoreError, match="rollback was interrupted"):
                start(directory)
        assert formats(directory) == OLD or formats(directory)["coordinator.db"] == store.FORMAT
        rollback(directory, "--yes")
        assert formats(directory) == OLD
        start(directory)
        assert not list(directory.glob("*damaged*"))
