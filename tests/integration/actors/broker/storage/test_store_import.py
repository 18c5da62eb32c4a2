"""`kittiwake store import` copies everything or blocks the start, and never changes the data directory."""

import fcntl
import random
import subprocess
import sys

import pytest

from actors.broker.storage import postgres_sessions, session_import
from actors.broker.storage.database import StoreError, StoreUnavailable
from actors.broker.storage.session_store import slots_in
from actors.broker.storage.session_stores import read_dead_letters
from actors.broker.storage.shared_store import open_store
from actors.broker.storage.store_import import OWN_TABLES, check_imported, while_stopped
from cluster.connection_point.journal import DeadLetter, SaveSession
from tests.integration.actors.broker.storage.contract.conftest import configured
from tests.support.clients.cli import kittiwake
from tests.support.releases import DATA_DIRECTORIES, RELEASED
from tests.support.selection import slow
from tests.support.session_stores import opened, random_writes, saved


class Move:
    """The configurations of one cluster before and after it gets a store."""

    def __init__(self, folder, url):
        self.old, self.new = configured(folder / "data"), configured(folder / "data", url)
        self.file = folder / "with-store.yaml"
        self.file.write_text(f"data_directory: data\nstore: {{url: '{url}'}}\n")

    def fill(self):
        for slot in (0, 2):
            with opened(self.old, slot) as store:
                for seed in range(3):
                    store.write([*random_writes(random.Random(seed + slot)), DeadLetter(b'{"slot":%d}' % slot)])
        return self

    def run(self):
        before = self.files()
        result = kittiwake("store", "import", "--config", str(self.file))
        assert self.files() == before
        return result

    def files(self):
        """Return the data files. A matched output that stays in place gains a file that says that it has a store."""
        paths = set(self.old.directory.rglob("*")) - {self.old.directory / "output/_kittiwake/store"}
        return {path: path.read_bytes() for path in paths if path.is_file()}

    def check_start(self, fresh=False):
        with open_store(self.new) as store:
            check_imported(store, self.new, fresh=fresh)

    def is_complete(self):
        slots = slots_in(self.old.directory)
        old, new = ([read_dead_letters(one), *(saved(one, slot) for slot in slots)] for one in (self.old, self.new))
        return slots and old == new


@pytest.fixture
def move(tmp_path, store_url):
    return Move(tmp_path, store_url)


@pytest.mark.full
def test_an_import_copies_every_slot_once(move, monkeypatch):
    monkeypatch.setattr(session_import, "BATCH_BYTES", 2000)
    move.check_start()
    with pytest.raises(StoreError, match="the store is empty; `kittiwake store import`"):
        move.fill().check_start()
    assert "imported and verified" in move.run().output
    move.check_start()
    assert "nothing has changed" in move.run().output
    assert move.is_complete()
    printed = kittiwake("store", "dead-letters", "--config", str(move.file), "--slot", "2").stdout_bytes
    assert printed == (move.old.directory / "dead-letters-2.jsonl").read_bytes()


@pytest.mark.full
@pytest.mark.parametrize("detached", ["", "ray: {address: '127.0.0.1:1'}\nlanes: {insecure: true}\n"])
def test_up_does_not_start_empty_beside_sqlite_data(move, detached):
    move.file.write_text(move.file.read_text() + detached + "web: {enabled: false}\n")
    result = kittiwake("up", "--config", str(move.fill().file))
    assert (result.exit_code, "the store is empty" in result.output) == (1, True), result.output
    assert move.run().exit_code == 0, "the refused start has left the store empty"


@pytest.mark.full
def test_an_interrupted_import_blocks_the_start_and_can_be_repeated(move, monkeypatch):
    def unavailable(*_):
        raise StoreUnavailable("gone")

    with monkeypatch.context() as patch:
        patch.setattr(postgres_sessions, "read_dead_letters", unavailable)
        assert "gone; the import is incomplete: run it again" in move.fill().run().output
    with pytest.raises(StoreError, match="was interrupted"):
        move.check_start()
    assert move.run().exit_code == 0
    assert move.is_complete()


@pytest.mark.full
def test_a_repeated_import_empties_only_its_own_tables_and_raises_the_format(move):
    assert move.fill().run().exit_code == 0
    with open_store(move.new) as store:
        listed = store.postgres.run(("SELECT tablename FROM pg_tables WHERE schemaname = current_schema", ()))
        assert {name for (name,) in listed} - OWN_TABLES == {"format"}
        store.documents.put("import", b'{"attempt": "interrupted", "source": ""}')
        store.postgres.run(("CREATE TABLE notes AS SELECT 1 AS n; UPDATE format SET version = 1", ()))
        assert move.run().exit_code == 0
        assert store.postgres.run(("SELECT n FROM notes", ())) == [(1,)]
        assert store.postgres.stored_format() > 1


@pytest.mark.full
def test_a_copy_that_differs_is_reported_and_only_a_fresh_start_ignores_it(move, monkeypatch):
    writes = session_import._writes
    monkeypatch.setattr(session_import, "_writes", lambda saved: [*writes(saved), SaveSession(7, b"stray")])
    assert "the sessions of slot 0 differ" in move.fill().run().output
    with pytest.raises(StoreError, match="was interrupted"):
        move.check_start()
    move.check_start(fresh=True)
    move.check_start()


@pytest.mark.full
def test_a_store_that_is_in_use_is_refused(move):
    with opened(move.new) as store:
        store.write([SaveSession(1, b"in use")])
    assert "the store is not empty (tables owners, sessions)" in move.fill().run().output
    assert saved(move.new).sessions[0].state == b"in use"
    move.check_start()


def test_a_running_cluster_is_refused(move):
    with (move.fill().old.directory / "coordinator.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert "a cluster is running" in move.run().output
    hold = "import sqlite3, sys; db = sqlite3.connect(sys.argv[1]); db.execute('PRAGMA locking_mode = EXCLUSIVE')\n"
    hold += "db.execute('BEGIN EXCLUSIVE'); print(flush=True); sys.stdin.read()"
    command = [sys.executable, "-c", hold, move.old.directory / "sessions-2.db"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as connection_point:
        connection_point.stdout.readline()
        assert "a cluster is running" in move.run().output


def test_an_import_needs_a_store_and_data(move):
    assert "holds no cluster's data" in move.run().output
    move.file.write_text("data_directory: data\n")
    assert "store.url is not set" in move.run().output


@pytest.mark.full
@pytest.mark.parametrize(("release", "archive"), [one if "killed" in one else slow(*one) for one in DATA_DIRECTORIES])
def test_the_data_of_each_release_is_imported(move, tmp_path, release, archive):
    subprocess.run(["tar", "-xf", RELEASED / release / "data" / f"{archive}.tar.gz"], cwd=tmp_path, check=True)
    move.file.write_text(move.file.read_text() + "output: {path: output}\n")
    result = move.run()
    assert result.exit_code == 0, result.output
    assert "the coordinator's state" in result.output
    assert "rows of matched output" in result.output
    assert (" users" in result.output) == move.old.users_file.exists()
    assert move.is_complete()
    assert saved(move.new, 1).sessions


@pytest.mark.skipif(sys.platform != "linux", reason="needs open file description locks")
def test_a_database_stays_locked_after_it_is_read(tmp_path):
    (path := tmp_path / "sessions-0.db").touch()
    write = "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=0).execute('BEGIN EXCLUSIVE')"
    command = [sys.executable, "-c", write, path]
    with while_stopped(tmp_path):
        path.read_bytes()
        assert b"database is locked" in subprocess.run(command, capture_output=True, check=False).stderr
    subprocess.run(command, check=True)
