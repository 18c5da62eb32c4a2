"""The outbox's file, with SQLite's own errors."""

import contextlib
import shutil

import pytest

from actors.broker.storage.database import StoreError
from actors.broker.uplink import outbox_file
from actors.broker.uplink.outbox_file import OutboxFile
from cluster.uplink.store import DiskError, Numbered, Waiting
from tests.support.disks import tmpfs


@pytest.fixture
def store(tmp_path):
    with contextlib.closing(OutboxFile(tmp_path / "outbox.db")) as opened:
        yield opened


def fill(store, places):
    with store.transaction():
        store.append([Waiting(place, None, bytes(1000)) for place in places])


@pytest.mark.parametrize(("pragma", "message"), [("query_only = ON", "readonly"), ("max_page_count = 20", "full")])
def test_a_failed_transaction_names_the_file_and_changes_nothing(store, pragma, message):
    fill(store, [1])
    store._database.execute(f"PRAGMA {pragma}")
    with pytest.raises(DiskError, match=rf"outbox\.db: .*{message}"):
        fill(store, range(2, 200))
    assert [row.place for row in store.waiting(0, 10, 1 << 20)] == [1]


def test_a_second_process_cannot_use_the_outbox(store, tmp_path, monkeypatch):
    monkeypatch.setattr(outbox_file, "LOCK_WAIT_S", 0)
    with pytest.raises(StoreError, match="another process has it open"):
        OutboxFile(tmp_path / "outbox.db")


def test_a_nearly_full_disk_stops_only_an_outbox_that_would_grow(store, tmp_path, monkeypatch):
    usage = shutil.disk_usage(tmp_path)._replace(total=10_000_000, free=900_000)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    assert not store.lacks_space()
    fill(store, range(1, 400))
    assert store.lacks_space()
    with store.transaction():
        store.delete(range(1, 399))
    assert not store.lacks_space()


def test_a_drained_outbox_returns_its_space(store, monkeypatch):
    monkeypatch.setattr(outbox_file, "VACUUM_PAGES", 100)
    fill(store, range(1, 600))
    [(before,)] = store._rows("PRAGMA page_count")
    with store.transaction():
        store.delete(range(1, 600))
        store.tidy(0)
    assert store._rows("PRAGMA page_count") == [(before - 100,)]


def test_only_the_latest_refused_readings_are_kept(store, monkeypatch):
    monkeypatch.setattr(outbox_file, "REFUSED_MAX", 2)
    with store.transaction():
        assert [store.add_refused(bytes([n]), "no") for n in range(3)] == [0, 0, 1]
    assert store.refused() == [(b"\1", "no"), (b"\2", "no")]


def test_a_backlog_gives_up_its_reserve_when_the_disk_is_full(store, tmp_path):
    fill(store, range(1, 1200))
    assert not store.lacks_space()
    assert (tmp_path / "outbox.db-reserve").stat().st_size == outbox_file.BALLAST_BYTES
    store._database.execute("PRAGMA max_page_count = 1")
    with pytest.raises(DiskError, match="full"):
        fill(store, range(1200, 1300))
    assert not (tmp_path / "outbox.db-reserve").exists()


@pytest.mark.full(after=2)
@pytest.mark.parametrize("count", [1, 500, 20_000])
def test_any_backlog_drains_when_another_file_has_filled_the_disk(tmp_path, count):
    with tmpfs(tmp_path, 32), contextlib.closing(OutboxFile(tmp_path / "outbox.db")) as store:
        with store.transaction():
            store.append([Waiting(place, None, bytes(200)) for place in range(1, count + 1)])
        with contextlib.suppress(OSError):
            (tmp_path / "other").write_bytes(bytes(32 << 20))
        for _ in range(100):
            with contextlib.suppress(DiskError), store.transaction():
                rows = store.waiting(0, 1024, 1 << 20)
                store.delete_numbered(count)
                store.delete(row.place for row in rows)
                store.add_numbered([Numbered(0, b"", False), *(Numbered(row.place, row.entry, False) for row in rows)])
        assert store.waiting(0, 1, 1) == []
