"""The connection to PostgreSQL: transactions, fencing and errors, against a real server."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psycopg
import pytest

from actors.broker.storage import postgres as module
from actors.broker.storage.database import Fenced, StoreError, StoreUnavailable
from actors.broker.storage.postgres import FORMAT, Documents, Ownership, put_document
from bench.common.servers import PostgresServer, unused_port
from tests.support.outside import needs_programs
from tests.support.storage import connect, insert, numbers
from tests.support.waiting import wait_for


@pytest.fixture
def postgres(store_url):
    with connect(store_url) as postgres:
        postgres.create("CREATE TABLE IF NOT EXISTS numbers (n integer PRIMARY KEY)")
        yield postgres


def test_the_statements_of_one_call_are_one_transaction(postgres):
    postgres.run(insert(1), insert(2))
    with pytest.raises(StoreError, match="duplicate key") as raised:
        postgres.run(insert(3), insert(1), insert(4))
    assert not isinstance(raised.value, StoreUnavailable)
    assert numbers(postgres) == [1, 2]


def test_a_statement_that_the_driver_rejects_commits_none_of_the_earlier_ones(postgres, caplog):
    with pytest.raises(StoreError, match="NUL") as raised:
        postgres.run(insert(1), put_document("a\0b", b""))
    assert not isinstance(raised.value, StoreUnavailable)
    assert (numbers(postgres), caplog.text) == ([], "")


def test_an_error_that_arrives_while_a_transaction_is_being_sent_is_raised_and_not_logged(postgres, caplog):
    for count in (1, 3, 10, 30, 1000):
        with pytest.raises(StoreError, match="division by zero"):
            postgres.run(("SELECT 1 / 0", ()), *map(insert, range(count)))
    assert (numbers(postgres), caplog.text) == ([], "")


def test_a_former_owner_that_hangs_in_a_transaction_does_not_block_its_successor(postgres, store_url):
    former, hangs, resumes = Ownership(postgres, "slot 0", 1), threading.Event(), threading.Event()

    class Hanging(list):
        def __len__(self):
            hangs.set()
            resumes.wait()
            return 1

    former.acquire()
    with ThreadPoolExecutor(1) as pool, connect(store_url) as other:
        writing = pool.submit(former.write, insert(1), ("INSERT INTO numbers VALUES (%s)", Hanging([2])))
        try:
            hangs.wait()
            while not other.run(("SELECT FROM owners WHERE xmax::text <> '0'", ())):
                pass
            other.run(("SET lock_timeout = '10s'", ()))
            Ownership(other, "slot 0", 2).acquire()
        finally:
            resumes.set()
        assert isinstance(writing.exception(), StoreUnavailable)
    with pytest.raises(Fenced):
        former.write(insert(1), insert(2))
    assert numbers(postgres) == []


@pytest.mark.full
def test_a_large_transaction_behind_a_slow_statement_is_committed_in_the_end(store_url, monkeypatch):
    """The server does not read while it runs a statement, and TCP treats a full receive window like a dead peer."""
    monkeypatch.setattr(module, "SEND_TIMEOUT_MS", 100)
    slow, large = ("SELECT pg_sleep(0.8)", ()), ("SELECT length(%b)", (bytes(16 << 20),))
    with connect(store_url) as postgres:
        for _ in range(4):
            with suppress(StoreUnavailable):
                assert postgres.run(slow, large) == [(16 << 20,)]
                return
    pytest.fail("every attempt timed out")


def test_text_is_decoded_in_a_database_without_an_encoding(postgres_server):
    """`initdb` chooses SQL_ASCII if no locale is set, as in many containers."""
    with psycopg.connect(postgres_server.url("postgres"), autocommit=True) as connection:
        connection.execute("CREATE DATABASE unencoded ENCODING SQL_ASCII TEMPLATE template0")
    with connect(postgres_server.url("unencoded")) as postgres:
        assert postgres.run(("SELECT %s::text", ("ñ",))) == [("ñ",)]


def test_a_former_owner_can_neither_write_nor_take_the_resource_back(postgres):
    former, current = Ownership(postgres, "slot 0", 1), Ownership(postgres, "slot 0", 2)
    former.acquire()
    former.write(insert(1))
    current.acquire()
    with pytest.raises(Fenced, match="slot 0"):
        former.write(insert(2))
    with pytest.raises(Fenced, match="slot 0"):
        former.acquire()
    current.write(insert(3))
    assert numbers(postgres) == [1, 3]


def test_a_database_that_has_lost_commits_is_reported(postgres):
    owner = Ownership(postgres, "slot 0", 1)
    owner.acquire()
    owner.write(insert(1))
    postgres.run(("UPDATE owners SET batch = 0", ()))  # as after a failover to an asynchronous standby
    with pytest.raises(StoreError, match="lost 1 committed transactions of slot 0"):
        owner.write(insert(2))


def test_a_batch_that_is_already_committed_is_not_run_again(postgres):
    owner = Ownership(postgres, "slot 0", 1)
    owner.acquire()
    postgres.run(("UPDATE owners SET batch = 1", ()), insert(1))  # as if the commit's answer was lost
    owner.write(insert(1))
    owner.write(insert(2))
    assert numbers(postgres) == [1, 2]


def test_a_batch_that_only_the_former_primary_had_is_written_again(postgres, monkeypatch):
    owner, run = Ownership(postgres, "slot 0", 1), postgres.run
    owner.acquire()
    run(("UPDATE owners SET batch = 1", ()))  # the former primary has committed the batch, and the answer was lost

    def fail_over_afterwards(*statements):
        monkeypatch.setattr(postgres, "run", run)
        try:
            return run(*statements)
        finally:
            run(("UPDATE owners SET batch = 0", ()))

    monkeypatch.setattr(postgres, "run", fail_over_afterwards)
    owner.write(insert(1))
    assert numbers(postgres) == [1]


def test_clusters_that_share_a_database_have_separate_documents(postgres, store_url):
    documents = Documents(postgres)
    assert documents.setdefault("key", b"\0first") == documents.setdefault("key", b"second") == b"\0first"
    postgres.run(put_document("key", b"third"))
    with connect(store_url, "other") as other:
        other.create()
        assert (documents.get("key"), Documents(other).get("key")) == (b"third", None)
    documents.delete("key")
    assert documents.get("key") is None


def test_long_cluster_names_that_differ_only_at_the_end_have_separate_schemas(store_url):
    for last in "ab":
        with connect(store_url, "x" * 62 + last) as postgres:
            postgres.create()
            assert Documents(postgres).setdefault("key", last.encode()) == last.encode()


def test_several_processes_can_create_the_schema_at_once(store_url):
    def create(number):
        with connect(store_url) as postgres:
            postgres.create("CREATE TABLE IF NOT EXISTS numbers (n integer)")
            postgres.run(insert(number))
            return number in numbers(postgres)

    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(create, range(4)))


def test_a_schema_of_a_newer_version_is_refused(postgres):
    postgres.run(("UPDATE format SET version = %s", (FORMAT + 1,)))
    with pytest.raises(StoreError, match="newer"):
        postgres.create()


def test_errors_do_not_show_the_password():
    with pytest.raises(StoreError) as invalid:
        connect("postgresql://me:secret@[db/x")
    with (
        connect(f"postgresql://me:secret@127.0.0.1:{unused_port()}/x") as postgres,
        pytest.raises(StoreUnavailable, match=r"PostgreSQL at 127\.0\.0\.1, database x") as unreachable,
    ):
        postgres.create()
    assert "secret" not in f"{invalid.value} {unreachable.value}"


@pytest.mark.parametrize("scope", ["DATABASE {}", "ROLE kittiwake IN DATABASE {}", "URL"])
@pytest.mark.parametrize(
    ("default", "used"),
    [("off", "on"), ("local", "on"), ("remote_write", "remote_write"), ("remote_apply", "remote_apply")],
)
def test_commits_are_synchronous_whatever_the_default(store_url, scope, default, used):
    if scope == "URL":
        store_url += f"?options=-csynchronous_commit%3D{default}"
    else:
        with psycopg.connect(store_url) as admin:
            admin.execute(f"ALTER {scope.format(admin.info.dbname)} SET synchronous_commit = {default}")
    with connect(store_url) as postgres:
        for _ in range(2):  # also after a reconnect
            assert postgres.run(("SHOW synchronous_commit", ())) == [(used,)]
            postgres.close()


@pytest.mark.full
def test_a_commit_survives_a_crash_after_the_server_has_turned_synchronous_commits_off():
    needs_programs("initdb")
    with PostgresServer(wal_writer_delay="10s", fsync="off") as server:
        url = server.new_database()
        with connect(url) as earlier, connect(url) as later:
            earlier.create("CREATE TABLE numbers (n integer)")
            with psycopg.connect(url, autocommit=True) as admin:
                admin.execute("ALTER SYSTEM SET synchronous_commit = off")
                admin.execute("SELECT pg_reload_conf()")
                wait_for(lambda: admin.execute("SHOW synchronous_commit").fetchone() == ("off",), "no reload")
            later.run(insert(1))
            earlier.run(insert(2))
            server.crash()
        server.start()
        with connect(url) as postgres:
            assert numbers(postgres) == [1, 2]
