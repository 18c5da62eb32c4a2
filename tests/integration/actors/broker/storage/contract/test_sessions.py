"""A slot's sessions read back as they were written, exactly once, by one owner at a time."""

import random
import re
import sqlite3
import threading
from contextlib import closing
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from actors.broker.storage import postgres_sessions, session_log, session_store
from actors.broker.storage.database import Fenced, StoreError, StoreUnavailable
from actors.broker.storage.postgres import Ownership, Postgres
from actors.broker.storage.session_stores import delete_sessions, open_sessions, read_dead_letters
from actors.broker.storage.waiting import StoreWait, must_wait
from cluster.connection_point import journal
from cluster.connection_point.durable.losses import dead_letter
from cluster.connection_point.journal import (
    Append,
    DeadLetter,
    Discard,
    Recovered,
    SaveSession,
    SaveWatermarks,
)
from cluster.messages import Store
from cluster.testing.session_disk import SessionDisk
from tests.support.session_stores import comparable, opened, random_writes, saved

EMPTY = Recovered([], [], [], [])


def states(config, **which):
    return [session.state for session in saved(config, **which).sessions]


@pytest.mark.full
def test_each_slot_holds_what_the_model_holds(config):
    rng, models = random.Random(1), [SessionDisk(), SessionDisk()]
    for incarnation in range(1, 13):
        slot = incarnation % 2
        with closing(open_sessions(config, slot, incarnation)) as store:
            models[slot].crash()
            assert comparable(store.read()) == comparable(models[slot].read())
            for _ in range(rng.randint(1, 4)):
                writes = random_writes(rng)
                store.write(writes)
                models[slot].ask(Store(0, tuple(writes)))
                models[slot].sync()
    assert read_dead_letters(config) == models[0].dead_letters + models[1].dead_letters
    assert read_dead_letters(config, 1) == models[1].dead_letters != []


def test_a_batch_that_fails_leaves_nothing(config):
    with opened(config) as store, pytest.raises(StoreError) as raised:
        store.write([SaveSession(1, b"x"), journal.SaveRetained("p", 1, 1, 0, None, True, None)])
    assert not must_wait(raised.value, config.directory)
    assert saved(config) == EMPTY


def test_the_least_recently_active_publishers_are_evicted(config, monkeypatch):
    for module in (session_store, postgres_sessions):
        monkeypatch.setattr(module, "TOOK_KEPT", 200)
    with opened(config) as store:
        store.write([SaveWatermarks({(f"p{n}", 1): 1 for n in range(300)})])
        store.write([SaveWatermarks({("p0", 1): 2})])
    assert saved(config).took == [*((f"p{n}", 1, 1) for n in range(101, 300)), ("p0", 1, 2)]


def test_a_running_connection_point_does_not_collect_publishers_without_end(proxied, monkeypatch):
    monkeypatch.setattr(postgres_sessions, "TOOK_KEPT", 20)
    monkeypatch.setattr(session_log, "REPLAY_BYTES_MAX", 0)
    monkeypatch.setattr(session_log, "CARRIED_MAX", 0)
    with opened(proxied) as store, closing(Postgres(proxied)) as postgres:
        for batch in range(15):
            store.write([SaveWatermarks({("p", 7 * batch + n): 1 for n in range(7)})])
        assert 20 <= postgres.run(("SELECT count(*) FROM took", ()))[0][0] <= 40
    assert saved(proxied).took == [("p", n, 1) for n in range(85, 105)]


def test_an_open_file_does_not_collect_publishers_without_end(tmp_path, monkeypatch):
    monkeypatch.setattr(session_store, "TOOK_KEPT", 20)
    with closing(session_store.SessionFiles(tmp_path, 0, 1024)) as store:
        for batch in range(15):
            store.write([SaveWatermarks({("p", 7 * batch + n): 1 for n in range(7)})])
        assert 20 <= len(store.read().took) <= 40


def test_deleting_a_publisher_creates_no_database(tmp_path):
    with closing(session_store.SessionFiles(tmp_path, 0, 1024)) as store:
        store.write([journal.RemovePublisher("p", 1)])
        assert list(tmp_path.iterdir()) == []
        store.write([SaveWatermarks({("p", 1): 1})])
        store.write([journal.RemovePublisher("p", 1)])
        assert store.read() == EMPTY


def test_the_oldest_dead_letters_are_deleted_at_the_limit(config):
    config = replace(config, durable=replace(config.durable, dead_letter_bytes=1024))
    letters = [b"%0127d" % n for n in range(40)]
    for incarnation in range(4):
        with opened(config, 0, incarnation) as store:
            for letter in letters[10 * incarnation :][:10]:
                store.write([DeadLetter(letter)])
    assert read_dead_letters(config) == letters[-16:]


def letters_of(client_id, count):
    entries = [
        SimpleNamespace(position=n, run=("p", 1, 1), sequence=n, numbers=b"", payload=b"\x80", facts=None)
        for n in range(count)
    ]
    return [dead_letter(client_id, entry, 1, "rejected", "") for entry in entries]


def test_the_dead_letters_of_one_users_many_clients_evict_only_their_own_and_that_is_logged(config, caplog):
    config = replace(config, durable=replace(config.durable, dead_letter_bytes=4096))
    few, flood = letters_of("bob/hook", 10), [line for n in range(200) for line in letters_of(f"ana/{n:03}", 1)]
    with opened(config, 0, 1) as store:
        for line in few + flood:
            store.write([DeadLetter(line)])
    kept = read_dead_letters(config)
    assert kept == few + flood[10 - len(kept) :]
    counts = re.findall(r"(\d+) records of dead letters were deleted .* for 'ana/", caplog.text)
    assert sum(map(int, counts)) == 210 - len(kept)


def test_a_flood_of_dead_letters_evicts_only_its_own(config):
    config = replace(config, durable=replace(config.durable, dead_letter_bytes=4096))
    few, flood = letters_of("hook", 10), letters_of("table", 200)
    for incarnation, part in enumerate([few, flood[:100], flood[100:]]):
        with opened(config, 0, incarnation) as store:
            for at in range(0, len(part), 5):
                store.write([DeadLetter(line) for line in part[at : at + 5]])
    kept = read_dead_letters(config)
    assert kept == few + flood[10 - len(kept) :]
    assert 4096 < sum(map(len, kept)) <= 2 * 4096


def test_a_fresh_start_keeps_only_the_dead_letters_and_counts_incarnations_from_one(config):
    assert read_dead_letters(config) == []
    with opened(config, 0, 9) as store:
        store.write([*random_writes(random.Random(2)), DeadLetter(b"kept")])
    delete_sessions(config)
    assert saved(config, incarnation=1) == EMPTY
    assert read_dead_letters(config)[-1] == b"kept"


@pytest.mark.full(after=1)
def test_a_former_owner_and_its_successor_never_both_write(config, monkeypatch):
    """SQLite's lock keeps the successor out until the former owner has ended. PostgreSQL refuses the former owner."""
    connect = sqlite3.connect
    monkeypatch.setattr(sqlite3, "connect", lambda path, timeout, **options: connect(path, timeout=0, **options))
    with opened(config, 0, 1) as former, closing(open_sessions(config, 0, 2)) as successor:
        former.write([SaveSession(1, b"acknowledged")])
        if former.is_remote:
            successor.read()
            for refused in (lambda: former.write([SaveSession(1, b"late")]), lambda: former.write([]), former.read):
                with pytest.raises(Fenced, match="connection point 0"):
                    refused()
        else:
            with pytest.raises(StoreError, match="another process has it open"):
                successor.read()
            former.close()
            successor.read()
        successor.write([SaveSession(2, b"next")])
    assert states(config) == [b"acknowledged", b"next"]


def test_a_write_to_a_full_disk_can_be_repeated_until_it_fits(small_disk):
    config, entries = small_disk.config, b"\x81" + random.Random(3).randbytes(300_000)
    writes = [SaveSession(1, b"second"), Append(1, 1, 1, entries), DeadLetter(b"once")]
    with opened(config) as store:
        store.write([SaveSession(1, b"first"), DeadLetter(b"older")])
        with small_disk.full():
            for _ in range(2):
                with pytest.raises(StoreError, match=r"full|No space") as raised:
                    store.write(writes)
                assert must_wait(raised.value, config.directory)
        store.write(writes)
    assert [(one.state, one.segments) for one in saved(config).sessions] == [(b"second", [(1, 1, entries)])]
    assert read_dead_letters(config) == [b"older", b"once"]


# Only a store behind a network can commit without answering.


def test_a_batch_whose_answer_is_lost_is_applied_once(proxied, proxy):
    writes = [SaveSession(1, b"x"), DeadLetter(b"once")]
    with opened(proxied) as store:
        proxy.lose_answer()
        with pytest.raises(StoreUnavailable):
            store.write(writes)
        assert read_dead_letters(proxied) == [b"once"], "it was committed"
        store.write(writes)
        store.write([SaveSession(2, b"y"), DeadLetter(b"next")])
    assert (states(proxied), read_dead_letters(proxied)) == ([b"x", b"y"], [b"once", b"next"])


def test_a_lost_answer_is_not_confirmed_to_an_owner_that_was_replaced_meanwhile(proxied, proxy):
    with opened(proxied) as store:
        proxy.lose_answer()
        with pytest.raises(StoreUnavailable):
            store.write([SaveSession(1, b"x")])
        assert states(proxied, incarnation=2) == [b"x"]
        with pytest.raises(Fenced):
            store.write([SaveSession(1, b"x")])


@pytest.mark.full
def test_loading_survives_the_loss_of_any_answer(proxied, proxy):
    with opened(proxied) as store:
        store.write([SaveSession(1, b"0")])
    for number in range(1, 14):
        with closing(open_sessions(proxied, 0, 1 + number)) as store:
            proxy.lose_answer(number)
            (session,) = StoreWait("the test").retry(store.read, threading.Event()).sessions
            assert (session.state, proxy.lost) == (b"%d" % (number - 1), number)
            store.write([SaveSession(1, b"%d" % number)])


def test_the_number_of_statements_does_not_grow_with_the_batch(proxied, monkeypatch):
    counts = []
    with opened(proxied) as store:
        monkeypatch.setattr(Ownership, "write", lambda _, *statements: counts.append(len(statements)))
        for size in (1, 500):
            kinds = [
                (SaveSession(n, b""), Append(n, 2, 2, b""), Discard(n, 1), SaveWatermarks({("p", n): 1}))
                for n in range(size)
            ]
            store.write([write for writes in kinds for write in writes])
    assert counts == [3, 1, 9], "the first record also raises the format; closing writes the tables, and lowers it"


def test_a_huge_batch_is_split_into_statements_that_the_server_accepts(proxied, monkeypatch):
    monkeypatch.setattr(postgres_sessions, "STATEMENT_BYTES", 1000)
    segments, write = [(n, n, bytes([n]) * (2000 if n == 3 else 300)) for n in range(10)], Ownership.write
    sizes = []

    def measured(ownership, *statements):
        arrays = [one for _, parameters in statements for one in parameters if isinstance(one, list)]
        sizes.extend(sum(map(len, one)) for one in arrays if len(one) > 1)
        write(ownership, *statements)

    with opened(proxied) as store:
        monkeypatch.setattr(Ownership, "write", measured)
        store.write([SaveSession(1, b"x"), *(Append(1, *segment) for segment in segments)])
    assert max(sizes) <= 1000
    assert saved(proxied).sessions[0].segments == segments
