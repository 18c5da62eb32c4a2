"""The coordinator's state store reads back what was written, and reports invalid files."""

import contextlib
import sqlite3
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
import pytest

from actors.broker.storage.database import StoreError
from actors.broker.storage.store import FORMAT, LAYOUT, CoordinatorStore, store_path
from cluster.coordinator.operations import HISTORY
from cluster.coordinator.stored_state import StoredState, encode_state
from tests.support.storage import MEMORY, operation


@contextmanager
def opened(path: Path, *, fresh: bool = False) -> Iterator[CoordinatorStore]:
    store = CoordinatorStore(path, fresh=fresh)
    try:
        yield store
    finally:
        store.close()


def test_a_new_one_is_empty_and_for_its_owner_alone(tmp_path: Path) -> None:
    path = store_path(tmp_path / "data")
    with opened(path) as store:
        assert store.read() == (None, [])
        store.write(b"\x97", None)
        for file in filter(Path.is_file, path.parent.rglob("*")):
            assert stat.S_IMODE(file.stat().st_mode) == 0o600, file
    assert path.name == "coordinator.db"
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700


def test_what_was_written_is_there_again(tmp_path: Path) -> None:
    path = tmp_path / "coordinator.db"
    with opened(path) as store:
        store.write(encode_state(StoredState()), operation(1))
        store.write(encode_state(MEMORY), operation(2))
        store.write(encode_state(MEMORY), operation(1, state="done"))
    with opened(path) as store:
        memory, history = store.read()
        assert memory is not None
        assert encode_state(memory) == encode_state(MEMORY)
        assert [(one.number, one.state) for one in history] == [(1, "done"), (2, "running")]
        store.write(encode_state(StoredState(epoch=8)), None)
        memory, history = store.read()
        assert memory == StoredState(epoch=8)
        assert len(history) == 2


@pytest.mark.full
def test_a_process_that_is_killed_leaves_what_it_wrote(tmp_path: Path) -> None:
    path = tmp_path / "coordinator.db"
    code = (
        "import os, sys; from pathlib import Path; from actors.broker.storage.store import CoordinatorStore\n"
        "from cluster.coordinator.stored_state import *\n"
        "store = CoordinatorStore(Path(sys.argv[1]))\n"
        "for epoch in range(1, 6): store.write(encode_state(StoredState(epoch=epoch)), None)\n"
        "store._database.execute('BEGIN IMMEDIATE'); store._database.execute('DELETE FROM memory')\n"
        "os.kill(os.getpid(), 9)"
    )
    killed = subprocess.run([sys.executable, "-c", code, str(path)], check=False)
    assert killed.returncode == -9
    with opened(path) as store:
        assert store.read() == (StoredState(epoch=5), [])


def test_a_fresh_one_knows_nothing_of_what_was(tmp_path: Path) -> None:
    path = tmp_path / "coordinator.db"
    with opened(path) as store:
        store.write(encode_state(MEMORY), operation(1))
    for log in ("coordinator.db-journal", "coordinator.db-wal"):
        path.with_name(log).write_bytes(b"what a crash has left")
    with opened(path, fresh=True) as store:
        assert store.read() == (None, [])
    path.write_bytes(b"garbage" * 1000)
    with opened(path, fresh=True) as store:
        assert store.read() == (None, [])


@pytest.mark.full
def test_a_fresh_one_does_not_take_it_from_a_coordinator_that_runs(tmp_path: Path) -> None:
    path = tmp_path / "coordinator.db"
    with opened(path) as store:
        store.write(encode_state(MEMORY), None)
        with pytest.raises(StoreError, match="locked"):
            CoordinatorStore(path, fresh=True)
        store.write(encode_state(StoredState(epoch=8)), None)
    with opened(path) as store:
        assert store.read() == (StoredState(epoch=8), [])


def test_the_history_is_bounded(tmp_path: Path) -> None:
    with opened(tmp_path / "coordinator.db") as store:
        for number in range(1, HISTORY + 11):
            store.write(b"", operation(number))
        rows = store._database.execute("SELECT number FROM history ORDER BY number").fetchall()
        assert [number for (number,) in rows] == list(range(11, HISTORY + 11))


@pytest.mark.full
def test_one_process_at_a_time(tmp_path: Path) -> None:
    path = tmp_path / "coordinator.db"
    with opened(path) as store:
        store.write(encode_state(MEMORY), None)
        with pytest.raises(StoreError, match="locked") as caught:
            CoordinatorStore(path)
        assert str(path) in str(caught.value)


GARBAGE = [b"garbage" * 1000, b"SQLite format 3\0" + b"\xff" * 5000, b"x", b"SQLite format 3\0"]


@pytest.mark.parametrize("content", GARBAGE)
def test_garbage_is_kept_and_replaced(content: bytes, tmp_path: Path) -> None:
    path = tmp_path / "coordinator.db"
    path.write_bytes(content)
    with opened(path) as store:
        assert store.read() == (None, [])
    assert Path(f"{path}.damaged-1").read_bytes() == content, "nobody's file is overwritten"


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x97\x01", msgspec.msgpack.encode(["epoch"]), "text"])
def test_a_memory_that_is_none_is_a_clear_error(data: bytes | str, tmp_path: Path) -> None:
    path = tmp_path / "coordinator.db"
    with opened(path) as store:
        store.write(b"", None)
        store._database.execute("UPDATE memory SET data = ?", (data,))
        with pytest.raises(StoreError) as caught:
            store.read()
    assert str(path) in str(caught.value)


def test_a_file_of_the_format_without_copies_is_read_and_upgraded(tmp_path: Path) -> None:
    path = tmp_path / "coordinator.db"
    former = msgspec.to_builtins(StoredState(7, wanted={"matcher": [0, 2]}), builtin_types=[bytes])[:15]
    with contextlib.closing(sqlite3.connect(path)) as database, database:
        database.executescript(LAYOUT.script)
        database.execute("INSERT INTO memory VALUES (0, ?)", (msgspec.msgpack.encode(former),))
        database.execute("PRAGMA user_version = 1")
    with contextlib.closing(CoordinatorStore(path)) as store:
        memory, _ = store.read()
    assert (memory.epoch, memory.target.grid, memory.repair) == (7, [[0, 2]], None)
    with contextlib.closing(sqlite3.connect(path)) as database:
        assert database.execute("PRAGMA user_version").fetchone() == (FORMAT,)


def test_a_file_of_another_format_is_a_clear_error(tmp_path: Path) -> None:
    path = tmp_path / "coordinator.db"
    CoordinatorStore(path).close()
    database = sqlite3.connect(path)
    database.execute("PRAGMA user_version = 99")
    database.close()
    with pytest.raises(StoreError, match="format 99 was written by a newer"):
        CoordinatorStore(path)


def test_a_directory_that_cannot_be_is_a_clear_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    with pytest.raises(StoreError, match="file"):
        CoordinatorStore(tmp_path / "file" / "coordinator.db")


def test_a_write_that_fails_changes_nothing(tmp_path: Path) -> None:
    path = tmp_path / "coordinator.db"
    with opened(path) as store:
        store.write(encode_state(MEMORY), operation(1))
        pages = store._database.execute("PRAGMA page_count").fetchone()[0]
        store._database.execute(f"PRAGMA max_page_count = {pages}")  # simulate a full disk
        with pytest.raises(StoreError, match="full"):
            store.write(b"y" * 100_000, operation(1, state="done"))
        memory, history = store.read()
        assert memory is not None
        assert memory.epoch == MEMORY.epoch
        assert [one.state for one in history] == ["running"]
        store.write(encode_state(StoredState(epoch=1)), operation(1, state="done"))


def test_incarnations_are_counted(tmp_path: Path) -> None:
    path = tmp_path / "coordinator.db"
    with opened(path) as store:
        assert store.last_incarnation() == (0, 0)
        store.begin_incarnation(1, 4000)
        store.begin_incarnation(2, 4001)
    with opened(path) as store:
        assert store.last_incarnation() == (2, 4001)
        with pytest.raises(StoreError, match="UNIQUE"):
            store.begin_incarnation(2, 4002)


def test_restarts_leave_a_bounded_number_of_rows(tmp_path: Path) -> None:
    path = tmp_path / "coordinator.db"
    for number in (1, 2, HISTORY + 2):
        with opened(path) as store:
            store.begin_incarnation(number, 4000)
            store.record_actor(f"matcher-0-{number}", f"spare-{number}")
            store.delete_actors(lambda _, actor, number=number: actor != f"spare-{number}")
    with opened(path) as store:
        assert store.last_incarnation() == (HISTORY + 2, 4000)
        assert store._database.execute("SELECT number FROM lives").fetchall() == [(HISTORY + 2,)]
        assert store._database.execute("SELECT actor FROM actors").fetchall() == [(f"spare-{HISTORY + 2}",)]
