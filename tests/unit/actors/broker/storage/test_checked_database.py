"""Damage to single files: what is noticed, what is kept, and what raises no alarm."""

import os
import random
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.msgpack import encode

from actors.broker.storage import checked_database, session_store, store
from actors.broker.storage.damage import storage_faults
from actors.broker.storage.database import StoreError
from actors.broker.storage.dead_letter_files import dead_letters_path
from actors.broker.storage.full_disk import is_disk_full
from actors.broker.storage.start_check import replace_damaged_state
from actors.broker.uplink.outbox_file import OutboxFile
from actors.tools.backup.archive import BackupError
from actors.tools.backup.making import make_backup
from actors.tools.backup.restoring import restore_backup
from cluster.connection_point.durable.formats import StoredEntries, StoredSegment
from cluster.connection_point.durable.state import SavedState, decode_state
from cluster.connection_point.journal import (
    ASIDE,
    Append,
    DeadLetter,
    Discard,
    EndSession,
    SaveBlock,
    SaveRetained,
    SaveRule,
    SaveSession,
    SaveSubscription,
)
from cluster.uplink.store import DiskError, Waiting
from tests.support.brokers.edge import edge_config
from tests.support.disks import filled, tmpfs
from tests.support.session_stores import kill
from tests.support.stored_queues import copies, queues, session, write_file_of_0_26

FILE = "sessions-0.db"


@pytest.fixture(autouse=True)
def _without_the_watching_thread(monkeypatch):
    monkeypatch.setattr(checked_database, "WATCH_S", 3600)


def opened(folder):
    return closing(session_store.SessionFiles(folder, 0, 1000))


def queued(session, n):
    return Append(session, n, n, encode(StoredSegment([StoredEntries([(n, n)], [b"value-%d-%03d" % (session, n)])])))


def write_rows(files):
    for number, name in enumerate(("ana", "bob")):
        state = SaveSession(number, encode(SavedState(name, 1, 60, 0, 1000, 0, [], 0, {})))
        retained = SaveRetained("p", 1, number, 1, None, True, b"on", f"lamp\0{name}", 1)
        files.write([state, SaveSubscription(number, 0, "true", "block", b""), retained])
        files.write([queued(number, n) for n in range(1, 100)])


def fill(files):
    write_rows(files)
    return files.read()


def read(folder):
    with opened(folder) as files:
        return files.read()


def reports(folder):
    return " ".join(one.text for one in storage_faults(folder))


def has_gap(session):
    return "damaged" in decode_state(session.state).unreported


def execute(path, script):
    with closing(sqlite3.connect(path)) as database:
        database.executescript(script)


@pytest.fixture
def whole(tmp_path):
    with opened(tmp_path) as files:
        return fill(files)


@pytest.mark.parametrize("is_logged", [False, True])
@pytest.mark.parametrize(
    "count", [pytest.param(25, marks=pytest.mark.full), pytest.param(1200, marks=pytest.mark.slow)]
)
def test_no_flipped_bit_alters_or_silently_removes_a_row(tmp_path, whole, count, is_logged):
    if is_logged:  # the same rows, but the tables have only the retained messages
        with opened(tmp_path) as files:
            files.write([EndSession(0), EndSession(1)])
            files.read()
            write_rows(files)
            kill(files)
    content, rng = (tmp_path / FILE).read_bytes(), random.Random(count)
    used = [at for at in range(len(content)) if content[at] and not 60 <= at < 64]  # that would be a newer format
    page_headers = [at for at in range(len(content)) if at % 4096 < 12 or at < 60]
    for _ in range(count):
        shutil.copytree(tmp_path / "commits", (folder := tmp_path / "copy") / "commits")
        at, flipped = rng.choice(rng.choice((used, page_headers))), bytearray(content)
        flipped[at] ^= 1 << rng.randrange(8)
        (folder / FILE).write_bytes(flipped)
        found = read(folder)
        assert found == whole or "may be lost" in reports(folder), at
        assert set(found.retained) <= set(whole.retained), at
        for one in found.sessions:
            assert set(one.segments) <= set(whole.sessions[one.session].segments), at
            assert one == whole.sessions[one.session] or has_gap(one), at
        shutil.rmtree(folder)


@pytest.mark.parametrize(
    ("change", "gaps"),
    [
        ("UPDATE segments SET first = 4", [False, True]),
        (session_store.LAYOUT.script + "UPDATE segments SET entries = x'11'", [False, True]),
        ("UPDATE segments SET session = 3", [True, True]),
        ("DELETE FROM segments", [True, True]),
    ],
    ids=["altered", "undecodable in an earlier release's file", "altered key", "vanished"],
)
def test_one_bad_row_costs_only_that_row_and_its_session_is_named(tmp_path, whole, change, gaps):
    execute(tmp_path / FILE, f"{change} WHERE session = 1 AND last = 5")
    damaged, found = (tmp_path / FILE).read_bytes(), read(tmp_path)
    assert ([len(one.segments) for one in found.sessions], found.retained) == ([99, 98], whole.retained)
    assert list(map(has_gap, found.sessions)) == gaps
    assert "'bob' may be lost" in reports(tmp_path)
    assert (tmp_path / f"{FILE}.damaged-1").read_bytes() == damaged
    (tmp_path / f"{FILE}.damaged-1").unlink()
    assert (read(tmp_path), reports(tmp_path)) == (found, "")


def referring(number, first, low, high):
    """Return a segment that refers to the messages from `low` to `high`."""
    return Append(number, first, first + high - low, encode(StoredSegment([StoredEntries([(low, high)], [bytes(4)])])))


@pytest.fixture
def shared(tmp_path):
    """A file whose blocks have the messages 1 and 2, 3 and 4, and 5. Only ana and bob still need the second block."""
    blocks = {1: (1, 2), 3: (3, 4), 5: (5,)}
    with opened(tmp_path) as files:
        for first, numbers in blocks.items():
            files.write([SaveBlock(first, encode({n - first: (("p", 1, 1), n, b"m%d" % n) for n in numbers}))])
        files.write([*session(1, "ana"), referring(1, 1, 2, 3)])
        files.write([*session(2, "bob", aside=[0]), referring(2, ASIDE, 4, 4), referring(2, 1, 1, 1)])
        files.write([*session(3, "eva", upto=1, settled=[(3, 3)]), referring(3, 1, 3, 3), referring(3, 3, 4, 4)])
        files.write([referring(3, 2, 1, 1), *session(4, "leo"), referring(4, 1, 1, 2)])


@pytest.mark.usefixtures("shared")
@pytest.mark.parametrize(
    "change",
    [
        "UPDATE messages SET block = CAST(replace(block, 'm3', 'm9') AS BLOB)",
        session_store.LAYOUT.script + "UPDATE messages SET block = x'11'",
        "UPDATE messages SET first = 9",
        "DELETE FROM messages",
    ],
    ids=["altered", "undecodable without checksums", "altered key", "vanished"],
)
def test_a_bad_block_leaves_a_gap_in_exactly_the_sessions_that_need_it(tmp_path, change):
    execute(tmp_path / FILE, f"{change} WHERE first = 3")
    found = read(tmp_path)
    assert queues(found) == {"ana": [b"m2"], "bob": [b"m1"], "eva": [b"m1"], "leo": [b"m1", b"m2"]}
    assert list(map(has_gap, found.sessions)) == [True, True, False, False]
    assert "of the sessions 'ana', 'bob' may be lost" in reports(tmp_path)


@pytest.mark.usefixtures("shared")
@pytest.mark.parametrize(
    ("change", "gaps"),
    [("UPDATE offsets SET upto = 2", [3]), ("DELETE FROM messages WHERE first = 1", [0, 1, 2, 3])],
    ids=["altered offset", "lost block"],
)
def test_an_offset_is_checked_and_settles_only_its_positions(tmp_path, change, gaps):
    with opened(tmp_path) as files:
        files.write([Discard(4, 1)])
    execute(tmp_path / FILE, change)
    assert [index for index, one in enumerate(read(tmp_path).sessions) if has_gap(one)] == gaps


@pytest.mark.usefixtures("shared")
def test_a_bad_block_that_no_session_needs_leaves_no_gap(tmp_path):
    execute(tmp_path / FILE, "UPDATE messages SET block = x'80' WHERE first = 5")
    assert not any(map(has_gap, read(tmp_path).sessions))
    assert "messages that no session needs may be lost" in reports(tmp_path)


@pytest.mark.usefixtures("shared")
def test_a_backup_and_a_repair_carry_the_blocks_as_they_are(tmp_path):
    whole = read(tmp_path)
    make_backup(edge_config(tmp_path), None, tmp_path / "backup.zip")
    restore_backup(tmp_path / "backup.zip", restored := tmp_path / "restored")
    execute(tmp_path / FILE, "UPDATE subscriptions SET filter = 'x' WHERE session = 4")
    assert (read(restored).blocks, queues(read(restored)), reports(restored)) == (whole.blocks, queues(whole), "")
    assert read(tmp_path).blocks == whole.blocks


@pytest.mark.parametrize("is_sealed", [True, False])
def test_a_damaged_file_of_an_earlier_release_is_repaired_and_converted(tmp_path, is_sealed):
    writes = [*session(1, "ana"), copies(1, 1, b"all"), *session(2, "bob"), copies(2, 1, b"bad"), copies(2, 2, b"all")]
    write_file_of_0_26(tmp_path / FILE, writes)
    unsealing = "" if is_sealed else "CREATE UNIQUE INDEX segments_last ON segments (session, last);"
    execute(tmp_path / FILE, f"{unsealing} UPDATE segments SET entries = x'9101' WHERE session = 2 AND last = 1")
    found = read(tmp_path)
    assert (queues(found), list(map(has_gap, found.sessions))) == ({"ana": [b"all"], "bob": [b"all"]}, [False, True])


@pytest.mark.usefixtures("whole")
def test_another_brokers_file_is_neither_backed_up_nor_served(tmp_path):
    with opened(tmp_path / "other") as files:
        fill(files)
    shutil.copy(tmp_path / "other" / FILE, tmp_path)
    with pytest.raises(BackupError, match=f"{FILE} is damaged"):
        make_backup(edge_config(tmp_path), None, tmp_path / "backup.zip")
    assert not read(tmp_path).sessions
    assert "another database" in reports(tmp_path)


@pytest.mark.parametrize("torn_bytes", [0, 5000])
def test_a_crash_during_a_commit_raises_no_alarm(tmp_path, torn_bytes):
    with opened(data := tmp_path / "data") as files:
        fill(files)
        shutil.copytree(data, crashed := tmp_path / "crashed")
        files.write([queued(0, 100)])
        (crashed / f"{FILE}-wal").write_bytes((data / f"{FILE}-wal").read_bytes()[: -torn_bytes or None])
    assert (len(read(crashed).sessions[0].segments), reports(crashed)) == (99 if torn_bytes else 100, "")


@pytest.mark.full(after=1)
@pytest.mark.usefixtures("whole")
@pytest.mark.parametrize("renames", [4, 3, 2, 1, 0])
def test_a_crash_during_a_repair_loses_nothing_more(tmp_path, monkeypatch, renames):
    execute(tmp_path / FILE, "DELETE FROM segments WHERE last = 5")
    steps = [Path.rename] * renames
    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", lambda *paths: steps.pop()(*paths))
        with pytest.raises(IndexError):
            read(tmp_path)
    assert [(len(one.segments), has_gap(one)) for one in read(tmp_path).sessions] == [(98, True)] * 2
    assert FILE in reports(tmp_path)


@pytest.mark.usefixtures("whole")
@pytest.mark.parametrize("fresh", [False, True])
def test_the_use_by_a_release_without_checksums_raises_no_alarm(tmp_path, fresh):
    replace_damaged_state(tmp_path)
    store.AutoscalerFile(tmp_path).write_autoscaler(b"{}")
    (tmp_path / "autoscaler.json").write_bytes(b"{ }")
    execute(tmp_path / FILE, session_store._OPEN + "DELETE FROM segments WHERE last < 5; UPDATE valid SET settled = 0")
    for path in tmp_path.glob("*.db") if fresh else ():
        path.unlink()
    execute(tmp_path / "coordinator.db", store._OPEN + "INSERT INTO lives VALUES (1, 1)")
    replace_damaged_state(tmp_path)
    assert (len(read(tmp_path).retained), reports(tmp_path)) == (0 if fresh else 2, "")


@pytest.mark.parametrize("pattern", [FILE, f"{FILE}-wal", "**/sessions*"])
def test_a_file_that_is_deleted_while_open_is_written_again(tmp_path, pattern):
    with opened(tmp_path) as files:
        fill(files)
        for path in tmp_path.glob(pattern):
            path.unlink()
        files.write([queued(0, 100)])
        if pattern == FILE:  # the commit itself notices only the loss of the write-ahead log
            files._store._file.watch()
        assert "all its rows were recovered" in reports(tmp_path)
        files.write([queued(0, 101)])
    assert len(read(tmp_path).sessions[0].segments) == 101


@pytest.mark.full
@pytest.mark.parametrize("name", [FILE, f"{FILE}-wal"])
def test_a_file_that_is_deleted_on_a_full_disk_waits_for_space(tmp_path, monkeypatch, name):
    monkeypatch.setattr(checked_database, "RETRY_S", 0)
    with tmpfs(tmp_path, 2):
        with opened(tmp_path) as files:
            fill(files)
            with filled(tmp_path):
                (tmp_path / name).unlink()
                files._store._file.watch()
            assert "free space before any restart" in storage_faults(tmp_path)[0].advice
            with pytest.raises(StoreError) as raised:
                files.write([queued(0, 100)])
            assert is_disk_full(raised.value)
            files._store._file.watch()
            files.write([queued(0, 100)])
        assert ["restore" in one.advice for one in storage_faults(tmp_path)] == [False]
        assert len(read(tmp_path).sessions[0].segments) == 100


@pytest.mark.usefixtures("whole")
def test_a_file_that_is_emptied_with_its_record_is_damaged(tmp_path):
    for path in tmp_path.rglob(FILE):
        path.write_bytes(b"")
    with pytest.raises(BackupError, match=f"{FILE} is damaged"):
        make_backup(edge_config(tmp_path), None, tmp_path / "backup.zip")
    replace_damaged_state(tmp_path)
    assert f"{FILE} was damaged (it is empty" in reports(tmp_path)


@pytest.mark.usefixtures("whole")
def test_a_file_that_is_overwritten_while_open_takes_no_more_writes(tmp_path):
    path = tmp_path / FILE
    with opened(tmp_path) as files:
        files.read()
        for value in (b"value-1-050", b"value-1-054"):
            assert not reports(tmp_path)
            path.write_bytes(path.read_bytes().replace(b"value-1-050", value))
            os.utime(path, (0, path.stat().st_mtime + 1))  # a file system's clock is coarse
            files._store._file.watch()
        assert "'bob' may be lost" in reports(tmp_path)
        with pytest.raises(StoreError, match="damaged while in use"):
            files.write([queued(0, 100)])


@pytest.fixture
def killed(tmp_path):
    """A crashed file with the records 1 to 3 in its log: one for each of ana's positions from 100."""
    with opened(tmp_path) as files:
        fill(files)
        for n in (100, 101, 102):
            files.write([queued(0, n), SaveRule(0, 0, [], [(b"r", n - 100, b"")])])
        kill(files)


@pytest.mark.usefixtures("killed")
@pytest.mark.parametrize("has_record", [True, False])
@pytest.mark.parametrize(
    ("change", "left"),
    [
        ("UPDATE session_log SET record = record || x'00' WHERE number = 2", [100, 102]),
        ("DELETE FROM session_log WHERE number = 3", [100, 101]),
        ("DROP TABLE session_log", []),
    ],
    ids=["altered", "last one missing", "all missing"],
)
def test_a_bad_record_of_the_log_leaves_a_gap_in_every_session(tmp_path, change, left, has_record):
    execute(tmp_path / FILE, change)
    if not has_record:
        (tmp_path / "commits" / FILE).unlink()
    with pytest.raises(BackupError, match=f"{FILE} is damaged"):
        make_backup(edge_config(tmp_path), None, tmp_path / "backup.zip")
    ana, bob = read(tmp_path).sessions
    assert ([last for _, last, _ in ana.segments[99:]], has_gap(ana), has_gap(bob)) == (left, True, True)
    assert ana.rule_states == ({0: [(b"r", 0, b"")]} if left else {})
    assert "'ana', 'bob' may be lost" in reports(tmp_path)


@pytest.mark.usefixtures("killed")
def test_the_repair_of_a_table_keeps_what_is_in_the_log(tmp_path):
    execute(tmp_path / FILE, "UPDATE segments SET first = 4 WHERE session = 1 AND last = 5")
    assert [(len(one.segments), has_gap(one)) for one in read(tmp_path).sessions] == [(102, False), (98, True)]


@pytest.mark.usefixtures("killed")
def test_a_backup_has_no_log_and_all_its_content(tmp_path):
    make_backup(edge_config(tmp_path), None, tmp_path / "backup.zip")
    restore_backup(tmp_path / "backup.zip", restored := tmp_path / "restored")
    assert (restored / FILE).read_bytes()[60:64] == session_store.FORMAT.to_bytes(4)
    assert ([len(one.segments) for one in read(restored).sessions], reports(restored)) == ([102, 99], "")


def replace_by(copy, data):
    data.rename(data.with_name("former"))
    copy.rename(data)


@pytest.mark.parametrize("is_behind", [False, True])
@pytest.mark.parametrize("write", [queued(0, 101), DeadLetter(b"{}")], ids=["queued", "dead letter"])
def test_no_write_is_confirmed_once_a_copy_has_replaced_the_directory(tmp_path, write, is_behind):
    with opened(data := tmp_path / "data") as files:
        fill(files)
        shutil.copytree(data, tmp_path / "copy")
        files.write([queued(0, 100)] * is_behind)
        replace_by(tmp_path / "copy", data)
        for _ in range(2):
            with pytest.raises(StoreError, match="directory was replaced"):
                files.write([write])
    assert f"{FILE} was replaced by a copy" in reports(data)
    assert list(map(has_gap, read(data).sessions)) == [is_behind] * 2


def test_the_coordinator_and_an_outbox_confirm_nothing_in_a_replaced_directory(tmp_path):
    data = tmp_path / "data"
    with closing(store.CoordinatorStore(store.store_path(data))) as one, closing(OutboxFile(data / "outbox.db")) as box:
        replace_by(shutil.copytree(data, tmp_path / "copy"), data)
        for _ in range(2):
            with pytest.raises(StoreError, match="directory was replaced"):
                one.write(b"state", None)
            with pytest.raises(DiskError, match="directory was replaced"), box.transaction():
                box.append([Waiting(1, None, b"one")])
    assert len(storage_faults(data)) == 2


def test_another_brokers_directory_at_the_same_path_is_left_alone(tmp_path, whole):
    with opened(tmp_path / "other") as files:
        fill(files)
    with opened(data := tmp_path / "data") as files:
        fill(files)
        replace_by(tmp_path / "other", data)
        with pytest.raises(StoreError, match="directory was replaced"):
            files.write([queued(0, 100)])
    assert (read(data), reports(data)) == (whole, "")


def test_altered_dead_letters_are_not_read_and_new_ones_are(tmp_path):
    with opened(tmp_path) as files:
        files.write([DeadLetter(b'{"n":10}')])
        dead_letters_path(tmp_path, 0).write_bytes(b'{"n":1}\n')
        assert "dead-letters-0.jsonl" in reports(tmp_path)
        assert session_store.read_dead_letters(tmp_path) == []
        files.write([DeadLetter(b'{"n":2}')])
    assert session_store.read_dead_letters(tmp_path) == [b'{"n":2}']


def test_a_reading_that_is_altered_while_it_waits_in_an_outbox_is_not_returned(tmp_path):
    with closing(OutboxFile(tmp_path / "outbox.db")) as outbox:
        with outbox.transaction():
            outbox.append([Waiting(1, None, b"one"), Waiting(2, "key", b"two")])
        outbox._database.execute("UPDATE waiting SET entry = x'010203' WHERE place = 1")
        assert [one.entry for one in outbox.waiting(0, 9, 99)] == [bytes(3), b"two"]
    assert "outbox.db" in reports(tmp_path)


def test_sealing_in_batches_covers_every_row_which_is_then_checked_even_without_a_record(tmp_path, whole, monkeypatch):
    monkeypatch.setattr("actors.broker.storage.checksums.SEALED_ROWS", 50)
    execute(tmp_path / FILE, session_store._OPEN + "UPDATE segments SET segments_crc = NULL")
    assert (read(tmp_path), read(tmp_path), reports(tmp_path)) == (whole, whole, "")
    execute(tmp_path / FILE, "UPDATE replacing SET key = 'other' WHERE sequence = 1")
    (tmp_path / "commits" / FILE).unlink()
    assert read(tmp_path).retained == whole.retained[:1]


@pytest.mark.usefixtures("whole")
def test_the_rows_behind_a_bad_page_are_recovered(tmp_path):
    content = bytearray((tmp_path / FILE).read_bytes())
    content[content.rindex(b"value-0-001") // 4096 * 4096] ^= 1
    (tmp_path / FILE).write_bytes(content)
    assert len(read(tmp_path).sessions[1].segments) > 80
