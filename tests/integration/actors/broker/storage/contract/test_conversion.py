"""Both stores turn the queued copies of earlier releases into shared messages."""

import random
import sqlite3
import tracemalloc
from contextlib import closing
from itertools import count, islice

import pytest
from msgspec.msgpack import encode
from msgspec.structs import replace

from actors.broker.storage import postgres_sessions, segment_conversion, session_store
from actors.broker.storage.database import StoreError, StoreUnavailable
from actors.broker.storage.postgres import Postgres
from actors.broker.storage.session_import import import_sessions
from actors.broker.storage.session_stores import open_sessions
from cluster.config import StoreSettings
from cluster.connection_point.journal import ASIDE, Append
from cluster.wire.frames import Facts
from tests.support.session_stores import kill, opened, saved
from tests.support.stored_queues import (
    NUMBERS,
    RUN,
    copies,
    queues,
    restored,
    session,
    stored_payloads,
    write_file_of_0_26,
)

IN_TABLES = [
    *session(1, "ana", upto=1, settled=[(3, 3)]),
    *(copies(1, 1, b"settled", b"a", b"all"), copies(1, 4, b"all", b"b")),
    *session(2, "bob", aside=[0], has_set_aside=True),
    *(copies(2, 1, b"b", b"a"), copies(2, ASIDE, b"all", b"paused")),
]
IN_LOG = [copies(1, 6, b"late"), *session(3, "eva"), copies(3, 1, b"late", b"all")]
QUEUES = {"ana": [b"a", b"all", b"b", b"late"], "bob": [b"b", b"a", b"all", b"paused"], "eva": [b"late", b"all"]}
PAYLOADS = [b"a", b"all", b"b", b"late", b"paused", b"settled"]


def left_by_0_26(config, in_tables, in_log=(), slot=0):
    if config.store.url is None:
        write_file_of_0_26(session_store.sessions_path(config.directory, slot), in_tables, in_log)
        return
    with opened(config, slot) as store:
        store.write(in_tables)
        store._log.empty(store._commit)
        store.write(in_log)
        kill(store)
    with closing(Postgres(config)) as server:
        server.run(("DROP TABLE messages, offsets", ()))


def interrupt(patch, steps):
    """Make the conversion end like a crash after this many transactions."""

    def some_steps(select):
        all_steps = segment_conversion.conversion_steps(select)
        yield from islice(all_steps, steps)
        if next(all_steps, None) is not None:
            raise sqlite3.OperationalError("killed")

    for module in (session_store, postgres_sessions):
        patch.setattr(module, "conversion_steps", some_steps)


def test_queues_paused_queues_and_the_log_are_converted_and_share_their_messages(config):
    left_by_0_26(config, IN_TABLES, IN_LOG)
    found = saved(config)
    assert (queues(found), stored_payloads(found)) == (QUEUES, PAYLOADS)
    assert saved(config) == found
    assert not list(config.directory.glob("*damage*"))


def test_each_notification_keeps_its_details(config):
    facts, other = Facts(7, "entered", ["k"], 5), (1).to_bytes(4, "little")
    stored = [
        (RUN, 1, NUMBERS, b"x"),
        (RUN, 1, NUMBERS + other, b"x", True),
        (RUN, 1, NUMBERS, b"x", False, True, facts, b"hash"),
        (RUN, 2, NUMBERS, b"x"),
        (("q", 1, 1), 1, NUMBERS, b"x"),
    ]
    state, subscription = session(1, "ana")
    left_by_0_26(config, [state, subscription, subscription._replace(number=1), Append(1, 1, 5, encode(stored))])
    messages, sessions = restored(saved(config))
    entries = list(sessions["ana"].queue.entries.values())
    assert [(one.run, one.sequence, one.numbers, one.payload) for one in entries] == [one[:4] for one in stored]
    assert [one.given for one in entries] == [False, True, False, False, False]
    result = entries[2].envelope
    assert (result.again, result.facts, result.told_under, len(messages)) == (True, facts, b"hash", 3)


def test_a_crash_after_any_transaction_is_resumed_and_stores_no_message_twice(config, monkeypatch):
    monkeypatch.setattr(segment_conversion, "BATCH_BYTES", 1)
    for steps in count():
        left_by_0_26(config, IN_TABLES, IN_LOG, slot=steps)
        try:
            with monkeypatch.context() as patch:
                interrupt(patch, steps)
                saved(config, steps)
        except StoreError, sqlite3.OperationalError:
            found = saved(config, steps)
            assert (queues(found), stored_payloads(found)) == (QUEUES, PAYLOADS), steps
        else:
            break
    assert steps == 6, "one transaction for each segment"


def test_a_conversion_survives_the_loss_of_an_answer(proxied, proxy, monkeypatch):
    monkeypatch.setattr(segment_conversion, "BATCH_BYTES", 1)
    left_by_0_26(proxied, IN_TABLES, IN_LOG)

    def with_a_lost_answer(select):
        for number, writes in enumerate(segment_conversion.conversion_steps(select)):
            if number == 2:
                proxy.lose_answer()
            yield writes

    monkeypatch.setattr(postgres_sessions, "conversion_steps", with_a_lost_answer)
    with closing(open_sessions(proxied, 0, 2)) as store:
        for _ in range(2):
            with pytest.raises(StoreUnavailable):
                store.read()
        found = store.read()
    assert (queues(found), stored_payloads(found)) == (QUEUES, PAYLOADS)


def test_a_block_that_is_lost_during_a_conversion_does_not_pass_its_numbers_on(config, monkeypatch):
    monkeypatch.setattr(segment_conversion, "BATCH_BYTES", 1)
    left_by_0_26(config, [*session(1, "ana"), copies(1, 1, b"ana's"), *session(2, "bob"), copies(2, 1, b"bob's")])
    with monkeypatch.context() as patch:
        interrupt(patch, 1)
        with pytest.raises((StoreError, sqlite3.OperationalError)):
            saved(config)
    if config.store.url:
        with closing(Postgres(config)) as server:
            server.run(("DELETE FROM messages", ()))
    else:
        with closing(sqlite3.connect(session_store.sessions_path(config.directory, 0))) as database:
            database.executescript("DELETE FROM messages")
    assert queues(saved(config)) == {"ana": [], "bob": [b"bob's"]}


def test_the_memory_does_not_grow_with_the_copies(config, monkeypatch):
    monkeypatch.setattr(segment_conversion, "BATCH_BYTES", 300_000)
    payload = random.Random(1).randbytes(100_000)
    left_by_0_26(config, [one for n in range(100) for one in (*session(n, f"d{n}"), copies(n, 1, payload))])
    tracemalloc.start()
    try:
        found = saved(config)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 25 * len(payload)
    assert (list(queues(found).values()), stored_payloads(found)) == ([[payload]] * 100, [payload])


def test_an_import_converts_an_older_directory(proxied):
    left_by_0_26(replace(proxied, store=StoreSettings()), IN_TABLES, IN_LOG)
    import_sessions(proxied.directory, proxied)
    found = saved(proxied)
    assert (queues(found), stored_payloads(found)) == (QUEUES, PAYLOADS)


def test_an_undecodable_segment_in_a_store_stops_the_start(proxied):
    left_by_0_26(proxied, [*session(1, "ana"), Append(1, 1, 1, b"\x91\x01")])
    with pytest.raises(StoreError, match="slot 0 is damaged"):
        saved(proxied)
