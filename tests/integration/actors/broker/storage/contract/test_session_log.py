"""The log in both stores: crashes, full disks, and the format that keeps earlier releases out."""

import random
import sqlite3
from contextlib import closing

import pytest
from msgspec.structs import replace

from actors.broker.storage import postgres, postgres_sessions, session_log, session_store
from actors.broker.storage.database import WITH_LOG, StoreError, StoreUnavailable
from actors.broker.storage.session_import import import_sessions
from actors.broker.storage.session_stores import delete_sessions, open_sessions
from actors.broker.storage.waiting import must_wait
from cluster.config import StoreSettings
from cluster.connection_point.journal import Append, Discard, SaveSession
from cluster.messages import Store
from cluster.testing.session_disk import SessionDisk
from tests.support.session_stores import (
    comparable,
    kill,
    opened,
    random_writes,
    saved,
    shrink_log,
)


def killed(config, slot, *batches):
    with opened(config, slot) as store:
        for writes in batches:
            store.write(writes)
        kill(store)


def modelled(batches):
    model = SessionDisk()
    model.ask(Store(0, tuple(write for writes in batches for write in writes)))
    model.sync()
    model.crash()
    return comparable(model.read())


def one_checkpoint(seed):
    """Return batches that begin a checkpoint, and last until it has deleted its records."""
    rng, log, batches, commits = random.Random(seed), session_log.SessionLog(), [], []
    while not any(one.obsolete for one in commits) or commits[-1].obsolete:
        batches.append(random_writes(rng, 6))
        log.write(batches[-1], commits.append)
    return batches


def keeps_earlier_releases_out(config):
    if config.store.url:
        with closing(postgres.Postgres(config)) as server:
            [(version,)] = server.run(("SELECT version FROM format", ()))
        return {postgres.FORMAT: False, postgres.FORMAT + WITH_LOG: True}[version]
    versions = []
    for path in session_store.session_files(config.directory):
        with closing(sqlite3.connect(path)) as database:
            versions += database.execute("PRAGMA user_version").fetchone()
    return any({session_store.FORMAT: False, session_store.FORMAT + WITH_LOG: True}[one] for one in versions)


@pytest.mark.parametrize(
    "seed", [pytest.param(0, marks=pytest.mark.full), *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 5))]
)
def test_a_crash_at_any_step_of_a_checkpoint_loses_nothing(config, monkeypatch, seed):
    shrink_log(monkeypatch)
    monkeypatch.setattr(session_log, "SLICE_BYTES", 8000)
    batches = one_checkpoint(seed)
    for count in range(1, len(batches) + 1):
        killed(config, count, *batches[:count])
        assert comparable(saved(config, count)) == modelled(batches[:count])
    assert not list(config.directory.glob("*damaged*"))


@pytest.mark.full
def test_a_checkpoint_survives_the_loss_of_every_answer(proxied, proxy, monkeypatch):
    shrink_log(monkeypatch)
    batches = one_checkpoint(1)
    with opened(proxied) as store:
        for writes in batches:
            proxy.lose_answer()
            with pytest.raises(StoreUnavailable):
                store.write(writes)
            store.write(writes)
        kill(store)
    assert comparable(saved(proxied)) == modelled(batches)


def test_the_format_is_raised_until_the_log_of_the_last_slot_is_empty(config):
    killed(config, 5, [SaveSession(1, b"killed")])
    with opened(config, 0) as store:
        store.write([SaveSession(1, b"stopped")])
    assert keeps_earlier_releases_out(config)
    with opened(config, 5) as store:
        assert store.read().sessions[0].state == b"killed"
        store.write([SaveSession(1, b"stopped")])
    assert not keeps_earlier_releases_out(config)


def test_the_offset_is_the_last_discard_after_the_state(config):
    state, arrived = SaveSession(1, b"state"), Append(1, 3, 4, b"brought along")
    histories = {
        7: [state, Discard(1, 5), Discard(1, 7)],
        0: [state, Discard(1, 900), arrived, state],
        3: [state, Discard(1, 900), arrived, state, Discard(1, 3)],
    }
    for upto, writes in histories.items():
        killed(config, upto, *([one] for one in writes))
        [found] = saved(config, upto).sessions
        assert (found.upto, found.segments) == (upto, [arrived[1:]] * (arrived in writes))


def test_a_fresh_start_deletes_the_logs(config):
    killed(config, 0, [SaveSession(1, b"killed")])
    delete_sessions(config)
    assert not keeps_earlier_releases_out(config)
    assert not saved(config).sessions


def test_an_import_copies_what_is_only_in_the_log(proxied):
    killed(replace(proxied, store=StoreSettings()), 0, writes := random_writes(random.Random(4)))
    import_sessions(proxied.directory, proxied)
    assert not keeps_earlier_releases_out(proxied)
    assert comparable(saved(proxied)) == modelled([writes])


def test_a_stop_and_a_start_on_a_full_disk_keep_the_log(small_disk, caplog):
    config, rng = small_disk.config, random.Random(1)
    segments = [(n, n, b"\x81" + rng.randbytes(10_000)) for n in range(30)]
    with opened(config) as store:
        store.write([SaveSession(1, b""), *(Append(1, *one) for one in segments)])
        with small_disk.full():
            store.close()
            with closing(open_sessions(config, 0, 2)) as successor, pytest.raises(StoreError) as raised:
                successor.read()
            assert must_wait(raised.value, config.directory)
    assert "the next start will replay the log" in caplog.text
    assert saved(config).sessions[0].segments == segments


@pytest.mark.parametrize("change", ["DELETE FROM session_log", "UPDATE session_log SET record = 'x'"])
def test_a_bad_record_in_the_store_is_not_taken_for_the_end_of_the_log(proxied, change):
    killed(proxied, 0, *([SaveSession(n, b"")] for n in range(3)))
    with closing(postgres.Postgres(proxied)) as server:
        server.run((f"{change} WHERE number = 2", ()))
    with pytest.raises(StoreError, match="slot 0 is damaged"):
        saved(proxied)


def test_a_silent_server_does_not_keep_a_connection_point_from_stopping(proxied, proxy, monkeypatch):
    monkeypatch.setattr(postgres_sessions, "CLOSE_S", 0.01)
    with opened(proxied) as store:
        store.write([SaveSession(1, b"x")])
        with proxy.silent():
            store.close()
    assert saved(proxied).sessions[0].state == b"x"
